//! The cluster's record of its backups.

use std::time::Duration;

use flotilla_base::{ClusterId, NodeId, Timestamp};
use serde::{Deserialize, Serialize};

/// The time beyond which a turn or a backup cannot lie in the future, unless a wrong clock has written it.
const MAX_AHEAD: Duration = Duration::from_secs(300);

/// The last results of backups, and the schedule on which the cluster makes them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupHistory {
    /// The newest backup that lacks nothing, whether a command or the schedule made it.
    pub last_good: Option<GoodBackup>,
    /// The last scheduled backup that failed, unless a good one has followed.
    pub last_failure: Option<FailedBackup>,
    pub schedule: Option<BackupSchedule>,
    pub turn: Option<BackupTurn>,
    /// The latest clusters that have written this document, oldest first. It is the only member that a restore keeps,
    /// so it tells from which clusters this one descends.
    pub lineage: Vec<ClusterId>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct GoodBackup {
    /// The time of the backup's state.
    pub taken_at: Timestamp,
    /// A bucket's URL or a folder's path.
    pub destination: String,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FailedBackup {
    pub at: Timestamp,
    pub reason: String,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupSchedule {
    pub destination: String,
    pub interval: Duration,
    /// When the schedule was set.
    pub since: Timestamp,
    /// The node that makes the backups. Another one takes over only if a backup is overdue.
    pub node: NodeId,
    /// When the next backup is due.
    pub next_at: Timestamp,
}

/// The right to make a scheduled backup, or one into a bucket. The cluster grants one at a time, because a bucket has
/// no locks.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupTurn {
    /// A random number that the holder has chosen.
    pub id: u64,
    /// The node whose state is being backed up.
    pub node: NodeId,
    /// The time at which the turn ends, unless its holder extends it.
    pub until: Timestamp,
}

impl BackupHistory {
    /// Returns the turn, unless it has ended.
    pub fn live_turn(&self, now: Timestamp) -> Option<&BackupTurn> {
        self.turn.as_ref().filter(|turn| now < turn.until && turn.until.since(now) <= MAX_AHEAD)
    }

    /// Records a backup that lacks nothing, unless a newer one is recorded.
    pub fn record_good(&mut self, good: GoodBackup, now: Timestamp) {
        let good = GoodBackup { taken_at: good.taken_at.min(now), ..good };
        let is_newer = |last: &GoodBackup| good.taken_at < last.taken_at && last.taken_at.since(now) <= MAX_AHEAD;
        if !self.last_good.as_ref().is_some_and(is_newer) {
            (self.last_good, self.last_failure) = (Some(good), None);
        }
    }
}
