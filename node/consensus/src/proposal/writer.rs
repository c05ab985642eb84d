//! Writes operations to the log while this node is the leader. Only the leader puts timestamps on entries.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use flotilla_base::{LogIndex, NodeId, OpId, Timestamp};
use flotilla_peer::Health;
use flotilla_registry::{NodeState, access::PrincipalArn};
use flotilla_runtime::{Clock, Published};
use flotilla_state::{ClusterNode, Command, CommandBatch, Op, View};
use openraft::async_runtime::WatchReceiver;
use openraft::{
    Instant as _,
    errors::{ClientWriteError, ForwardReason},
    impls::ProgressResponder,
};
use parking_lot::Mutex;

use crate::{
    clocks,
    clocks::ClockStatus,
    election::last_contact::LastContact,
    halt::Halt,
    lone_clock::{LoneClock, Reading},
    promotion::promise::PromiseStore,
    proposal::op_ids::OpIdAllocator,
    types::{MetricsReceiver, Proposal, Raft, RaftMetrics, Replies, wait_for_metrics},
};

/// The replicated state has its own clock, which log entries move forward. This is the largest step that a normal entry
/// may make.
///
/// A larger step needs an `AdvanceTime` entry, and the clocks of a majority of the nodes must agree with the new time.
const MAX_TIME_STEP: Duration = Duration::from_secs(60 * 60);

/// The level from which the state lets its time be set back. The `state` crate uses the same value.
const TIME_UNDO_LEVEL: u16 = 11;

/// After this long without a leader, a node counts as isolated and may be serving outdated data.
pub const ISOLATED_AFTER: Duration = Duration::from_secs(10);

/// Appends entries to the Raft log on the leader.
pub(crate) struct LeaderWriter {
    pub node: NodeId,
    pub raft: Raft,
    pub view: Published<View>,
    pub clock: Clock,
    pub health: Published<Health>,
    pub op_ids: Arc<OpIdAllocator>,
    /// How long the leader may go without hearing from a majority. After that it stops writing, because it may have
    /// been replaced.
    pub quorum_timeout: Duration,
    /// The newest timestamp that this leader has put on a log entry. It keeps the next entry from getting an earlier
    /// one. The replicated state records a time too, but that lags behind until the entries are applied.
    pub last_timestamp: Mutex<Timestamp>,
    /// `None` if the clock is simulated.
    pub lone_clock: Option<LoneClock>,
    /// Records whether this node has agreed to a takeover of the cluster in a disaster recovery. Once it has, it writes
    /// no more entries.
    pub promises: PromiseStore,
    pub halt: Halt,
    /// Whether leadership is being handed over. Nothing is written meanwhile.
    pub is_handing_over: AtomicBool,
}

/// The reason why a write did not return a result.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum WriteError {
    /// This node is not the leader, so nothing was written.
    NotLeader(Option<NodeId>),
    /// The leader has no confirmed majority, so nothing was written.
    NoQuorum,
    /// The outcome is unknown: the entry may or may not end up committed.
    Unknown,
    /// Raft has stopped on this node.
    Stopped,
}

impl LeaderWriter {
    /// Commits one entry, and returns once it is applied on this node. It waits as long as necessary while a majority
    /// of the voters is responding.
    ///
    /// The future may be dropped safely, but the entry may then still be committed.
    pub(crate) async fn write(&self, commands: Vec<Command>) -> Result<(LogIndex, Replies), WriteError> {
        self.check_leadership(&self.raft.metrics().borrow_watched())?;
        if self.is_handing_over.load(Ordering::Relaxed) || self.halt.is_hung() && !self.is_only_voter() {
            return Err(WriteError::NoQuorum);
        }
        let at = self.next_timestamp().await?;
        self.submit(CommandBatch { at, commands }).await
    }

    /// Checks that this node is the leader and that a majority has confirmed this recently.
    pub(crate) fn check_leadership(&self, now: &RaftMetrics) -> Result<(), WriteError> {
        if now.running_state.is_err() {
            return Err(WriteError::Stopped);
        }
        if now.current_leader != Some(self.node) {
            return Err(WriteError::NotLeader(now.current_leader));
        }
        if self.promises.is_given() {
            return Err(WriteError::NoQuorum);
        }
        match self.since_majority(now) {
            Some(elapsed) if elapsed <= self.quorum_timeout => Ok(()),
            _ => Err(WriteError::NoQuorum),
        }
    }

    pub(crate) fn misses_half_of_voters(&self, raft: &RaftMetrics) -> bool {
        let (health, membership) = (self.health.load(), raft.membership_config.membership());
        let silent = membership.voter_ids().filter(|it| *it != self.node && health.is_suspect(*it)).count();
        silent > 0 && silent * 2 >= membership.voter_ids().count()
    }

    /// Returns the time since a majority last confirmed that this node leads.
    pub(crate) fn since_majority(&self, now: &RaftMetrics) -> Option<Duration> {
        let confirmed = now.last_quorum_acked?;
        let is_majority = now.membership_config.membership().voter_ids().eq([self.node]);
        Some(if is_majority { Duration::ZERO } else { confirmed.elapsed() })
    }

    /// Returns the leader as far as this node knows. Returns `None` if that leader has been silent for so long that a
    /// new one should have been elected.
    pub(crate) fn leader(&self, now: &RaftMetrics, leader_contact: &LastContact) -> Option<NodeId> {
        let is_heard = |leader: &NodeId| *leader == self.node || leader_contact.elapsed() <= self.quorum_timeout * 2;
        now.current_leader.filter(is_heard)
    }

    /// Returns whether the cluster has a working leader, which may be this node. A leader that is known to have lost
    /// its majority does not count.
    pub(crate) fn has_leader(&self, now: &RaftMetrics, leader_contact: &LastContact) -> bool {
        let other = || self.leader(now, leader_contact).filter(|leader| *leader != self.node);
        self.check_leadership(now).is_ok() || other().is_some_and(|leader| !self.has_lost_majority(leader))
    }

    /// Returns whether `leader` reports that it has been cut off from the majority for at least [`ISOLATED_AFTER`].
    ///
    /// A follower needs this report to notice the problem, because it may still be receiving the leader's heartbeats.
    pub(crate) fn has_lost_majority(&self, leader: NodeId) -> bool {
        self.health.load().get(leader).is_some_and(|peer| {
            let led = Duration::from_millis(peer.sample.leader_heard_ms);
            peer.sample.leader == Some(leader) && led >= ISOLATED_AFTER
        })
    }

    /// Returns the voters other than this node.
    pub(crate) fn other_voters(&self) -> Vec<NodeId> {
        self.raft
            .metrics()
            .borrow_watched()
            .membership_config
            .membership()
            .voter_ids()
            .filter(|id| *id != self.node)
            .collect()
    }

    /// Returns whether `others` further voters are a majority together with this node's vote, if it has one.
    pub(crate) fn is_majority_with(&self, others: usize) -> bool {
        let voters = Vec::from_iter(self.raft.metrics().borrow_watched().membership_config.membership().voter_ids());
        (others + usize::from(voters.contains(&self.node))) * 2 > voters.len()
    }

    pub(crate) fn is_only_voter(&self) -> bool {
        self.raft.metrics().borrow_watched().membership_config.membership().voter_ids().eq([self.node])
    }

    /// Reads the clock, with the caution of [`LoneClock`] if no other voter checks it.
    pub(crate) fn read_clock(&self) -> Reading {
        let (view, now) = (self.view.load(), self.clock.now());
        match &self.lone_clock {
            Some(lone_clock) if view.is_founded() && self.is_only_voter() => {
                let reading = lone_clock.read(now, view.meta.time);
                Reading { undoes_step: reading.undoes_step && view.meta.level >= TIME_UNDO_LEVEL, ..reading }
            }
            _ => Reading { now, undoes_step: false, certain: None },
        }
    }

    /// Returns the timestamp for the next log entry, which is normally the current time. If this node's clock disagrees
    /// with the other voters' clocks, it cannot be trusted, so the previous timestamp is repeated. Timestamps decrease
    /// only when a step is undone.
    async fn next_timestamp(&self) -> Result<Timestamp, WriteError> {
        let Reading { now, undoes_step, .. } = self.read_clock();
        if let Some(lone_clock) = &self.lone_clock {
            lone_clock.save().await;
        }
        let view = self.view.load();
        let state = view.meta.time.max(self.last_timestamp(|stamped| *stamped));
        if view.is_founded() {
            if !matches!(self.clock_status(now), ClockStatus::InSync(_)) {
                return Ok(state);
            }
            if undoes_step && self.set_time(&view, state, now).await? {
                self.last_timestamp(|stamped| *stamped = now);
                return Ok(now);
            }
            if now.since(state) > MAX_TIME_STEP && !self.set_time(&view, state, now).await? {
                return Ok(state);
            }
        }
        Ok(self.last_timestamp(|stamped| {
            *stamped = state.max(now).max(*stamped);
            *stamped
        }))
    }

    pub(crate) fn clock_status(&self, now: Timestamp) -> ClockStatus {
        let voters = self.raft.metrics().borrow_watched().membership_config.membership().voter_ids().collect();
        clocks::check_clock(self.node, now, &voters, &self.health.load())
    }

    /// Moves the replicated state's clock by a large step, from `from` to `to`.
    ///
    /// A majority of the nodes must confirm the step: their own clocks must have reached `to`, or nearly so. Returns
    /// `false` if too few nodes confirm it.
    async fn set_time(&self, view: &View, from: Timestamp, to: Timestamp) -> Result<bool, WriteError> {
        let health = self.health.load();
        let takes_part = |node: &&ClusterNode| matches!(node.record.state, NodeState::Active | NodeState::Draining);
        let nodes: Vec<NodeId> = view.cluster.nodes.values().filter(takes_part).map(ClusterNode::id).collect();
        let clock = |node: &NodeId| {
            let clock = if *node == self.node { Some(to) } else { clocks::clock_of(&health, *node, to) };
            clock.filter(|clock| to.since(*clock) <= clocks::MAX_CLOCK_SKEW).map(|clock| (*node, clock))
        };
        let confirming: Vec<(NodeId, Timestamp)> = nodes.iter().filter_map(clock).collect();
        if confirming.len() * 2 <= nodes.len() {
            return Ok(false);
        }
        tracing::warn!(from = from.0, to = to.0, "moving the state's time by a large step");
        let op = Op::AdvanceTime { to, clocks: confirming };
        let command =
            Command { id: OpId::default(), acked_below: 0, by: PrincipalArn::system(), idempotency: None, op };
        let command = self.op_ids.assign(command);
        // Mark the command as finished even if this future is cancelled during the wait.
        let _guard = self.op_ids.finish_on_drop(&command);
        let (_, Replies(replies)) = self.submit(CommandBatch { at: from, commands: vec![command] }).await?;
        Ok(replies.iter().all(Result::is_ok))
    }

    async fn submit(&self, batch: CommandBatch) -> Result<(LogIndex, Replies), WriteError> {
        let done = self.submit_now(batch).await;
        if done.is_err() {
            // The write failed, so its timestamp may never become the time in the replicated state. Forget it.
            // Otherwise `next_timestamp` would measure the next step in time from this timestamp and underestimate it.
            // The state could then refuse the next entry for exceeding `MAX_TIME_STEP`.
            self.last_timestamp(|stamped| *stamped = Timestamp(0));
        }
        done
    }

    async fn submit_now(&self, batch: CommandBatch) -> Result<(LogIndex, Replies), WriteError> {
        // Encoding fails if the batch is too large for one log entry. This node's own batches always fit, but one
        // forwarded by another node might not.
        let bytes = batch.encode().map_err(|_| WriteError::Unknown)?;
        let (responder, response) = ProgressResponder::complete_only();
        self.raft.client_write_ff(Proposal(bytes), Some(responder)).await.map_err(|_| WriteError::Stopped)?;
        let mut metrics = self.raft.metrics();
        tokio::select! {
            biased;
            response = response => match response {
                // Do not report success, although the entry is committed. This node has meanwhile agreed to a takeover
                // of the cluster for disaster recovery. The entry is lost if the node that takes over does not have it.
                Ok(Ok(_)) if self.promises.is_given() => Err(WriteError::Unknown),
                Ok(Ok(response)) => Ok((LogIndex(response.log_id.index), response.data)),
                Ok(Err(ClientWriteError::ForwardToLeader(forward))) => Err(match forward.reason {
                    ForwardReason::LeaseExpired => WriteError::NoQuorum,
                    _ => WriteError::NotLeader(forward.leader_id),
                }),
                Ok(Err(_)) => Err(WriteError::Unknown),
                Err(_) => Err(WriteError::Stopped),
            },
            lost = self.leadership_lost(&mut metrics) => Err(lost),
        }
    }

    /// Waits until this node is no longer the leader, or no longer reaches a majority. A pending write uses this to
    /// give up. openraft alone would let the write wait forever, because a leader that is cut off never learns that it
    /// was replaced.
    async fn leadership_lost(&self, metrics: &mut MetricsReceiver) -> WriteError {
        let is_running = wait_for_metrics(metrics, |now| self.check_leadership(now).is_err()).await;
        if is_running && metrics.borrow_watched().running_state.is_ok() {
            WriteError::Unknown
        } else {
            WriteError::Stopped
        }
    }

    fn last_timestamp<T>(&self, work: impl FnOnce(&mut Timestamp) -> T) -> T {
        work(&mut self.last_timestamp.lock())
    }
}
