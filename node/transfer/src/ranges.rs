//! Fetches ranges of a blob that a fill has not reached yet. Lazy pullers ask for the end of a layer first.
//!
//! Every node asks the blob's region head. The head reads the range from its own store if it can. Otherwise it fetches
//! the range into memory, from a node with a complete copy or else from the upstream, and shares it among identical
//! requests. These bytes never enter the store, and prove nothing about an upstream.
//!
//! No failure is reported, because the client can always wait for the fill. A range that cannot be served ends early.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use flotilla_base::{ByteLen, ByteRange, NodeId};
use flotilla_oci::Digest;
use flotilla_peer::{Answer, Class, Fault, FaultKind, Kind, Peer, Protocol, Serve};
use flotilla_registry::cache_rule::Origin;
use flotilla_runtime::{ByteStream, Flight, Lead, SingleFlight, StreamError, TtlCache};
use flotilla_storage::BlobLookup;
use flotilla_upstream::Priority;
use futures_util::stream;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::{
    sync::{Notify, OwnedSemaphorePermit, Semaphore, watch},
    time::{sleep, timeout},
};

use crate::{Supplier, Transfer, core::Core, origins::limits::FillQuotas};

/// Maximum size of one request. A client's longer range takes several requests.
pub(crate) const MAX_RANGE_LEN: ByteLen = ByteLen::mib(4);
/// A smaller range counts as this large in all limits on bytes, so that these also limit the number of requests.
const MIN_RANGE_COST: ByteLen = ByteLen::kib(64);
/// Maximum size of the chunks in which a shared range is copied to a reader.
const MAX_CHUNK_LEN: usize = 64 << 10;

/// Maximum number of this node's clients that read ahead of a fill at once.
const MAX_READERS: usize = 256;
/// Maximum number of concurrent range requests per upstream. Anonymous callers cannot use the last quarter.
const MAX_UPSTREAM_REQUESTS: usize = 32;
/// Maximum bytes of all shared ranges in memory. Finished ranges are dropped early once half of this is in use.
const MAX_SHARED_BYTES: usize = 64 << 20;

/// Time limit for fetching one range, and for each wait of its readers.
const FETCH_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a fetched range, a failure to fetch it, and the list of a blob's holders are reused.
const SHARE_FOR: Duration = Duration::from_secs(10);
/// A [`Budget`] is renewed when nothing has been taken from it for this long.
const BUDGET_TTL: Duration = Duration::from_secs(60);
/// Maximum number of remembered budgets, and of remembered lists of holders.
const MAX_BLOBS: usize = 1_024;

/// Asks a node for a range of a blob. The response body holds the raw bytes.
pub(crate) struct ReadRange;

impl Protocol for ReadRange {
    const KIND: Kind = Kind(0x020A);
    const CLASS: Class = Class::Bulk;
    const DEADLINE: Duration = Duration::from_secs(5);
    // The receiver does not catch up with the log first. It needs only the cache rule, which its own fill of the blob
    // normally uses already.
    const AFTER_SEEN: bool = false;
    type Request = RangeRequest;
    type Response = ();
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct RangeRequest {
    pub wanted: BlobRange,
    pub priority: Priority,
}

/// Identifies a shared range. It includes the sources, so that unverified bytes from one origin never reach a client of
/// another, and a stored copy never reaches a client that needs a proof (invariant 6).
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(crate) struct BlobRange {
    pub digest: Digest,
    /// The length of the entire blob.
    pub len: ByteLen,
    pub range: ByteRange,
    pub sources: Sources,
}

/// Says where the receiver of a request may get the bytes.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(crate) enum Sources {
    /// Only from its own store. A region head asks other nodes in this way, so requests cannot form a cycle.
    Store,
    /// From the store of any node.
    Nodes,
    /// From the store of any node, or else from this origin.
    NodesOrOrigin(Origin),
    /// Only from this origin, whose proof is still missing.
    OnlyOrigin(Origin),
}

/// A limit on the bytes of one blob that are fetched in addition to its fill. Some clients download a whole layer as
/// parallel ranges, and would otherwise transfer most of it twice on every node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Budget {
    /// A node requests a quarter of the blob for its own clients, or two full requests if that is more.
    Clients,
    /// A region head fetches the blob's length for the whole region.
    Region,
}

/// One node's shared ranges and limits.
pub(crate) struct Ranges {
    pub readers: Arc<Semaphore>,
    shared: SingleFlight<BlobRange, Progress>,
    /// Has one permit for each byte of [`MAX_SHARED_BYTES`].
    memory: Arc<Semaphore>,
    memory_is_low: Notify,
    upstream_requests: Arc<FillQuotas>,
    holders: TtlCache<Digest, Vec<NodeId>>,
    spent: Mutex<TtlCache<(Budget, Digest, Sources), u64>>,
}

/// The state of a shared range. It is published again whenever bytes arrive.
#[derive(Clone)]
struct Progress {
    buffer: Arc<Buffer>,
    has_ended: bool,
}

struct Buffer {
    bytes: Mutex<Vec<u8>>,
    _memory: OwnedSemaphorePermit,
}

/// The body of a response, cut off if it fails, stalls or exceeds the requested range.
pub(crate) struct RangeBody {
    body: ByteStream,
    left: u64,
}

impl Default for Ranges {
    fn default() -> Self {
        Self {
            readers: Arc::new(Semaphore::new(MAX_READERS)),
            shared: SingleFlight::default(),
            memory: Arc::new(Semaphore::new(MAX_SHARED_BYTES)),
            memory_is_low: Notify::new(),
            upstream_requests: FillQuotas::new(MAX_UPSTREAM_REQUESTS, MAX_UPSTREAM_REQUESTS / 4 * 3),
            holders: TtlCache::new(MAX_BLOBS),
            spent: Mutex::new(TtlCache::new(MAX_BLOBS)),
        }
    }
}

impl Ranges {
    /// Takes the cost of `wanted` from a budget of its blob. Returns `None` if too little is left.
    pub(crate) fn spend(&self, budget: Budget, wanted: &BlobRange) -> Option<()> {
        let limit = match budget {
            Budget::Clients => (wanted.len.0 / 4).max(2 * MAX_RANGE_LEN.0),
            Budget::Region => wanted.len.0,
        };
        let (spent, key) = (self.spent.lock(), (budget, wanted.digest, wanted.sources.clone()));
        let total = spent.get(&key).unwrap_or(0).saturating_add(wanted.cost());
        (total <= limit).then(|| spent.put(key, total, BUDGET_TTL))
    }

    fn allocate(&self, wanted: &BlobRange) -> Option<Arc<Buffer>> {
        if self.memory.available_permits() < MAX_SHARED_BYTES / 2 {
            self.memory_is_low.notify_waiters();
        }
        let memory = self.memory.clone().try_acquire_many_owned(wanted.cost().try_into().ok()?).ok()?;
        let bytes = Vec::with_capacity(wanted.range.len().try_into().ok()?);
        Some(Arc::new(Buffer { bytes: Mutex::new(bytes), _memory: memory }))
    }
}

impl BlobRange {
    fn cost(&self) -> u64 {
        self.range.len().max(MIN_RANGE_COST.0)
    }
}

impl RangeBody {
    pub(crate) fn new(body: ByteStream, range: ByteRange) -> Self {
        Self { body, left: range.len() }
    }

    pub(crate) fn is_done(&self) -> bool {
        self.left == 0
    }

    /// Returns the next bytes, or `None` if there are no more for any reason.
    pub(crate) async fn chunk(&mut self) -> Option<Bytes> {
        let bytes = timeout(FETCH_TIMEOUT, self.body.chunk()).await.ok()??.ok()?;
        self.left = self.left.checked_sub(bytes.len() as u64)?;
        Some(bytes)
    }
}

impl Serve<ReadRange> for Transfer {
    async fn serve(self: Arc<Self>, _: Peer, request: RangeRequest, _: ByteStream) -> Result<Answer<()>, Fault> {
        let BlobRange { range, len, .. } = request.wanted;
        if range.start >= range.end || range.end > len.0 || range.len() > MAX_RANGE_LEN.0 {
            return Err(Fault::new(FaultKind::Malformed, "the range is empty, too long or outside the blob"));
        }
        Ok(Answer { head: (), body: self.core.open_range(request).await.unwrap_or_else(ByteStream::empty) })
    }
}

impl Core {
    pub(crate) async fn request_range(&self, node: NodeId, request: &RangeRequest) -> Option<RangeBody> {
        let answer = self.cluster.peers.call::<ReadRange>(node, request).await;
        let answer = answer.inspect_err(|error| tracing::debug!(%node, %error, "failed to request a range")).ok()?;
        Some(RangeBody::new(answer.body, request.wanted.range))
    }

    /// Opens a range in this node's store, or else joins or starts its shared fetch. Returns `None` if a memory or
    /// budget limit is reached, or if a [`Sources::Store`] request is not in the store.
    pub(crate) async fn open_range(self: &Arc<Self>, request: RangeRequest) -> Option<ByteStream> {
        let stored = self.open_stored_range(&request.wanted).await;
        if stored.is_some() || request.wanted.sources == Sources::Store {
            return stored;
        }
        let progress = match self.ranges.shared.claim(request.wanted.clone()) {
            Flight::Follow(progress) => progress,
            Flight::Lead(lead) => {
                let buffer = self.ranges.allocate(&request.wanted)?;
                self.ranges.spend(Budget::Region, &request.wanted)?;
                let progress = lead.follow();
                self.host
                    .tasks
                    .spawn_for_request("range", SharedFetch { core: self.clone(), request, buffer, lead }.run());
                progress
            }
        };
        Some(follow(progress))
    }

    async fn open_stored_range(&self, wanted: &BlobRange) -> Option<ByteStream> {
        let only = match &wanted.sources {
            Sources::OnlyOrigin(origin) => Some(origin),
            _ => None,
        };
        // A partial file is used only if its fill has the same proof origin as the request, or neither has one. The
        // fill must be streaming before and after the lookup, or the file could belong to another fill.
        let fill =
            self.fill_of(&wanted.digest).filter(|fill| fill.proof_origin.as_ref() == only && fill.is_streaming());
        let reader = match self.blobs.peek(&wanted.digest).await.ok()? {
            BlobLookup::Complete(reader) if only.is_none() => reader,
            BlobLookup::Partial(reader) if fill.is_some_and(|fill| fill.is_streaming()) => reader,
            _ => return None,
        };
        if reader.len() != wanted.len || reader.readable().0 < wanted.range.end {
            return None;
        }
        let mut reader = reader.range(wanted.range);
        let body = stream::poll_fn(move |cx| reader.poll_chunk(cx).map_err(|error| StreamError(Box::new(error))));
        Some(ByteStream::new(body))
    }

    /// Returns the other nodes that have the complete blob, nearest first.
    async fn complete_holders(&self, digest: &Digest) -> Vec<NodeId> {
        // A fill turns to the upstream only after it has found no copy, so a second search would waste a round trip.
        if self.fill_of(digest).is_some_and(|fill| fill.is_streaming() && fill.supplier() == Supplier::Upstream) {
            return Vec::new();
        }
        if let Some(nodes) = self.ranges.holders.get(digest) {
            return nodes;
        }
        let holders = self.cluster.holders(digest).await;
        let nodes: Vec<_> = holders
            .iter()
            .filter(|holder| holder.is_complete())
            .map(|holder| holder.node)
            .filter(|node| !self.cluster.was_found_by_key(*node, digest))
            .collect();
        self.ranges.holders.put(*digest, nodes.clone(), SHARE_FOR);
        nodes
    }
}

/// The task that fetches one range into memory, and keeps it there for at most [`SHARE_FOR`].
struct SharedFetch {
    core: Arc<Core>,
    /// The request for the bytes that are still missing.
    request: RangeRequest,
    buffer: Arc<Buffer>,
    lead: Lead<BlobRange, Progress>,
}

impl SharedFetch {
    async fn run(mut self) {
        let drain = self.core.host.tasks.drain();
        tokio::select! {
            () = drain.begun() => return,
            _ = timeout(FETCH_TIMEOUT, self.fetch()) => {}
        }
        self.lead.publish(Progress { buffer: self.buffer, has_ended: true });
        tokio::select! {
            () = drain.begun() => {}
            () = self.core.ranges.memory_is_low.notified() => {}
            () = sleep(SHARE_FOR) => {}
        }
    }

    /// Tries the sources in turn. Each continues where the previous one stopped.
    async fn fetch(&mut self) -> Option<()> {
        let (core, priority) = (self.core.clone(), self.request.priority);
        let BlobRange { digest, len, sources, .. } = self.request.wanted.clone();
        if !matches!(sources, Sources::OnlyOrigin(_)) {
            self.request.wanted.sources = Sources::Store;
            for node in core.complete_holders(&digest).await {
                if let Some(body) = core.request_range(node, &self.request).await
                    && self.append(body).await.is_some()
                {
                    return Some(());
                }
            }
        }
        let (Sources::NodesOrOrigin(origin) | Sources::OnlyOrigin(origin)) = &sources else { return None };
        if core.failures.get(&digest, origin).is_some() {
            return None;
        }
        let _slot = core.ranges.upstream_requests.try_acquire(core.fetch.upstream_host(origin)?.host, priority)?;
        let range = self.request.wanted.range;
        // A failure is not added to `failures`, because an upstream that refuses ranges may still serve the fill.
        let body = core.fetch.open_range(origin, &digest, range, len, priority).await;
        let body = body.inspect_err(|error| tracing::debug!(%digest, %error, "failed to fetch a range")).ok()?;
        self.append(RangeBody::new(body, range)).await
    }

    /// Copies `body` to the buffer. Returns `None` if it ends early.
    async fn append(&mut self, mut body: RangeBody) -> Option<()> {
        while !body.is_done() {
            let bytes = body.chunk().await?;
            self.buffer.bytes.lock().extend_from_slice(&bytes);
            self.request.wanted.range.start += bytes.len() as u64;
            self.lead.publish(Progress { buffer: self.buffer.clone(), has_ended: false });
        }
        Some(())
    }
}

/// Streams a shared range while it arrives.
fn follow(progress: watch::Receiver<Option<Progress>>) -> ByteStream {
    ByteStream::new(stream::unfold((progress, 0), |(mut progress, at)| async move {
        let has_news = |progress: &Progress| progress.has_ended || progress.buffer.bytes.lock().len() > at;
        let buffer = progress.wait_for(|now| now.as_ref().is_some_and(has_news)).await.ok()?.as_ref()?.buffer.clone();
        let bytes = buffer.bytes.lock();
        let end = bytes.len().min(at + MAX_CHUNK_LEN);
        (end > at).then(|| (Ok(Bytes::copy_from_slice(&bytes[at..end])), (progress, end)))
    }))
}
