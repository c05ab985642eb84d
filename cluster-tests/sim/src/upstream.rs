//! The simulated upstream, which implements the `Fetch` trait that fills use. It counts the bytes sent for each digest
//! and node, and detects when two nodes download one blob at the same time.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use flotilla_base::{ByteLen, ByteRange, NodeId};
use flotilla_oci::Digest;
use flotilla_registry::cache_rule::Origin;
use flotilla_runtime::{BoxFuture, ByteStream, StreamError};
use flotilla_transfer::{Fetch, Proof, TransferError, UpstreamHost};
use flotilla_upstream::{Download, HttpError, Priority, SharedPriority, UpstreamError};
use parking_lot::{Mutex, MutexGuard};
use tokio::time::{Instant, sleep};

use crate::{rng::SeededRng, trace::Trace};

const CHUNK_BYTES: usize = 64 << 10;
/// The rule whose upstream is untrusted: it must prove that it has a blob by sending it, even if the cluster already
/// stores the blob.
pub const UNTRUSTED_RULE: &str = "far";

/// The simulated upstream of all rules. Clones share the state.
#[derive(Clone)]
pub struct Upstream(Arc<Shared>);

struct Shared {
    state: Mutex<State>,
    rng: SeededRng,
    trace: Trace,
}

#[derive(Default)]
struct State {
    blobs: BTreeMap<Digest, Bytes>,
    /// The pairs of rule and digest for which the upstream answers "not found".
    lacks: BTreeSet<(String, Digest)>,
    is_off: bool,
    /// The maximum delay between two chunks, in milliseconds.
    pace_ms: u64,
    cut_rate: f64,
    corruption_rate: f64,
    downloads: Vec<DownloadRecord>,
}

/// The record of one blob download.
#[derive(Clone, Debug)]
pub struct DownloadRecord {
    pub node: NodeId,
    pub digest: Digest,
    is_trusted: bool,
    pub from: u64,
    pub at: Instant,
    pub sent_bytes: u64,
    pub last_at: Option<Instant>,
    pub ended: bool,
    /// The bytes sent while another node was downloading the same blob.
    pub interleaved_bytes: u64,
}

impl Upstream {
    pub fn new(rng: SeededRng, trace: Trace) -> Self {
        let state = Mutex::new(State { pace_ms: 4, ..State::default() });
        Self(Arc::new(Shared { state, rng, trace }))
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.state.lock()
    }

    pub fn put(&self, digest: Digest, bytes: Bytes) {
        self.state().blobs.insert(digest, bytes);
    }

    pub fn mark_missing(&self, rule: &str, digest: Digest) {
        self.state().lacks.insert((rule.to_owned(), digest));
    }

    pub fn lacks(&self, rule: &str, digest: &Digest) -> bool {
        self.state().lacks.contains(&(rule.to_owned(), *digest))
    }

    pub fn set_off(&self, is_off: bool) {
        self.state().is_off = is_off;
    }

    pub fn set_pace(&self, pace_ms: u64) {
        self.state().pace_ms = pace_ms;
    }

    /// Sets the probability that a download contains a wrong byte.
    pub fn set_corruption_rate(&self, corruption_rate: f64) {
        self.state().corruption_rate = corruption_rate;
    }

    /// Sets the probability, for each chunk, that the download breaks off there.
    pub fn set_cut_rate(&self, cut_rate: f64) {
        self.state().cut_rate = cut_rate;
    }

    /// Returns all downloads so far, except those from the untrusted upstream.
    pub fn downloads(&self) -> Vec<DownloadRecord> {
        self.state().downloads.iter().filter(|open| open.is_trusted).cloned().collect()
    }

    /// Returns the upstream client for `node`.
    pub fn client_for(&self, node: NodeId) -> Arc<dyn Fetch> {
        Arc::new(NodeFetcher { upstream: self.clone(), node })
    }

    /// Returns the next chunk of download `number` and records it, or `None` if the download breaks off.
    fn next_chunk(&self, number: usize, at: usize, bytes: &Bytes) -> Option<Bytes> {
        let mut state = self.state();
        if state.is_off || self.0.rng.chance(state.cut_rate) {
            return None;
        }
        let chunk = bytes.slice(at..bytes.len().min(at + CHUNK_BYTES));
        let now = Instant::now();
        let open = &state.downloads[number];
        let since = open.last_at.unwrap_or(open.at);
        // Check whether another node's unfinished download received bytes since this download's last chunk.
        let interleaved = state.downloads.iter().enumerate().any(|(other, one)| {
            let active = one.node != open.node && one.digest == open.digest && !one.ended && one.is_trusted;
            other != number && active && one.last_at.is_some_and(|last| last > since)
        });
        let open = &mut state.downloads[number];
        if interleaved && open.last_at.is_some() {
            open.interleaved_bytes += chunk.len() as u64;
        }
        open.sent_bytes += chunk.len() as u64;
        open.last_at = Some(now);
        Some(chunk)
    }
}

struct NodeFetcher {
    upstream: Upstream,
    node: NodeId,
}

/// The state of a running download. Dropping it marks the download as ended.
struct Body {
    upstream: Upstream,
    number: usize,
    bytes: Bytes,
    at: usize,
}

impl Drop for Body {
    fn drop(&mut self) {
        self.upstream.state().downloads[self.number].ended = true;
    }
}

impl NodeFetcher {
    fn refusal(&self, origin: &Origin, digest: &Digest) -> Option<TransferError> {
        let host: Arc<str> = origin.rule.as_str().into();
        let state = self.upstream.state();
        if state.is_off {
            let source = HttpError::Short { target: host.clone() };
            return Some(TransferError::Upstream(Arc::new(UpstreamError::Unavailable {
                host,
                source,
                retry_after: None,
            })));
        }
        let lacks = state.lacks.contains(&(origin.rule.as_str().to_owned(), *digest));
        (lacks || !state.blobs.contains_key(digest)).then_some(TransferError::NotFound(*digest))
    }

    async fn open_body(&self, origin: &Origin, digest: &Digest, from: u64) -> Result<Download, TransferError> {
        let upstream = &self.upstream;
        sleep(upstream.0.rng.millis(1, 30)).await;
        if let Some(refusal) = self.refusal(origin, digest) {
            upstream.0.trace.note(format_args!("{} is refused {digest:.14} by {}", self.node, origin.rule));
            return Err(refusal);
        }
        let (number, bytes) = {
            let mut state = upstream.state();
            let mut bytes = state.blobs.get(digest).cloned().ok_or(TransferError::NotFound(*digest))?;
            if upstream.0.rng.chance(state.corruption_rate) {
                let mut wrong = bytes.to_vec();
                let at = upstream.0.rng.below(wrong.len());
                wrong[at] ^= 1;
                bytes = wrong.into();
            }
            state.downloads.push(DownloadRecord {
                node: self.node,
                digest: *digest,
                is_trusted: self.is_trusted(origin),
                from,
                at: Instant::now(),
                sent_bytes: 0,
                last_at: None,
                ended: false,
                interleaved_bytes: 0,
            });
            (state.downloads.len() - 1, bytes)
        };
        upstream.0.trace.note(format_args!("{} takes {digest:.14} from upstream, from {from}", self.node));
        let len = ByteLen(bytes.len() as u64);
        let at = usize::try_from(from).unwrap_or(usize::MAX).min(bytes.len());
        let body = Body { upstream: upstream.clone(), number, bytes, at };
        let chunks = futures_util::stream::unfold(Some(body), |body| async move {
            let mut body = body?;
            if body.at == body.bytes.len() {
                return None;
            }
            let pace = body.upstream.state().pace_ms;
            sleep(body.upstream.0.rng.millis(0, pace + 1)).await;
            match body.upstream.next_chunk(body.number, body.at, &body.bytes) {
                Some(chunk) => {
                    body.at += chunk.len();
                    Some((Ok(chunk), Some(body)))
                }
                None => {
                    let cut = StreamError(Box::new(std::io::Error::from(std::io::ErrorKind::UnexpectedEof)));
                    Some((Err(cut), None))
                }
            }
        });
        Ok(Download { len, body: ByteStream::new(chunks) })
    }
}

impl Fetch for NodeFetcher {
    fn open<'a>(
        &'a self,
        origin: &'a Origin,
        digest: &'a Digest,
        from: u64,
        _: SharedPriority,
    ) -> BoxFuture<'a, Result<Download, TransferError>> {
        Box::pin(self.open_body(origin, digest, from))
    }

    fn open_range<'a>(
        &'a self,
        origin: &'a Origin,
        digest: &'a Digest,
        range: ByteRange,
        _: ByteLen,
        _: Priority,
    ) -> BoxFuture<'a, Result<ByteStream, TransferError>> {
        Box::pin(async move {
            sleep(Duration::from_millis(5)).await;
            match self.refusal(origin, digest) {
                Some(refusal) => Err(refusal),
                None => Ok(self.upstream.state().blobs[digest].slice(range.start as usize..range.end as usize).into()),
            }
        })
    }

    fn prove<'a>(
        &'a self,
        origin: &'a Origin,
        digest: &'a Digest,
        _: SharedPriority,
    ) -> BoxFuture<'a, Result<Proof, TransferError>> {
        Box::pin(async move {
            sleep(Duration::from_millis(5)).await;
            match self.refusal(origin, digest) {
                Some(refusal) => Err(refusal),
                None => Ok(Proof { len: None, trusted: self.is_trusted(origin) }),
            }
        })
    }

    fn is_trusted(&self, origin: &Origin) -> bool {
        origin.rule.as_str() != UNTRUSTED_RULE
    }

    fn upstream_host(&self, origin: &Origin) -> Option<UpstreamHost> {
        Some(UpstreamHost { host: origin.rule.as_str().to_owned(), max_pass_through: 8 })
    }
}
