//! The settings that make the cluster wait for its disaster recovery (DR) regions before it acknowledges a change.

use std::time::Duration;

use serde::{Deserialize, Serialize};

/// The disaster recovery settings. By default, changes do not wait for the DR regions.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Recovery {
    /// If set, a node stops acknowledging changes when it has not heard from the disaster recovery regions for this
    /// long. This makes it safe for those regions to take over the cluster. No operator has to confirm that the other
    /// nodes are off.
    pub lease: Option<Duration>,
    /// Set while `lease` is being removed or lengthened, until the disaster recovery regions have learned of the
    /// change. Nodes still obey the old lease during that time. A takeover does not rely on it, though, and needs an
    /// operator's confirmation.
    pub is_ending: bool,
    /// Whether a change is acknowledged only after the disaster recovery regions have it.
    pub sync: bool,
}

impl Recovery {
    /// Returns whether a change can be acknowledged only while the disaster recovery regions respond.
    ///
    /// If so, a silent node in those regions must not simply be declared lost. The cluster would stop waiting for it,
    /// which would defeat these settings.
    pub fn requires_dr_regions(&self) -> bool {
        self.lease.is_some() || self.sync
    }
}
