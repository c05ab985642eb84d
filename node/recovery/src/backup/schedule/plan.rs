//! Decides, without I/O, how one node changes the cluster's schedule and when it takes the turn.

use std::time::Duration;

use flotilla_aws::flotilla::MAX_BACKUP_TURN_SECONDS;
use flotilla_base::{NodeId, Timestamp};
use flotilla_registry::{
    NodeState,
    document::{BackupHistory, BackupSchedule, BackupTurn},
};

use crate::backup::location::Location;

const MIN_TURN: Duration = Duration::from_secs(10);
/// The bounds of the time for which a backup must be overdue before another node makes it. A folder's is long, so that
/// a restart does not move the backups to another machine.
const MIN_PATIENCE: Duration = Duration::from_secs(3);
const MAX_BUCKET_PATIENCE: Duration = Duration::from_secs(30);
const MAX_FOLDER_PATIENCE: Duration = Duration::from_secs(900);
/// Number of failures in a row after which a node lets the others try first.
const MAX_FAILURES: u32 = 3;
/// The difference between two nodes' clocks that a recorded time may show without counting as wrong.
const CLOCK_MARGIN: Duration = Duration::from_secs(60);

/// The schedule in this node's configuration.
#[derive(Clone)]
pub(super) struct Setting {
    pub(super) to: Location,
    pub(super) interval: Duration,
}

pub(super) struct Planner {
    pub(super) node: NodeId,
    pub(super) setting: Option<Setting>,
    /// Number of this node's backups that have failed in a row.
    pub(super) failures: u32,
    /// The id of this node's next turn.
    pub(super) turn_id: u64,
    /// For how long this node has seen a backup due.
    pub(super) overdue_for: Duration,
}

impl Setting {
    pub(super) fn turn_length(&self) -> Duration {
        self.interval.clamp(MIN_TURN, Duration::from_secs(MAX_BACKUP_TURN_SECONDS))
    }

    fn patience(&self) -> Duration {
        let is_folder = matches!(self.to, Location::Folder(_));
        self.interval.clamp(MIN_PATIENCE, if is_folder { MAX_FOLDER_PATIENCE } else { MAX_BUCKET_PATIENCE })
    }

    /// Returns the schedule with which `node` replaces `old`. A new destination gets its first backup at once.
    fn schedule(&self, node: NodeId, old: Option<&BackupSchedule>, now: Timestamp) -> BackupSchedule {
        let (destination, interval) = (self.to.to_string(), self.interval);
        let (since, next_at) = match old.filter(|old| old.destination == destination) {
            Some(old) if old.interval == interval => (old.since, old.next_at),
            Some(old) => (old.since, old.next_at.min(now.plus(interval))),
            None => (now, now),
        };
        BackupSchedule { destination, interval, since, node, next_at }
    }
}

/// Returns whether a backup is due, and nobody is making one.
pub(super) fn is_due(history: &BackupHistory, now: Timestamp) -> bool {
    // A time that is too far ahead comes from a wrong clock, and must not stop the backups.
    let is_reached = |it: &BackupSchedule| it.next_at <= now || it.next_at.since(now) > it.interval + CLOCK_MARGIN;
    history.schedule.as_ref().is_some_and(is_reached) && history.live_turn(now).is_none()
}

impl Planner {
    /// Changes `history` as this node must, and returns whether it then has the turn. `members` are the cluster's
    /// nodes.
    pub(super) fn advance(&self, history: &mut BackupHistory, now: Timestamp, members: &[(NodeId, NodeState)]) -> bool {
        let maker = history.schedule.as_ref().map(|schedule| schedule.node);
        let Some(setting) = &self.setting else {
            // Only an operator ends the schedule. Any node that still has the setting records it again.
            if maker.is_some_and(|maker| maker == self.node || members.contains(&(maker, NodeState::Removed))) {
                (history.schedule, history.last_failure) = (None, None);
            }
            return false;
        };
        let own = setting.schedule(self.node, history.schedule.as_ref(), now);
        let is_maker = maker.is_none_or(|maker| maker == self.node);
        if is_maker {
            history.schedule = Some(own.clone());
        }
        let has_others = members.iter().any(|(node, state)| *node != self.node && !state.is_gone());
        let wait = match is_maker {
            false => setting.patience(),
            true if self.failures >= MAX_FAILURES && has_others => setting.patience() * 2,
            true => Duration::ZERO,
        };
        if is_due(history, now) && self.overdue_for >= wait {
            history.schedule = Some(own);
            history.turn =
                Some(BackupTurn { id: self.turn_id, node: self.node, until: now.plus(setting.turn_length()) });
        }
        history.turn.as_ref().is_some_and(|turn| turn.id == self.turn_id)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR: Duration = Duration::from_secs(3600);
    const MEMBERS: [(NodeId, NodeState); 2] = [(NodeId(1), NodeState::Active), (NodeId(2), NodeState::Active)];
    const START: Timestamp = Timestamp(1_000_000);

    fn planner(node: u64, to: Option<&str>, overdue_seconds: u64) -> Planner {
        let setting = to.map(|to| Setting { to: Location::parse(to.as_ref()).unwrap(), interval: HOUR });
        let overdue_for = Duration::from_secs(overdue_seconds);
        Planner { node: NodeId(node), setting, failures: 0, turn_id: node, overdue_for }
    }

    /// Returns the history after node 1 has made a backup at [`START`].
    fn after_first(to: &str) -> BackupHistory {
        let mut history = BackupHistory::default();
        assert!(planner(1, Some(to), 0).advance(&mut history, START, &MEMBERS), "the first backup is due at once");
        history.turn = None;
        history.schedule.as_mut().unwrap().next_at = START.plus(HOUR);
        history
    }

    #[test]
    fn the_same_node_makes_the_next_backup_unless_it_is_overdue() {
        let (bucket, folder, due) = ("s3://bucket/x", "/backups", START.plus(HOUR));
        for (case, to, node, failures, overdue, now, runs) in [
            ("too early", bucket, 1, 0, 0, START, false),
            ("due", bucket, 1, 0, 0, due, true),
            ("another node waits", bucket, 2, 0, 29, due, false),
            ("another node takes over", bucket, 2, 0, 30, due, true),
            ("a folder waits for a restart", folder, 2, 0, 600, due, false),
            ("a folder moves at last", folder, 2, 0, 900, due, true),
            ("a failing node lets others try", bucket, 1, 3, 30, due, false),
            ("no other node has tried", bucket, 1, 3, 60, due, true),
            ("the recorded time came from a wrong clock", bucket, 1, 0, 0, Timestamp(1), true),
        ] {
            let mut history = after_first(to);
            let planner = Planner { failures, ..planner(node, Some(to), overdue) };
            assert_eq!(planner.advance(&mut history, now, &MEMBERS), runs, "{case}");
            assert_eq!(history == after_first(to), !runs, "{case}");
            assert_eq!(history.schedule.unwrap().node, NodeId(if runs { node } else { 1 }), "{case}");
        }
    }

    #[test]
    fn a_turn_excludes_others_until_it_runs_out() {
        let (mut history, other) = (BackupHistory::default(), planner(2, Some("/b"), 9999));
        assert!(planner(1, Some("/b"), 0).advance(&mut history, START, &MEMBERS));
        assert!(!other.advance(&mut history, START.plus(Duration::from_secs(119)), &MEMBERS));
        assert!(other.advance(&mut history, START.plus(Duration::from_secs(120)), &MEMBERS));
    }

    #[test]
    fn the_schedule_follows_the_setting_of_its_node() {
        for (case, node, state, remains) in [
            ("another node lacks the setting", 2, NodeState::Active, true),
            ("its node has lost the setting", 1, NodeState::Active, false),
            ("its node was removed", 2, NodeState::Removed, false),
            ("its node is lost", 2, NodeState::Lost, true),
        ] {
            let mut history = after_first("/b");
            assert!(!planner(node, None, 0).advance(&mut history, START, &[(NodeId(1), state), MEMBERS[1]]));
            assert_eq!(history.schedule.is_some(), remains, "{case}");
        }
        let mut history = after_first("/b");
        assert!(!planner(2, Some("/new"), 0).advance(&mut history, START, &MEMBERS) && history == after_first("/b"));
        assert!(planner(1, Some("/new"), 0).advance(&mut history, START, &MEMBERS));
        assert_eq!(history.schedule.unwrap().destination, "/new");
    }
}
