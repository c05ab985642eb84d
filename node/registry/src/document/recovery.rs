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
    /// Whether `lease` is about to be removed or lengthened. This stays set until the disaster recovery regions have
    /// learned of the change.
    ///
    /// Meanwhile, nodes still obey the old `lease`. But a takeover cannot count on that, so an operator must confirm
    /// that the other nodes are off.
    pub is_ending: bool,
    /// Whether a change is acknowledged only after the disaster recovery regions have it.
    pub sync: bool,
}

impl Recovery {
    /// Returns whether these settings make the cluster wait for the disaster recovery regions before it acknowledges a
    /// change.
    ///
    /// If so, an unresponsive node in those regions must not simply be declared lost. The cluster does not wait for
    /// lost nodes, so the settings would stop protecting it.
    pub fn requires_dr_regions(&self) -> bool {
        self.lease.is_some() || self.sync
    }
}
