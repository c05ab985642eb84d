//! Sends operations and read index requests to the current leader, following redirects and retrying.

use std::{sync::Arc, time::Duration};

use flotilla_base::{LogIndex, NodeId, causes};
use flotilla_peer::Peers;
use flotilla_runtime::Published;
use flotilla_state::{Command, View};
use tokio::time::{Instant, sleep, timeout, timeout_at};

use crate::{
    ProposeError, Unavailable,
    collector::RETRY_AFTER,
    fence::Fence,
    halt::Halt,
    protocol::{Propose, Proposed, ReadFrom, ReadIndex},
    types::Replies,
    writer::{Metrics, NotWritten, Writer},
};

/// The delay before a retry if the leader has not changed.
const PAUSE: Duration = Duration::from_millis(100);
/// How long to wait for the leader's response before resending, in addition to the time needed to transmit the request.
const ANSWERED_WITHIN: Duration = Duration::from_secs(2);
/// The speed of the slowest supported link, the same as for appends. If a large batch were resent sooner than this
/// allows, it would never get through such a link.
const BYTES_PER_SECOND: u64 = 13_000;

/// Finds the leader and sends requests to it. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Way {
    pub writer: Arc<Writer>,
    pub peers: Peers,
    pub view: Published<View>,
    pub halt: Halt,
    pub fence: Fence,
}

enum Sent {
    Committed(LogIndex, Replies),
    /// Retry immediately with this node as the leader.
    Redirected(NodeId),
    /// No leader is known, or the attempt failed. Retry after a pause.
    Again,
    Stopped,
}

impl Way {
    /// Sends the commands to the leader, and returns their results once they are committed and applied on this node.
    /// `len_bytes` is their encoded size.
    ///
    /// The commands are resent while no leader answers. Their ids ensure that they take effect only once. The call
    /// fails immediately when a promotion fences this node.
    pub(crate) async fn carry(
        &self,
        commands: &[Command],
        len_bytes: u64,
        deadline: Instant,
    ) -> Result<Replies, ProposeError> {
        let patience = ANSWERED_WITHIN + Duration::from_millis(len_bytes.saturating_mul(1_000) / BYTES_PER_SECOND);
        tokio::select! {
            biased;
            _ = self.fence.wait() => Err(ProposeError::Stopped),
            carried = self.send_until(commands, patience, deadline) => carried,
        }
    }

    async fn send_until(
        &self,
        commands: &[Command],
        patience: Duration,
        deadline: Instant,
    ) -> Result<Replies, ProposeError> {
        let unavailable = || ProposeError::Unavailable(Unavailable { retry_after: RETRY_AFTER });
        let mut metrics = self.writer.raft.metrics();
        let mut redirected = None;
        loop {
            if self.halt.reason().is_some() {
                return Err(ProposeError::Stopped);
            }
            let followed = metrics.borrow_and_update().current_leader;
            let leader = redirected.take().or(followed);
            let sent = match leader {
                Some(leader) => timeout_at(deadline, self.send(leader, followed, commands, patience))
                    .await
                    .map_err(|_| unavailable())?,
                None => Sent::Again,
            };
            match sent {
                Sent::Committed(index, replies) => {
                    let mut view = self.view.clone();
                    let applied = timeout_at(deadline, view.wait_until(|view| view.applied >= index)).await;
                    return match applied {
                        // A halted node must not acknowledge: entries committed by nodes that a promotion left behind
                        // are discarded (invariant 15).
                        Ok(Some(_)) if self.halt.reason().is_none() => Ok(replies),
                        Ok(_) => Err(ProposeError::Stopped),
                        Err(_) => Err(unavailable()),
                    };
                }
                // Follow only one redirect in a row, so that two nodes that point at each other do not cause a busy
                // loop.
                Sent::Redirected(to) if leader == metrics.borrow().current_leader => redirected = Some(to),
                Sent::Redirected(_) | Sent::Again => {
                    if timeout_at(deadline, pause(&mut metrics, followed)).await.is_err() {
                        return Err(unavailable());
                    }
                }
                Sent::Stopped => return Err(ProposeError::Stopped),
            }
        }
    }

    /// Sends the commands to `leader` once. `followed` is the leader according to this node's Raft, which differs from
    /// `leader` after a redirect.
    async fn send(&self, leader: NodeId, followed: Option<NodeId>, commands: &[Command], patience: Duration) -> Sent {
        if leader == self.writer.node {
            return match self.writer.write(commands.to_vec()).await {
                Ok((index, replies)) => Sent::Committed(index, replies),
                Err(NotWritten::Stopped) => Sent::Stopped,
                Err(NotWritten::NotLeader(_) | NotWritten::NoQuorum | NotWritten::Unknown) => Sent::Again,
            };
        }
        let mut metrics = self.writer.raft.metrics();
        tokio::select! {
            sent = timeout(patience, self.forward(leader, commands.to_vec())) => sent.unwrap_or(Sent::Again),
            // Stop waiting when a new leader appears, because the old one is unlikely to answer.
            _ = metrics.wait_for(|now| now.current_leader.is_some_and(|now| now != leader && Some(now) != followed)) => Sent::Again,
        }
    }

    async fn forward(&self, leader: NodeId, commands: Vec<Command>) -> Sent {
        let answer = match self.peers.call::<Propose>(leader, &commands).await {
            Ok(answer) => answer,
            Err(error) => {
                self.fence.look_at(leader, &error);
                tracing::debug!(%leader, %error, "failed to forward operations to the leader");
                return Sent::Again;
            }
        };
        match answer.head {
            Proposed::Committed { index } => match Replies::of_body(answer.body).await {
                Ok(replies) => Sent::Committed(index, replies),
                Err(error) => {
                    tracing::debug!(%leader, error = causes(&error), "failed to receive the leader's replies");
                    Sent::Again
                }
            },
            Proposed::NotLeader(Some(other)) if other != leader => Sent::Redirected(other),
            Proposed::NotLeader(_) | Proposed::NoQuorum | Proposed::Unknown => Sent::Again,
        }
    }

    /// Returns the log index that this node must apply before a read shows all changes acknowledged so far. Waits for a
    /// leader if there is none.
    pub(crate) async fn read_index(&self) -> LogIndex {
        let mut metrics = self.writer.raft.metrics();
        let mut redirected = None;
        loop {
            let followed = metrics.borrow_and_update().current_leader;
            let leader = redirected.take().or(followed);
            let read = match leader {
                Some(leader) if leader == self.writer.node => self.writer.read_from().await,
                Some(leader) => match self.peers.call::<ReadIndex>(leader, &()).await {
                    Ok(answer) => answer.head,
                    Err(error) => {
                        self.fence.look_at(leader, &error);
                        tracing::debug!(%leader, %error, "failed to get the read index from the leader");
                        ReadFrom::NoQuorum
                    }
                },
                None => ReadFrom::NotLeader(None),
            };
            match read {
                ReadFrom::Index(index) => return index,
                ReadFrom::NotLeader(Some(to)) if leader == metrics.borrow().current_leader && Some(to) != leader => {
                    redirected = Some(to);
                }
                ReadFrom::NotLeader(_) | ReadFrom::NoQuorum => pause(&mut metrics, followed).await,
            }
        }
    }
}

/// Waits until a node other than `followed` is the leader, or for [`RETRY_DELAY`].
async fn pause(metrics: &mut tokio::sync::watch::Receiver<Metrics>, followed: Option<NodeId>) {
    // The caller checks the leader again whether or not it has changed.
    let changed = metrics.wait_for(|now| now.current_leader.is_some() && now.current_leader != followed);
    let is_over = timeout(PAUSE, changed).await.is_ok_and(|now| now.is_err());
    if is_over {
        // Raft has shut down, so the wait returned immediately. Sleep to keep the caller from spinning.
        sleep(PAUSE).await;
    }
}

impl Writer {
    /// Confirms with a majority that this node is still the leader, and returns the read index.
    pub(crate) async fn read_from(&self) -> ReadFrom {
        use openraft::error::{CheckIsLeaderError, RaftError};
        if self.promises.is_given() {
            return ReadFrom::NoQuorum;
        }
        match self.raft.get_read_log_id().await {
            // Compare by log id, not by index, because an older leader's uncommitted entries may have been truncated.
            Ok((read, _)) => ReadFrom::Index(LogIndex(read.max(self.begun_after).map_or(0, |id| id.index))),
            Err(RaftError::APIError(CheckIsLeaderError::ForwardToLeader(forward))) => {
                ReadFrom::NotLeader(forward.leader_id.filter(|leader| *leader != self.node))
            }
            Err(_) => ReadFrom::NoQuorum,
        }
    }
}
