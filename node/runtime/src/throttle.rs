use std::time::Duration;

use flotilla_base::ByteLen;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep_until};

/// Limits a transfer rate by making callers wait once they have used more bytes than the rate allows.
pub struct Throttle {
    bytes_per_second: u64,
    free_at: Mutex<Instant>,
}

/// Limits the burst after an idle period. The throttle saves up unused allowance for at most this long.
const BURST: Duration = Duration::from_secs(1);

/// Returns reserved time when it is dropped. A job that often starts afresh would otherwise pile up a debt.
struct UnusedTime<'a>(&'a Throttle, Duration);

impl Drop for UnusedTime<'_> {
    fn drop(&mut self) {
        let mut free_at = self.0.free_at.lock();
        *free_at = free_at.checked_sub(self.1).unwrap_or(*free_at);
    }
}

impl Throttle {
    /// Creates a throttle. A rate of zero is treated as one byte per second.
    pub fn new(bytes_per_second: ByteLen) -> Self {
        Self { bytes_per_second: bytes_per_second.0.max(1), free_at: Mutex::new(Instant::now()) }
    }

    /// Counts `bytes` against the rate, and returns the time at which their transfer may start. That is when all bytes
    /// reserved earlier have had their share of time.
    pub fn reserve(&self, bytes: u64) -> Instant {
        let (cost, now) = (self.cost(bytes), Instant::now());
        let earliest = now.checked_sub(BURST).unwrap_or(now);
        let mut free_at = self.free_at.lock();
        let at = (*free_at).max(earliest);
        *free_at = at + cost;
        at
    }

    fn cost(&self, bytes: u64) -> Duration {
        Duration::from_micros(bytes.saturating_mul(1_000_000) / self.bytes_per_second)
    }

    /// Waits until `bytes` may be transferred. Cancel safe: a cancelled call gives its bytes back.
    pub async fn acquire(&self, bytes: u64) {
        let (at, mut unused) = (self.reserve(bytes), UnusedTime(self, self.cost(bytes)));
        sleep_until(at).await;
        unused.1 = Duration::ZERO;
    }

    /// Records that `bytes` have already been transferred, so that later transfers are delayed to keep the rate. Does
    /// not wait. Call [`Throttle::wait_until_free`] before transferring more.
    pub fn spend(&self, bytes: u64) {
        self.reserve(bytes);
    }

    /// Waits until the rate allows more bytes, given all that were counted so far. Cancel safe.
    pub async fn wait_until_free(&self) {
        let free_at = *self.free_at.lock();
        sleep_until(free_at).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn transfers_are_limited_to_the_rate() {
        let throttle = Throttle::new(ByteLen(1_000_000));
        let began = Instant::now();
        for _ in 0..10 {
            throttle.acquire(1_000_000).await;
        }
        let took = began.elapsed();
        assert!(took >= Duration::from_secs(8) && took <= Duration::from_secs(10), "{took:?}");
    }

    #[tokio::test(start_paused = true)]
    async fn bytes_already_sent_delay_the_next_transfer() {
        let throttle = Throttle::new(ByteLen(1_000));
        let began = Instant::now();
        throttle.wait_until_free().await;
        assert!(began.elapsed() < Duration::from_secs(1), "an unused throttle must not delay a transfer");
        for _ in 0..3 {
            throttle.spend(10_000);
            throttle.wait_until_free().await;
        }
        assert!(began.elapsed() >= Duration::from_secs(30), "{:?}", began.elapsed());
    }

    #[tokio::test(start_paused = true)]
    async fn cancelled_waits_delay_no_later_transfer() {
        let (throttle, began) = (Throttle::new(ByteLen(1_000)), Instant::now());
        throttle.acquire(10_000).await;
        for _ in 0..5 {
            assert!(tokio::time::timeout(Duration::from_secs(1), throttle.acquire(10_000)).await.is_err());
        }
        throttle.acquire(10_000).await;
        assert_eq!(began.elapsed().as_secs(), 10);
    }

    #[tokio::test(start_paused = true)]
    async fn huge_lengths_do_not_overflow() {
        let throttle = Throttle::new(ByteLen(0));
        (0..3).for_each(|_| throttle.spend(u64::MAX));
        assert!(tokio::time::timeout(Duration::from_secs(3_600), throttle.wait_until_free()).await.is_err());
    }
}
