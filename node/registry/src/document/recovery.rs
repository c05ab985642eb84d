//! The settings that make the cluster wait for its disaster recovery (DR) regions before it acknowledges a change.

use std::time::Duration;

use serde::{Deserialize, Serialize};

/// The disaster recovery settings. By default, changes do not wait for the DR regions.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Recovery {
    /// If set, a node that has not heard from the DR regions for this long acknowledges no changes. Those regions can
    /// then be promoted without an operator confirming that the other nodes are off.
    pub lease: Option<Duration>,
    /// Whether the lease is being removed or lengthened. Until the DR regions know of that, the old lease still binds
    /// the other nodes, but a promotion already needs an operator's confirmation.
    pub is_ending: bool,
    /// Whether a change is acknowledged only after the DR regions have it.
    pub sync: bool,
}

impl Recovery {
    /// Returns whether acknowledging a change depends on the DR regions. An unresponsive node there must then not be
    /// declared lost.
    pub fn requires_dr_regions(&self) -> bool {
        self.lease.is_some() || self.sync
    }
}
