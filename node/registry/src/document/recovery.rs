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
    /// Set while `lease` is being removed or lengthened, until the disaster recovery regions know of the change.
    ///
    /// During that time, nodes still obey the old `lease`. But they may switch to the new setting at any moment. So
    /// before a takeover, an operator must confirm that the other nodes are off.
    pub is_ending: bool,
    /// Whether a change is acknowledged only after the disaster recovery regions have it.
    pub sync: bool,
}

impl Recovery {
    /// Returns whether the cluster needs to hear from the disaster recovery regions in order to acknowledge changes.
    ///
    /// If so, take care before declaring a silent node in those regions lost. The cluster would stop waiting for that
    /// node, which could silently remove the protection that these settings give.
    pub fn requires_dr_regions(&self) -> bool {
        self.lease.is_some() || self.sync
    }
}
