//! The task that runs one fill (the download of a blob into the store). It chooses sources, writes their bytes to the
//! store and publishes the blob. See `docs/protocols.md#fills`.
//!
//! Invariant: a node only waits for another node's download if that node is closer to an upstream, so waiting cannot
//! form a cycle:
//! - A requester waits for its *region head*, the node that fetches the blob for the region.
//! - The head waits for the *lease holder*, the one node that may ask the upstream.
//! - The lease holder waits only for its upstream.

mod choose_source;
mod read_source;

use std::{pin::Pin, sync::Arc, time::Duration};

use flotilla_base::{ByteLen, NodeId};
use flotilla_placement::Owners;
use flotilla_runtime::Lead;
use flotilla_storage::{BlobReader, PartialWriter, StorageError};
use prometheus_client::metrics::gauge::Gauge;

use crate::{
    LeaseGuard, TransferError,
    cluster::{have::Holder, protocol::WantMode},
    core::{Core, Source},
    fill::{Fill, FillStage, StopReason},
    metrics::PassThroughReason,
    origins::limits::FillSlot,
};

/// If the blob's length is known, the client gets its response headers after this long, even if no source has answered
/// yet.
const HEADER_TIMEOUT: Duration = Duration::from_secs(5);

/// The minimum that an upstream must send per [`PROGRESS_WINDOW`]. The wait for its headers counts towards that time.
///
/// Clients that want the same blob share one download, even if they pull from different upstreams. If the current
/// upstream is too slow, the download switches to one that it has not tried yet.
const MIN_PROGRESS: ByteLen = ByteLen::kib(320);
const PROGRESS_WINDOW: Duration = Duration::from_secs(5);

/// The delay before retrying when the node that holds the lease (the right to ask the upstream) has sent nothing.
const LEASE_RETRY_DELAY: Duration = Duration::from_millis(300);

/// A download that must get its bytes from one untrusted upstream can ask another node to relay them. This is the
/// maximum number of such requests per download.
const MAX_RELAYS: usize = 3;

/// How long this node remembers that an untrusted upstream has sent it a blob. During that time, other nodes may copy
/// the blob from here instead of making that upstream send it again. The replicated state records that the upstream has
/// the blob long before the time is over.
const DELIVERED_TTL: Duration = Duration::from_secs(60);

/// Maximum number of nodes that may send corrupt bytes before the download fails.
const MAX_CORRUPT_PEERS: usize = 4;

/// This node does not start copying a replica while this many downloads are running. The remaining download slots are
/// for clients.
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
    let (stage, result) = match FillTask::new(&core, &fill, role).run().await {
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
    /// Every source has failed. Each waiting request gets the error of its own upstream.
    Exhausted,
    Failed(TransferError),
}

/// This node's role in a download, which determines where it gets the bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FillRole {
    /// This node must keep the blob, and copies it from the given node. That node has sent an `Attach` message to
    /// announce the blob.
    Attached(NodeId),
    /// This node should have a copy of the blob but lacks it. It copies the blob from the given nodes, which have all
    /// of it. An upstream is contacted only if a client starts waiting for this download.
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
}

/// The state of the task that runs one download.
struct FillTask<'a> {
    core: &'a Arc<Core>,
    fill: &'a Arc<Fill>,
    role: FillRole,
    /// Nodes that failed to serve the blob. They are skipped when choosing the node that fetches it for this region.
    avoid: Vec<NodeId>,
    /// Nodes that sent corrupt bytes.
    corrupt_peers: Vec<NodeId>,
    /// Nodes that have some or all of the blob, in the order in which to try them.
    holders: Vec<Holder>,
    /// Nodes that were already asked for their complete copy. Copying from a node needs no lease (the right to ask the
    /// upstream), but each node gets only one such try.
    tried_without_lease: Vec<NodeId>,
    /// Whether a node that was asked to fetch the blob has reported that the upstreams failed.
    head_reported_failure: bool,
    /// Whether the other nodes have been searched for the blob a second time. That is the last step before the blob is
    /// reported as missing.
    lookup_repeated: bool,
    /// When this node is restoring its own copy ([`FillRole::Replica`]): the nodes that have the blob and have not been
    /// tried yet.
    replicas: Vec<NodeId>,
    lease: Option<Box<dyn LeaseGuard>>,
    /// The sources that have contributed bytes to the partial file.
    suppliers: Vec<Source>,
    /// Whether to ignore other nodes' partial copies. Set after bytes from several sources failed the digest check.
    complete_copies_only: bool,
    header_timer: Pin<Box<tokio::time::Sleep>>,
    header_timer_pending: bool,
    owners_notified: bool,
    /// How often this download has asked another node to pass on the blob from an untrusted upstream. [`MAX_RELAYS`] is
    /// the limit.
    relays: usize,
}

/// How reading from one source ended.
enum ReadOutcome {
    Finished,
    /// The source stopped early. The next source continues at the same offset.
    Incomplete,
    /// Another writer has completed the blob.
    AlreadyComplete,
}

impl<'a> FillTask<'a> {
    fn new(core: &'a Arc<Core>, fill: &'a Arc<Fill>, role: FillRole) -> Self {
        let replicas = match role {
            FillRole::Replica(holders) => holders.as_slice().to_vec(),
            _ => Vec::new(),
        };
        // This node must itself fetch a blob that has to come from one untrusted upstream. Asking another node to do so
        // is only possible from version 6 of the state format.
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
            lookup_repeated: false,
            lease: None,
            suppliers: Vec::new(),
            complete_copies_only: false,
            header_timer: Box::pin(tokio::time::sleep(HEADER_TIMEOUT)),
            header_timer_pending: true,
            owners_notified: false,
            relays: 0,
        }
    }

    async fn run(mut self) -> Result<(), FillError> {
        let mut stopped = std::pin::pin!(self.fill.stopped(self.core.host.tasks.drain()));
        let mut writer = None;
        let ended = self.fetch(&mut writer, stopped.as_mut()).await;
        match writer {
            // Discard unverified bytes from an untrusted upstream, so that no other download continues from them.
            Some(writer) if self.fill.bound_origin.is_some() => writer.discard().await,
            // Keep the partial file, whatever went wrong, so that the next download can continue from it.
            Some(writer) => writer.abandon().await,
            None => {}
        }
        ended
    }

    /// Reads from one source after another until the blob is complete. If `writer` is still `Some` afterwards, it is
    /// usable, and the caller must close it.
    async fn fetch(
        &mut self,
        writer: &mut Option<PartialWriter>,
        mut stopped: Pin<&mut impl Future<Output = StopReason>>,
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
                if !self.header_timer_pending {
                    self.fill.set_stage(FillStage::Streaming);
                }
            }
            let outcome = match writer {
                Some(writer) if writer.resume_at() == writer.len().0 => ReadOutcome::Finished,
                _ => self.read_source(&step, writer, stopped.as_mut()).await?,
            };
            match outcome {
                ReadOutcome::Finished => {}
                ReadOutcome::Incomplete => continue,
                ReadOutcome::AlreadyComplete => return Ok(()),
            }
            let Some(finished) = writer.take() else { continue };
            match finished.publish().await {
                Ok(reader) => {
                    self.on_complete(&reader);
                    return Ok(());
                }
                // With several sources it is unknown which one sent corrupt bytes. Fetch the blob once more, from a
                // single source.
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

    /// Tells the cluster that the download is complete. Where needed, this marks the download's lease as done, records
    /// the blob's BLAKE3 hash, and asks other nodes to copy the blob.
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

    /// Handles a digest mismatch by marking every source of the bytes as bad. Returns `Ok` if the download may try
    /// again. It may not if any bytes came directly from an upstream, or if too many nodes have sent wrong bytes.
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
            // Only the disk has failed, so the readers can still get the blob from the upstream without storing it.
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
