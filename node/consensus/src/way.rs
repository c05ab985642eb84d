//! The way of operations to the leader, wherever it is, and back (`protocols.md` §3.2).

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

/// Before the same is asked again where nothing has changed.
const PAUSE: Duration = Duration::from_millis(100);
/// Before operations are sent again whose answer may be lost, beside the time that their bytes need.
const ANSWERED_WITHIN: Duration = Duration::from_secs(2);
/// Of the slowest link that is borne, as for appends. Sent anew any earlier, a long batch would never arrive over it.
const BYTES_PER_SECOND: u64 = 13_000;

/// Finds the leader and asks it. Cheap to clone.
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
    /// Ask this one at once.
    Redirected(NodeId),
    /// Nobody to ask, or it did not help.
    Again,
    Stopped,
}

impl Way {
    /// Answers after the operations are committed and applied here. They carry their ids, so that they happen once however
    /// often they are sent: while no leader answers they are sent again. Once the cluster is parted there is none to wait for.
    /// `len_bytes` is what they take on the wire.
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
                        // What those agreed on who were left behind is void (15).
                        Ok(Some(_)) if self.halt.reason().is_none() => Ok(replies),
                        Ok(_) => Err(ProposeError::Stopped),
                        Err(_) => Err(unavailable()),
                    };
                }
                // Once in a row: two that point at each other are waited for.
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

    /// `followed` is the leader as this node knows it: another than `leader` when that one has sent it on.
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
            // Whom nobody follows any more does not answer in time.
            _ = metrics.wait_for(|now| now.current_leader.is_some_and(|now| now != leader && Some(now) != followed)) => Sent::Again,
        }
    }

    async fn forward(&self, leader: NodeId, commands: Vec<Command>) -> Sent {
        let answer = match self.peers.call::<Propose>(leader, &commands).await {
            Ok(answer) => answer,
            Err(error) => {
                self.fence.look_at(leader, &error);
                tracing::debug!(%leader, %error, "operations did not reach the leader");
                return Sent::Again;
            }
        };
        match answer.head {
            Proposed::Committed { index } => match Replies::of_body(answer.body).await {
                Ok(replies) => Sent::Committed(index, replies),
                Err(error) => {
                    tracing::debug!(%leader, error = causes(&error), "the leader's answers did not arrive");
                    Sent::Again
                }
            },
            Proposed::NotLeader(Some(other)) if other != leader => Sent::Redirected(other),
            Proposed::NotLeader(_) | Proposed::NoQuorum | Proposed::Unknown => Sent::Again,
        }
    }

    /// Up to where must be applied here before a read shows all that was acknowledged before; waits for a leader.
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
                        tracing::debug!(%leader, %error, "the leader was not asked what is committed");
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

/// Until another leads than `followed`, or a moment has passed.
async fn pause(metrics: &mut tokio::sync::watch::Receiver<Metrics>, followed: Option<NodeId>) {
    // Whether it changed or not, it is looked at again.
    let changed = metrics.wait_for(|now| now.current_leader.is_some() && now.current_leader != followed);
    let is_over = timeout(PAUSE, changed).await.is_ok_and(|now| now.is_err());
    if is_over {
        // Raft has ended: nothing will change, and whoever asks must not be asked without a pause.
        sleep(PAUSE).await;
    }
}

impl Writer {
    /// Asks a majority whether this node still leads.
    pub(crate) async fn read_from(&self) -> ReadFrom {
        use openraft::error::{CheckIsLeaderError, RaftError};
        if self.promises.is_given() {
            return ReadFrom::NoQuorum;
        }
        match self.raft.get_read_log_id().await {
            // By log id: what an older leader wrote and nobody committed may be gone.
            Ok((read, _)) => ReadFrom::Index(LogIndex(read.max(self.begun_after).map_or(0, |id| id.index))),
            Err(RaftError::APIError(CheckIsLeaderError::ForwardToLeader(forward))) => {
                ReadFrom::NotLeader(forward.leader_id.filter(|leader| *leader != self.node))
            }
            Err(_) => ReadFrom::NoQuorum,
        }
    }
}
