//! openraft's network layer, implemented over [`Peers`].

pub(crate) mod contacts;
pub(crate) mod key_check;
pub(crate) mod protocol;
pub(crate) mod rollback_check;
pub(crate) mod serve;

use std::{
    collections::BTreeSet,
    future::Future,
    pin::{Pin, pin},
    sync::{Arc, OnceLock, Weak},
    task::{Context, Poll},
    time::Duration,
};

use bytes::Bytes;
use flotilla_base::{ByteLen, NodeId};
use flotilla_peer::{PeerError, Peers};
use flotilla_runtime::{Blocking, BoxFuture, ByteStream, File, StreamError};
use futures_core::Stream;
use openraft::{
    EmptyNode,
    async_runtime::WatchReceiver,
    errors::{NetworkError, RPCError, ReplicationClosed, StreamingError, Unreachable},
    network::{Backoff, RPCOption, RaftNetworkFactory, v2::RaftNetworkV2},
    raft::{AppendEntriesRequest, AppendResult, SnapshotResponse, VoteRequest, VoteResponse},
};
use tokio::{
    sync::{Notify, OwnedSemaphorePermit, watch},
    time::{Instant, sleep, sleep_until, timeout},
};

use crate::{
    log_check::LogCheck,
    network::{
        contacts::MemberContacts,
        protocol::{Append, Ballot, Install, SnapshotHeader, Vote as VoteProtocol},
        rollback_check::RollbackChecker,
    },
    promotion::fence::Fence,
    proposal::writer::LeaderWriter,
    types::{RaftMetrics, Snapshot, SnapshotFile, TypeConfig, Vote},
};

/// A snapshot transfer is aborted after this long without progress, and openraft starts it again. openraft's own
/// timeout is not used, because it is meant for single chunks.
pub(crate) const SNAPSHOT_IDLE_TIMEOUT: Duration = Duration::from_secs(30);
/// How long the receiver may take after the last byte to verify, store and sync a snapshot. Many GiB take minutes on a
/// slow disk.
const INSTALL_TIMEOUT: Duration = Duration::from_secs(15 * 60);
/// Number of bytes of a snapshot file that are read at once.
const CHUNK_BYTES: usize = 256 << 10;

#[derive(Clone)]
pub(crate) struct Network {
    pub peers: Peers,
    pub blocking: Blocking,
    pub contacts: MemberContacts,
    pub rollback_checker: RollbackChecker,
    pub log_check: Arc<LogCheck>,
    pub fence: Fence,
    /// Wakes the check of the snapshot after a failed transfer.
    pub snapshot_failed: Arc<Notify>,
    /// The delay before retrying an unreachable member. It is only one heartbeat interval, so that a returning member
    /// hears from the leader quickly and starts no election.
    pub retry_delay: Duration,
    /// Short enough that the next heartbeat can still confirm the leader in time.
    pub heartbeat_timeout: Duration,
    /// Set once Raft has started. The writer owns Raft, which owns this network.
    pub writer: Arc<OnceLock<Weak<LeaderWriter>>>,
}

/// openraft's client for one member.
pub(crate) struct MemberClient {
    network: Network,
    target: NodeId,
    /// For a client that sends only heartbeats: when the next is due if the member does not vote.
    next_heartbeat: Option<Instant>,
}

impl MemberClient {
    /// Fails unless the member's history agrees with this node's. Entries or a snapshot would otherwise be added to
    /// another log, or replace it.
    async fn compare_logs(&self, vote: Vote) -> Result<(), PeerError> {
        let compared = self.network.log_check.compare_once(self.target, vote).await;
        compared.inspect_err(|error| self.network.fence.check_error(self.target, error))
    }

    fn writer(&self) -> Option<Arc<LeaderWriter>> {
        self.network.writer.get()?.upgrade()
    }

    fn may_vote(&self) -> bool {
        let votes = |now: &RaftMetrics| now.membership_config.membership().voter_ids().any(|id| id == self.target);
        self.writer().is_none_or(|writer| votes(&writer.raft.metrics().borrow_watched()))
    }

    /// Returns whether this leader can acknowledge nothing, and must let the member vote for another. A voter that hears
    /// a leader supports no candidate.
    fn must_give_way(&self) -> bool {
        let Some(writer) = self.writer().filter(|_| self.may_vote()) else { return false };
        // The failing voters are still asked, so the heartbeats resume as soon as enough of them answer.
        writer.halt.is_hung() || !self.network.contacts.is_failing(self.target) && self.lacks_majority(&writer)
    }

    /// Returns whether no majority has confirmed this leader lately, and its latest appends have reached none either.
    fn lacks_majority(&self, writer: &LeaderWriter) -> bool {
        let metrics = writer.raft.metrics();
        let now = metrics.borrow_watched();
        let answers = |node: &&NodeId| **node == writer.node || !self.network.contacts.is_failing(**node);
        let is_short = |voters: &BTreeSet<NodeId>| voters.iter().filter(answers).count() * 2 <= voters.len();
        writer.check_leadership(&now).is_err()
            && now.membership_config.membership().get_joint_config().iter().any(is_short)
    }

    async fn heartbeat(
        &self,
        request: &AppendEntriesRequest<TypeConfig>,
    ) -> Result<AppendResult<TypeConfig>, PeerError> {
        // Its answer would count towards a majority, although the member cannot help to commit anything.
        if self.network.contacts.awaits_snapshot(self.target) {
            return Err(PeerError::unreachable(self.target, "it needs a snapshot"));
        }
        // openraft sends the next heartbeat only after this one has ended.
        let answer = timeout(self.network.heartbeat_timeout, self.append(request)).await;
        answer.unwrap_or(Err(PeerError::TimedOut(self.target)))
    }

    async fn append(&self, request: &AppendEntriesRequest<TypeConfig>) -> Result<AppendResult<TypeConfig>, PeerError> {
        self.compare_logs(request.vote).await?;
        let (network, target) = (&self.network, self.target);
        let answer = network.peers.call::<Append>(target, request).await.inspect_err(|error| {
            network.fence.check_error(target, error);
            network.log_check.compare_again(target);
        })?;
        network.contacts.record(target, request.entries.is_empty());
        answer
            .head
            .into_result(request)
            .ok_or_else(|| PeerError::unreachable(target, "its answer does not fit the entries"))
    }
}

type RpcError = RPCError<TypeConfig>;

impl RaftNetworkFactory<TypeConfig> for Network {
    type Network = MemberClient;

    async fn new_client(&mut self, target: NodeId, _: &EmptyNode) -> MemberClient {
        MemberClient { network: self.clone(), target, next_heartbeat: None }
    }

    async fn new_heartbeat_client(&mut self, target: NodeId, _: &EmptyNode) -> MemberClient {
        MemberClient { network: self.clone(), target, next_heartbeat: Some(Instant::now()) }
    }
}

impl RaftNetworkV2<TypeConfig> for MemberClient {
    type SnapshotData = SnapshotFile;

    /// Entries take as long as a slow link needs, because heartbeats travel beside them.
    async fn append_entries(
        &mut self,
        request: AppendEntriesRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<AppendResult<TypeConfig>, RpcError> {
        if let Some(due) = self.next_heartbeat {
            // openraft sends every member a heartbeat for each read barrier, which only the voters can confirm.
            if !self.may_vote() {
                sleep_until(due).await;
            }
            self.next_heartbeat = Some(Instant::now() + option.hard_ttl());
        }
        // The remaining entries are still sent, because a successor may need them to win.
        if request.entries.is_empty() && self.must_give_way() {
            return Err(rpc_error(PeerError::unreachable(self.target, "this node gives way to another leader")));
        }
        let answer =
            if self.next_heartbeat.is_some() { self.heartbeat(&request).await } else { self.append(&request).await };
        self.network.contacts.set_failing(self.target, answer.is_err());
        answer.map_err(rpc_error)
    }

    async fn vote(
        &mut self,
        request: VoteRequest<TypeConfig>,
        _: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RpcError> {
        let ballot = Ballot { vote: request.vote, last_log_id: request.last_log_id };
        let answer = self.network.peers.call::<VoteProtocol>(self.target, &ballot).await;
        match &answer {
            // Remember the other node's vote. If that node later lacks the vote, its disk was rolled back. A crash
            // alone cannot lose the vote, because the node wrote it to disk before it answered.
            Ok(answer) => self.network.rollback_checker.record_vote(self.target, answer.head.vote),
            Err(error) => self.network.fence.check_error(self.target, error),
        }
        answer.map(|answer| answer.head).map_err(rpc_error)
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: Snapshot,
        cancel: impl Future<Output = ReplicationClosed> + Send + 'static,
        _: RPCOption,
    ) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        let unreachable = |error: PeerError| StreamingError::Unreachable(Unreachable::new(&error));
        self.network.contacts.begin_snapshot(self.target);
        self.network.log_check.compare_again(self.target);
        self.compare_logs(vote).await.map_err(unreachable)?;
        let SnapshotFile(file) = snapshot.snapshot;
        let Ok(len) = file.len() else {
            return Err(unreachable(PeerError::unreachable(self.target, "the snapshot's file cannot be read")));
        };
        let body = SnapshotBody::new(file, len, self.network.blocking, None);
        let progress = body.sent.subscribe();
        let announced = SnapshotHeader { vote, meta: snapshot.meta, len: ByteLen(len) };
        let exchange = self.network.peers.send::<Install>(self.target, &announced, ByteStream::new(body));
        tokio::select! {
            closed = pin!(cancel) => Err(closed.into()),
            answer = exchange => match answer {
                Ok(answer) => {
                    self.network.contacts.record(self.target, false);
                    Ok(SnapshotResponse::new(answer.head))
                }
                Err(error) => {
                    self.network.snapshot_failed.notify_one();
                    Err(unreachable(error))
                }
            },
            () = wait_for_stall(progress) => {
                tracing::warn!(to = %self.target, "aborting a snapshot transfer because the receiver stopped reading");
                Err(unreachable(PeerError::TimedOut(self.target)))
            }
        }
    }

    fn backoff(&self) -> Option<Backoff> {
        Some(Backoff::new(std::iter::repeat(self.network.retry_delay)))
    }
}

/// Converts an error to openraft's type, which decides how soon openraft retries. After `Unreachable` it pauses first.
/// A timeout has already cost time, so it becomes `Network`, which is retried immediately.
fn rpc_error(error: PeerError) -> RpcError {
    match error {
        PeerError::TimedOut(_) => RPCError::Network(NetworkError::new(&error)),
        error => RPCError::Unreachable(Unreachable::new(&error)),
    }
}

#[derive(Clone, Copy, Default, PartialEq, Eq)]
struct SendProgress {
    bytes: u64,
    is_complete: bool,
}

/// Resolves when the snapshot transfer has made no progress for too long.
async fn wait_for_stall(mut progress: watch::Receiver<SendProgress>) {
    loop {
        let bound = if progress.borrow_and_update().is_complete { INSTALL_TIMEOUT } else { SNAPSHOT_IDLE_TIMEOUT };
        match timeout(bound, progress.changed()).await {
            Ok(Ok(())) => {}
            // The progress channel has closed, so sending has either finished or failed. Assume that it has finished,
            // and give the other node time to install the snapshot. A failure is not delayed by this, because the
            // request then ends with its own error.
            Ok(Err(_)) => return sleep(INSTALL_TIMEOUT).await,
            Err(_) => return,
        }
    }
}

/// Streams a snapshot file, with one chunk in memory at a time.
pub(crate) struct SnapshotBody {
    file: Arc<dyn File>,
    blocking: Blocking,
    len: u64,
    sent: watch::Sender<SendProgress>,
    reading: Option<BoxFuture<'static, std::io::Result<Vec<u8>>>>,
    _permit: Option<OwnedSemaphorePermit>,
}

impl SnapshotBody {
    /// Creates the stream, which holds `permit` until it is dropped.
    pub(crate) fn new(file: Arc<dyn File>, len: u64, blocking: Blocking, permit: Option<OwnedSemaphorePermit>) -> Self {
        Self { file, blocking, len, sent: watch::Sender::default(), reading: None, _permit: permit }
    }
}

impl Stream for SnapshotBody {
    type Item = Result<Bytes, StreamError>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let this = &mut *self;
        let offset = this.sent.borrow().bytes;
        if offset >= this.len {
            return Poll::Ready(None);
        }
        let reading = this.reading.get_or_insert_with(|| {
            let (file, blocking) = (this.file.clone(), this.blocking);
            let want = usize::try_from(this.len - offset).unwrap_or(usize::MAX).min(CHUNK_BYTES);
            Box::pin(blocking.run(move || {
                let mut chunk = vec![0; want];
                let read = file.read_at(offset, &mut chunk)?;
                chunk.truncate(read);
                Ok(chunk)
            }))
        });
        let read = std::task::ready!(reading.as_mut().poll(cx));
        this.reading = None;
        Poll::Ready(Some(match read {
            Ok(chunk) if chunk.is_empty() => Err(StreamError("the snapshot's file is too short".into())),
            Ok(chunk) => {
                let bytes = offset + chunk.len() as u64;
                this.sent.send_replace(SendProgress { bytes, is_complete: bytes >= this.len });
                Ok(chunk.into())
            }
            Err(error) => Err(StreamError(error.into())),
        }))
    }
}
