//! The task that runs one fill (the download of a blob into the store). It chooses sources, writes their bytes to the
//! store and publishes the blob. See `docs/protocols.md#fills`.
//!
//! Invariant: a node only waits for another node's download if that node is closer to an upstream, so waiting cannot
//! form a cycle:
//! - A requester waits for a requester with a lower rank (see `cluster::relay`), or for its *region head*, the node
//!   that fetches the blob for the region.
//! - The head waits for the *lease holder*, the one node that may ask the upstream.
//! - The lease holder waits only for its upstream.

mod choose_source;
mod parents;
mod read_source;

use std::{pin::Pin, sync::Arc, time::Duration};

use flotilla_base::{ByteLen, NodeId};
use flotilla_placement::Owners;
use flotilla_registry::cache_rule::Origin;
use flotilla_runtime::Lead;
use flotilla_storage::{BlobReader, PartialWriter, StorageError};
use prometheus_client::metrics::gauge::Gauge;
use tokio::time::Instant;

use self::{parents::Parents, read_source::SourceFailure};
use crate::{
    LeaseGuard, TransferError,
    cluster::{have::Holder, protocol::WantMode, relay::RelayOptions},
    core::{Core, Source},
    fill::{Fill, FillStage, StopReason, urgency::Urgency},
    metrics::PassThroughReason,
    origins::limits::FillSlot,
};

/// How long a client's response headers are held back while no node or upstream has started to send the blob. After
/// that, the headers are sent anyway, provided that the blob's length is known.
const HEADER_TIMEOUT: Duration = Duration::from_secs(5);

/// The least that an upstream must send within [`PROGRESS_WINDOW`]. Waiting for its response headers counts towards
/// that time.
///
/// If an upstream is slower, the download switches to one that it has not tried yet, if there is any. A download can
/// have several upstreams, because all clients that pull the same blob share it.
const MIN_PROGRESS: ByteLen = ByteLen::kib(320);
const PROGRESS_WINDOW: Duration = Duration::from_secs(5);

/// The pause before a retry when this node cannot get the blob from the node that holds the lease. Only that node may
/// currently fetch the blob from the upstream.
const LEASE_RETRY_DELAY: Duration = Duration::from_millis(300);

/// For how long a download keeps returning to a region head that it had given up, while that head is known to work.
const RETURN_PERIOD: Duration = Duration::from_secs(2);
/// The pause before each such return.
const RETURN_DELAY: Duration = Duration::from_millis(500);

/// Maximum number of relay requests per download. An untrusted upstream must prove that it has a blob by sending it. A
/// relay request asks another node to forward what that upstream has sent there, which saves downloading it again.
const MAX_RELAYS: usize = 3;

/// How long this node remembers that an untrusted upstream has sent it a blob, and has thereby proved that it has the
/// blob. During that time, other nodes may copy the blob from this node instead of downloading it again.
///
/// The time can be short, because the proof is soon recorded in the replicated state.
const DELIVERED_TTL: Duration = Duration::from_secs(60);

/// Maximum number of nodes that may send corrupt bytes before the download fails.
const MAX_CORRUPT_PEERS: usize = 4;

/// Limit on running downloads, at which this node stops starting background copies of blobs from other nodes. This
/// keeps the remaining download slots free for clients.
pub(crate) const MAX_FILLS_FOR_REPLICAS: usize = 128;

/// Runs one download to its end and reports the result to its readers.
pub(crate) async fn run(
    core: Arc<Core>,
    fill: Arc<Fill>,
    lead: Lead<flotilla_oci::Digest, Arc<Fill>>,
    role: FillRole,
    _quota: Option<FillSlot>,
) {
    let _in_flight = InFlight::count(&core.metrics.in_flight);
    let count_for_clients = async {
        fill.wait_for_urgency(Urgency::Client).await;
        let _counted = core.client_fills.add();
        std::future::pending().await
    };
    let ended = tokio::select! {
        biased;
        never = count_for_clients => never,
        // Dropping the task releases its lease, for which other nodes may be waiting.
        ended = core.blobs.unless_hung(Box::pin(FillTask::new(&core, &fill, role).run())) => {
            ended.unwrap_or(Err(FillError::PassThrough(PassThroughReason::DiskFailed)))
        }
    };
    let (stage, result) = match ended {
        Ok(()) => (FillStage::Complete, "sealed"),
        Err(FillError::PassThrough(reason)) => (FillStage::PassThrough(reason), "passed"),
        Err(FillError::Stop(StopReason::Paused)) => (FillStage::Paused, "paused"),
        Err(FillError::Stop(StopReason::Draining)) => (FillStage::Failed(Some(TransferError::Stopping)), "stopped"),
        Err(FillError::Exhausted) => (FillStage::Failed(None), "failed"),
        Err(FillError::Failed(error)) => (FillStage::Failed(Some(error)), "failed"),
    };
    core.metrics.record_fill_end(result);
    tracing::debug!(digest = %fill.digest, result, "fill ended");
    fill.end(stage);
    drop(lead);
}

struct InFlight(Gauge);

impl InFlight {
    fn count(gauge: &Gauge) -> Self {
        gauge.inc();
        Self(gauge.clone())
    }
}

impl Drop for InFlight {
    fn drop(&mut self) {
        self.0.dec();
    }
}

/// The reason why a download ended without storing the blob.
enum FillError {
    PassThrough(PassThroughReason),
    Stop(StopReason),
    /// Every node and upstream that was tried has failed. This carries no error, because the waiting requests may pull
    /// from different upstreams. Each request gets the error that its own upstream returned.
    Exhausted,
    Failed(TransferError),
}

/// This node's role in a download, which determines where it gets the bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FillRole {
    /// This node copies the blob from the given node, because that node asked it to keep a copy. The request came as an
    /// `Attach` message.
    Attached(NodeId),
    /// This node should have a copy of the blob, and gets it from one of the listed nodes, which have the complete
    /// blob. It may fall back to an upstream only if a client is also waiting for the blob.
    Replica(Owners),
    /// This node gets the blob from the one node that fetches it for the whole region.
    Requester,
    /// This node fetches the blob itself, from any node that has it or from an upstream.
    Fetcher,
}

/// The source to read from next.
#[derive(Clone, Debug)]
struct NextSource {
    source: Source,
    /// How to request the blob. Only used if the source is a node.
    mode: WantMode,
    /// Set if the request takes part in the blob's rollout, in which nodes forward the blob to each other.
    rollout: Option<RelayOptions>,
}

impl NextSource {
    fn origin(origin: Origin) -> Self {
        Self { source: Source::Origin(origin), mode: WantMode::Lead, rollout: None }
    }

    fn peer(node: NodeId, mode: WantMode) -> Self {
        Self { source: Source::Peer(node), mode, rollout: None }
    }
}

/// The state of the task that runs one download.
struct FillTask<'a> {
    core: &'a Arc<Core>,
    fill: &'a Arc<Fill>,
    role: FillRole,
    /// Nodes that failed to send the blob. Normally one node fetches a blob for its whole region. This task no longer
    /// picks these nodes for that job.
    avoid: Vec<NodeId>,
    /// Nodes that sent corrupt bytes.
    corrupt_peers: Vec<NodeId>,
    /// Nodes that have some or all of the blob, in the order in which to try them.
    holders: Vec<Holder>,
    /// Nodes that this download has already asked for their complete copy, so that they are not asked again. This
    /// covers only the attempts made without the lease, which is the right to ask the upstream.
    tried_without_lease: Vec<NodeId>,
    /// Whether this node asked another node to fetch the blob, and that node answered that the upstreams had failed.
    head_reported_failure: bool,
    /// Whether a node has reported that its download, which it may have forwarded here, did not match the digest.
    peer_reported_mismatch: bool,
    /// Whether the other nodes have been searched for the blob a second time. That is the last step before the blob is
    /// reported as missing.
    lookup_repeated: bool,
    /// The nodes that have the blob and have not been tried yet. Only used with [`FillRole::Replica`], in which this
    /// node copies a blob that it should have but lacks.
    replicas: Vec<NodeId>,
    lease: Option<Box<dyn LeaseGuard>>,
    /// The sources that have contributed bytes to the partial file.
    suppliers: Vec<Source>,
    /// Whether to copy only from nodes that have the complete blob. This is set after a file assembled from several
    /// sources did not match the digest.
    complete_copies_only: bool,
    header_timer: HeaderTimer,
    owners_notified: bool,
    /// Counts the attempts to get the blob from an untrusted upstream by having another node forward it. At most
    /// [`MAX_RELAYS`] are made.
    relays: usize,
    parents: Parents,
    /// When this download first returned to a region head that it had given up.
    first_return: Option<Instant>,
    /// Whether a parent has sent bytes of its own download, which it may not have verified yet.
    has_unverified_parent: bool,
    /// Whether this download has already made way for clients' downloads, which it does only once.
    was_deferred: bool,
}

/// Measures the [`HEADER_TIMEOUT`], and is empty once that has passed.
struct HeaderTimer(Option<Pin<Box<tokio::time::Sleep>>>);

impl HeaderTimer {
    /// Waits for the timeout, and lets the followers start if they have a file to read. Resolves only once. Cancel safe.
    async fn expire(&mut self, fill: &Fill, has_file: bool) {
        let Some(timer) = &mut self.0 else { return std::future::pending().await };
        timer.await;
        self.0 = None;
        if has_file {
            fill.set_stage(FillStage::Streaming);
        }
    }
}

/// How reading from one source ended.
enum ReadOutcome {
    Finished,
    /// The source stopped early. The next source continues at the same offset.
    Incomplete(Interruption),
    /// Another writer has completed the blob.
    AlreadyComplete,
}

/// The reason why a read ended before the blob did.
#[derive(Debug)]
enum Interruption {
    /// The origin is slow, and another one has not been tried.
    SlowOrigin,
    SlowParent {
        faster: NodeId,
    },
    TakenOver,
    LeaseExpired,
    /// The request must be sent again, with another offset or priority.
    Outdated,
    /// A background fill has become urgent. It needs a better rank, because its parent may make way at any time.
    BecameUrgent,
    /// The node that was asked to fetch the blob knows that this region head works.
    Redirected {
        head: NodeId,
    },
    /// The fills of clients need the network.
    Deferred,
    /// The blob must pass through, which a response in a rollout cannot do, because it can be redirected.
    NotStorable,
    /// The source has not started to send.
    Refused(SourceFailure),
    /// The source has announced another length than the blob's.
    WrongLength,
    /// The store has rejected the bytes, and deleted the partial file.
    Rejected,
    Failed(SourceFailure),
}

impl<'a> FillTask<'a> {
    fn new(core: &'a Arc<Core>, fill: &'a Arc<Fill>, role: FillRole) -> Self {
        let replicas = match role {
            FillRole::Replica(holders) => holders.as_slice().to_vec(),
            _ => Vec::new(),
        };
        // Fetch the blob on this node if it must come from one particular untrusted upstream (`bound_origin`) and the
        // cluster version is below 6. In those versions, other nodes cannot be asked to do such a download.
        let must_fetch = fill.bound_origin.is_some() && !core.cluster.view.load().meta.has_strict_proofs();
        Self {
            core,
            fill,
            replicas,
            role: if must_fetch { FillRole::Fetcher } else { role },
            avoid: Vec::new(),
            corrupt_peers: Vec::new(),
            holders: Vec::new(),
            tried_without_lease: Vec::new(),
            head_reported_failure: false,
            peer_reported_mismatch: false,
            lookup_repeated: false,
            lease: None,
            suppliers: Vec::new(),
            complete_copies_only: false,
            header_timer: HeaderTimer(Some(Box::pin(tokio::time::sleep(HEADER_TIMEOUT)))),
            owners_notified: false,
            relays: 0,
            parents: Parents::default(),
            first_return: None,
            has_unverified_parent: false,
            was_deferred: false,
        }
    }

    async fn run(mut self) -> Result<(), FillError> {
        let mut stopped = std::pin::pin!(self.fill.stopped(self.core.host.tasks.drain()));
        let mut writer = None;
        let ended = self.fetch(&mut writer, stopped.as_mut()).await;
        match writer {
            // Discard bytes that are probably wrong or came from an untrusted upstream, so that no other download
            // continues from them.
            Some(writer) if self.peer_reported_mismatch || self.fill.bound_origin.is_some() => writer.discard().await,
            // Keep the partial file, whatever else went wrong, so that the next download can continue from it.
            Some(writer) => writer.abandon().await,
            None => {}
        }
        ended
    }

    /// Reads from one source after another until the blob is complete.
    ///
    /// If `writer` is `Some` on return, it holds the unfinished blob. The caller must then close it, either keeping or
    /// discarding the partial file.
    async fn fetch(
        &mut self,
        writer: &mut Option<PartialWriter>,
        mut stopped: Pin<&mut (impl Future<Output = StopReason> + Send)>,
    ) -> Result<(), FillError> {
        let mut refetched = false;
        loop {
            let resume_at = writer.as_ref().map_or(0, PartialWriter::resume_at);
            let step = self.next_source(writer.is_some(), resume_at, stopped.as_mut()).await?;
            if writer.is_none()
                && let Some(len) = self.fill.len
            {
                let Some(begun) = self.open_writer(len).await? else { return Ok(()) };
                *writer = Some(begun);
                if self.header_timer.0.is_none() {
                    self.fill.set_stage(FillStage::Streaming);
                }
            }
            let outcome = match writer {
                Some(writer) if writer.resume_at() == writer.len().0 => ReadOutcome::Finished,
                _ => self.read_source(&step, writer, stopped.as_mut()).await?,
            };
            match outcome {
                ReadOutcome::Finished => {}
                ReadOutcome::Incomplete(reason) => {
                    self.on_interruption(&step, reason, stopped.as_mut()).await?;
                    continue;
                }
                ReadOutcome::AlreadyComplete => return Ok(()),
            }
            let Some(finished) = writer.take() else { continue };
            match finished.publish().await {
                Ok(reader) => {
                    self.on_complete(&reader);
                    return Ok(());
                }
                // The parent only passed on what it got, so it is not to blame. Start again outside the rollout. A
                // plain `Want` request gets the last piece only if the digest matches, and otherwise the upstream's
                // failure.
                Err(StorageError::Mismatch { .. }) if std::mem::take(&mut self.has_unverified_parent) => {
                    self.parents.leave();
                    self.suppliers.clear();
                }
                // The bytes came from several sources, so it is unknown which source is to blame. Fetch the blob once
                // more, this time from a single source.
                Err(StorageError::Mismatch { .. }) if self.suppliers.len() > 1 && !refetched => {
                    (refetched, self.complete_copies_only) = (true, true);
                    self.suppliers.clear();
                    self.core.metrics.duplicates.inc();
                    tracing::warn!(digest = %self.fill.digest, "bytes from several sources do not match the digest, fetching again");
                }
                Err(error @ StorageError::Mismatch { .. }) => self.on_mismatch(error.into())?,
                Err(error) => return Err(self.on_store_error(error)),
            }
        }
    }

    /// Tells the cluster that the download is complete:
    /// - If it holds the lease (the right to ask the upstream), marks the lease as done.
    /// - If any bytes came from an upstream, records the blob's BLAKE3 hash for the other nodes.
    /// - If this node fetched the blob for the cluster, asks the nodes that must keep it to copy it.
    fn on_complete(&mut self, reader: &BlobReader) {
        if let Some(origin) = &self.fill.bound_origin {
            self.core.delivered.put((self.fill.digest, origin.clone()), (), DELIVERED_TTL);
        }
        if let Some(lease) = &self.lease {
            lease.mark_done();
        }
        let from_upstream = self.suppliers.iter().any(|source| matches!(source, Source::Origin(_)));
        if from_upstream
            && !self.core.cluster.is_alone()
            && let Some(root) = reader.root()
        {
            self.core.records.record_root(&self.fill.digest, root);
        }
        if self.role == FillRole::Fetcher {
            self.notify_owners(reader.len());
        }
    }

    /// Asks the other nodes of this region that must keep the blob to copy it from this node. Does nothing after the
    /// first call.
    fn notify_owners(&mut self, len: ByteLen) {
        if !std::mem::replace(&mut self.owners_notified, true) {
            self.core.cluster.notify_owners(&self.fill.digest, len);
        }
    }

    /// Handles a blob that does not match its digest. Marks all sources that contributed bytes as bad, and returns `Ok`
    /// if the download may try again.
    ///
    /// # Errors
    /// Fails if any of the bytes came directly from an upstream, or if too many nodes have sent wrong bytes.
    fn on_mismatch(&mut self, error: TransferError) -> Result<(), FillError> {
        tracing::warn!(digest = %self.fill.digest, suppliers = ?self.suppliers, "discarded a blob that does not match its digest");
        let mut of_origin = false;
        for supplier in std::mem::take(&mut self.suppliers) {
            match supplier {
                Source::Origin(origin) => {
                    of_origin = true;
                    self.core.failures.remember(&self.fill.digest, &origin, &error);
                    self.fill.mark_failed(&origin, error.clone());
                }
                Source::Peer(node) => self.blame(node),
                Source::Disk => {}
            }
        }
        if of_origin { Err(FillError::Exhausted) } else { self.check_corrupt_limit(error) }
    }

    fn blame(&mut self, node: NodeId) {
        self.core.metrics.wrong_peers.inc();
        self.parents.leave();
        if !self.corrupt_peers.contains(&node) {
            self.corrupt_peers.push(node);
        }
        self.holders.retain(|holder| holder.node != node);
        self.replicas.retain(|holder| *holder != node);
        self.avoid_node(node);
    }

    fn check_corrupt_limit(&self, error: TransferError) -> Result<(), FillError> {
        if self.corrupt_peers.len() > MAX_CORRUPT_PEERS { Err(FillError::Failed(error)) } else { Ok(()) }
    }

    /// Pauses, and makes the download try `head` again, because that node is known to work. After [`RETURN_PERIOD`], or
    /// if `head` has sent corrupt bytes, leaves the rollout instead, so that the head is replaced.
    async fn return_to_head(&mut self, head: NodeId) {
        let first_return = *self.first_return.get_or_insert_with(Instant::now);
        if first_return.elapsed() >= RETURN_PERIOD || self.corrupt_peers.contains(&head) {
            return self.parents.leave();
        }
        self.avoid.retain(|avoided| *avoided != head);
        tokio::time::sleep(RETURN_DELAY).await;
    }

    fn avoid_node(&mut self, node: NodeId) {
        if !self.avoid.contains(&node) {
            self.avoid.push(node);
        }
    }

    /// Opens the partial file for writing. Returns `None` if the blob is already complete.
    async fn open_writer(&mut self, len: ByteLen) -> Result<Option<PartialWriter>, FillError> {
        match self.core.blobs.begin(&self.fill.digest, len).await {
            Ok(writer) if writer.resume_at() > 0 && self.fill.bound_origin.is_some() => {
                writer.abandon().await;
                Err(FillError::PassThrough(PassThroughReason::Unproven))
            }
            Ok(writer) => {
                if writer.resume_at() > 0 {
                    self.suppliers.push(Source::Disk);
                }
                Ok(Some(writer))
            }
            // This download must prove that an untrusted upstream has the blob. A copy that came from another source is
            // no such proof, so stream the blob from the upstream without storing it.
            Err(StorageError::AlreadyComplete { .. }) if self.fill.bound_origin.is_some() => {
                Err(FillError::PassThrough(PassThroughReason::Unproven))
            }
            Err(StorageError::AlreadyComplete { .. }) => Ok(None),
            Err(error) => Err(self.on_store_error(error)),
        }
    }

    fn on_store_error(&self, error: StorageError) -> FillError {
        match error {
            StorageError::Full { .. } => {
                // The store has already logged a rate-limited warning.
                tracing::debug!(digest = %self.fill.digest, "no room to store the blob, passing it through");
                FillError::PassThrough(PassThroughReason::DiskFull)
            }
            // The disk has failed, but the upstream may still work. So stream the blob to the readers without storing
            // it.
            error @ StorageError::Io { .. } => {
                tracing::error!(digest = %self.fill.digest, error = %error, "disk error during a fill, passing the blob through");
                FillError::PassThrough(PassThroughReason::DiskFailed)
            }
            error => {
                tracing::error!(digest = %self.fill.digest, error = %error, "blob store error during a fill");
                FillError::Failed(error.into())
            }
        }
    }
}
