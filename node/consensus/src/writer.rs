//! Writes operations to the log while this node is the leader. Only the leader puts timestamps on entries.

use std::{
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use flotilla_base::{LogIndex, NodeId, OpId, Timestamp};
use flotilla_peer::Health;
use flotilla_registry::{NodeState, access::PrincipalArn};
use flotilla_runtime::{Clock, Published};
use flotilla_state::{ClusterNode, Command, CommandBatch, Op, View};
use openraft::{EmptyNode, RaftMetrics, error::ClientWriteError};
use tokio::sync::watch;

use crate::{
    clocks::{self, Verdict},
    heard::Heard,
    numbers::Numbers,
    promise::Promises,
    types::{LogId, Proposal, Raft, Replies},
};

/// The largest jump of the state's time that a normal entry may make. A larger jump needs its own `AdvanceTime` entry.
const STEP: Duration = Duration::from_secs(60 * 60);

/// After this long without a leader, a node counts as isolated and may be serving outdated data.
pub(crate) const ISOLATED_AFTER: Duration = Duration::from_secs(10);

pub(crate) type Metrics = RaftMetrics<NodeId, EmptyNode>;

/// Appends entries to the Raft log on the leader.
pub(crate) struct Writer {
    pub node: NodeId,
    pub raft: Raft,
    pub view: Published<View>,
    pub clock: Clock,
    pub health: Published<Health>,
    pub numbers: Arc<Numbers>,
    /// A leader that has not heard from a majority for longer than this may have been replaced.
    pub quorum_within: Duration,
    /// The latest timestamp put on an entry, which may not be applied yet.
    pub stamped: Mutex<Timestamp>,
    /// The last log id when this process started. openraft resumes as leader after a restart, but only knows the
    /// applied entries to be committed. Reads must therefore wait for this id too.
    pub begun_after: Option<LogId>,
    /// This node's promotion promise. A node that has given one writes nothing more.
    pub promises: Promises,
    /// Whether leadership is being handed over. Nothing is written meanwhile.
    pub is_leaving: AtomicBool,
}

/// The reason why a write did not return a result.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum NotWritten {
    /// This node is not the leader, so nothing was written.
    NotLeader(Option<NodeId>),
    /// The leader has no confirmed majority, so nothing was written.
    NoQuorum,
    /// The entry may still be committed.
    Unknown,
    /// Raft has stopped on this node.
    Stopped,
}

impl Writer {
    /// Commits one entry and returns once it is applied on this node. There is no timeout as long as a majority
    /// answers. Cancel safe, but the entry may still be committed.
    pub(crate) async fn write(&self, commands: Vec<Command>) -> Result<(LogIndex, Replies), NotWritten> {
        self.leads(&self.raft.metrics().borrow())?;
        if self.is_leaving.load(Ordering::Relaxed) {
            return Err(NotWritten::NoQuorum);
        }
        let at = self.stamp().await?;
        self.submit(CommandBatch { at, commands }).await
    }

    /// Checks that this node is the leader and that a majority has confirmed this recently.
    pub(crate) fn leads(&self, now: &Metrics) -> Result<(), NotWritten> {
        if now.running_state.is_err() {
            return Err(NotWritten::Stopped);
        }
        if now.current_leader != Some(self.node) {
            return Err(NotWritten::NotLeader(now.current_leader));
        }
        if self.promises.is_given() {
            return Err(NotWritten::NoQuorum);
        }
        match now.millis_since_quorum_ack {
            Some(millis) if Duration::from_millis(millis) <= self.quorum_within => Ok(()),
            _ => Err(NotWritten::NoQuorum),
        }
    }

    /// Returns the leader as far as this node knows, or `None` if it has been silent for so long that it should have
    /// been replaced.
    pub(crate) fn leader(&self, now: &Metrics, heard: &Heard) -> Option<NodeId> {
        let is_heard = |leader: &NodeId| *leader == self.node || heard.since() <= self.quorum_within * 2;
        now.current_leader.filter(is_heard)
    }

    /// Returns whether there is a leader, this node or another, that is not known to have lost its majority.
    pub(crate) fn has_leader(&self, now: &Metrics, heard: &Heard) -> bool {
        let other = || self.leader(now, heard).filter(|leader| *leader != self.node);
        self.leads(now).is_ok() || other().is_some_and(|leader| !self.has_lost_majority(leader))
    }

    /// Returns whether `leader` itself reports that no majority has answered it for [`ISOLATED_AFTER`]. Such a leader
    /// keeps sending heartbeats to the remaining nodes, so they cannot tell from silence.
    pub(crate) fn has_lost_majority(&self, leader: NodeId) -> bool {
        self.health.load().get(leader).is_some_and(|peer| {
            let led = Duration::from_millis(peer.sample.leader_heard_ms);
            peer.sample.leader == Some(leader) && led >= ISOLATED_AFTER
        })
    }

    /// Returns the timestamp for the next entry. That is this node's clock if the other nodes agree with it, and never
    /// earlier than the state's time.
    async fn stamp(&self) -> Result<Timestamp, NotWritten> {
        let now = self.clock.now();
        let view = self.view.load();
        let state = view.meta.time.max(self.stamped(|stamped| *stamped));
        if view.is_founded() {
            if !matches!(self.verdict(now), Verdict::Right(_)) {
                return Ok(state);
            }
            if now.since(state) > STEP && !self.step(&view, state, now).await? {
                return Ok(state);
            }
        }
        Ok(self.stamped(|stamped| {
            *stamped = state.max(now).max(*stamped);
            *stamped
        }))
    }

    pub(crate) fn verdict(&self, now: Timestamp) -> Verdict {
        let voters = self.raft.metrics().borrow().membership_config.membership().voter_ids().collect();
        clocks::judge(self.node, now, &voters, &self.health.load())
    }

    /// Commits a large jump of the state's time. Returns `false` if too few nodes' clocks confirm it.
    async fn step(&self, view: &View, from: Timestamp, to: Timestamp) -> Result<bool, NotWritten> {
        let health = self.health.load();
        let takes_part = |node: &&ClusterNode| matches!(node.record.state, NodeState::Active | NodeState::Draining);
        let nodes: Vec<NodeId> = view.cluster.nodes.values().filter(takes_part).map(ClusterNode::id).collect();
        let clock = |node: &NodeId| {
            let clock = if *node == self.node { Some(to) } else { clocks::clock_of(&health, *node, to) };
            clock.filter(|clock| to.since(*clock) <= clocks::SKEW).map(|clock| (*node, clock))
        };
        let vouching: Vec<(NodeId, Timestamp)> = nodes.iter().filter_map(clock).collect();
        if vouching.len() * 2 <= nodes.len() {
            return Ok(false);
        }
        tracing::warn!(from = from.0, to = to.0, "advancing the state's time by a large step");
        let op = Op::AdvanceTime { to, clocks: vouching };
        let command =
            Command { id: OpId::default(), acked_below: 0, by: PrincipalArn::system(), idempotency: None, op };
        let command = self.numbers.give(command);
        // Use a guard, because the caller may be cancelled during the wait.
        let _settled = self.numbers.settle_when_dropped(&command);
        let (_, Replies(replies)) = self.submit(CommandBatch { at: from, commands: vec![command] }).await?;
        Ok(replies.iter().all(Result::is_ok))
    }

    async fn submit(&self, batch: CommandBatch) -> Result<(LogIndex, Replies), NotWritten> {
        let done = self.submit_now(batch).await;
        if done.is_err() {
            // Forget the entry's timestamp, because the entry may never be applied.
            self.stamped(|stamped| *stamped = Timestamp(0));
        }
        done
    }

    async fn submit_now(&self, batch: CommandBatch) -> Result<(LogIndex, Replies), NotWritten> {
        // This node's batcher respects the entry size limit, but a batch forwarded by another node might not.
        let bytes = batch.encode().map_err(|_| NotWritten::Unknown)?;
        let response = self.raft.client_write_ff(Proposal(bytes)).await.map_err(|_| NotWritten::Stopped)?;
        let mut metrics = self.raft.metrics();
        tokio::select! {
            biased;
            response = response => match response {
                // This node gave a promotion promise meanwhile, so the promoted node may lack the entry.
                Ok(Ok(_)) if self.promises.is_given() => Err(NotWritten::Unknown),
                Ok(Ok(response)) => Ok((LogIndex(response.log_id.index), response.data)),
                Ok(Err(ClientWriteError::ForwardToLeader(forward))) => Err(NotWritten::NotLeader(forward.leader_id)),
                Ok(Err(_)) => Err(NotWritten::Unknown),
                Err(_) => Err(NotWritten::Stopped),
            },
            lost = self.until_lost(&mut metrics) => Err(lost),
        }
    }

    /// Resolves when this node loses leadership or its majority. openraft would keep the writer waiting indefinitely,
    /// because a leader that is cut off never learns that it was replaced.
    async fn until_lost(&self, metrics: &mut watch::Receiver<Metrics>) -> NotWritten {
        match metrics.wait_for(|now| self.leads(now).is_err()).await.map(|now| self.leads(&now)) {
            Ok(Ok(()) | Err(NotWritten::NotLeader(_) | NotWritten::NoQuorum | NotWritten::Unknown)) => {
                NotWritten::Unknown
            }
            Ok(Err(NotWritten::Stopped)) | Err(_) => NotWritten::Stopped,
        }
    }

    fn stamped<T>(&self, work: impl FnOnce(&mut Timestamp) -> T) -> T {
        work(&mut self.stamped.lock().unwrap_or_else(PoisonError::into_inner))
    }
}
