//! Limits how much upstream work each caller may cause. There are four rates: cache misses, new repositories, checks of
//! cached tags (revalidations), and downloaded bytes.
//!
//! Each rate is enforced with a token bucket. Every principal has its own buckets. Anonymous callers from the same
//! network share theirs.
//!
//! Invariants:
//! - Cached content is served without consulting any bucket.
//! - Memory use is bounded, however many callers there are.
//! - An exhausted bucket is never dropped to make room for new callers. Otherwise a caller could reset its limit by
//!   sending requests under many other identities.
//! - A caller who joins work that another caller started is not charged.

mod bucket;
mod config;
mod metrics;
mod payer;
mod table;
#[cfg(test)]
mod tests;

use std::{
    sync::atomic::{AtomicU64, Ordering},
    time::Duration,
};

use flotilla_base::ByteLen;
use parking_lot::RwLock;
use prometheus_client::registry::Registry;
use tokio::time::Instant;

pub use self::config::{CallerLimits, LimitsConfig, Rate};
pub(crate) use self::payer::Payer;
use self::{bucket::Bucket, metrics::Metrics, table::Table};
use crate::{Caller, Limit, ServiceError};

/// Maximum number of source networks that get their own token buckets. Further networks share buckets. A full table
/// takes less than 3 MiB.
const MAX_NETWORKS: usize = 32_768;

/// Maximum number of signed-in principals that get their own token buckets. They are tracked apart from anonymous
/// callers, so that requests from very many networks cannot crowd them out.
const MAX_PRINCIPALS: usize = 8_192;

/// Minimum time between two warnings about the same limit.
const WARN_INTERVAL: Duration = Duration::from_secs(60);

/// The error for a caller who has reached a rate limit. The same call will succeed later.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Limited {
    pub what: Limit,
    pub retry_after: Duration,
}

pub(crate) struct Limits {
    config: RwLock<LimitsConfig>,
    begun: Instant,
    networks: Table,
    principals: Table,
    metrics: Metrics,
    /// When each limit was last warned about, in nanoseconds since `begun`; zero for never.
    warned: [AtomicU64; Limit::ALL.len()],
}

impl Limits {
    pub(crate) fn new(config: LimitsConfig, registry: &mut Registry) -> Self {
        let metrics = Metrics::register(registry);
        Self {
            config: RwLock::new(config),
            begun: Instant::now(),
            networks: Table::new(MAX_NETWORKS, metrics.entries_of("anonymous")),
            principals: Table::new(MAX_PRINCIPALS, metrics.entries_of("principal")),
            metrics,
            warned: Default::default(),
        }
    }

    /// Replaces the rates. A change refills all buckets, so that a debt from a low rate does not outlast that rate.
    pub(crate) fn set_config(&self, config: &LimitsConfig) {
        let old = std::mem::replace(&mut *self.config.write(), config.clone());
        if old != *config {
            self.networks.clear();
            self.principals.clear();
        }
    }

    /// Returns the principal or network that is charged for this caller's requests.
    pub(crate) fn payer(&self, caller: &Caller) -> Payer {
        Payer::of(caller, &self.config.read())
    }

    /// Charges for one cache miss and, if `makes_repository`, for the new repository.
    ///
    /// # Errors
    /// [`Limited`] if either limit is reached, or if earlier downloads have used up the payer's limit on upstream
    /// bytes.
    pub(crate) fn charge_miss(&self, payer: &Payer, makes_repository: bool) -> Result<(), Limited> {
        let now = self.now();
        // Charge a copy of the caller's token buckets, and keep the copy only if every limit allows the request. A
        // refused request therefore costs nothing. If several limits refuse it, report the longest wait.
        let refused = self.with_buckets(payer, now, |buckets| {
            let mut paid = *buckets;
            let limits = [Limit::Misses, Limit::NewRepositories, Limit::UpstreamBytes].into_iter();
            let waits = limits.filter(|what| makes_repository || *what != Limit::NewRepositories).filter_map(|what| {
                let (bucket, rate) = (&mut paid[what as usize], self.rate(payer, what));
                let taken = if what == Limit::UpstreamBytes {
                    bucket.check_not_empty(rate, now)
                } else {
                    bucket.take(rate, 1, now)
                };
                Some((what, taken.err()?))
            });
            let longest = waits.max_by_key(|(_, wait)| *wait);
            if longest.is_none() {
                *buckets = paid;
            }
            longest
        });
        refused.map_or(Ok(()), |(what, wait)| Err(self.record_refusal(payer, what, wait)))
    }

    /// Counts one check of a cached tag against the upstream. `payer` is the principal or network whose rate limit is
    /// charged.
    ///
    /// # Errors
    /// [`Limited`] if the limit is reached. The cached image is then served without asking the upstream.
    pub(crate) fn charge_revalidation(&self, payer: &Payer) -> Result<(), Limited> {
        self.take(payer, Limit::Revalidations)
    }

    /// Counts a blob against the payer's byte limit, once the upstream has started to send it.
    ///
    /// The download was already allowed, so it continues even if it exceeds the limit. The payer's next cache misses
    /// then have to wait.
    pub(crate) fn charge_bytes(&self, payer: &Payer, bytes: ByteLen) {
        let rate = self.rate(payer, Limit::UpstreamBytes);
        let now = self.now();
        self.with_buckets(payer, now, |buckets| buckets[Limit::UpstreamBytes as usize].force_take(rate, bytes.0, now));
    }

    /// Returns whether `payer` could make `misses` upstream requests and download `bytes`, and still have half of each
    /// rate limit left. Nothing is charged.
    pub(crate) fn leaves_half(&self, payer: &Payer, misses: u64, bytes: ByteLen) -> bool {
        let (now, costs) = (self.now(), [(Limit::Misses, misses), (Limit::UpstreamBytes, bytes.0)]);
        self.with_buckets(payer, now, |buckets| {
            costs
                .iter()
                .all(|(what, amount)| buckets[*what as usize].leaves_half(self.rate(payer, *what), *amount, now))
        })
    }

    pub(crate) fn allows_anonymous_misses(&self) -> bool {
        let CallerLimits { misses_per_minute, upstream_bytes_per_minute, .. } = self.config.read().anonymous;
        ![misses_per_minute, upstream_bytes_per_minute].contains(&Rate::PerMinute(0))
    }

    fn take(&self, payer: &Payer, what: Limit) -> Result<(), Limited> {
        let rate = self.rate(payer, what);
        let now = self.now();
        let taken = self.with_buckets(payer, now, |buckets| buckets[what as usize].take(rate, 1, now));
        taken.map_err(|wait| self.record_refusal(payer, what, wait))
    }

    fn with_buckets<T>(&self, payer: &Payer, now: u64, change: impl FnOnce(&mut table::Buckets) -> T) -> T {
        let table = if payer.is_anonymous() { &self.networks } else { &self.principals };
        table.with_buckets(payer.key(), now, change)
    }

    fn rate(&self, payer: &Payer, what: Limit) -> Rate {
        let config = self.config.read();
        let limits = if payer.is_anonymous() { &config.anonymous } else { &config.principal };
        match what {
            Limit::Misses => limits.misses_per_minute,
            Limit::NewRepositories => limits.new_repositories_per_minute,
            Limit::Revalidations => limits.revalidations_per_minute,
            Limit::UpstreamBytes => limits.upstream_bytes_per_minute,
        }
    }

    /// Returns the nanoseconds since this rate limiter was created. The clock is monotonic, so changing the system time
    /// does not affect the limits.
    fn now(&self) -> u64 {
        u64::try_from(self.begun.elapsed().as_nanos()).unwrap_or(u64::MAX)
    }

    fn record_refusal(&self, payer: &Payer, what: Limit, wait: Duration) -> Limited {
        self.metrics.limited(what, payer.is_anonymous());
        let now = self.now().max(1);
        let warned = &self.warned[what as usize];
        let last = warned.load(Ordering::Relaxed);
        let is_due = last == 0 || u128::from(now - last.min(now)) >= WARN_INTERVAL.as_nanos();
        // Only the thread that wins the compare-and-swap logs the warning.
        if is_due && warned.compare_exchange(last, now, Ordering::Relaxed, Ordering::Relaxed).is_ok() {
            let retry_after_seconds = wait.as_secs().max(1);
            tracing::warn!(what = what.as_str(), who = %payer, retry_after_seconds, "caller reached a rate limit");
        }
        Limited { what, retry_after: wait }
    }
}

impl From<Limited> for ServiceError {
    fn from(Limited { what, retry_after }: Limited) -> Self {
        Self::Limited { what, retry_after }
    }
}
