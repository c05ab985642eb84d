//! Evicts cached blobs ahead of demand, so that fills rarely wait for space. The submodule `on_demand` evicts for a
//! fill that does not fit, and `lru` tracks usage.
//!
//! Blobs are evicted in this order, and within each group the least recently used first:
//! 1. Edge copies.
//! 2. Blobs that were used once.
//! 3. All others.
//! 4. The blobs of images in use, but only as far as usage is above the high watermark.
//!
//! Invariant: a blob is evicted only if it can be fetched again. It is never evicted while it is being read or written,
//! or just after it was used.
//!
//! Eviction works in batches and releases its lock between them, so fills can continue. Only a limited number of
//! candidates is in memory at a time.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use flotilla_base::ByteLen;
use flotilla_oci::Digest;
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, timeout_at};

use super::{
    BlobStore, StorageError,
    eviction::{
        lru::{LruClass, LruEntry, MIN_EVICTION_AGE_S},
        on_demand::EVICTABLE_BATCH_SIZE,
    },
    store::Inner,
};

/// Number of index entries read or changed per lock acquisition.
pub(super) const INDEX_PAGE_SIZE: usize = 1_024;
/// Maximum number of blobs collected for eviction in one pass over the index. They take about 10 MiB of memory.
/// Evicting more takes another pass.
const MAX_CANDIDATES: usize = 65_536;

/// Thresholds for background eviction, in percent of the store's capacity.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Watermarks {
    /// Usage above which eviction starts. With 100, blobs are evicted only when a new blob does not fit.
    pub high_percent: u8,
    /// Usage at which eviction stops.
    ///
    /// It also limits replication: a node accepts a replica of a cached blob only if its usage stays within this level.
    /// That check leaves out edge copies, because they can be evicted.
    pub low_percent: u8,
}

impl Default for Watermarks {
    fn default() -> Self {
        Self { high_percent: 90, low_percent: 80 }
    }
}

impl Watermarks {
    /// Disables background eviction: blobs are evicted only when a new blob needs the space.
    pub const NONE: Self = Self { high_percent: 100, low_percent: 100 };
}

/// A function that lists the blobs to consider for eviction. It passes their digests to the given callback, one page at
/// a time. It runs in the blocking pool, and may be called more than once.
pub type BlobSelection = Arc<dyn Fn(&mut dyn FnMut(&[Digest])) + Send + Sync>;

/// The parameters of one call of [`BlobStore::evict`].
pub struct EvictionRequest {
    pub goal: EvictionGoal,
    /// The blobs that may be evicted, or `None` for all blobs.
    pub selection: Option<BlobSelection>,
    /// Whether to only report what would be evicted, without deleting anything.
    pub is_dry_run: bool,
    /// Whether to protect popular blobs from a flood of new ones. A blob is popular if it was used more than once.
    ///
    /// If set, blobs that were used only once must go first. While some of them are too new to evict, no popular blob
    /// is evicted either.
    pub prefers_used_once: bool,
    /// How long eviction may run before it stops, even short of its goal. At least one batch of blobs is processed,
    /// however short this limit is, unless the startup scan outlasts it. The first search for victims does not count.
    pub time_limit: Duration,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum EvictionGoal {
    /// Evict until usage is at most this percentage of the capacity.
    Percent(u8),
    /// Evict until this many bytes have been freed.
    Freed(ByteLen),
    /// Evict every blob that may be evicted.
    Everything,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BlobTotals {
    pub blobs: u64,
    pub bytes: u64,
}

/// The result of [`BlobStore::evict`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct EvictionOutcome {
    pub edge_copies: BlobTotals,
    /// Evicted copies of blobs that this node owns. The next pull fetches them again.
    pub replicas: BlobTotals,
    pub end: EvictionEnd,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum EvictionEnd {
    Reached,
    /// No remaining blob may be evicted. Each one must be kept permanently, is being read, belongs to an
    /// image in use, or has no source to fetch it from again.
    NothingLeft,
    /// The goal was not reached in time. Another eviction with the same goal continues the work.
    OutOfTime,
}

impl BlobTotals {
    pub fn add(&mut self, bytes: u64) {
        self.blobs += 1;
        self.bytes = self.bytes.saturating_add(bytes);
    }
}

impl EvictionOutcome {
    fn nothing(end: EvictionEnd) -> Self {
        Self { edge_copies: BlobTotals::default(), replicas: BlobTotals::default(), end }
    }

    pub fn bytes(&self) -> u64 {
        self.edge_copies.bytes.saturating_add(self.replicas.bytes)
    }

    pub fn blobs(&self) -> u64 {
        self.edge_copies.blobs + self.replicas.blobs
    }

    /// Returns the totals in which the blob counts, and their label in the metrics.
    fn amount_for(&mut self, rank: &Rank) -> (&mut BlobTotals, &'static str) {
        if rank.is_replica { (&mut self.replicas, "replica") } else { (&mut self.edge_copies, "edge") }
    }
}

impl BlobStore {
    pub fn watermarks(&self) -> Watermarks {
        self.0.config.watermarks
    }

    /// Returns whether usage is above the high watermark. Queries the file system.
    ///
    /// # Errors
    /// Fails on a disk error.
    pub async fn is_above_high_watermark(&self) -> Result<bool, StorageError> {
        let inner = self.0.clone();
        self.0.host.blocking.run(move || inner.is_above_high_watermark()).await
    }

    /// Evicts down to the low watermark, for at most `time_limit`.
    ///
    /// # Errors
    /// Fails on a disk error.
    pub async fn evict_to_low_watermark(&self, time_limit: Duration) -> Result<EvictionOutcome, StorageError> {
        let goal = EvictionGoal::Percent(self.watermarks().low_percent);
        self.evict(EvictionRequest { goal, selection: None, is_dry_run: false, prefers_used_once: true, time_limit })
            .await
    }

    /// Returns whether `len` more bytes fit below the high watermark, so that storing them causes no eviction.
    ///
    /// # Errors
    /// Fails on a disk error.
    pub async fn fits_below_high_watermark(&self, len: ByteLen) -> Result<bool, StorageError> {
        let inner = self.0.clone();
        let fits = move || {
            let usage = inner.disk_usage()?;
            Ok(len.0 <= inner.space().room_below(inner.config.watermarks.high_percent, &inner.config, usage))
        };
        self.0.host.blocking.run(fits).await
    }

    /// Returns how many of the blobs in `selection` are stored on this node, and their total size. A blob that is
    /// selected twice counts once. Detecting such duplicates takes one bit of memory per stored blob.
    pub async fn count(&self, selection: BlobSelection) -> BlobTotals {
        let inner = self.0.clone();
        self.0.host.blocking.run(move || inner.count(&selection)).await
    }

    /// Evicts cached blobs. Once begun, the eviction may go on even if the future is dropped.
    ///
    /// # Errors
    /// Fails on a disk error.
    pub async fn evict(&self, eviction: EvictionRequest) -> Result<EvictionOutcome, StorageError> {
        let (inner, mut deadline, mut unconfirmed) = (self.0.clone(), Instant::now() + eviction.time_limit, Vec::new());
        // The goal and the order depend on all blobs.
        if timeout_at(deadline, self.until_scanned()).await.is_err() {
            return Ok(EvictionOutcome::nothing(EvictionEnd::OutOfTime));
        }
        let run = move || {
            inner
                .run_eviction(&eviction, &mut deadline, &mut unconfirmed)
                .map(|evicted| (evicted, deadline, unconfirmed))
        };
        let (mut evicted, deadline, unconfirmed) = self.0.host.blocking.run(run).await?;
        for (at, batch) in unconfirmed.chunks(EVICTABLE_BATCH_SIZE).enumerate() {
            let victims = batch.iter().map(|(rank, _)| (rank.digest, rank.class));
            let freed = match at == 0 || Instant::now() < deadline {
                true => self.evict_if_confirmed(victims.collect()).await,
                false => BTreeMap::new(),
            };
            for (rank, len) in batch {
                let (amount, copy) = evicted.amount_for(rank);
                if let Some(bytes) = freed.get(&rank.digest) {
                    self.0.metrics.evicted_early(copy, *bytes);
                } else {
                    *amount = BlobTotals { blobs: amount.blobs - 1, bytes: amount.bytes.saturating_sub(*len) };
                    // Another eviction can take other blobs instead.
                    evicted.end = EvictionEnd::OutOfTime;
                }
            }
        }
        Ok(evicted)
    }
}

/// The sort key for eviction. Blobs with a lower rank are evicted first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Rank {
    is_in_use: bool,
    is_replica: bool,
    class: LruClass,
    used_s: u32,
    digest: Digest,
}

/// Collects the best blobs to evict during a scan. It keeps those with the lowest `Rank`, and only as many as are
/// needed to free `need_bytes`. It never keeps more than `limit` blobs.
struct Candidates {
    need_bytes: u64,
    limit: usize,
    bytes: u64,
    ranked: BTreeMap<Rank, u64>,
}

impl Candidates {
    fn new(need_bytes: u64, limit: usize) -> Self {
        Self { need_bytes, limit, bytes: 0, ranked: BTreeMap::new() }
    }

    fn offer(&mut self, rank: Rank, len: u64) {
        if self.ranked.insert(rank, len).is_none() {
            self.bytes = self.bytes.saturating_add(len);
        }
        while let Some((_, last)) = self.ranked.last_key_value() {
            let without = self.bytes.saturating_sub(*last);
            if without < self.need_bytes && self.ranked.len() <= self.limit {
                return;
            }
            self.ranked.pop_last();
            self.bytes = without;
        }
    }
}

impl Inner {
    fn is_above_high_watermark(&self) -> Result<bool, StorageError> {
        let usage = self.disk_usage()?;
        let mut space = self.space();
        space.free_bytes = usage.free_bytes;
        space.report(&self.metrics);
        self.metrics.set_capacity(space.capacity_bytes(&self.config, usage.free_bytes));
        let high = self.config.watermarks.high_percent;
        Ok(high < 100 && space.bytes_above(high, &self.config, usage) > 0)
    }

    fn count(&self, selection: &BlobSelection) -> BlobTotals {
        let (mut amount, mut seen) = (BlobTotals::default(), Vec::<u64>::new());
        selection(&mut |digests| {
            let lru = self.lru();
            for entry in digests.iter().filter_map(|digest| lru.entry(digest)) {
                let (word, bit) = (entry.slot as usize / 64, 1 << (entry.slot % 64));
                if seen.len() <= word {
                    seen.resize(word + 1, 0);
                }
                if seen[word] & bit == 0 {
                    seen[word] |= bit;
                    amount.add(entry.len);
                }
            }
        });
        amount
    }

    /// Counts the victims that need a confirmation as evicted, but only adds them to `unconfirmed`.
    fn run_eviction(
        &self,
        eviction: &EvictionRequest,
        deadline: &mut Instant,
        unconfirmed: &mut Vec<(Rank, u64)>,
    ) -> Result<EvictionOutcome, StorageError> {
        let began = Instant::now();
        let need_bytes = match eviction.goal {
            EvictionGoal::Percent(percent) => {
                let usage = self.disk_usage()?;
                self.space().bytes_above(percent, &self.config, usage)
            }
            EvictionGoal::Freed(len) => len.0,
            EvictionGoal::Everything => u64::MAX,
        };
        let urgent_bytes = match (eviction.goal, &eviction.selection) {
            (EvictionGoal::Percent(_), None) => {
                let usage = self.disk_usage()?;
                self.space().bytes_above(self.config.watermarks.high_percent, &self.config, usage)
            }
            _ => 0,
        };
        self.recheck_unevictable_if_due();
        let stored_bytes = self.space().complete_bytes;
        self.lru().demote(stored_bytes);
        let mut evicted = EvictionOutcome::nothing(EvictionEnd::Reached);
        let spares_protected = eviction.prefers_used_once && self.has_recent_probation();
        let mut resume_after = None;
        while evicted.bytes() < need_bytes {
            let (left, selection) = (need_bytes - evicted.bytes(), eviction.selection.as_ref());
            let mut candidates = self.candidates(left, resume_after.as_ref(), selection, spares_protected);
            // The blobs in use sort last. They must wait while other blobs may soon be evictable.
            let is_last_resort = !spares_protected && !self.evictable.is_deciding();
            let mut excess = if is_last_resort { urgent_bytes.saturating_sub(evicted.bytes()) } else { 0 };
            let has_others = candidates.first().is_some_and(|(rank, _)| !rank.is_in_use);
            candidates.retain(|(rank, len)| {
                let is_taken = !rank.is_in_use || !has_others && excess > 0;
                excess = excess.saturating_sub(*len);
                is_taken
            });
            let Some((last, _)) = candidates.last() else {
                evicted.end = match eviction.goal {
                    _ if spares_protected || self.evictable.is_deciding() => EvictionEnd::OutOfTime,
                    EvictionGoal::Everything => EvictionEnd::Reached,
                    EvictionGoal::Percent(_) | EvictionGoal::Freed(_) => EvictionEnd::NothingLeft,
                };
                break;
            };
            if resume_after.replace(*last).is_none() {
                // In a large store, the search could use up the time, and each one would then evict a single batch.
                *deadline += began.elapsed();
            }
            for batch in candidates.chunks(EVICTABLE_BATCH_SIZE) {
                self.evict_batch(batch, eviction.is_dry_run, &mut evicted, unconfirmed);
                // Check the deadline only after a batch, so that every call makes progress.
                if (Instant::now() >= *deadline || unconfirmed.len() >= MAX_CANDIDATES) && evicted.bytes() < need_bytes
                {
                    evicted.end = EvictionEnd::OutOfTime;
                    return Ok(evicted);
                }
            }
        }
        if !eviction.is_dry_run {
            self.refresh_free();
        }
        Ok(evicted)
    }

    fn index_pages(&self) -> impl Iterator<Item = Vec<LruEntry>> {
        let mut from = Some(0);
        std::iter::from_fn(move || {
            let (page, next) = self.lru().page(from?, INDEX_PAGE_SIZE);
            from = next;
            Some(page)
        })
    }

    /// Returns whether any blob that was used only once is still too new to be evicted.
    fn has_recent_probation(&self) -> bool {
        let now_s = self.lru_now_s();
        let is_recent = |entry: &LruEntry| now_s.saturating_sub(entry.used_s) < MIN_EVICTION_AGE_S;
        self.index_pages().flatten().any(|entry| entry.class == LruClass::Probation && is_recent(&entry))
    }

    /// Evicts the blobs of `batch` that may be evicted, and adds them to `evicted`.
    fn evict_batch(
        &self,
        batch: &[(Rank, u64)],
        is_dry_run: bool,
        evicted: &mut EvictionOutcome,
        unconfirmed: &mut Vec<(Rank, u64)>,
    ) {
        let digests: Vec<Digest> = batch.iter().map(|(rank, _)| rank.digest).collect();
        let is_evictable = self.may_be_evicted(&digests);
        // A fill may be evicting blobs at the same time, to make room for itself. The lock keeps this batch from
        // removing the blobs that the fill has chosen.
        let _eviction_lock = self.eviction_lock();
        for (at, (rank, len)) in batch.iter().enumerate() {
            if is_evictable.get(at) != Some(&true) {
                self.lru().mark_unevictable(&rank.digest);
                continue;
            }
            let (amount, copy) = evicted.amount_for(rank);
            if is_dry_run {
                amount.add(*len);
            } else if self.evictable.needs_confirmation(&rank.digest) {
                amount.add(*len);
                unconfirmed.push((*rank, *len));
            } else if let Some(bytes) = self.evict(&rank.digest, rank.class) {
                amount.add(bytes);
                self.metrics.evicted_early(copy, bytes);
            }
        }
    }

    /// Returns the next blobs to evict, in order. `resume_after` is the last candidate of the previous round; only
    /// blobs that come after it are considered.
    fn candidates(
        &self,
        need_bytes: u64,
        resume_after: Option<&Rank>,
        selection: Option<&BlobSelection>,
        spares_protected: bool,
    ) -> Vec<(Rank, u64)> {
        let (busy, now_s) = (self.table().busy(), self.lru_now_s());
        let mut candidates = Candidates::new(need_bytes, MAX_CANDIDATES);
        let mut offer = |mut page: Vec<LruEntry>| {
            page.retain(|entry| {
                let is_recent = now_s.saturating_sub(entry.used_s) < MIN_EVICTION_AGE_S;
                let stays =
                    entry.class == LruClass::Unevictable || (spares_protected && entry.class == LruClass::Protected);
                !stays && !is_recent && !busy.contains(&entry.digest)
            });
            let digests: Vec<Digest> = page.iter().map(|entry| entry.digest).collect();
            let is_edge_copy = self.evictable.edge_copies(&digests).unwrap_or_default();
            let is_in_use = self.evictable.in_use(&digests);
            for (at, entry) in page.into_iter().enumerate() {
                let rank = Rank {
                    is_in_use: is_in_use.get(at) == Some(&true),
                    is_replica: is_edge_copy.get(at) != Some(&true),
                    class: entry.class,
                    used_s: entry.used_s,
                    digest: entry.digest,
                };
                if resume_after.is_none_or(|resume_after| rank > *resume_after) {
                    candidates.offer(rank, entry.len);
                }
            }
        };
        match selection {
            Some(for_each_page) => for_each_page(&mut |digests| {
                let entry = {
                    let lru = self.lru();
                    digests.iter().filter_map(|digest| lru.entry(digest)).collect()
                };
                offer(entry);
            }),
            None => self.index_pages().for_each(offer),
        }
        candidates.ranked.into_iter().collect()
    }
}

pub(super) mod confirmation;
pub(super) mod ghosts;
pub(super) mod lru;
pub(super) mod on_demand;
#[cfg(test)]
mod tests;
pub(super) mod usage_marks;
