//! Judges the cluster's record of its backups, so that the status and the metrics agree.

use std::time::Duration;

use flotilla_base::Timestamp;
use flotilla_registry::{NodeState, document::BackupHistory};
use flotilla_state::View;

/// The least time by which a scheduled backup may be late. It covers the backup's own duration, or a restart.
const MIN_LATENESS: Duration = Duration::from_secs(15 * 60);

#[derive(Clone, Debug)]
pub struct BackupStatus {
    pub history: BackupHistory,
    /// Whether the schedule should have produced a newer backup by now.
    pub is_overdue: bool,
    /// The name of the node that is making a scheduled backup, or one into a bucket.
    pub running_on: Option<String>,
    /// The name of the node that has the schedule, if that node is lost.
    lost_maker: Option<String>,
}

impl BackupStatus {
    /// Returns the status at `now`, or `None` if the cluster's level is too low to record backups.
    pub(super) fn of(view: &View, now: Timestamp) -> Option<Self> {
        let history = view.documents.only::<BackupHistory>().cloned().unwrap_or_default();
        let turn = history.turn.as_ref().filter(|turn| turn.until > now);
        let running_on = turn.and_then(|turn| view.cluster.get(turn.node)).map(|node| node.record.name.clone());
        let maker = history.schedule.as_ref().and_then(|schedule| view.cluster.get(schedule.node));
        let lost_maker = maker.filter(|node| node.record.state == NodeState::Lost).map(|node| node.record.name.clone());
        view.meta.knows_buckets().then(|| Self {
            is_overdue: is_overdue(&history, now),
            running_on,
            lost_maker,
            history,
        })
    }

    pub(super) fn warnings(&self) -> Vec<String> {
        let overdue = self.is_overdue.then(|| match &self.history.last_good {
            Some(good) => format!("backups are overdue: the last good one is from {}", good.taken_at.to_rfc3339()),
            None => "backups are overdue: none has succeeded yet".to_owned(),
        });
        // Without a schedule, no later attempt would clear the failure.
        let failure = self.history.last_failure.as_ref().filter(|_| self.history.schedule.is_some());
        let failed = failure.map(|failure| format!("the last scheduled backup failed: {}", failure.reason));
        let lost = self.lost_maker.as_ref().map(|name| {
            format!("{name} made the scheduled backups, and is lost: they stop unless another node has backup.to")
        });
        overdue.into_iter().chain(failed).chain(lost).collect()
    }
}

/// Returns whether the next scheduled backup is late by more than one interval and [`MIN_LATENESS`].
fn is_overdue(history: &BackupHistory, now: Timestamp) -> bool {
    let Some(schedule) = &history.schedule else { return false };
    let after_last = history.last_good.as_ref().map(|good| good.taken_at.plus(schedule.interval));
    let due_at = after_last.unwrap_or_default().max(schedule.since);
    now.since(due_at) > schedule.interval.max(MIN_LATENESS)
}

#[cfg(test)]
mod tests {
    use flotilla_registry::document::{BackupSchedule, GoodBackup};

    use super::*;

    #[test]
    fn a_backup_is_overdue_once_the_schedule_has_missed_a_whole_interval() {
        let at = |minute: u64| Timestamp(minute * 60_000);
        let history = |interval: Option<u64>, last_good: Option<u64>| BackupHistory {
            last_good: last_good.map(|minute| GoodBackup { taken_at: at(minute), destination: "/b".into() }),
            schedule: interval.map(|minutes| BackupSchedule {
                destination: "/b".into(),
                interval: Duration::from_secs(minutes * 60),
                since: at(1_000),
                node: flotilla_base::NodeId(1),
                next_at: at(0),
            }),
            ..BackupHistory::default()
        };
        for (case, interval, last_good, last_quiet_minute) in [
            ("backups have stopped", 60, Some(2_000), 2_120),
            ("no backup has succeeded", 60, None, 1_060),
            ("the last backup is older than the schedule", 60, Some(5), 1_060),
            ("the interval is short", 1, Some(2_000), 2_016),
        ] {
            let history = history(Some(interval), last_good);
            assert!(!is_overdue(&history, at(last_quiet_minute)), "{case}");
            assert!(is_overdue(&history, at(last_quiet_minute + 1)), "{case}");
        }
        for last_good in [None, Some(5)] {
            assert!(!is_overdue(&history(None, last_good), at(1_000_000)), "nothing is due without a schedule");
        }
    }
}
