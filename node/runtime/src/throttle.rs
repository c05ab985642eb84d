use std::{
    sync::{Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use flotilla_base::ByteLen;
use tokio::time::{Instant, sleep_until};

/// Limits a transfer rate by making callers wait once they have used more bytes than the rate allows.
pub struct Throttle {
    bytes_per_second: u64,
    free_at: Mutex<Instant>,
}

/// Maximum unused time that accumulates while idle, and can then be spent in one burst.
const BURST: Duration = Duration::from_secs(1);

impl Throttle {
    /// Creates a throttle. A rate of zero is treated as one byte per second.
    pub fn new(bytes_per_second: ByteLen) -> Self {
        Self { bytes_per_second: bytes_per_second.0.max(1), free_at: Mutex::new(Instant::now()) }
    }

    fn lock(&self) -> MutexGuard<'_, Instant> {
        // Ignoring poisoning is safe, because the mutex holds a single value.
        self.free_at.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Reserves the time that `bytes` take at the configured rate, and returns when that reservation starts.
    fn take(&self, bytes: u64) -> Instant {
        let cost = Duration::from_micros(bytes.saturating_mul(1_000_000) / self.bytes_per_second);
        let now = Instant::now();
        let earliest = now.checked_sub(BURST).unwrap_or(now);
        let mut free_at = self.lock();
        let at = (*free_at).max(earliest);
        *free_at = at + cost;
        at
    }

    /// Reserves time for `bytes`, and waits until the reservation starts. If the future is cancelled, the time stays
    /// reserved.
    pub async fn turn(&self, bytes: u64) {
        sleep_until(self.take(bytes)).await;
    }

    /// Charges `bytes` that were already transferred, without waiting. [`Throttle::wait_until_free`] waits for their
    /// time to pass.
    pub fn spend(&self, bytes: u64) {
        self.take(bytes);
    }

    /// Waits until all reserved time has passed. Cancel safe.
    pub async fn free(&self) {
        let free_at = *self.lock();
        sleep_until(free_at).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn bytes_take_the_time_that_the_rate_says() {
        let throttle = Throttle::new(ByteLen(1_000_000));
        let began = Instant::now();
        for _ in 0..10 {
            throttle.turn(1_000_000).await;
        }
        let took = began.elapsed();
        assert!(took >= Duration::from_secs(8) && took <= Duration::from_secs(10), "{took:?}");
    }

    #[tokio::test(start_paused = true)]
    async fn what_has_gone_is_waited_for_afterwards() {
        let throttle = Throttle::new(ByteLen(1_000));
        let began = Instant::now();
        throttle.free().await;
        assert!(began.elapsed() < Duration::from_secs(1), "nothing has gone");
        for _ in 0..3 {
            throttle.spend(10_000);
            throttle.free().await;
        }
        assert!(began.elapsed() >= Duration::from_secs(30), "{:?}", began.elapsed());
    }

    #[tokio::test(start_paused = true)]
    async fn no_length_is_too_much() {
        let throttle = Throttle::new(ByteLen(0));
        (0..3).for_each(|_| throttle.spend(u64::MAX));
        assert!(tokio::time::timeout(Duration::from_secs(3_600), throttle.free()).await.is_err());
    }
}
