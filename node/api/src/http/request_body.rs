//! Reads request bodies. The sender may be unauthenticated, so each body is limited in size and time, and all bodies
//! share a memory budget.

use std::{
    pin::{Pin, pin},
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use bytes::{Bytes, BytesMut};
use flotilla_runtime::{ByteStream, StreamError};
use futures_core::Stream;
use futures_util::{StreamExt, stream};
use http_body_util::BodyExt;
use tokio::time::{Instant, timeout_at};

/// Maximum time between two chunks of a body.
const PAUSE: Duration = Duration::from_secs(10);
/// Maximum time for receiving an entire body: enough for 1 MiB over a slow link.
const WITHIN: Duration = Duration::from_secs(60);
/// How many bytes of a rejected body are still read and discarded. If a body is left unread, the client may see a
/// connection reset instead of the response.
const DISCARD_LIMIT_BYTES: usize = 8 << 20;

/// Why a request's body cannot be used.
#[derive(Debug, thiserror::Error)]
pub(crate) enum CollectError {
    #[error("the body has more than {0} bytes")]
    TooLong(usize),
    #[error("the body did not arrive in time")]
    Slow,
    #[error("too many requests are being received")]
    Busy,
    #[error("the body was truncated")]
    Cut,
}

/// The memory shared by the bodies that are being collected, in bytes. A body that does not fit is rejected instead of
/// waiting, so that a slow body cannot hold up others.
#[derive(Clone)]
pub(crate) struct Room(Arc<Mutex<usize>>);

/// The bytes that one body has taken from a budget. They are returned on drop.
struct Taken<'a> {
    room: &'a Room,
    bytes: usize,
}

impl Room {
    pub(crate) fn new(bytes: usize) -> Self {
        Self(Arc::new(Mutex::new(bytes)))
    }

    fn give(&self, bytes: usize) {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner) += bytes;
    }
}

impl Taken<'_> {
    fn take(&mut self, bytes: usize) -> Result<(), CollectError> {
        let mut left = self.room.0.lock().unwrap_or_else(PoisonError::into_inner);
        *left = left.checked_sub(bytes).ok_or(CollectError::Busy)?;
        self.bytes += bytes;
        Ok(())
    }
}

impl Drop for Taken<'_> {
    fn drop(&mut self) {
        self.room.give(self.bytes);
    }
}

/// Reads an entire request body into memory.
///
/// # Errors
/// Fails if the body is too long, too slow or truncated, or if the budget is exhausted.
pub(crate) async fn collect<B>(body: B, limit_bytes: usize, room: &Room) -> Result<Bytes, CollectError>
where
    B: http_body::Body<Data = Bytes>,
{
    let most = DISCARD_LIMIT_BYTES.max(limit_bytes);
    // A body this long would not be read to its end anyway, so reject it at once.
    if body.size_hint().lower() > most as u64 {
        return Err(CollectError::TooLong(limit_bytes));
    }
    let mut body = pin!(body);
    let deadline = Instant::now() + WITHIN;
    let mut taken = Taken { room, bytes: 0 };
    let mut collected = BytesMut::new();
    let mut seen = 0usize;
    loop {
        let next = timeout_at(deadline.min(Instant::now() + PAUSE), body.frame());
        let Some(frame) = next.await.map_err(|_| CollectError::Slow)? else { break };
        let Ok(chunk) = frame.map_err(|_| CollectError::Cut)?.into_data() else { continue };
        seen = seen.saturating_add(chunk.len());
        if seen > most {
            break;
        }
        if seen <= limit_bytes {
            taken.take(chunk.len())?;
            collected.extend_from_slice(&chunk);
        }
    }
    if seen > limit_bytes { Err(CollectError::TooLong(limit_bytes)) } else { Ok(collected.freeze()) }
}

/// Reads and drops the body of a request that has already been rejected.
pub(crate) async fn discard<B: http_body::Body<Data = Bytes>>(body: B) {
    // The result does not matter, because the response is already decided.
    let _ = collect(body, 0, &Room::new(0)).await;
}

/// A streamed body must deliver `MIN_RATE_BYTES` within this time. Slower uploads would tie up resources.
const DRIP: Duration = Duration::from_secs(60);
const DRIP_BYTES: usize = 64 << 10;

type Chunks = Pin<Box<dyn Stream<Item = Result<Bytes, StreamError>> + Send>>;

/// A request body that is streamed to its consumer. If the consumer stops early, a bounded amount of the rest can be
/// discarded, so that the client sees the response.
pub(crate) struct Passing(Arc<Mutex<Chunks>>);

impl Passing {
    pub(crate) fn new<B>(body: B) -> Self
    where
        B: http_body::Body<Data = Bytes, Error: Send> + Send + 'static,
    {
        let first = Some((Box::pin(body), Duration::ZERO, 0));
        let chunks = stream::unfold(first, |state| async move {
            let (mut body, mut waited, mut came) = state?;
            loop {
                let begun = Instant::now();
                let next = timeout_at(begun + PAUSE, body.frame()).await;
                // Only time spent waiting for the client counts, not time spent writing to the disk.
                waited += begun.elapsed();
                let frame = match next {
                    Ok(Some(Ok(frame))) => frame,
                    Ok(None) => return None,
                    Ok(Some(Err(_))) => return Some((Err(StreamError(Box::new(CollectError::Cut))), None)),
                    Err(_) => return Some((Err(StreamError(Box::new(CollectError::Slow))), None)),
                };
                let Ok(chunk) = frame.into_data() else { continue };
                came += chunk.len();
                if came >= DRIP_BYTES {
                    (waited, came) = (Duration::ZERO, 0);
                } else if waited >= DRIP {
                    return Some((Err(StreamError(Box::new(CollectError::Slow))), None));
                }
                return Some((Ok(chunk), Some((body, waited, came))));
            }
        });
        Self(Arc::new(Mutex::new(Box::pin(chunks.fuse()))))
    }

    pub(crate) fn stream(&self) -> ByteStream {
        let chunks = self.0.clone();
        ByteStream::new(stream::poll_fn(move |cx| {
            chunks.lock().unwrap_or_else(PoisonError::into_inner).as_mut().poll_next(cx)
        }))
    }

    /// Reads and drops the rest of a rejected body, up to `DISCARD_LIMIT_BYTES`.
    pub(crate) async fn discard(self) {
        let (mut rest, mut seen) = (self.stream(), 0);
        while let Some(Ok(chunk)) = rest.chunk().await {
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
    async fn a_body_that_pauses_or_drips_is_given_up() {
        let room = Room::new(100);
        let start = Instant::now();
        let silent = body(stream::iter([&b"a"[..]]).chain(stream::pending()));
        assert!(matches!(collect(silent, 10, &room).await, Err(CollectError::Slow)));
        assert_eq!(start.elapsed(), PAUSE);

        let start = Instant::now();
        let dripping = body(stream::unfold((), |()| async {
            tokio::time::sleep(Duration::from_secs(9)).await;
            Some((&b"a"[..], ()))
        }));
        assert!(matches!(collect(dripping, 100, &room).await, Err(CollectError::Slow)));
        assert_eq!(start.elapsed(), WITHIN);
        assert_eq!(*room.0.lock().unwrap(), 100);
    }

    /// Of which a length is known, and no byte comes.
    struct Announced(u64);

    impl http_body::Body for Announced {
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
    async fn who_announces_more_than_is_ever_read_is_told_at_once() {
        let start = Instant::now();
        let collected = collect(Announced(1 << 40), 10, &Room::new(100)).await;
        assert!(matches!(collected, Err(CollectError::TooLong(10))));
        assert_eq!(start.elapsed(), Duration::ZERO);
        // As much may be on its way, and is read first.
        assert!(matches!(collect(Announced(1 << 20), 10, &Room::new(100)).await, Err(CollectError::Slow)));
        assert_eq!(start.elapsed(), PAUSE);
    }

    #[tokio::test]
    async fn bodies_are_bounded_each_and_together() {
        let room = Room::new(10);
        let of = |chunks: Chunks| body(stream::iter(chunks));
        assert_eq!(collect(of(vec![b"abc", b"de"]), 5, &room).await.unwrap(), "abcde");
        assert!(matches!(collect(of(vec![b"abc", b"def"]), 5, &room).await, Err(CollectError::TooLong(5))));
        let mut held = Box::pin(collect(body(stream::iter([&b"abcdefgh"[..]]).chain(stream::pending())), 10, &room));
        assert!(futures_util::poll!(&mut held).is_pending());
        assert!(matches!(collect(of(vec![b"abc"]), 5, &room).await, Err(CollectError::Busy)));
        assert_eq!(collect(of(vec![b"ab"]), 5, &room).await.unwrap(), "ab");
        drop(held);
        assert_eq!(collect(of(vec![b"abc"]), 5, &room).await.unwrap(), "abc");
    }

    #[tokio::test(start_paused = true)]
    async fn a_body_that_is_passed_on_may_take_long_and_not_be_slow() {
        const CHUNK: &[u8] = &[7; DRIP_BYTES];
        let every_nine_seconds = |chunk: &'static [u8]| {
            let chunks = stream::unfold((), move |()| async move {
                tokio::time::sleep(Duration::from_secs(9)).await;
                Some((chunk, ()))
            });
            Passing::new(body(chunks.take(20)))
        };
        let came = async |passing: &Passing| {
            let (mut stream, mut came) = (passing.stream(), 0);
            while let Some(chunk) = stream.chunk().await {
                match chunk {
                    Ok(_) => came += 1,
                    Err(_) => return Err(came),
                }
            }
            Ok(came)
        };
        assert_eq!(came(&every_nine_seconds(CHUNK)).await, Ok(20), "for three minutes");
        assert_eq!(came(&every_nine_seconds(b"a")).await, Err(6), "a byte at a time, for one");
        let silent = Passing::new(body(stream::iter([&b"a"[..]]).chain(stream::pending())));
        let start = Instant::now();
        assert_eq!(came(&silent).await, Err(1));
        assert_eq!(start.elapsed(), PAUSE);
    }
}
