//! Reports how many of its assigned blobs a node still has to fetch.
//!
//! The numbers come from the repair job. This crate cannot depend on that job, so it gets them through a callback that
//! is registered at startup.

use std::{sync::Arc, time::Duration};

use serde::{Deserialize, Serialize};

use super::Reports;

/// The repair and rebalancing backlog of one node, or the sum over all nodes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplicaBacklog {
    /// Progress of the urgent repairs. These copy the blobs that are down to a single copy.
    pub repair: CopyProgress,
    /// Progress of moving blobs to the nodes that are now responsible for them. This is less urgent than a repair,
    /// because these blobs already have enough copies.
    pub rebalance: CopyProgress,
    /// Number of blobs that must be kept permanently, such as pushed ones, but that no node has.
    pub lost_blobs: u64,
    /// Whether the disk has no room for the blobs that the node must keep permanently.
    pub is_full: bool,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CopyProgress {
    pub blobs_left: u64,
    pub bytes_left: u64,
    pub bytes_moved: u64,
    /// The estimated time to finish at the current rate. `None` while there is no estimate.
    pub time_left: Option<Duration>,
}

/// A callback that returns this node's backlog. It is called for every status report, so it must only read from memory.
pub type BacklogSource = Arc<dyn Fn() -> ReplicaBacklog + Send + Sync>;

impl Reports {
    /// Registers the source of this node's backlog. Later calls are ignored.
    pub fn set_backlog_source(&self, source: BacklogSource) {
        // A second registration would be a bug in the startup code, but is no reason to stop the node.
        let _ = self.work.set(source);
    }

    /// Returns how much repair and rebalancing this node still has to do. Returns `None` until `set_backlog_source` has
    /// been called.
    pub(super) fn own_backlog(&self) -> Option<ReplicaBacklog> {
        self.work.get().map(|source| source())
    }
}

impl ReplicaBacklog {
    pub(super) fn merge(self, other: Self) -> Self {
        Self {
            repair: self.repair.merge(other.repair),
            rebalance: self.rebalance.merge(other.rebalance),
            lost_blobs: self.lost_blobs.saturating_add(other.lost_blobs),
            is_full: self.is_full || other.is_full,
        }
    }
}

impl CopyProgress {
    /// Adds up the progress of two nodes. They work in parallel, so the slower one determines the time left.
    fn merge(self, other: Self) -> Self {
        Self {
            blobs_left: self.blobs_left.saturating_add(other.blobs_left),
            bytes_left: self.bytes_left.saturating_add(other.bytes_left),
            bytes_moved: self.bytes_moved.saturating_add(other.bytes_moved),
            time_left: self.time_left.max(other.time_left),
        }
    }
}
