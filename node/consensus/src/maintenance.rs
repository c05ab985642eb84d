//! Periodic maintenance of the Raft group: compacting the log, checking the clock and updating metrics.

use std::{sync::Arc, time::Duration};

use flotilla_base::ByteLen;
use flotilla_peer::Health;
use flotilla_runtime::{Blocking, Published};
use flotilla_state::{COMMAND_LIMIT, View};
use openraft::async_runtime::WatchReceiver;
use tokio::{
    sync::watch,
    time::{MissedTickBehavior, interval, timeout},
};

use crate::{
    ConsensusHealth, StartError,
    clocks::ClockStatus,
    election::last_contact::LastContact,
    halt::Halt,
    log_check::LogCheck,
    log_store::LogStore,
    metrics::Metrics,
    network::rollback_check::{PingReader, RollbackChecker},
    proposal::leader_client::LeaderClient,
    types::{RaftMetrics, TypeConfig},
};

/// How often the positions of the other nodes are saved.
const SAVE_INTERVAL: Duration = Duration::from_secs(60);

/// How often this node compares its clock with the others. A clock that stays wrong is logged once every
/// `CLOCK_WARNING_PERIOD` checks.
const CLOCK_CHECK_INTERVAL: Duration = Duration::from_secs(1);
const CLOCK_WARNING_PERIOD: u32 = 60;
/// For each such amount of state, the log may grow by `compact_after` once more. A snapshot reads the whole state, so
/// at a fixed interval its cost for each change would grow with the registry.
const STATE_STEP: ByteLen = ByteLen::mib(256);

pub(crate) struct Maintenance {
    pub blocking: Blocking,
    pub rollback_checker: RollbackChecker,
    pub peers_health: Published<Health>,
    pub leader_client: LeaderClient,
    pub leader_contact: LastContact,
    pub log: LogStore,
    pub view: Published<View>,
    pub log_check: Arc<LogCheck>,
    pub compact_bytes: u64,
    pub metrics: Metrics,
    pub halt: Halt,
    pub stopping: watch::Receiver<bool>,
}

impl Maintenance {
    pub(crate) async fn run(self) {
        let mut stopping = self.stopping.clone();
        let mut raft = self.leader_client.writer.raft.metrics();
        let mut ticks = interval(SAVE_INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut ticker = interval(CLOCK_CHECK_INTERVAL);
        ticker.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let (mut failed_checks, mut pings) = (0, PingReader::default());
        loop {
            let mut is_minute = false;
            let is_clock = tokio::select! {
                _ = stopping.wait_for(|stopping| *stopping) => return,
                _ = ticks.tick() => {
                    is_minute = true;
                    false
                }
                _ = ticker.tick() => true,
                changed = raft.changed() => {
                    if changed.is_err() {
                        // Raft's own task has ended without a last report, as it does after a panic.
                        if !*self.stopping.borrow() {
                            self.halt.set(&openraft::errors::Fatal::<TypeConfig>::Panicked);
                        }
                        return;
                    }
                    false
                }
            };
            if is_clock {
                self.check_clock(&mut failed_checks).await;
                let (leader, applied) = {
                    let now = raft.borrow_watched();
                    (now.current_leader, now.last_applied)
                };
                pings.read(&self.peers_health.load(), leader, applied, &self.rollback_checker);
            }
            if is_minute {
                let cluster = self.view.load().cluster.clone();
                let is_present = |node| cluster.admits(node);
                // A hung disk must not stop the metrics. The write goes on by itself.
                let _ = timeout(CLOCK_CHECK_INTERVAL, self.rollback_checker.save(self.blocking, is_present)).await;
            }
            let now = raft.borrow_and_update().clone();
            self.on_raft_metrics(&now).await;
        }
    }

    async fn on_raft_metrics(&self, now: &RaftMetrics) {
        if let Err(fatal) = &now.running_state
            && !*self.stopping.borrow()
        {
            self.halt.set(fatal);
        }
        let leads = self.leader_client.writer.check_leadership(now).is_ok();
        if leads {
            self.leader_contact.record();
            for (node, matched) in now.replication.iter().flatten() {
                // Remember how much of the log each node has acknowledged, to notice later if its disk is rolled back.
                // Count only up to the last applied entry. Later entries may be uncommitted, and Raft allows a node to
                // drop those.
                if let Some(log) = (*matched).min(now.last_applied) {
                    self.rollback_checker.record_acknowledged(*node, log);
                }
            }
        }
        let applied = now.last_applied.map(|id| id.index);
        let stopped = self.log_check.health() != ConsensusHealth::Healthy;
        // `has_leader` is false if the known leader has lost its majority, even if no new leader has been elected yet.
        let has_leader = self.leader_client.writer.has_leader(now, &self.leader_contact);
        self.metrics.observe(has_leader, now.last_log_index, applied, self.log.len_bytes(), stopped);
        let steps = 1 + self.view.load().stored_size().0 / STATE_STEP.0;
        if self.log.compaction_due(self.compact_bytes.saturating_mul(steps)) {
            // Take a snapshot, after which openraft purges the log. Ignore the error, which only means that Raft has
            // shut down.
            let _ = self.leader_client.writer.raft.trigger().snapshot().await;
        }
    }

    /// Warns if this node's clock differs from the other voters' clocks.
    ///
    /// If this node is the leader, it also hands over leadership. The timestamps in the replicated state come from the
    /// leader's clock, so that clock must be right.
    async fn check_clock(&self, failed_checks: &mut u32) {
        let writer = &self.leader_client.writer;
        let clock_status = writer.clock_status(writer.clock.now());
        self.metrics.observe_clock(clock_status);
        let leads = writer.raft.metrics().borrow_watched().current_leader == Some(writer.node);
        let ClockStatus::Skewed(offset_ms) = clock_status else {
            *failed_checks = 0;
            return;
        };
        if failed_checks.is_multiple_of(CLOCK_WARNING_PERIOD) {
            tracing::warn!(offset_ms, leads, "this node's clock differs from the other nodes' clocks");
            // Give up leadership only as often as the warning is logged, not at every check. The next leader's clock
            // may be wrong too, and leadership would then bounce back and forth.
            if leads {
                self.leader_client.hand_over().await;
            }
        }
        *failed_checks = failed_checks.wrapping_add(1);
    }
}

/// Returns how many old log entries to keep after a snapshot. A member that was briefly away can catch up from these
/// entries, without downloading the snapshot.
///
/// The number is small enough that the kept entries never exceed `compact_after` bytes.
pub(crate) fn kept_entries(compact_after: ByteLen) -> u64 {
    compact_after.0 / COMMAND_LIMIT.0
}

/// Builds openraft's configuration. `keep` is the result of [`kept_entries`].
pub(crate) fn openraft_config(profile: crate::Profile, keep: u64) -> Result<Arc<openraft::Config>, StartError> {
    let millis = |duration: Duration| u64::try_from(duration.as_millis()).unwrap_or(u64::MAX);
    let (shortest, longest) = profile.election();
    let config = openraft::Config {
        cluster_name: "flotilla".to_owned(),
        heartbeat_interval: millis(profile.heartbeat()),
        election_timeout_min: millis(shortest),
        election_timeout_max: millis(longest),
        // Elections are started by `election::candidacy` instead.
        enable_elect: false,
        // A restarted leader must pass the pre-vote too, because its disk may have been rolled back.
        enable_leader_restore: Some(false),
        // Lets a member whose disk was rolled back catch up.
        allow_log_reversion: Some(true),
        // A member must answer the leader while its state lags. This queue holds only ranges of the log.
        enable_unbounded_state_machine_buffer: Some(true),
        // `Maintenance` triggers snapshots by log size instead of entry count, because entries vary in size up to 64
        // KiB.
        snapshot_policy: openraft::SnapshotPolicy::Never,
        max_in_snapshot_log_to_keep: keep,
        ..openraft::Config::default()
    };
    config.validate().map(Arc::new).map_err(|error| StartError::Raft(error.to_string()))
}
