use std::collections::HashMap;

use parking_lot::{Mutex, MutexGuard};
use prometheus_client::metrics::gauge::Gauge;

use super::{Bucket, Limit};

/// The buckets of one caller, indexed by [`Limit`].
pub(super) type Buckets = [Bucket; Limit::ALL.len()];

/// Number of shards, each with its own lock.
const SHARDS: usize = 16;

/// Number of shared rate-limit entries per shard. Normally each caller gets its own entry, a set of token buckets. When
/// a shard is full, new callers have to use one of these shared entries.
const OVERFLOW_BUCKETS: usize = 16;

/// The time between two cleanups of a shard, in nanoseconds. A cleanup drops the callers whose token buckets have
/// refilled completely. A shard with no room for new callers cleans up more often, every `CROWDED_SWEEP_INTERVAL`.
const SWEEP_INTERVAL: u64 = 60_000_000_000;
const CROWDED_SWEEP_INTERVAL: u64 = 100_000_000;

/// A bounded table of token buckets, by caller.
///
/// Invariant: a bucket is dropped only after it has refilled completely, because dropping it would reset the caller's
/// limit. When the table has no room, new callers share overflow buckets. A flood of new callers therefore only affects
/// other new callers.
pub(super) struct Table {
    shards: Vec<Mutex<Shard>>,
    shard_capacity: usize,
    entries: Gauge,
}

#[derive(Default)]
struct Shard {
    own: HashMap<u64, Buckets>,
    shared: [Buckets; OVERFLOW_BUCKETS],
    swept: u64,
}

impl Table {
    pub(super) fn new(capacity: usize, entries: Gauge) -> Self {
        let shards = (0..SHARDS).map(|_| Mutex::default()).collect();
        Self { shards, shard_capacity: capacity.div_ceil(SHARDS), entries }
    }

    /// Calls `change` with the rate limit buckets of `key`. `key` must be a hash that clients cannot choose.
    ///
    /// Only the part of the table (shard) that holds `key` is locked. From time to time, a call also removes the unused
    /// entries of that shard.
    pub(super) fn with_buckets<T>(&self, key: u64, now: u64, change: impl FnOnce(&mut Buckets) -> T) -> T {
        let mut shard = self.lock(key);
        let shard = &mut *shard;
        let pause = if shard.own.len() < self.shard_capacity { SWEEP_INTERVAL } else { CROWDED_SWEEP_INTERVAL };
        if now.saturating_sub(shard.swept) >= pause {
            let before = shard.own.len();
            shard.own.retain(|_, buckets| !is_full(buckets, now));
            shard.swept = now;
            self.entries.dec_by(i64::try_from(before - shard.own.len()).unwrap_or(0));
        }
        if let Some(buckets) = shard.own.get_mut(&key) {
            return change(buckets);
        }
        if shard.own.len() >= self.shard_capacity {
            let shared = usize::try_from(key >> 32).unwrap_or(0) % OVERFLOW_BUCKETS;
            return change(&mut shard.shared[shared]);
        }
        let mut buckets = Buckets::default();
        let changed = change(&mut buckets);
        // A caller without an entry starts with full buckets, so full buckets need not be stored.
        if !is_full(&buckets, now) {
            shard.own.insert(key, buckets);
            self.entries.inc();
        }
        changed
    }

    pub(super) fn clear(&self) {
        for shard in &self.shards {
            let old = std::mem::take(&mut *shard.lock());
            self.entries.dec_by(i64::try_from(old.own.len()).unwrap_or(0));
        }
    }

    fn lock(&self, key: u64) -> MutexGuard<'_, Shard> {
        let shard = usize::try_from(key).unwrap_or(0) % self.shards.len();
        self.shards[shard].lock()
    }

    #[cfg(test)]
    pub(super) fn len(&self) -> usize {
        (0..self.shards.len() as u64).map(|shard| self.lock(shard).own.len()).sum()
    }

    /// Estimates the table's memory use. Each `HashMap` slot takes the size of its entry plus one byte of bookkeeping.
    #[cfg(test)]
    pub(super) fn bytes(&self) -> usize {
        let of = |shard: MutexGuard<'_, Shard>| {
            let places = (shard.own.capacity() * 8 / 7).next_power_of_two();
            size_of::<Mutex<Shard>>() + places * (size_of::<(u64, Buckets)>() + 1)
        };
        (0..self.shards.len() as u64).map(|shard| of(self.lock(shard))).sum()
    }
}

fn is_full(buckets: &Buckets, now: u64) -> bool {
    buckets.iter().all(|bucket| bucket.is_full(now))
}
