//! Fetches the next ranges of a large blob into memory, each over its own connection, and returns them in order.
//!
//! The ranges only add to the download's *own stream*, which signs in, follows redirects and retries. A range is tried
//! once, at the address that last answered the own stream. Whatever the ranges do not deliver is left to that stream.
//! Its first response stays on [standby](super::standby).

use std::{collections::VecDeque, sync::Arc, time::Duration};

use bytes::{Buf, Bytes, BytesMut};
use flotilla_base::{ByteLen, ByteRange};
use flotilla_oci::Digest;
use flotilla_runtime::{Trail, TtlCache};
use http::StatusCode;
use parking_lot::Mutex;
use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore, mpsc},
    task::JoinSet,
    time::{Instant, sleep},
};

use super::pace::{MAX_STREAMS, Pace, RANGE_BYTES};
use crate::{
    UpstreamError,
    limits::concurrency::ConcurrencyPermit,
    requests::{
        exchange::{FinalAddress, RegistryRequest},
        range,
    },
    session::UpstreamSession,
};

/// The fewest bytes for which a download reads ahead. For fewer, new connections would cost what they gain.
pub(super) const MIN_DOWNLOAD_BYTES: u64 = 8 * RANGE_BYTES;
/// How long a host gets no ranges after it has ignored one, or answered one with wrong bytes.
pub(super) const HOST_REST: Duration = Duration::from_secs(300);
/// How long a host gets no ranges after they have met its request limit. Each new try may spend that limit again.
const LIMIT_REST: Duration = Duration::from_hours(24);
/// How long after a range a 429 is blamed on it, and is waited out. containerd gives up a pull after five minutes
/// without progress; the rest covers an upstream that rounds such a wait up.
const BLAME_WITHIN: Duration = Duration::from_secs(310);
/// How long a host gets no ranges after it has refused a new download. It covers that download's retries.
pub(super) const BRIEF_REST: Duration = Duration::from_secs(5);
/// How long a download in ranges is remembered. A kubelet repeats a failed pull within five minutes.
const REPEAT_WITHIN: Duration = Duration::from_secs(900);
const MAX_REMEMBERED_DOWNLOADS: usize = 256;
const BUDGET_BYTES: u64 = MAX_STREAMS * RANGE_BYTES;
/// A range is copied into blocks of this size, because a small chunk may keep a large network buffer allocated.
const BLOCK_BYTES: usize = 256 << 10;
/// A range holds at most one chunk in memory for this many of its bytes. Only chunks smaller than a packet reach that
/// limit, and the range then ends early.
const BYTES_PER_CHUNK: u64 = 1024;

/// The recent events that speak against ranges at one host.
pub(crate) struct RangeHistory {
    rest_end: Mutex<Option<Instant>>,
    last_range: Mutex<Option<Instant>>,
    downloads: TtlCache<Digest, ()>,
}

impl Default for RangeHistory {
    fn default() -> Self {
        Self {
            rest_end: Mutex::default(),
            last_range: Mutex::default(),
            downloads: TtlCache::new(MAX_REMEMBERED_DOWNLOADS),
        }
    }
}

impl RangeHistory {
    pub(super) fn rest(&self, time: Duration) {
        let mut end = self.rest_end.lock();
        *end = end.max(Some(Instant::now() + time));
    }

    pub(super) fn is_resting(&self) -> bool {
        self.rest_end.lock().is_some_and(|end| Instant::now() < end)
    }

    /// Returns how long to wait before repeating a request that failed with `error`, if ranges may have spent the
    /// requests that it needed. The host then gets no further ranges, so the waits end within [`BLAME_WITHIN`].
    fn blame(&self, error: &UpstreamError) -> Option<Duration> {
        let UpstreamError::Throttled { retry_after, .. } = error else { return None };
        let left = BLAME_WITHIN.checked_sub(self.last_range.lock().as_ref()?.elapsed())?;
        self.rest(LIMIT_REST);
        retry_after.filter(|wait| *wait <= left)
    }

    /// Repeats `call` while it meets a request limit that ranges may have spent. A direct pull would not have met it.
    pub(crate) async fn outwait_limit<T, F>(&self, call: impl Fn() -> F) -> Result<T, UpstreamError>
    where
        F: Future<Output = Result<T, UpstreamError>>,
    {
        loop {
            let wait = match call().await {
                Err(error) => self.blame(&error).ok_or(error)?,
                done => return done,
            };
            sleep(wait).await;
        }
    }

    /// Records that a download in ranges has reached its end or failed.
    pub(super) fn record_download(&self, digest: Digest) {
        self.downloads.put(digest, (), REPEAT_WITHIN);
    }

    /// Returns whether the blob was recently downloaded in ranges. A caller that needs it again has probably found the
    /// digest wrong.
    pub(super) fn is_repeated(&self, digest: &Digest) -> bool {
        self.downloads.get(digest).is_some()
    }
}

/// The memory for the ranges of all downloads of a node.
pub(crate) struct RangeBudget {
    bytes: Arc<Semaphore>,
    /// Each download that uses several streams holds a clone.
    users: Arc<()>,
}

impl Default for RangeBudget {
    fn default() -> Self {
        Self { bytes: Arc::new(Semaphore::new(BUDGET_BYTES as usize)), users: Arc::default() }
    }
}

impl RangeBudget {
    /// Returns how many ranges one download may hold, so that it leaves the others their share.
    fn share(&self, range_bytes: u64) -> u64 {
        (BUDGET_BYTES / range_bytes / (Arc::strong_count(&self.users) as u64 - 1).max(1)).max(2)
    }
}

/// The ranges of one download. Dropping it closes their connections.
pub(super) struct ReadAhead {
    session: Arc<UpstreamSession>,
    request: RegistryRequest,
    address: Arc<FinalAddress>,
    total: u64,
    begun: Instant,
    pace: Pace,
    ranges: VecDeque<Range>,
    /// The offset of the first byte that no range has asked for.
    next_start: u64,
    fetches: JoinSet<Result<(), UpstreamError>>,
    /// Stands for the download's own slot at the upstream. A range may use it while the own stream is not read.
    own_slot: Arc<Semaphore>,
    own_stream: Option<OwnedSemaphorePermit>,
    budget_user: Option<Arc<()>>,
}

struct Range {
    /// The offset of the next chunk.
    offset: u64,
    end: u64,
    chunks: mpsc::Receiver<Bytes>,
    _memory: OwnedSemaphorePermit,
}

impl ReadAhead {
    /// Prepares to read ahead of the own stream, which is open at `request.from`.
    pub(super) fn new(
        session: Arc<UpstreamSession>,
        request: RegistryRequest,
        address: Arc<FinalAddress>,
        total: u64,
    ) -> Self {
        let own_slot = Arc::new(Semaphore::new(1));
        Self {
            session,
            begun: Instant::now(),
            pace: Pace::new(request.from, total, Instant::now()),
            request,
            address,
            total,
            ranges: VecDeque::new(),
            next_start: 0,
            fetches: JoinSet::new(),
            own_stream: own_slot.clone().try_acquire_owned().ok(),
            own_slot,
            budget_user: None,
        }
    }

    pub(super) fn has_ranges(&self) -> bool {
        !self.ranges.is_empty()
    }

    /// Returns whether a range may deliver the bytes at `position`.
    pub(super) fn covers(&self, position: u64) -> bool {
        let has_ended = |range: &Range| range.chunks.is_closed() && range.chunks.is_empty();
        self.ranges.iter().any(|range| range.offset <= position && !has_ended(range))
    }

    /// Returns the download's bytes per second up to `position`.
    pub(super) fn mean_rate(&self, position: u64) -> f64 {
        (position - self.request.from) as f64 / self.begun.elapsed().as_secs_f64()
    }

    /// Returns the bytes at `position` if a range delivers them. The caller must then leave the own stream.
    pub(super) async fn read(&mut self, position: u64) -> Option<Bytes> {
        while let Some(range) = self.ranges.front_mut().filter(|range| range.offset <= position) {
            let Some(mut chunk) = range.chunks.recv().await else {
                if self.ranges.pop_front().is_some_and(|range| range.offset < range.end) {
                    self.fall_back();
                }
                self.start_ranges(position);
                continue;
            };
            // The own stream's last chunk may have reached into this range.
            let known = (position - range.offset).min(chunk.len() as u64);
            range.offset += chunk.len() as u64;
            chunk.advance(known as usize);
            if !chunk.is_empty() {
                self.own_stream = None;
                return Some(chunk);
            }
        }
        None
    }

    /// Waits until the own stream may open again at `position`. Returns the offset at which it must end, if that is
    /// before the end of the blob.
    pub(super) async fn prepare_own_stream(&mut self, position: u64) -> Option<u64> {
        if self.own_stream.is_none() {
            // The wait is bounded by the timeouts of the range that uses the slot.
            self.own_stream = self.own_slot.clone().acquire_owned().await.ok();
        }
        if let Some(range) = self.ranges.front() {
            return Some(range.offset);
        }
        self.fall_back();
        self.pace.begin_round(position, Instant::now());
        // The stream ends where the next try's first range begins, so that no byte is on its way twice.
        let end = self.pace.round_end().saturating_add(self.pace.range_bytes());
        (self.total.saturating_sub(end) >= MIN_DOWNLOAD_BYTES / 2 && !self.is_host_resting()).then_some(end)
    }

    /// Sends further ranges to `address`, because the earlier one may have expired.
    pub(super) fn set_address(&mut self, address: Arc<FinalAddress>) {
        self.address = address;
    }

    /// Records that the reader has taken the bytes before `position`, and starts the ranges that are due. `own_end` is
    /// the offset at which the own stream ends, if it is open.
    pub(super) fn advance(&mut self, position: u64, own_end: Option<u64>, reader_wait: Duration) {
        let was_single = self.pace.streams() == 1;
        // The ranges that are left over would distort the rate of a single stream.
        if was_single && !self.ranges.is_empty() {
            return self.pace.begin_round(position, Instant::now());
        }
        self.pace.advance(position, reader_wait, Instant::now());
        if was_single && self.pace.streams() > 1 {
            // An own stream that ends before the blob does is read to its end.
            let closed_end = own_end.filter(|end| *end < self.total);
            self.next_start = closed_end.unwrap_or(position.saturating_add(self.pace.range_bytes()));
            self.budget_user = Some(self.session.shared.range_budget.users.clone());
            if self.total.saturating_sub(self.next_start) < MIN_DOWNLOAD_BYTES / 2 {
                self.fall_back();
            }
        }
        self.start_ranges(position);
    }

    fn fall_back(&mut self) {
        if self.pace.streams() > 1 {
            self.pace.fall_back();
        }
        self.budget_user = None;
    }

    fn is_host_resting(&self) -> bool {
        self.session.site.ranges.is_resting()
    }

    /// Starts as many ranges as the pace, the memory and the upstream's spare slots allow.
    fn start_ranges(&mut self, position: u64) {
        let mut has_failed = false;
        while let Some(fetched) = self.fetches.try_join_next() {
            has_failed |= !matches!(fetched, Ok(Ok(())));
        }
        if has_failed || self.pace.streams() == 1 || self.next_start < position || self.is_host_resting() {
            return self.fall_back();
        }
        let session = self.session.clone();
        let (budget, range_bytes) = (&session.shared.range_budget, self.pace.range_bytes());
        let wanted = self.pace.streams().min(budget.share(range_bytes)) - u64::from(self.own_stream.is_some());
        while (self.ranges.len() as u64) < wanted && self.next_start < self.total {
            let Ok(memory) = budget.bytes.clone().try_acquire_many_owned(range_bytes as u32) else { return };
            let own_slot = self.own_slot.clone().try_acquire_owned().ok().map(ConcurrencyPermit::from);
            let Some(slot) = own_slot.or_else(|| session.site.limiter.current().try_acquire_spare()) else { return };
            let range = ByteRange { start: self.next_start, end: self.total.min(self.next_start + range_bytes) };
            let (sender, chunks) = mpsc::channel((range_bytes / BYTES_PER_CHUNK) as usize);
            let fetch = RangeFetch {
                session: session.clone(),
                request: RegistryRequest { is_optional: true, ..self.request.for_range(range) },
                address: self.address.clone(),
                range,
                len: ByteLen(self.total),
                _slot: slot,
            };
            *session.site.ranges.last_range.lock() = Some(Instant::now());
            self.fetches.spawn(Trail::current().scope(fetch.run(sender)));
            self.ranges.push_back(Range { offset: range.start, end: range.end, chunks, _memory: memory });
            self.next_start = range.end;
        }
    }
}

/// The request for one range. It runs in its own task, so that it frees its slot however slow the reader is.
struct RangeFetch {
    session: Arc<UpstreamSession>,
    request: RegistryRequest,
    address: Arc<FinalAddress>,
    range: ByteRange,
    len: ByteLen,
    _slot: ConcurrencyPermit,
}

impl RangeFetch {
    async fn run(self, chunks: mpsc::Sender<Bytes>) -> Result<(), UpstreamError> {
        let fetched = self.fetch(&chunks).await;
        if let Err(error) = &fetched {
            let site = &self.session.site;
            tracing::debug!(upstream = %site.name, range = ?self.range, %error, "a range of a blob failed");
            match error {
                UpstreamError::Throttled { .. } => site.ranges.rest(LIMIT_REST),
                UpstreamError::Mismatch { .. } => site.ranges.rest(HOST_REST),
                _ => {}
            }
        }
        // The slot must be free by the time that the download sees the end of the range.
        drop(self);
        fetched
    }

    async fn fetch(&self, chunks: &mpsc::Sender<Bytes>) -> Result<(), UpstreamError> {
        let session = &self.session;
        let mut answer = session.exchange_at(&self.request, &self.address).await?;
        if !matches!(answer.status, StatusCode::OK | StatusCode::PARTIAL_CONTENT) {
            return Err(session.unavailable(&answer));
        }
        range::check(session, &answer, self.range, self.len)?;
        let (mut left, mut block) = (self.range.len() as usize, BytesMut::new());
        while left > 0 {
            let Some(chunk) = answer.body.chunk().await else { return Err(session.failed(answer.body.short())) };
            let mut chunk = chunk.map_err(|error| session.failed(error))?;
            chunk.truncate(left);
            left -= chunk.len();
            while !chunk.is_empty() {
                if block.capacity() == 0 {
                    block = BytesMut::with_capacity(BLOCK_BYTES);
                }
                block.extend_from_slice(&chunk.split_to(chunk.len().min(block.capacity())));
                // Waiting for room could last forever, because the own stream may be waiting for this range's slot.
                chunks.try_send(block.split().freeze()).map_err(|_| session.failed(answer.body.short()))?;
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_a_limit_that_ends_soon_after_a_range_is_waited_out() {
        for (has_ranges, seconds, calls) in [(false, 100, 1), (true, 100, 4), (true, 300, 2), (true, 3600, 1)] {
            let (history, count) = (RangeHistory::default(), Mutex::new(0));
            *history.last_range.lock() = has_ranges.then(Instant::now);
            let refused = history.outwait_limit(|| async {
                *count.lock() += 1;
                Err::<(), _>(UpstreamError::Throttled {
                    host: "a".into(),
                    retry_after: Some(Duration::from_secs(seconds)),
                })
            });
            assert!(refused.await.is_err());
            sleep(HOST_REST * 2).await;
            assert_eq!((*count.lock(), history.is_resting()), (calls, has_ranges), "a wait of {seconds} s");
        }
    }
}
