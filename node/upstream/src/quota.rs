//! Tracks the remaining rate limit of an account, as the upstream last reported it. Docker Hub counts manifest GETs.

use std::{
    sync::{Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use http::HeaderMap;
use tokio::time::Instant;

use crate::headers;

/// The last 1/n of the limit is reserved for signed-in callers and for revalidating cached tags.
const KEPT_ONE_IN: u64 = 10;

/// How long a report is trusted at most. After that, the next request fetches a new one.
const BELIEVED: Duration = Duration::from_secs(15 * 60);

#[derive(Debug, Default)]
pub(crate) struct Quota(Mutex<Option<Told>>);

#[derive(Clone, Copy, Debug)]
struct Told {
    limit: u64,
    remaining: u64,
    until: Instant,
}

impl Quota {
    fn lock(&self) -> MutexGuard<'_, Option<Told>> {
        // The value stays valid after a panic, because it is only ever replaced as a whole.
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Records a response's rate limit headers, if it has both the limit and the remainder.
    pub(crate) fn hear(&self, headers: &HeaderMap) {
        let Some((limit, window)) = headers::rate_limit(headers) else { return };
        let Some(remaining) = headers::rate_limit_remaining(headers) else { return };
        let until = headers::rate_limit_reset(headers).or(window).unwrap_or(BELIEVED).min(BELIEVED);
        let remaining = u64::try_from(remaining).unwrap_or(0);
        *self.lock() = Some(Told { limit, remaining, until: Instant::now() + until });
    }

    /// Returns the last reported remainder, unless that report has expired.
    pub(crate) fn remaining(&self) -> Option<u64> {
        (*self.lock()).filter(|told| told.until > Instant::now()).map(|told| told.remaining)
    }

    /// Returns how long the remainder stays reserved from anonymous callers, or `None` if enough is left.
    pub(crate) fn kept(&self) -> Option<Duration> {
        let Told { limit, remaining, until } = (*self.lock())?;
        let left = until.saturating_duration_since(Instant::now());
        (remaining.saturating_mul(KEPT_ONE_IN) < limit && !left.is_zero()).then_some(left)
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
    async fn the_last_tenth_is_kept_until_the_upstream_says_otherwise_or_the_word_is_old() {
        let quota = Quota::default();
        assert_eq!(quota.kept(), None, "most upstreams tell nothing");
        quota.hear(&told(&[("ratelimit-limit", "100;w=21600"), ("ratelimit-remaining", "10;w=21600")]));
        assert_eq!(quota.remaining(), Some(10));
        assert_eq!(quota.kept(), None);
        quota.hear(&told(&[("ratelimit-limit", "100;w=21600"), ("ratelimit-remaining", "9;w=21600")]));
        assert_eq!(quota.kept(), Some(BELIEVED));
        quota.hear(&told(&[("ratelimit-remaining", "80")]));
        assert_eq!(quota.kept(), Some(BELIEVED), "of how many it does not say");
        quota.hear(&told(&[("ratelimit-limit", "100;w=21600"), ("ratelimit-remaining", "80;w=21600")]));
        assert_eq!(quota.kept(), None);
        let soon = [("ratelimit-limit", "100"), ("ratelimit-remaining", "0"), ("ratelimit-reset", "30")];
        quota.hear(&told(&soon));
        assert_eq!(quota.kept(), Some(Duration::from_secs(30)));
        tokio::time::advance(Duration::from_secs(30)).await;
        assert_eq!(quota.kept(), None);
    }
}
