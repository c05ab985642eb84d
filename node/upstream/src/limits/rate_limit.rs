//! Tracks how much of an account's rate limit is left, as the upstream last reported it. For example, Docker Hub limits
//! the number of manifest GETs and reports how many remain.

use std::time::Duration;

use http::HeaderMap;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::requests::headers;

/// The last `1 / RESERVE_DIVISOR` of an upstream's rate limit is reserved. It may be used only for signed-in callers,
/// and for checking whether cached tags have changed.
const RESERVE_DIVISOR: u64 = 10;

/// How long the values from an upstream's rate limit headers are used at most. Without an expiry, a nearly exhausted
/// limit could block requests forever, because only a new response can update the values.
const MAX_REPORT_AGE: Duration = Duration::from_secs(15 * 60);

#[derive(Debug, Default)]
pub(crate) struct RateLimitTracker(Mutex<Option<RateLimitReport>>);

#[derive(Clone, Copy, Debug)]
struct RateLimitReport {
    limit: u64,
    remaining: u64,
    until: Instant,
}

impl RateLimitTracker {
    /// Records the rate limit that a response reports. Does nothing unless the headers give both the limit and the
    /// number of requests left.
    pub(crate) fn update(&self, headers: &HeaderMap) {
        let Some((limit, window)) = headers::rate_limit(headers) else { return };
        let Some(remaining) = headers::rate_limit_remaining(headers) else { return };
        let until = headers::rate_limit_reset(headers).or(window).unwrap_or(MAX_REPORT_AGE).min(MAX_REPORT_AGE);
        let remaining = u64::try_from(remaining).unwrap_or(0);
        *self.0.lock() = Some(RateLimitReport { limit, remaining, until: Instant::now() + until });
    }

    /// Returns how much of the rate limit is left, as the upstream last reported it. Returns `None` if there is no
    /// report or it has expired.
    pub(crate) fn remaining(&self) -> Option<u64> {
        (*self.0.lock()).filter(|report| report.until > Instant::now()).map(|report| report.remaining)
    }

    /// Returns how long anonymous callers must wait before they may use the upstream again, or `None` if they may use
    /// it now.
    ///
    /// They must wait when less than a tenth of the upstream's rate limit is left. That rest is reserved for signed-in
    /// callers and for checking cached tags.
    pub(crate) fn reserved_for(&self) -> Option<Duration> {
        let RateLimitReport { limit, remaining, until } = (*self.0.lock())?;
        let left = until.saturating_duration_since(Instant::now());
        (remaining.saturating_mul(RESERVE_DIVISOR) < limit && !left.is_zero()).then_some(left)
    }
}

#[cfg(test)]
mod tests {
    use http::{HeaderName, HeaderValue};

    use super::*;

    fn told(pairs: &[(&'static str, &'static str)]) -> HeaderMap {
        let header = |(name, value): &(&'static str, &'static str)| {
            (HeaderName::from_static(name), HeaderValue::from_static(value))
        };
        pairs.iter().map(header).collect()
    }

    #[tokio::test(start_paused = true)]
    async fn the_last_tenth_is_reserved_until_a_new_report_arrives_or_this_one_expires() {
        let quota = RateLimitTracker::default();
        assert_eq!(quota.reserved_for(), None, "nothing may be reserved without a report");
        quota.update(&told(&[("ratelimit-limit", "100;w=21600"), ("ratelimit-remaining", "10;w=21600")]));
        assert_eq!(quota.remaining(), Some(10));
        assert_eq!(quota.reserved_for(), None);
        quota.update(&told(&[("ratelimit-limit", "100;w=21600"), ("ratelimit-remaining", "9;w=21600")]));
        assert_eq!(quota.reserved_for(), Some(MAX_REPORT_AGE));
        quota.update(&told(&[("ratelimit-remaining", "80")]));
        assert_eq!(quota.reserved_for(), Some(MAX_REPORT_AGE), "a report without a limit must be ignored");
        quota.update(&told(&[("ratelimit-limit", "100;w=21600"), ("ratelimit-remaining", "80;w=21600")]));
        assert_eq!(quota.reserved_for(), None);
        let soon = [("ratelimit-limit", "100"), ("ratelimit-remaining", "0"), ("ratelimit-reset", "30")];
        quota.update(&told(&soon));
        assert_eq!(quota.reserved_for(), Some(Duration::from_secs(30)));
        tokio::time::advance(Duration::from_secs(30)).await;
        assert_eq!(quota.reserved_for(), None);
    }
}
