//! A token bucket stored as a single number: the time at which it will be full again. The caller passes in the current
//! time.

use std::time::Duration;

use super::Rate;

/// The time that an empty bucket takes to refill: one minute, in nanoseconds. A full bucket therefore holds one
/// minute's allowance, which a caller may spend all at once.
const WINDOW: u64 = 60_000_000_000;

/// The longest time that an overdrawn bucket can take to become full again, in nanoseconds. This caps how long one huge
/// blob can lock a caller out.
const MAX_DEBT: u64 = 10 * WINDOW;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Bucket {
    /// When the bucket will be full, in nanoseconds. A time in the past means that it is full.
    full_at: u64,
}

impl Bucket {
    pub(super) fn is_full(&self, now: u64) -> bool {
        self.full_at <= now
    }

    /// Takes `amount` tokens if they are available. Otherwise returns how long to wait for them.
    pub(super) fn take(&mut self, rate: Rate, amount: u64, now: u64) -> Result<(), Duration> {
        let Rate::PerMinute(rate) = rate else { return Ok(()) };
        let Some(cost) = cost(rate, amount) else { return Err(Duration::from_nanos(WINDOW)) };
        let missing = self.missing(now).saturating_add(cost);
        if missing > WINDOW {
            return Err(Duration::from_nanos(missing - WINDOW));
        }
        self.full_at = now + missing;
        Ok(())
    }

    /// Takes `amount` tokens unconditionally, going into debt if necessary.
    pub(super) fn force_take(&mut self, rate: Rate, amount: u64, now: u64) {
        let Rate::PerMinute(rate) = rate else { return };
        let cost = cost(rate, amount).unwrap_or(MAX_DEBT);
        self.full_at = now + self.missing(now).saturating_add(cost).min(MAX_DEBT);
    }

    /// Checks that the bucket has tokens left. Otherwise returns how long to wait until it has.
    pub(super) fn check_not_empty(&self, rate: Rate, now: u64) -> Result<(), Duration> {
        match rate {
            Rate::Unlimited => Ok(()),
            Rate::PerMinute(0) => Err(Duration::from_nanos(WINDOW)),
            Rate::PerMinute(_) => match self.missing(now).checked_sub(WINDOW) {
                None => Ok(()),
                Some(debt) => Err(Duration::from_nanos(debt + 1)),
            },
        }
    }

    /// Returns whether at least half of the bucket would be left after taking `amount`.
    pub(super) fn leaves_half(&self, rate: Rate, amount: u64, now: u64) -> bool {
        let Rate::PerMinute(rate) = rate else { return true };
        cost(rate, amount).is_some_and(|cost| self.missing(now).saturating_add(cost) <= WINDOW / 2)
    }

    fn missing(&self, now: u64) -> u64 {
        self.full_at.saturating_sub(now)
    }
}

/// Returns the nanoseconds needed to refill `amount` tokens, or `None` if the rate is zero.
fn cost(rate: u64, amount: u64) -> Option<u64> {
    let window = u128::from(WINDOW) * u128::from(amount);
    // Round up. Otherwise a small amount would cost nothing, and could be taken without limit.
    let cost = window.checked_add(u128::from(rate.checked_sub(1)?))? / u128::from(rate);
    Some(u64::try_from(cost).unwrap_or(u64::MAX))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const SECOND: u64 = 1_000_000_000;

    #[test]
    fn allows_a_burst_of_one_minute_and_then_the_steady_rate() {
        let (rate, mut bucket) = (Rate::PerMinute(60), Bucket::default());
        for _ in 0..60 {
            bucket.take(rate, 1, 0).unwrap();
        }
        assert_eq!(bucket.take(rate, 1, 0), Err(Duration::from_secs(1)));
        assert_eq!(bucket.take(rate, 1, SECOND / 2), Err(Duration::from_millis(500)));
        bucket.take(rate, 1, SECOND).unwrap();
        assert!(bucket.take(rate, 1, SECOND).is_err());
        assert!(!bucket.is_full(60 * SECOND) && bucket.is_full(61 * SECOND));
    }

    #[test]
    fn debt_delays_the_caller_and_is_capped() {
        let (rate, mut bucket) = (Rate::PerMinute(1000), Bucket::default());
        bucket.force_take(rate, 1500, 0);
        assert_eq!(bucket.check_not_empty(rate, 0), Err(Duration::from_nanos(30 * SECOND + 1)));
        assert_eq!(bucket.check_not_empty(rate, 30 * SECOND + 1), Ok(()));
        bucket.force_take(rate, u64::MAX, 0);
        assert_eq!(bucket.check_not_empty(rate, 0), Err(Duration::from_nanos(MAX_DEBT - WINDOW + 1)));
    }

    #[test]
    fn a_zero_rate_allows_nothing_and_an_unlimited_rate_everything() {
        let mut bucket = Bucket::default();
        assert!(
            bucket.take(Rate::PerMinute(0), 1, 5).is_err() && bucket.check_not_empty(Rate::PerMinute(0), 5).is_err()
        );
        assert!(bucket.is_full(5), "the bucket must stay full, so that it need not be stored");
        for _ in 0..1000 {
            bucket.take(Rate::Unlimited, u64::MAX, 5).unwrap();
            bucket.force_take(Rate::Unlimited, u64::MAX, 5);
        }
        assert_eq!(bucket, Bucket::default());
    }

    proptest! {
        /// Compares the bucket with a reference model that counts tokens. They must agree up to rounding, and a
        /// reported wait must be exactly long enough.
        #[test]
        fn matches_a_reference_token_bucket(
            rate in 1u64..100_000,
            steps in prop::collection::vec((0u64..3 * SECOND, 1u64..200), 1..200),
        ) {
            let (mut bucket, mut now) = (Bucket::default(), 0);
            let mut tokens = rate as f64;
            for (pause, amount) in steps {
                now += pause;
                tokens = (tokens + rate as f64 * pause as f64 / WINDOW as f64).min(rate as f64);
                let slack = 1e-3;
                match bucket.take(Rate::PerMinute(rate), amount, now) {
                    Ok(()) => {
                        prop_assert!(tokens + slack >= amount as f64);
                        tokens -= amount as f64;
                    }
                    Err(wait) => {
                        prop_assert!(tokens - slack < amount as f64);
                        if amount <= rate {
                            let then = now + u64::try_from(wait.as_nanos()).unwrap();
                            prop_assert!(bucket.clone().take(Rate::PerMinute(rate), amount, then).is_ok());
                            prop_assert!(bucket.clone().take(Rate::PerMinute(rate), amount, then - 1).is_err());
                        }
                    }
                }
            }
        }

        #[test]
        fn arbitrary_amounts_and_times_do_not_panic(rate: u64, amount: u64, now in 0..u64::MAX / 2) {
            let mut bucket = Bucket::default();
            let _ = bucket.take(Rate::PerMinute(rate), amount, now);
            bucket.force_take(Rate::PerMinute(rate), amount, now);
            let _ = bucket.check_not_empty(Rate::PerMinute(rate), now);
        }
    }
}
