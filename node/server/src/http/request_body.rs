//! Reads request bodies. The sender may be unauthenticated, so each body is limited in size and time, and all bodies
//! share a memory budget.

use std::{
    pin::{Pin, pin},
    sync::Arc,
    time::Duration,
};

use bytes::{Bytes, BytesMut};
use flotilla_runtime::{ByteStream, StreamError};
use futures_core::Stream;
use futures_util::{StreamExt, stream};
use http_body_util::BodyExt;
use parking_lot::Mutex;
use tokio::time::{Instant, timeout, timeout_at};

/// Maximum time between two chunks of a small or rejected body.
const CHUNK_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum time for receiving all of a small or rejected body: enough for 1 MiB over a slow link.
const BODY_TIMEOUT: Duration = Duration::from_secs(60);
/// Maximum time between two chunks of an upload. It exceeds the minute that common proxies wait.
const UPLOAD_PAUSE: Duration = Duration::from_secs(65);
/// Maximum time for receiving an upload into memory: enough for the largest layer part at 50 kB/s.
const BUFFERED_UPLOAD_TIMEOUT: Duration = Duration::from_secs(600);
/// An upload must deliver at least `MIN_RATE_BYTES` in each period of this length, not counting the period's longest
/// pause. Slower uploads are aborted, because they would tie up resources.
const MIN_RATE_WINDOW: Duration = Duration::from_secs(60);
const MIN_RATE_BYTES: usize = 64 << 10;
/// How many bytes of a rejected body are still read and discarded. If a body is left unread, the client may see a
/// connection reset instead of the response.
const DISCARD_LIMIT_BYTES: usize = 8 << 20;

/// Why a request's body cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum CollectError {
    #[error("the body has more than {0} bytes")]
    TooLong(usize),
    #[error("the body did not arrive in time")]
    Slow,
    #[error("too many requests are being received")]
    Busy,
    #[error("the body was truncated")]
    Truncated,
}

/// Limits the total bytes of the request bodies that are being read into memory. A body that does not fit is rejected
/// at once. If it waited for room, one slow client could hold up the others.
#[derive(Clone)]
pub struct MemoryBudget {
    left: Arc<Mutex<usize>>,
    /// Whether the bodies are manifests or layer parts, which may take as long as other uploads.
    is_for_uploads: bool,
}

/// The bytes that one body has taken from a budget. They are returned on drop.
struct Reservation<'a> {
    budget: &'a MemoryBudget,
    bytes: usize,
}

impl MemoryBudget {
    pub(crate) fn new(bytes: usize) -> Self {
        Self { left: Arc::new(Mutex::new(bytes)), is_for_uploads: false }
    }

    pub(crate) fn for_uploads(bytes: usize) -> Self {
        Self { is_for_uploads: true, ..Self::new(bytes) }
    }

    fn release(&self, bytes: usize) {
        *self.left.lock() += bytes;
    }
}

impl Reservation<'_> {
    fn reserve(&mut self, bytes: usize) -> Result<(), CollectError> {
        let mut left = self.budget.left.lock();
        *left = left.checked_sub(bytes).ok_or(CollectError::Busy)?;
        self.bytes += bytes;
        Ok(())
    }
}

impl Drop for Reservation<'_> {
    fn drop(&mut self) {
        self.budget.release(self.bytes);
    }
}

/// Reads an entire request body into memory.
///
/// # Errors
/// Fails if the body is longer than `limit_bytes`, arrives too slowly or is cut off. Also fails if `budget`, the memory
/// that all request bodies share, is used up.
pub async fn collect<B>(body: B, limit_bytes: usize, budget: &MemoryBudget) -> Result<Bytes, CollectError>
where
    B: http_body::Body<Data = Bytes>,
{
    let max_read = DISCARD_LIMIT_BYTES.max(limit_bytes);
    // Reject a huge body without reading it. A body that is only somewhat too long is read to its end first, because
    // the client would otherwise see a connection reset instead of the error.
    if body.size_hint().lower() > max_read as u64 {
        return Err(CollectError::TooLong(limit_bytes));
    }
    let mut body = pin!(body);
    let (pause, total) = match budget.is_for_uploads {
        true => (UPLOAD_PAUSE, BUFFERED_UPLOAD_TIMEOUT),
        false => (CHUNK_TIMEOUT, BODY_TIMEOUT),
    };
    let deadline = Instant::now() + total;
    let mut rate = RateWindow::default();
    let mut reservation = Reservation { budget, bytes: 0 };
    let mut collected = BytesMut::new();
    let mut seen = 0usize;
    loop {
        let begun = Instant::now();
        let next = timeout_at(deadline.min(begun + pause), body.frame());
        let Some(frame) = next.await.map_err(|_| CollectError::Slow)? else { break };
        let Ok(chunk) = frame.map_err(|_| CollectError::Truncated)?.into_data() else { continue };
        rate.record(begun.elapsed(), chunk.len())?;
        seen = seen.saturating_add(chunk.len());
        if seen > max_read {
            break;
        }
        if seen <= limit_bytes {
            reservation.reserve(chunk.len())?;
            collected.extend_from_slice(&chunk);
        }
    }
    if seen > limit_bytes { Err(CollectError::TooLong(limit_bytes)) } else { Ok(collected.freeze()) }
}

/// Reads and drops the body of a request that has already been rejected.
pub async fn discard<B: http_body::Body<Data = Bytes>>(body: B) {
    // The result does not matter, because the response is already decided.
    let _ = collect(body, 0, &MemoryBudget::new(0)).await;
}

/// The progress of a body since it last delivered [`MIN_RATE_BYTES`]. Only time spent waiting for the client counts,
/// not time spent writing to the disk.
#[derive(Default)]
struct RateWindow {
    waited: Duration,
    longest_pause: Duration,
    received: usize,
}

impl RateWindow {
    /// Records a chunk that arrived after `pause`, and fails if the body is too slow.
    fn record(&mut self, pause: Duration, bytes: usize) -> Result<(), CollectError> {
        self.waited += pause;
        self.longest_pause = self.longest_pause.max(pause);
        self.received += bytes;
        if self.received >= MIN_RATE_BYTES {
            *self = Self::default();
        }
        if self.waited < self.longest_pause + MIN_RATE_WINDOW { Ok(()) } else { Err(CollectError::Slow) }
    }
}

type Chunks = Pin<Box<dyn Stream<Item = Result<Bytes, StreamError>> + Send>>;

/// A request body that is streamed to its consumer. If the consumer stops early, call `discard` to read a limited
/// amount of the rest. Otherwise the client may see a connection reset instead of the response.
pub(crate) struct StreamingBody(Arc<Mutex<Chunks>>);

impl StreamingBody {
    pub(crate) fn new<B>(body: B) -> Self
    where
        B: http_body::Body<Data = Bytes, Error: Send> + Send + 'static,
    {
        let chunks = stream::unfold(Some((Box::pin(body), RateWindow::default())), |state| async move {
            let (mut body, mut rate) = state?;
            let begun = Instant::now();
            let next = loop {
                match timeout_at(begun + UPLOAD_PAUSE, body.frame()).await {
                    Ok(Some(Ok(frame))) => {
                        if let Ok(chunk) = frame.into_data() {
                            break rate.record(begun.elapsed(), chunk.len()).map(|()| chunk);
                        }
                    }
                    Ok(None) => return None,
                    Ok(Some(Err(_))) => break Err(CollectError::Truncated),
                    Err(_) => break Err(CollectError::Slow),
                }
            };
            let state = next.is_ok().then_some((body, rate));
            Some((next.map_err(|error| StreamError(Box::new(error))), state))
        });
        Self(Arc::new(Mutex::new(Box::pin(chunks.fuse()))))
    }

    pub(crate) fn stream(&self) -> ByteStream {
        let chunks = self.0.clone();
        ByteStream::new(stream::poll_fn(move |cx| chunks.lock().as_mut().poll_next(cx)))
    }

    /// Reads and drops the rest of a rejected body, up to `DISCARD_LIMIT_BYTES`.
    pub(crate) async fn discard(self) {
        let (mut rest, mut seen) = (self.stream(), 0);
        while let Ok(Some(Ok(chunk))) = timeout(CHUNK_TIMEOUT, rest.chunk()).await {
            seen += chunk.len();
            if seen > DISCARD_LIMIT_BYTES {
                return;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::task::{Context, Poll};

    use http_body::{Frame, SizeHint};
    use http_body_util::StreamBody;

    use super::*;

    type Chunks = Vec<&'static [u8]>;

    fn body(
        chunks: impl Stream<Item = &'static [u8]>,
    ) -> impl http_body::Body<Data = Bytes, Error = std::convert::Infallible> {
        StreamBody::new(chunks.map(|chunk| Ok(Frame::data(Bytes::from_static(chunk)))))
    }

    #[tokio::test(start_paused = true)]
    async fn a_stalled_or_trickling_body_times_out() {
        let budget = MemoryBudget::new(100);
        let start = Instant::now();
        let silent = body(stream::iter([&b"a"[..]]).chain(stream::pending()));
        assert!(matches!(collect(silent, 10, &budget).await, Err(CollectError::Slow)));
        assert_eq!(start.elapsed(), CHUNK_TIMEOUT);

        let start = Instant::now();
        let dripping = body(stream::unfold((), |()| async {
            tokio::time::sleep(Duration::from_secs(9)).await;
            Some((&b"a"[..], ()))
        }));
        assert!(matches!(collect(dripping, 100, &budget).await, Err(CollectError::Slow)));
        assert_eq!(start.elapsed(), BODY_TIMEOUT);
        assert_eq!(*budget.left.lock(), 100);
    }

    /// A body that declares a length but never sends a byte.
    struct NeverSentBody(u64);

    impl http_body::Body for NeverSentBody {
        type Data = Bytes;
        type Error = std::convert::Infallible;

        fn poll_frame(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Self::Error>>> {
            Poll::Pending
        }

        fn size_hint(&self) -> SizeHint {
            SizeHint::with_exact(self.0)
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_huge_declared_length_is_rejected_immediately() {
        let start = Instant::now();
        let collected = collect(NeverSentBody(1 << 40), 10, &MemoryBudget::new(100)).await;
        assert!(matches!(collected, Err(CollectError::TooLong(10))));
        assert_eq!(start.elapsed(), Duration::ZERO);
        // A body this small may already be in transit, so the server reads it before responding.
        assert!(matches!(collect(NeverSentBody(1 << 20), 10, &MemoryBudget::new(100)).await, Err(CollectError::Slow)));
        assert_eq!(start.elapsed(), CHUNK_TIMEOUT);
    }

    #[tokio::test]
    async fn bodies_are_limited_individually_and_in_total() {
        let budget = MemoryBudget::new(10);
        let of = |chunks: Chunks| body(stream::iter(chunks));
        assert_eq!(collect(of(vec![b"abc", b"de"]), 5, &budget).await.unwrap(), "abcde");
        assert!(matches!(collect(of(vec![b"abc", b"def"]), 5, &budget).await, Err(CollectError::TooLong(5))));
        let mut held = Box::pin(collect(body(stream::iter([&b"abcdefgh"[..]]).chain(stream::pending())), 10, &budget));
        assert!(futures_util::poll!(&mut held).is_pending());
        assert!(matches!(collect(of(vec![b"abc"]), 5, &budget).await, Err(CollectError::Busy)));
        assert_eq!(collect(of(vec![b"ab"]), 5, &budget).await.unwrap(), "ab");
        drop(held);
        assert_eq!(collect(of(vec![b"abc"]), 5, &budget).await.unwrap(), "abc");
    }

    #[tokio::test(start_paused = true)]
    async fn a_streamed_body_has_a_minimum_rate_but_no_total_timeout() {
        const CHUNK: &[u8] = &[7; MIN_RATE_BYTES];
        let every_nine_seconds = |chunk: &'static [u8]| {
            let chunks = stream::unfold((), move |()| async move {
                tokio::time::sleep(Duration::from_secs(9)).await;
                Some((chunk, ()))
            });
            StreamingBody::new(body(chunks.take(20)))
        };
        let received = async |passing: &StreamingBody| {
            let (mut stream, mut received) = (passing.stream(), 0);
            while let Some(chunk) = stream.chunk().await {
                match chunk {
                    Ok(_) => received += 1,
                    Err(_) => return Err(received),
                }
            }
            Ok(received)
        };
        assert_eq!(received(&every_nine_seconds(CHUNK)).await, Ok(20), "a steady body must be read for three minutes");
        assert_eq!(
            received(&every_nine_seconds(b"a")).await,
            Err(7),
            "a trickling body must be cut off after a minute"
        );
        let silent = StreamingBody::new(body(stream::iter([&b"a"[..]]).chain(stream::pending())));
        let start = Instant::now();
        assert_eq!(received(&silent).await, Err(1));
        assert_eq!(start.elapsed(), UPLOAD_PAUSE);
    }

    /// Returns a body that sends each chunk after a pause of that many seconds.
    fn pausing(
        chunks: Vec<(u64, &'static [u8])>,
    ) -> impl http_body::Body<Data = Bytes, Error = std::convert::Infallible> {
        body(stream::iter(chunks).then(|(seconds, chunk)| async move {
            tokio::time::sleep(Duration::from_secs(seconds)).await;
            chunk
        }))
    }

    /// The first read after a pause is often a single packet.
    fn two_pauses_of_a_minute() -> Vec<(u64, &'static [u8])> {
        vec![(5, b"a"), (60, b"a"), (0, &[7; MIN_RATE_BYTES]), (60, b"a")]
    }

    #[tokio::test(start_paused = true)]
    async fn a_streamed_body_may_pause_for_a_minute() {
        let mut stream = StreamingBody::new(pausing(two_pauses_of_a_minute())).stream();
        for _ in 0..4 {
            stream.chunk().await.unwrap().unwrap();
        }
        assert!(stream.chunk().await.is_none());
    }

    #[tokio::test(start_paused = true)]
    async fn a_buffered_upload_may_pause_for_a_minute_but_not_trickle_or_last_for_ever() {
        let budget = MemoryBudget::for_uploads(1 << 20);
        let seconds_until = async |chunks, is_received| {
            let start = Instant::now();
            assert_eq!(collect(pausing(chunks), 1 << 20, &budget).await.is_ok(), is_received);
            start.elapsed().as_secs()
        };
        assert_eq!(seconds_until(two_pauses_of_a_minute(), true).await, 125);
        assert_eq!(seconds_until(vec![(66, &b"a"[..])], false).await, 65);
        assert_eq!(seconds_until(vec![(9, &b"a"[..]); 20], false).await, 72);
        assert_eq!(seconds_until(vec![(59, &b"a"[..]); 20], false).await, 177);
        assert_eq!(seconds_until(vec![(59, &[7; MIN_RATE_BYTES][..]); 12], false).await, 600);
    }
}
