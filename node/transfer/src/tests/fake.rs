use std::{
    collections::{HashMap, VecDeque},
    io,
    path::Path,
    sync::{Arc, Mutex},
    time::Duration,
};

use bytes::{Bytes, BytesMut};
use flotilla_base::{ByteLen, ByteRange, NodeId, store::InMemoryStore};
use flotilla_oci::{Algorithm, Digest};
use flotilla_peer::{Health, Peers};
use flotilla_registry::cache_rule::Origin;
use flotilla_runtime::{BoxFuture, ByteStream, Host, Published, Publisher, StreamError};
use flotilla_state::View;
use flotilla_storage::{AlwaysEvictable, BlobConfig, BlobStore, Watermarks};
use flotilla_upstream::{Download, Priority, SharedPriority, UpstreamError};
use prometheus_client::registry::Registry;
use tokio::sync::{mpsc, oneshot, watch};

use crate::{
    Blob, NoRecords, Proof, Reader, Transfer, TransferError,
    cluster::ClusterHandle,
    origins::{fetch::Fetch, limits::UpstreamHost},
};

/// The maximum number of concurrent pass-through downloads per origin.
pub(super) const PASS_THROUGH_SLOTS: usize = 2;

pub(super) struct TestNode {
    pub transfer: Arc<Transfer>,
    pub fetch: Arc<FakeFetch>,
    pub blobs: BlobStore,
    pub host: Host,
    registry: Registry,
    _dir: Option<tempfile::TempDir>,
}

impl TestNode {
    pub(super) async fn new() -> Self {
        Self::with(Host::system(), ByteLen::gib(1)).await
    }

    pub(super) async fn with(host: Host, max_bytes: ByteLen) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().to_owned();
        Self { _dir: Some(dir), ..Self::at(&path, host, max_bytes).await }
    }

    /// Starts a node on the blob store in `dir`, which an earlier node may have filled.
    pub(super) async fn at(dir: &Path, host: Host, max_bytes: ByteLen) -> Self {
        let mut registry = Registry::default();
        let config = BlobConfig {
            dir: dir.to_owned(),
            max_bytes,
            reserve: ByteLen(0),
            verify_interval: Duration::from_secs(3600),
            reuse_after: Duration::from_secs(60),
            watermarks: Watermarks::default(),
        };
        let blobs = BlobStore::open(host.clone(), config, Arc::new(AlwaysEvictable), &mut registry).await.unwrap();
        let fetch = Arc::new(FakeFetch::default());
        let view = unfounded_view();
        let (_, health) = Publisher::new(Health::default());
        let cluster = ClusterHandle::new(NodeId(1), host.clone(), Peers::none(view.clone()), health, view);
        let transfer =
            Transfer::from_cluster(cluster, blobs.clone(), fetch.clone(), Arc::new(NoRecords), &mut registry);
        Self { transfer, fetch, blobs, host, registry, _dir: None }
    }

    /// Returns whether the encoded metrics contain exactly this line.
    pub(super) fn has_metric(&self, line: &str) -> bool {
        let mut text = String::new();
        prometheus_client::encoding::text::encode(&mut text, &self.registry).unwrap();
        text.lines().any(|found| found == line)
    }

    /// Waits until the fill of `digest` has `count` followers.
    pub(super) async fn wait_for_followers(&self, digest: &Digest, count: usize) {
        self.transfer.followers(digest, count).await;
    }
}

/// Scripted origins, keyed by the name of their rule. Each has a queue of the replies that it will give.
#[derive(Default)]
pub(super) struct FakeFetch {
    scripts: Mutex<HashMap<String, Script>>,
    opened: watch::Sender<Vec<(String, u64)>>,
    turns: Mutex<Vec<SharedPriority>>,
    trusted: Mutex<Vec<String>>,
    /// The blob from which each origin answers range requests. An origin without one refuses them.
    range_blobs: Mutex<HashMap<String, Bytes>>,
    ranges: Mutex<Vec<(String, ByteRange)>>,
    round_trip: Mutex<Duration>,
}

/// A queue of replies. A reply with a gate is held back until the gate is opened.
type Script = VecDeque<(Option<oneshot::Receiver<()>>, Reply)>;

pub(super) enum Reply {
    Absent,
    Throttled,
    Loop,
    /// Sends the bytes from the requested offset up to the given end. If the blob is longer, the stream then fails.
    Body(Bytes, usize),
    Fed(usize, mpsc::Receiver<Result<Bytes, StreamError>>),
}

impl Reply {
    pub(super) fn body(bytes: &Bytes) -> Self {
        Self::Body(bytes.clone(), bytes.len())
    }

    pub(super) fn truncated(bytes: &Bytes, at: usize) -> Self {
        Self::Body(bytes.clone(), at)
    }

    pub(super) fn fed(len: usize) -> (Self, mpsc::Sender<Result<Bytes, StreamError>>) {
        let (feed, fed) = mpsc::channel(4);
        (Self::Fed(len, fed), feed)
    }
}

impl FakeFetch {
    pub(super) fn script(&self, rule: &str, replies: impl IntoIterator<Item = Reply>) {
        let replies = replies.into_iter().map(|reply| (None, reply));
        self.scripts.lock().unwrap().entry(rule.to_owned()).or_default().extend(replies);
    }

    /// Queues a reply that is held back until the returned sender fires.
    pub(super) fn script_gated(&self, rule: &str, reply: Reply) -> oneshot::Sender<()> {
        let (open, gate) = oneshot::channel();
        self.scripts.lock().unwrap().entry(rule.to_owned()).or_default().push_back((Some(gate), reply));
        open
    }

    /// Makes the origin answer range requests from `bytes`. A range that reaches beyond them ends early.
    pub(super) fn serve_ranges(&self, rule: &str, bytes: &Bytes) {
        self.range_blobs.lock().unwrap().insert(rule.to_owned(), bytes.clone());
    }

    /// Returns the range requests made so far.
    pub(super) fn ranges(&self) -> Vec<(String, ByteRange)> {
        self.ranges.lock().unwrap().clone()
    }

    /// Delays the answer to each request for a blob or a range.
    pub(super) fn set_round_trip(&self, time: Duration) {
        *self.round_trip.lock().unwrap() = time;
    }

    async fn wait_round_trip(&self) {
        let time = *self.round_trip.lock().unwrap();
        if !time.is_zero() {
            tokio::time::sleep(time).await;
        }
    }

    pub(super) fn trust(&self, rule: &str) {
        self.trusted.lock().unwrap().push(rule.to_owned());
    }

    pub(super) fn opened(&self) -> Vec<(String, u64)> {
        self.opened.borrow().clone()
    }

    /// Returns the current priority of each request made so far.
    pub(super) fn priorities(&self) -> Vec<Priority> {
        self.turns.lock().unwrap().iter().map(SharedPriority::priority).collect()
    }

    pub(super) async fn wait_for_request_count(&self, times: usize) {
        self.opened.subscribe().wait_for(|opened| opened.len() >= times).await.unwrap();
    }

    pub(super) async fn wait_for_request(&self, rule: &str) {
        let mut opened = self.opened.subscribe();
        opened.wait_for(|opened| opened.iter().any(|(asked, _)| asked == rule)).await.unwrap();
    }
}

impl Fetch for FakeFetch {
    fn open<'a>(
        &'a self,
        origin: &'a Origin,
        digest: &'a Digest,
        from: u64,
        turn: SharedPriority,
    ) -> BoxFuture<'a, Result<Download, TransferError>> {
        Box::pin(async move {
            let rule = origin.rule.as_str();
            self.turns.lock().unwrap().push(turn);
            self.opened.send_modify(|opened| opened.push((rule.to_owned(), from)));
            let next = self.scripts.lock().unwrap().get_mut(rule).and_then(VecDeque::pop_front);
            let (gate, reply) = next.unwrap_or_else(|| panic!("{rule} is asked more often than its script says"));
            if let Some(gate) = gate {
                gate.await.unwrap();
            }
            self.wait_round_trip().await;
            let host: Arc<str> = rule.into();
            match reply {
                Reply::Absent => Err(TransferError::from_upstream(digest, UpstreamError::NotFound { host })),
                Reply::Throttled => {
                    let error = UpstreamError::Throttled { host, retry_after: None };
                    Err(TransferError::from_upstream(digest, error))
                }
                Reply::Loop => Err(TransferError::from_upstream(digest, UpstreamError::Loop { host })),
                Reply::Body(bytes, end) => {
                    let (feed, fed) = mpsc::channel(4096);
                    let from = usize::try_from(from).unwrap();
                    // Send small chunks of an odd size, so that the fill has to coalesce them.
                    for at in (from..end).step_by(7_777) {
                        feed.try_send(Ok(bytes.slice(at..end.min(at + 7_777)))).unwrap();
                    }
                    if end < bytes.len() {
                        feed.try_send(Err(cut())).unwrap();
                    }
                    Ok(Download { len: ByteLen(bytes.len() as u64), body: ByteStream::new(Fed(fed)) })
                }
                Reply::Fed(len, fed) => Ok(Download { len: ByteLen(len as u64), body: ByteStream::new(Fed(fed)) }),
            }
        })
    }

    fn open_range<'a>(
        &'a self,
        origin: &'a Origin,
        _: &'a Digest,
        range: ByteRange,
        _: ByteLen,
        _: Priority,
    ) -> BoxFuture<'a, Result<ByteStream, TransferError>> {
        Box::pin(async move {
            let rule = origin.rule.as_str();
            self.ranges.lock().unwrap().push((rule.to_owned(), range));
            self.wait_round_trip().await;
            let bytes = self.range_blobs.lock().unwrap().get(rule).cloned();
            let bytes = bytes.ok_or_else(|| TransferError::length_mismatch(rule))?;
            Ok(bytes.slice(bytes.len().min(range.start as usize)..bytes.len().min(range.end as usize)).into())
        })
    }

    fn prove<'a>(
        &'a self,
        origin: &'a Origin,
        _: &'a Digest,
        _: SharedPriority,
    ) -> BoxFuture<'a, Result<Proof, TransferError>> {
        let trusted = self.is_trusted(origin);
        Box::pin(async move { Ok(Proof { len: None, trusted }) })
    }

    fn upstream_host(&self, origin: &Origin) -> Option<UpstreamHost> {
        Some(UpstreamHost { host: origin.rule.as_str().to_owned(), max_pass_through: PASS_THROUGH_SLOTS })
    }

    fn is_trusted(&self, origin: &Origin) -> bool {
        self.trusted.lock().unwrap().iter().any(|rule| rule == origin.rule.as_str())
    }
}

struct Fed(mpsc::Receiver<Result<Bytes, StreamError>>);

impl futures_core::Stream for Fed {
    type Item = Result<Bytes, StreamError>;

    fn poll_next(
        mut self: std::pin::Pin<&mut Self>,
        cx: &mut std::task::Context<'_>,
    ) -> std::task::Poll<Option<Self::Item>> {
        self.0.poll_recv(cx)
    }
}

/// Returns the view of a cluster that has not been founded, so there are no other nodes.
pub(super) fn unfounded_view() -> Published<View> {
    Publisher::new(View::load(Arc::new(InMemoryStore::default())).unwrap()).1
}

pub(super) fn cut() -> StreamError {
    StreamError(Box::new(io::Error::other("cut")))
}

pub(crate) fn origin(rule: &str) -> Origin {
    Origin { rule: rule.parse().unwrap(), name: "some/image".parse().unwrap() }
}

/// Returns `len` pseudo-random bytes that differ for each `seed`.
pub(super) fn blob_of(seed: u64, len: usize) -> Bytes {
    let entropy = flotilla_runtime::Entropy::Seeded(Arc::new(seed.wrapping_mul(0x9e37_79b9).into()));
    let mut bytes = BytesMut::zeroed(len);
    entropy.fill(&mut bytes);
    bytes.freeze()
}

pub(super) fn digest_of(bytes: &[u8]) -> Digest {
    let hash = aws_lc_rs::digest::digest(&aws_lc_rs::digest::SHA256, bytes);
    Digest::from_hash(Algorithm::Sha256, hash.as_ref()).unwrap()
}

/// Writes a complete blob directly into the store.
pub(super) async fn store_blob(blobs: &BlobStore, bytes: &Bytes) {
    let mut writer = blobs.begin(&digest_of(bytes), ByteLen(bytes.len() as u64)).await.unwrap();
    writer.write(bytes.clone()).await.unwrap();
    writer.publish().await.unwrap();
}

/// Returns the path of a complete blob's data file in the store at `dir`.
pub(super) fn data_path(dir: &Path, hex: &str) -> std::path::PathBuf {
    dir.join("sealed").join(&hex[..2]).join(format!("sha256-{hex}"))
}

pub(super) async fn read_all(mut reader: Reader) -> Result<Bytes, TransferError> {
    let mut bytes = BytesMut::new();
    while let Some(chunk) = reader.chunk().await {
        bytes.extend_from_slice(&chunk?);
    }
    Ok(bytes.freeze())
}

/// Reads the stream to its end. If it fails, returns the number of bytes received before the error.
pub(super) async fn read_stream(mut body: ByteStream) -> Result<Bytes, usize> {
    let mut bytes = BytesMut::new();
    while let Some(chunk) = body.chunk().await {
        match chunk {
            Ok(chunk) => bytes.extend_from_slice(&chunk),
            Err(_) => return Err(bytes.len()),
        }
    }
    Ok(bytes.freeze())
}

pub(super) fn expect_pass_through(blob: Blob) -> (ByteLen, ByteStream) {
    match blob {
        Blob::PassThrough { len, body } => (len, body),
        Blob::Local(_) => panic!("the blob should pass through"),
    }
}
