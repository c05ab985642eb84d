//! Exponential backoff. This module only computes delays; the caller waits and decides when to give up.

use std::time::Duration;

use crate::Entropy;

/// A delay that starts at `first` and doubles with each retry, up to `max`.
#[derive(Clone, Copy, Debug)]
pub struct Backoff {
    pub first: Duration,
    pub max: Duration,
}

impl Backoff {
    /// Returns the delay after `retries` earlier retries: `first * 2^retries`, but at most `max`.
    pub fn delay(self, retries: u32) -> Duration {
        self.first.saturating_mul(2u32.saturating_pow(retries)).min(self.max)
    }

    /// Returns the delay that follows `previous`, for callers that keep the last delay instead of a count.
    pub fn next(self, previous: Duration) -> Duration {
        previous.saturating_mul(2).min(self.max)
    }

    /// Shortens `delay` by up to half at random, so that nodes that failed together do not retry together.
    pub fn jitter(delay: Duration, entropy: &Entropy) -> Duration {
        delay.mul_f64(0.5 + entropy.unit() / 2.0)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;

    const BACKOFF: Backoff = Backoff { first: Duration::from_secs(1), max: Duration::from_secs(5) };

    #[test]
    fn the_delay_doubles_up_to_the_maximum() {
        assert_eq!([0, 1, 2, 3, 32, u32::MAX].map(|retries| BACKOFF.delay(retries).as_secs()), [1, 2, 4, 5, 5, 5]);
        for retries in 0..5 {
            assert_eq!(BACKOFF.next(BACKOFF.delay(retries)), BACKOFF.delay(retries + 1));
        }
        assert_eq!(BACKOFF.next(Duration::MAX), BACKOFF.max);
    }

    #[test]
    fn jitter_keeps_at_least_half_and_draws_one_random_number() {
        let (entropy, twin) = (Entropy::Seeded(Arc::default()), Entropy::Seeded(Arc::default()));
        for _ in 0..100 {
            assert!((BACKOFF.max / 2..=BACKOFF.max).contains(&Backoff::jitter(BACKOFF.max, &entropy)));
            twin.u64();
        }
        assert_eq!(entropy.u64(), twin.u64());
    }
}
