//! Keeps a download's first stream open while other requests deliver the bytes, because the upstream may never grant
//! another request. If they fail or crawl, the stream skips what they have delivered, and takes over again.

use std::time::Duration;

use bytes::{Buf, Bytes};
use futures_util::FutureExt;
use tokio::time::{Instant, sleep};

use super::BlobResponse;

/// How long the other requests may stall before the stream starts to catch up.
const PATIENCE: Duration = Duration::from_secs(3);
/// The other requests count as stalled while they are this many times slower than the stream was.
const MAX_SLOWDOWN: f64 = 32.0;
/// The longest time to catch up with which the stream counts as near.
const NEAR: Duration = Duration::from_secs(10);
/// The bytes per second that are read and dropped, because servers close a connection that takes nothing for a minute.
const KEEP_ALIVE_RATE: f64 = 64e3;

pub(super) struct Standby {
    /// Its `skip` is the distance to the download's position.
    response: BlobResponse,
    /// The download's bytes per second before the standby.
    rate: f64,
    /// The unused part of [`PATIENCE`].
    patience: Duration,
    next_keep_alive: Instant,
    has_compared: bool,
}

impl Standby {
    pub(super) fn new(response: BlobResponse, rate: f64) -> Self {
        let next_keep_alive = Instant::now();
        Self { response, rate: rate.max(1.0), patience: PATIENCE, next_keep_alive, has_compared: false }
    }

    pub(super) fn into_response(self) -> BlobResponse {
        self.response
    }

    pub(super) fn is_near(&self) -> bool {
        self.response.skip as f64 <= self.rate * NEAR.as_secs_f64()
    }

    /// Compares the first `chunk` of the other requests with the stream's own bytes. Later chunks always pass.
    pub(super) async fn contradicts(&mut self, chunk: &Bytes) -> bool {
        !std::mem::replace(&mut self.has_compared, true)
            && self.catch_up().await.is_some()
            && self.response.unread.iter().zip(chunk).any(|(own, other)| own != other)
    }

    /// Records that another request has delivered `len` bytes after `wait`. Returns `None` if the stream has broken.
    pub(super) fn fall_behind(mut self, len: usize, wait: Duration) -> Option<Self> {
        self.response.skip += len as u64;
        let earned = Duration::from_secs_f64(len as f64 * MAX_SLOWDOWN / self.rate);
        self.patience = (self.patience.saturating_sub(wait) + earned).min(PATIENCE);
        if self.next_keep_alive <= Instant::now()
            && let Some(skipped) = self.skip_chunk().now_or_never()
        {
            self.next_keep_alive += Duration::from_secs_f64(skipped? as f64 / KEEP_ALIVE_RATE);
        }
        Some(self)
    }

    /// Catches up once the patience is used up. Returns `None` if the stream has broken. Cancel safe.
    pub(super) async fn overtake(&mut self) -> Option<()> {
        if !self.patience.is_zero() {
            sleep(self.patience).await;
        }
        self.catch_up().await
    }

    /// Reads until the stream holds the bytes at the download's position.
    async fn catch_up(&mut self) -> Option<()> {
        while self.response.skip > 0 || self.response.unread.is_empty() {
            self.skip_chunk().await?;
        }
        Some(())
    }

    /// Drops the bytes of one chunk that lie before the download's position, and returns their number.
    async fn skip_chunk(&mut self) -> Option<u64> {
        let response = &mut self.response;
        response.unread = response.chunk().await?.ok()?;
        let skipped = response.skip.min(response.unread.len() as u64);
        response.skip -= skipped;
        response.unread.advance(skipped as usize);
        Some(skipped)
    }
}
