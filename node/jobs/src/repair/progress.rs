use std::time::Duration;

use flotilla_base::{Timestamp, count};

/// This node's progress in fetching the blobs that the hash ring assigns to it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RepairProgress {
    pub phase: RepairPhase,
    /// The version (epoch) of the hash ring that the current run works on.
    pub epoch: u64,
    /// The latest version of the hash ring that this node has caught up with. The node has fetched all blobs that this
    /// version assigns to it, except those that could not be obtained.
    pub placed: u64,
    /// Number of finished repair runs, successful or not. Runs with nothing to check, as in a single-node cluster, are
    /// not counted.
    pub runs: u64,
    /// When copying began.
    pub copying_since: Timestamp,
    /// The progress of the urgent copies: blobs that only one node had when the run began. For a cached blob, only the
    /// nodes of this region count. It includes the pushed blobs that the region must keep and has missed.
    pub repair: CopyCounts,
    /// The progress in copying blobs that have enough copies, but belong on this node after a change of the hash ring.
    pub rebalance: CopyCounts,
    /// Number of cached blobs that no node of this region has. The next pull fetches them.
    pub nowhere_blobs: u64,
    /// Number of blobs that must be kept permanently, but that no node has.
    pub lost_blobs: u64,
    /// Number of blobs that were not found, but may be on a node that did not respond.
    pub unreachable_blobs: u64,
    /// Number of cached blobs that were skipped for lack of disk space.
    pub no_room_blobs: u64,
    /// Number of this node's blobs that the run checked for damage, because a node with another copy is leaving the
    /// cluster.
    pub verified_blobs: u64,
    /// Number of copies that failed in this run. The next run retries them.
    pub failed_blobs: u64,
}

/// Counts the blobs that this node lacked when the repair run began, and how many of them it has copied since. Cached
/// blobs that were skipped for lack of disk space are not counted.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CopyCounts {
    pub blobs: u64,
    pub bytes: u64,
    pub moved_blobs: u64,
    pub moved_bytes: u64,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum RepairPhase {
    /// No run is in progress.
    #[default]
    Idle,
    /// The run is checking local blobs for damage, because a node that has other copies of them is leaving the cluster.
    Verifying,
    /// The run is counting the missing blobs.
    Counting,
    Copying,
    /// The run stopped because the disk has no room for durable blobs.
    DiskFull,
    /// The run has left out copies for another region, because they would take the room of this one's pushes.
    NoSpareRoom,
}

impl RepairPhase {
    pub fn lacks_room(self) -> bool {
        matches!(self, Self::DiskFull | Self::NoSpareRoom)
    }
}

impl CopyCounts {
    pub fn blobs_left(&self) -> u64 {
        self.blobs.saturating_sub(self.moved_blobs)
    }

    pub fn bytes_left(&self) -> u64 {
        self.bytes.saturating_sub(self.moved_bytes)
    }

    pub(crate) fn add(&mut self, bytes: u64) {
        self.blobs += 1;
        self.bytes = self.bytes.saturating_add(bytes);
    }

    /// Subtracts a blob from the totals, because it will not be copied.
    pub(crate) fn exclude(&mut self, bytes: u64) {
        self.blobs = self.blobs.saturating_sub(1);
        self.bytes = self.bytes.saturating_sub(bytes);
    }

    pub(crate) fn set_left(&mut self, left: Self) {
        (self.blobs, self.bytes) = (self.moved_blobs + left.blobs, self.moved_bytes.saturating_add(left.bytes));
    }

    pub(crate) fn moved(&mut self, bytes: u64) {
        self.moved_blobs += 1;
        self.moved_bytes = self.moved_bytes.saturating_add(bytes);
    }
}

impl RepairProgress {
    /// Describes what this node still has to do before it has all its blobs for version `epoch` of the hash ring. The
    /// text is meant to follow the node's name, as in "n2 is copying 5 blobs".
    pub(crate) fn describe(&self, epoch: u64) -> String {
        let left = self.repair.blobs_left() + self.rebalance.blobs_left();
        match self.phase {
            _ if self.epoch != epoch => "has not started on the new ring yet".to_owned(),
            RepairPhase::Verifying => format!("is verifying its copies ({} so far)", self.verified_blobs),
            RepairPhase::Counting => "is counting the blobs that it lacks".to_owned(),
            RepairPhase::DiskFull | RepairPhase::NoSpareRoom => "has no room for blobs that it must keep".to_owned(),
            RepairPhase::Copying if left > 0 => format!("is copying {}", count(left, "blob")),
            RepairPhase::Copying => "is checking for recently pushed blobs".to_owned(),
            RepairPhase::Idle if self.unreachable_blobs > 0 => {
                format!("needs {} from nodes that do not answer", count(self.unreachable_blobs, "blob"))
            }
            RepairPhase::Idle if self.failed_blobs > 0 => {
                format!("could not copy or read {}, and will retry", count(self.failed_blobs, "blob"))
            }
            RepairPhase::Idle if left > 0 => format!("is waiting for {} from another region", count(left, "blob")),
            RepairPhase::Idle => "has not confirmed its copies yet".to_owned(),
        }
    }

    /// Estimates how much longer the copying will take, based on its speed so far. The first value is the time until
    /// the repairs are done. The second is the time until the rebalancing, which runs after them, is done too.
    ///
    /// Both are `None` if no copying is running, or if nothing has been copied yet.
    pub fn eta(&self, now: Timestamp) -> (Option<Duration>, Option<Duration>) {
        let moved = self.repair.moved_bytes.saturating_add(self.rebalance.moved_bytes);
        if self.phase != RepairPhase::Copying || moved == 0 {
            return (None, None);
        }
        let took = now.since(self.copying_since).as_secs_f64();
        let of = |bytes: u64| Some(Duration::from_secs_f64((took * bytes as f64 / moved as f64).clamp(0.0, 1e9)));
        let repair = self.repair.bytes_left();
        (of(repair), of(repair.saturating_add(self.rebalance.bytes_left())))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_eta_extrapolates_the_rate_so_far() {
        let moves = |bytes, moved_bytes| CopyCounts { bytes, moved_bytes, ..CopyCounts::default() };
        let progress = RepairProgress {
            phase: RepairPhase::Copying,
            repair: moves(300, 100),
            rebalance: moves(50, 0),
            copying_since: Timestamp(10_000),
            ..RepairProgress::default()
        };
        let seconds = |seconds| Some(Duration::from_secs(seconds));
        assert_eq!(progress.eta(Timestamp(20_000)), (seconds(20), seconds(25)));
        assert_eq!(RepairProgress { phase: RepairPhase::Idle, ..progress }.eta(Timestamp(20_000)), (None, None));
        assert_eq!(RepairProgress::default().eta(Timestamp(20_000)), (None, None));
    }
}
