//! Sends operations and read index requests to the current leader, following redirects and retrying.

use std::{sync::Arc, time::Duration};

use flotilla_base::{LogIndex, NodeId, causes};
use flotilla_peer::Peers;
use flotilla_runtime::{Drain, Published};
use flotilla_state::{Command, Op, View};
use openraft::async_runtime::WatchReceiver;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use crate::{
    ProposeError, Unavailable,
    halt::Halt,
    network::protocol::{Propose, ProposeResponse, ReadIndex, ReadIndexResponse},
    promotion::fence::Fence,
    proposal::{
        proposal_batcher::RETRY_AFTER,
        writer::{LeaderWriter, WriteError},
    },
    types::{MetricsReceiver, Replies, wait_for_metrics},
};

/// The delay before a retry if the leader has not changed.
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// How long to wait for the leader's response before resending, in addition to the time needed to transmit the request.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);
/// The speed of the slowest supported network link. The timeout for a batch is long enough to send it at this speed.
/// Otherwise a large batch on a slow link would time out on every attempt. Raft appends assume the same speed.
const MIN_BYTES_PER_SECOND: u64 = 13_000;

/// Finds the leader and sends requests to it. Cheap to clone.
#[derive(Clone)]
pub(crate) struct LeaderClient {
    pub writer: Arc<LeaderWriter>,
    pub peers: Peers,
    pub view: Published<View>,
    pub halt: Halt,
    pub fence: Fence,
    pub drain: Drain,
}

enum SendOutcome {
    Committed(LogIndex, Replies),
    /// Retry immediately, sending to the given node as the leader.
    Redirected(NodeId),
    /// No leader is known, or the attempt failed. Retry after a pause.
    Retry,
    Stopped,
}

impl LeaderClient {
    /// Sends the commands to the leader, and returns their results once they are committed and applied on this node.
    /// `len_bytes` is their encoded size.
    ///
    /// Resends the commands until a leader answers or `deadline` passes. That is safe, because each command has an id
    /// and takes effect only once. Fails immediately if this node has to restart because of a disaster recovery.
    pub(crate) async fn propose(
        &self,
        commands: &[Command],
        len_bytes: u64,
        deadline: Instant,
    ) -> Result<Replies, ProposeError> {
        let attempt_timeout =
            RESPONSE_TIMEOUT + Duration::from_millis(len_bytes.saturating_mul(1_000) / MIN_BYTES_PER_SECOND);
        self.unless_hopeless(self.send_until(commands, attempt_timeout, deadline)).await
    }

    /// Awaits `work`, which needs a leader, unless this node has to restart or is stopping without a majority.
    pub(crate) async fn unless_hopeless<T>(
        &self,
        work: impl Future<Output = Result<T, ProposeError>>,
    ) -> Result<T, ProposeError> {
        tokio::select! {
            biased;
            _ = self.fence.wait() => Err(ProposeError::Stopped),
            result = work => result,
            () = self.until_stopping_without_majority() => Err(Unavailable { retry_after: RETRY_AFTER }.into()),
        }
    }

    /// Waits until this node is shutting down while at least half of the voters are unreachable. A proposal would then
    /// only delay the shutdown until its deadline.
    async fn until_stopping_without_majority(&self) {
        self.drain.begun().await;
        loop {
            // The pause comes first, so that a leader still logs the commands. They can commit after its restart.
            sleep(RETRY_DELAY).await;
            if self.writer.misses_half_of_voters(&self.writer.raft.metrics().borrow_watched()) {
                return;
            }
        }
    }

    async fn send_until(
        &self,
        commands: &[Command],
        attempt_timeout: Duration,
        deadline: Instant,
    ) -> Result<Replies, ProposeError> {
        let unavailable = || ProposeError::Unavailable(Unavailable { retry_after: RETRY_AFTER });
        let mut metrics = self.writer.raft.metrics();
        let mut redirected = None;
        // The leader cannot reach a node that has moved until that node has announced its address. Raft therefore does
        // not tell the node who leads now, and it has to ask its peers.
        let announces = commands.iter().any(|command| matches!(command.op, Op::Announce { .. }));
        loop {
            if self.halt.reason().is_some() {
                return Err(ProposeError::Stopped);
            }
            let followed = metrics.borrow_and_update().current_leader;
            let leader = redirected.take().or_else(|| announces.then(|| self.leader_among_peers())?).or(followed);
            let sent = match leader {
                Some(leader) => timeout_at(deadline, self.send(leader, followed, commands, attempt_timeout))
                    .await
                    .map_err(|_| unavailable())?,
                None => SendOutcome::Retry,
            };
            match sent {
                SendOutcome::Committed(index, replies) => {
                    // Do this before the wait, which fails if the leader sends the log to a copy of this node.
                    self.writer.op_ids.observe(commands, &replies.0, self.writer.clock.now());
                    let mut view = self.view.clone();
                    let applied = timeout_at(deadline, view.wait_until(|view| view.applied >= index)).await;
                    return match applied {
                        // Do not report success if consensus has halted on this node. Another node may have taken over
                        // the cluster in a disaster recovery, and this change would then be lost.
                        Ok(Some(_)) if self.halt.reason().is_none() => Ok(replies),
                        Ok(_) => Err(ProposeError::Stopped),
                        Err(_) => Err(unavailable()),
                    };
                }
                // Follow only the first redirect at once: the one from the node that Raft believes to be the leader.
                // Wait after any further redirect, or two nodes that point at each other would cause a busy loop.
                SendOutcome::Redirected(to) if leader == metrics.borrow_watched().current_leader => {
                    redirected = Some(to);
                }
                SendOutcome::Redirected(_) | SendOutcome::Retry => {
                    if timeout_at(deadline, wait_before_retry(&mut metrics, followed)).await.is_err() {
                        return Err(unavailable());
                    }
                }
                SendOutcome::Stopped => return Err(ProposeError::Stopped),
            }
        }
    }

    /// Returns the reachable node that called itself the leader in its last ping, unless it is behind this node.
    fn leader_among_peers(&self) -> Option<NodeId> {
        let (health, own) = (self.writer.health.load(), self.view.load().seen());
        let leaders = health.iter().filter(|(node, peer)| !peer.suspect && peer.sample.leader == Some(*node));
        leaders
            .map(|(node, peer)| (peer.sample.seen, node))
            .filter(|(seen, _)| *seen >= own)
            .max()
            .map(|(_, node)| node)
    }

    /// Sends the commands to `leader` once.
    ///
    /// `followed` is the node that the local Raft believes to be the leader. Usually that is `leader`. They differ if
    /// `followed` has redirected the commands to another node.
    async fn send(
        &self,
        leader: NodeId,
        followed: Option<NodeId>,
        commands: &[Command],
        attempt_timeout: Duration,
    ) -> SendOutcome {
        if leader == self.writer.node {
            return match self.writer.write(commands.to_vec()).await {
                Ok((index, replies)) => SendOutcome::Committed(index, replies),
                Err(WriteError::Stopped) => SendOutcome::Stopped,
                Err(WriteError::NotLeader(_) | WriteError::NoQuorum | WriteError::Unknown) => SendOutcome::Retry,
            };
        }
        let mut metrics = self.writer.raft.metrics();
        tokio::select! {
            sent = timeout(attempt_timeout, self.forward(leader, commands.to_vec())) => sent.unwrap_or(SendOutcome::Retry),
            // Stop waiting when a new leader appears, because the old one is unlikely to answer.
            _ = wait_for_metrics(&mut metrics, |now| now.current_leader.is_some_and(|now| now != leader && Some(now) != followed)) => SendOutcome::Retry,
        }
    }

    async fn forward(&self, leader: NodeId, commands: Vec<Command>) -> SendOutcome {
        let answer = match self.peers.call::<Propose>(leader, &commands).await {
            Ok(answer) => answer,
            Err(error) => {
                self.fence.check_error(leader, &error);
                tracing::debug!(%leader, %error, "failed to forward operations to the leader");
                return SendOutcome::Retry;
            }
        };
        match answer.head {
            ProposeResponse::Committed { index } => match Replies::from_body(answer.body).await {
                Ok(replies) => SendOutcome::Committed(index, replies),
                Err(error) => {
                    tracing::debug!(%leader, error = causes(&error), "failed to receive the leader's replies");
                    SendOutcome::Retry
                }
            },
            ProposeResponse::NotLeader(Some(other)) if other != leader => SendOutcome::Redirected(other),
            ProposeResponse::NotLeader(_) | ProposeResponse::NoQuorum | ProposeResponse::Unknown => SendOutcome::Retry,
        }
    }

    /// Asks the leader how far this node must apply the log to be up to date. Once the returned index is applied, reads
    /// show every change that was acknowledged before this call. Waits for a leader if there is none.
    pub(crate) async fn read_index(&self) -> LogIndex {
        let mut metrics = self.writer.raft.metrics();
        let mut redirected = None;
        loop {
            let followed = metrics.borrow_and_update().current_leader;
            let leader = redirected.take().or(followed);
            let read = match leader {
                Some(leader) if leader == self.writer.node => self.writer.confirm_read_index().await,
                Some(leader) => match self.peers.call::<ReadIndex>(leader, &()).await {
                    Ok(answer) => answer.head,
                    Err(error) => {
                        self.fence.check_error(leader, &error);
                        tracing::debug!(%leader, %error, "failed to get the read index from the leader");
                        ReadIndexResponse::NoQuorum
                    }
                },
                None => ReadIndexResponse::NotLeader(None),
            };
            match read {
                ReadIndexResponse::Index(index) => return index,
                ReadIndexResponse::NotLeader(Some(to))
                    if leader == metrics.borrow_watched().current_leader && Some(to) != leader =>
                {
                    redirected = Some(to);
                }
                ReadIndexResponse::NotLeader(_) | ReadIndexResponse::NoQuorum => {
                    wait_before_retry(&mut metrics, followed).await;
                }
            }
        }
    }
}

/// Waits until Raft reports a new leader, but at most for [`RETRY_DELAY`]. `followed` is the leader that it reported
/// before.
async fn wait_before_retry(metrics: &mut MetricsReceiver, followed: Option<NodeId>) {
    // It does not matter whether the leader changes or the time runs out. The caller looks up the leader again in both
    // cases.
    let changed = wait_for_metrics(metrics, |now| now.current_leader.is_some() && now.current_leader != followed);
    let raft_stopped = timeout(RETRY_DELAY, changed).await.is_ok_and(|is_running| !is_running);
    if raft_stopped {
        // Raft has shut down, so the wait returned immediately. Sleep to keep the caller from spinning.
        sleep(RETRY_DELAY).await;
    }
}

impl LeaderWriter {
    /// Confirms with a majority that this node is still the leader. Returns the log index that a node must have applied
    /// before it can serve an up-to-date read.
    pub(crate) async fn confirm_read_index(&self) -> ReadIndexResponse {
        use openraft::{
            ReadPolicy,
            errors::{LinearizableReadError, RaftError},
        };
        if self.promises.is_given() {
            return ReadIndexResponse::NoQuorum;
        }
        match self.raft.get_read_log_id(ReadPolicy::ReadIndex).await {
            Ok((read, _)) => ReadIndexResponse::Index(LogIndex(read.log_id().index)),
            Err(RaftError::APIError(LinearizableReadError::ForwardToLeader(forward))) => {
                ReadIndexResponse::NotLeader(forward.leader_id.filter(|leader| *leader != self.node))
            }
            Err(_) => ReadIndexResponse::NoQuorum,
        }
    }
}
