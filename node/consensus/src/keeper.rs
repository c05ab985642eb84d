//! What the group needs done without being asked: ticks of state time, compaction, figures.

use std::{sync::Arc, time::Duration};

use flotilla_base::{ByteLen, NodeId};
use flotilla_registry::access::PrincipalArn;
use flotilla_runtime::{Blocking, Published};
use flotilla_state::{COMMAND_LIMIT, Op, View};
use tokio::{
    sync::{mpsc, watch},
    time::{MissedTickBehavior, interval},
};

use crate::{
    StartError,
    clocks::Verdict,
    collector::{Answer, Pending},
    greeting::Greetings,
    halt::Halt,
    heard::Heard,
    log_store::LogStore,
    metrics::Metrics,
    way::Way,
};

/// State time moves at least so often (`protocols.md` §2.3).
const TICK: Duration = Duration::from_secs(60);

/// Clocks are compared so often, and one that stays wrong is told of once in so many times.
const CLOCK_LOOK: Duration = Duration::from_secs(1);
const ALARM_EVERY: u32 = 60;

pub(crate) struct Keeper {
    pub blocking: Blocking,
    pub greetings: Greetings,
    pub way: Way,
    pub heard: Heard,
    pub log: LogStore,
    pub view: Published<View>,
    pub queue: mpsc::Sender<Pending>,
    pub compact_bytes: u64,
    pub metrics: Metrics,
    pub halt: Halt,
    pub stopping: watch::Receiver<bool>,
}

impl Keeper {
    pub(crate) async fn run(self) {
        let mut stopping = self.stopping.clone();
        let mut raft = self.way.writer.raft.metrics();
        // Kept: an operation that nobody waits for is not sent.
        let mut _last = None;
        let mut ticks = interval(TICK);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut looks = interval(CLOCK_LOOK);
        looks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut wrong = 0;
        loop {
            let mut is_minute = false;
            let is_clock = tokio::select! {
                _ = stopping.wait_for(|stopping| *stopping) => return,
                _ = ticks.tick() => {
                    _last = self.tick();
                    is_minute = true;
                    false
                }
                _ = looks.tick() => true,
                changed = raft.changed() => {
                    if changed.is_err() {
                        return;
                    }
                    false
                }
            };
            if is_clock {
                self.look_at_clock(&mut wrong).await;
            }
            if is_minute {
                let cluster = self.view.load().cluster.clone();
                let is_present = |node| cluster.get(node).is_some_and(|node| !node.record.state.is_gone());
                self.greetings.save(self.blocking, is_present).await;
            }
            let now = raft.borrow_and_update().clone();
            self.look(&now).await;
        }
    }

    async fn look(&self, now: &openraft::RaftMetrics<NodeId, openraft::EmptyNode>) {
        if let Err(fatal) = &now.running_state
            && !*self.stopping.borrow()
        {
            self.halt.set(fatal);
        }
        let leads = self.way.writer.leads(now).is_ok();
        if leads {
            self.heard.note();
            for (node, matched) in now.replication.iter().flatten() {
                // What this node has applied is committed.
                if let Some(log) = (*matched).min(now.last_applied) {
                    self.greetings.acknowledged(*node, log);
                }
            }
        }
        let applied = now.last_applied.map(|id| id.index);
        let stopped = self.halt.reason().is_some();
        // One that a majority does not answer any more is none, though it may not know of another.
        let has_leader = self.way.writer.has_leader(now, &self.heard);
        self.metrics.observe(has_leader, now.last_log_index, applied, self.log.len_bytes(), stopped);
        if self.log.compaction_due(self.compact_bytes) {
            // The purge up to it follows by itself. Fails only when Raft is gone.
            let _ = self.way.writer.raft.trigger().snapshot().await;
        }
    }

    /// A leader with a wrong clock lets time stand still; another one leads better.
    async fn look_at_clock(&self, wrong: &mut u32) {
        let writer = &self.way.writer;
        let verdict = writer.verdict(writer.clock.now());
        self.metrics.observe_clock(verdict);
        let leads = writer.raft.metrics().borrow().current_leader == Some(writer.node);
        let Verdict::Wrong(offset_ms) = verdict else {
            *wrong = 0;
            return;
        };
        if wrong.is_multiple_of(ALARM_EVERY) {
            tracing::warn!(offset_ms, leads, "this node's clock differs from that of the others");
            // The others may be about to hear that they are wrong: once in a while, not in turns.
            if leads {
                self.way.hand_over().await;
            }
        }
        *wrong = wrong.wrapping_add(1);
    }

    fn tick(&self) -> Option<Answer> {
        let leads = self.way.writer.leads(&self.way.writer.raft.metrics().borrow());
        if leads.is_err() || !self.view.load().is_founded() {
            return None;
        }
        let (tick, answer) = Pending::new(PrincipalArn::system(), None, Op::Tick).ok()?;
        // A full queue moves the time too.
        self.queue.try_send(tick).ok().map(|()| answer)
    }
}

/// Entries that stay in the log behind a snapshot: a member that was away for a moment needs them, not the whole state.
/// However long they are they take no more room than the log before it is cut.
pub(crate) fn kept_entries(compact_after: ByteLen) -> u64 {
    compact_after.0 / COMMAND_LIMIT.0
}

/// `keep` as [`kept_entries`] has it.
pub(crate) fn openraft_config(profile: crate::Profile, keep: u64) -> Result<Arc<openraft::Config>, StartError> {
    let millis = |duration: Duration| u64::try_from(duration.as_millis()).unwrap_or(u64::MAX);
    let (shortest, longest) = profile.election();
    let config = openraft::Config {
        cluster_name: "flotilla".to_owned(),
        heartbeat_interval: millis(profile.heartbeat()),
        election_timeout_min: millis(shortest),
        election_timeout_max: millis(longest),
        // `candidacy` starts elections.
        enable_elect: false,
        // By bytes instead, see `Keeper`: entries are of any length up to 64 KiB.
        snapshot_policy: openraft::SnapshotPolicy::Never,
        max_in_snapshot_log_to_keep: keep,
        ..openraft::Config::default()
    };
    config.validate().map(Arc::new).map_err(|error| StartError::Raft(error.to_string()))
}
