//! What nodes still have to fetch of what they own. It is counted by the job that fetches it, which is above this crate:
//! at assembly it hands down how to ask it.

use std::{sync::Arc, time::Duration};

use serde::{Deserialize, Serialize};

use super::Cluster;

/// Of one node, or of all of them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Work {
    /// What had one copy left.
    pub repair: Moving,
    /// What had enough, on nodes that do not own it any more.
    pub rebalance: Moving,
    /// Blobs that were promised to be kept and that no node has.
    pub lost_blobs: u64,
    /// There is no room for what was promised to be kept.
    pub is_full: bool,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Moving {
    pub blobs_left: u64,
    pub bytes_left: u64,
    pub bytes_moved: u64,
    /// Until the rest is here at the pace so far; `None` while nothing says.
    pub time_left: Option<Duration>,
}

/// Asked for each status: it reads what is in memory.
pub type AskWork = Arc<dyn Fn() -> Work + Send + Sync>;

impl Cluster {
    /// Where this node's own work is asked from now on; only the first call counts.
    pub fn follow_work(&self, ask: AskWork) {
        // A second job of the kind would be a mistake of assembly, and no reason to stop.
        let _ = self.work.set(ask);
    }

    /// `None` on a node where nothing counts it.
    pub(super) fn own_work(&self) -> Option<Work> {
        self.work.get().map(|ask| ask())
    }
}

impl Work {
    pub(super) fn and(self, other: Self) -> Self {
        Self {
            repair: self.repair.and(other.repair),
            rebalance: self.rebalance.and(other.rebalance),
            lost_blobs: self.lost_blobs.saturating_add(other.lost_blobs),
            is_full: self.is_full || other.is_full,
        }
    }
}

impl Moving {
    /// Nodes work at the same time: the slowest says when all are done.
    fn and(self, other: Self) -> Self {
        Self {
            blobs_left: self.blobs_left.saturating_add(other.blobs_left),
            bytes_left: self.bytes_left.saturating_add(other.bytes_left),
            bytes_moved: self.bytes_moved.saturating_add(other.bytes_moved),
            time_left: self.time_left.max(other.time_left),
        }
    }
}
