//! Tracks the activity of one connection: requests in flight, partly received headers, blocked writes and completed
//! flushes.
//!
//! A wrapper around the socket records this activity. The task that enforces the connection's timeouts reads it, and so
//! do response bodies.

use std::{
    io::{self, IoSlice},
    pin::Pin,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    task::{Context, Poll, ready},
    time::Duration,
};

use futures_util::task::AtomicWaker;
use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    time::Instant,
};

use super::reloadable::Timeouts;

/// The activity of one connection, shared by its socket, its requests and its watchdog.
pub(super) struct Activity {
    opened_at: Instant,
    in_flight: AtomicU64,
    /// When the connection became idle, in milliseconds since `opened_at`.
    idle_since_ms: AtomicU64,
    /// When the headers of the current request began to arrive, in milliseconds since `opened_at`. `NEVER` if no
    /// headers are being received.
    head_since_ms: AtomicU64,
    /// When writes began to block because the client is not reading, in milliseconds since `opened_at`; `NEVER` if they
    /// do not block.
    blocked_since_ms: AtomicU64,
    /// Whether the connection is HTTP/2. An idle HTTP/2 connection also receives control frames such as pings, so
    /// incoming bytes do not mean that a request has begun.
    multiplexed: AtomicBool,
    flushes: AtomicU64,
    flushed: AtomicWaker,
}

const NEVER: u64 = u64::MAX;

/// Which timeout made the server close a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum TimeoutKind {
    /// No request arrived.
    Idle,
    /// The request's headers did not arrive in time.
    SlowHead,
    /// The client stopped reading the response.
    Stalled,
}

impl Activity {
    pub(super) fn new() -> Arc<Self> {
        Arc::new(Self {
            opened_at: Instant::now(),
            in_flight: AtomicU64::new(0),
            idle_since_ms: AtomicU64::new(0),
            head_since_ms: AtomicU64::new(NEVER),
            blocked_since_ms: AtomicU64::new(NEVER),
            multiplexed: AtomicBool::new(false),
            flushes: AtomicU64::new(0),
            flushed: AtomicWaker::new(),
        })
    }

    fn now_ms(&self) -> u64 {
        u64::try_from(self.opened_at.elapsed().as_millis()).unwrap_or(u64::MAX)
    }

    pub(super) fn begin_request(self: &Arc<Self>, multiplexed: bool) -> InFlight {
        self.in_flight.fetch_add(1, Ordering::Relaxed);
        self.head_since_ms.store(NEVER, Ordering::Relaxed);
        self.multiplexed.store(multiplexed, Ordering::Relaxed);
        InFlight(self.clone())
    }

    fn record_read(&self) {
        let is_between_requests =
            self.in_flight.load(Ordering::Relaxed) == 0 && !self.multiplexed.load(Ordering::Relaxed);
        if is_between_requests && self.head_since_ms.load(Ordering::Relaxed) == NEVER {
            self.head_since_ms.store(self.now_ms(), Ordering::Relaxed);
        }
    }

    fn record_write(&self, blocked: bool) {
        let is_new = self.blocked_since_ms.load(Ordering::Relaxed) == NEVER;
        match blocked {
            true if is_new => self.blocked_since_ms.store(self.now_ms(), Ordering::Relaxed),
            false if !is_new => self.blocked_since_ms.store(NEVER, Ordering::Relaxed),
            _ => {}
        }
    }

    fn record_flush(&self) {
        self.flushes.fetch_add(1, Ordering::Release);
        self.flushed.wake();
    }

    /// Returns how many times all buffered output has been flushed to the kernel.
    pub(super) fn flushes(&self) -> u64 {
        self.flushes.load(Ordering::Acquire)
    }

    pub(super) fn poll_flushes_above(&self, count: u64, cx: &mut Context<'_>) -> Poll<()> {
        self.flushed.register(cx.waker());
        if self.flushes() > count { Poll::Ready(()) } else { Poll::Pending }
    }

    /// Waits until one of the connection's timeouts expires, and returns which. Polls at the interval of the shortest
    /// timeout, so detection is late by at most that long.
    pub(super) async fn wait_for_timeout(&self, timeouts: Timeouts) -> TimeoutKind {
        let Timeouts { idle, head, stall } = timeouts;
        loop {
            tokio::time::sleep(head.min(idle).min(stall)).await;
            let now = self.now_ms();
            let passed = |since: u64, limit: Duration| u128::from(now.saturating_sub(since)) >= limit.as_millis();
            let blocked_since = self.blocked_since_ms.load(Ordering::Relaxed);
            if blocked_since != NEVER && passed(blocked_since, stall) {
                return TimeoutKind::Stalled;
            }
            if self.in_flight.load(Ordering::Relaxed) > 0 {
                continue;
            }
            let head_since = self.head_since_ms.load(Ordering::Relaxed);
            if head_since != NEVER && passed(head_since, head) {
                return TimeoutKind::SlowHead;
            }
            if passed(self.idle_since_ms.load(Ordering::Relaxed), idle) {
                return TimeoutKind::Idle;
            }
        }
    }
}

/// A guard that marks a request as in flight until it is dropped.
pub(super) struct InFlight(Arc<Activity>);

impl InFlight {
    pub(super) fn activity(&self) -> &Activity {
        &self.0
    }
}

impl Drop for InFlight {
    fn drop(&mut self) {
        self.0.idle_since_ms.store(self.0.now_ms(), Ordering::Relaxed);
        self.0.in_flight.fetch_sub(1, Ordering::Relaxed);
    }
}

/// A socket wrapper that records its reads and writes in the connection's [`Activity`].
pub(super) struct TrackedStream<S> {
    stream: S,
    activity: Arc<Activity>,
}

impl<S> TrackedStream<S> {
    pub(super) fn new(stream: S, activity: Arc<Activity>) -> Self {
        Self { stream, activity }
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for TrackedStream<S> {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let before = buf.filled().len();
        ready!(Pin::new(&mut self.stream).poll_read(cx, buf))?;
        if buf.filled().len() > before {
            self.activity.record_read();
        }
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for TrackedStream<S> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.stream).poll_write(cx, buf);
        self.activity.record_write(written.is_pending());
        written
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.stream).poll_write_vectored(cx, bufs);
        self.activity.record_write(written.is_pending());
        written
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        // hyper calls this only when its own buffer is empty, so all output so far has now reached the kernel.
        ready!(Pin::new(&mut self.stream).poll_flush(cx))?;
        self.activity.record_flush();
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;

    const IDLE: Duration = Duration::from_secs(60);
    const HEAD: Duration = Duration::from_secs(10);
    const TIMEOUTS: Timeouts = Timeouts { idle: IDLE, head: HEAD, stall: Duration::from_secs(40) };

    #[tokio::test(start_paused = true)]
    async fn idle_connections_and_slow_heads_time_out_but_active_requests_do_not() {
        let activity = Activity::new();
        let start = Instant::now();
        assert_eq!(activity.wait_for_timeout(TIMEOUTS).await, TimeoutKind::Idle);
        assert_eq!(start.elapsed().as_secs(), 60);

        let activity = Activity::new();
        let start = Instant::now();
        activity.record_read();
        assert_eq!(activity.wait_for_timeout(TIMEOUTS).await, TimeoutKind::SlowHead);
        assert!(start.elapsed() <= 2 * HEAD);

        let activity = Activity::new();
        let request = activity.begin_request(false);
        assert!(tokio::time::timeout(10 * IDLE, activity.wait_for_timeout(TIMEOUTS)).await.is_err());
        let start = Instant::now();
        drop(request);
        activity.wait_for_timeout(TIMEOUTS).await;
        assert!((60..=70).contains(&start.elapsed().as_secs()));
    }

    #[tokio::test(start_paused = true)]
    async fn a_stalled_reader_times_out_but_a_slow_one_does_not() {
        let activity = Activity::new();
        let (ours, mut theirs) = tokio::io::duplex(8);
        let mut stream = TrackedStream::new(ours, activity.clone());
        let _request = activity.begin_request(false);
        let writing = async {
            loop {
                stream.write_all(&[7; 8]).await.unwrap();
            }
        };
        let start = Instant::now();
        let reading = async {
            let mut buf = [0; 4];
            for _ in 0..10 {
                tokio::time::sleep(Duration::from_secs(35)).await;
                theirs.read_exact(&mut buf).await.unwrap();
            }
            std::future::pending::<()>().await;
        };
        let overdue = tokio::select! {
            overdue = activity.wait_for_timeout(TIMEOUTS) => overdue,
            () = writing => unreachable!(),
            () = reading => unreachable!(),
        };
        assert_eq!(overdue, TimeoutKind::Stalled);
        assert!((390..=400).contains(&start.elapsed().as_secs()), "{:?}", start.elapsed());
    }
}
