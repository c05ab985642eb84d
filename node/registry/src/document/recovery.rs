//! The settings that make the cluster wait for its disaster recovery (DR) regions before it acknowledges a change.

use std::time::Duration;

use serde::{Deserialize, Serialize};

/// The disaster recovery settings. By default, changes do not wait for the DR regions.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Recovery {
    /// If set, a node that has not heard from the disaster recovery regions for this long acknowledges no changes.
    /// Those regions can then take over the cluster without an operator confirming that the other nodes are off.
    pub lease: Option<Duration>,
    /// Whether the lease is being removed or lengthened, and the disaster recovery regions may not know that yet.
    /// Meanwhile nodes still obey the old lease, but a takeover no longer relies on it and needs an operator's
    /// confirmation.
    pub is_ending: bool,
    /// Whether a change is acknowledged only after the disaster recovery regions have it.
    pub sync: bool,
}

impl Recovery {
    /// Returns whether acknowledging a change depends on the disaster recovery regions. If so, their nodes must not
    /// simply be declared lost when they stop responding, because that would remove the guarantee.
    pub fn requires_dr_regions(&self) -> bool {
        self.lease.is_some() || self.sync
    }
}
