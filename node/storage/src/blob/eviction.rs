//! Evicts cached blobs. This module evicts ahead of demand, so that fills rarely wait for space. `on_demand` evicts for
//! a fill that does not fit, and `lru` tracks usage.
//!
//! Edge copies are evicted first, then blobs used once, then the rest. Within each group the least recently used blob
//! is first.
//!
//! Invariant: a blob is never evicted while it is being read or written, just after it was used, or if it could not be
//! fetched again. Fills continue meanwhile, because the eviction lock is released between batches. Memory is bounded by
//! the candidates of one round.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use flotilla_base::ByteLen;
use flotilla_oci::Digest;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use super::{
    BlobStore, StorageError,
    room::ASKED_AT_ONCE,
    store::Inner,
    uses::{Class, Held, YOUNG_S},
};

/// Number of index slots read per lock acquisition.
const PAGE: usize = 1_024;
/// Maximum number of candidates per round, which take about 10 MiB. Evicting more takes another pass over the index.
const LEAVERS_MOST: usize = 65_536;

/// Thresholds for background eviction, in percent of the store's capacity.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Watermarks {
    /// Usage above which eviction starts. With 100, blobs are evicted only when a fill does not fit.
    pub high_percent: u8,
    /// Usage at which eviction stops. Replication of cached blobs does not fill the store beyond it.
    pub low_percent: u8,
}

impl Default for Watermarks {
    fn default() -> Self {
        Self { high_percent: 90, low_percent: 80 }
    }
}

impl Watermarks {
    /// Disables background eviction: blobs are evicted only when a fill needs the space.
    pub const NONE: Self = Self { high_percent: 100, low_percent: 100 };
}

/// Selects a set of blobs by passing their digests, page by page, to a callback. It is called in the blocking pool,
/// possibly more than once.
pub type Among = Arc<dyn Fn(&mut dyn FnMut(&[Digest])) + Send + Sync>;

/// The parameters of one call of [`BlobStore::evict`].
pub struct Eviction {
    pub goal: EvictionGoal,
    /// The blobs that may be evicted, or `None` for all blobs.
    pub among: Option<Among>,
    /// Whether to only report what would be evicted, without deleting anything.
    pub is_rehearsal: bool,
    /// Whether to spare blobs that were used twice as long as any blob used once remains, even one that is too recent
    /// to evict. A flood of new blobs then only displaces other new blobs.
    pub is_patient: bool,
    /// Time after which eviction stops even if the goal is not reached. The first batch is always processed.
    pub within: Duration,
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
pub struct Amount {
    pub blobs: u64,
    pub bytes: u64,
}

/// The result of [`BlobStore::evict`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct EvictionOutcome {
    /// Evicted copies of blobs that other nodes are responsible for keeping.
    pub edge_copies: Amount,
    /// Evicted copies that this node was responsible for keeping. The next pull fetches them again.
    pub replicas: Amount,
    pub end: EvictionEnd,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum EvictionEnd {
    Reached,
    /// The remaining blobs were pushed, are durable, are in use, or could not be fetched again.
    NothingLeft,
    /// The goal was not reached in time. Another eviction with the same goal continues the work.
    OutOfTime,
}

impl Amount {
    pub fn add(&mut self, bytes: u64) {
        self.blobs += 1;
        self.bytes = self.bytes.saturating_add(bytes);
    }
}

impl EvictionOutcome {
    pub fn bytes(&self) -> u64 {
        self.edge_copies.bytes.saturating_add(self.replicas.bytes)
    }

    pub fn blobs(&self) -> u64 {
        self.edge_copies.blobs + self.replicas.blobs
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

    /// Returns whether `len` more bytes fit below the high watermark, so that storing them causes no eviction.
    ///
    /// # Errors
    /// Fails on a disk error.
    pub async fn fits_below_high_watermark(&self, len: ByteLen) -> Result<bool, StorageError> {
        let inner = self.0.clone();
        let fits = move || {
            let usage = inner.measure()?;
            Ok(len.0 <= inner.space().room_below(inner.config.watermarks.high_percent, &inner.config, usage))
        };
        self.0.host.blocking.run(fits).await
    }

    /// Returns the number and total size of the selected blobs that are stored here, ignoring duplicates. Uses one bit
    /// of memory per stored blob.
    pub async fn count(&self, among: Among) -> Amount {
        let inner = self.0.clone();
        self.0.host.blocking.run(move || inner.count(&among)).await
    }

    /// Evicts cached blobs. The eviction runs to completion even if the future is dropped.
    ///
    /// # Errors
    /// Fails on a disk error.
    pub async fn evict(&self, eviction: Eviction) -> Result<EvictionOutcome, StorageError> {
        let inner = self.0.clone();
        self.0.host.blocking.run(move || inner.carry_out(&eviction)).await
    }
}

/// The sort key for eviction. Blobs with a lower rank are evicted first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Rank {
    is_replica: bool,
    is_protected: bool,
    used_s: u32,
    digest: Digest,
}

/// Collects the lowest-ranked blobs among those offered: just enough to free `need_bytes`, and at most `limit`.
struct Leavers {
    need_bytes: u64,
    most: usize,
    bytes: u64,
    ranked: BTreeMap<Rank, u64>,
}

impl Leavers {
    fn new(need_bytes: u64, most: usize) -> Self {
        Self { need_bytes, most, bytes: 0, ranked: BTreeMap::new() }
    }

    fn offer(&mut self, rank: Rank, len: u64) {
        if self.ranked.insert(rank, len).is_none() {
            self.bytes = self.bytes.saturating_add(len);
        }
        while let Some((_, last)) = self.ranked.last_key_value() {
            let without = self.bytes.saturating_sub(*last);
            if without < self.need_bytes && self.ranked.len() <= self.most {
                return;
            }
            self.ranked.pop_last();
            self.bytes = without;
        }
    }
}

impl Inner {
    fn is_above_high_watermark(&self) -> Result<bool, StorageError> {
        let usage = self.measure()?;
        let mut space = self.space();
        space.free_bytes = usage.free_bytes;
        space.report(&self.metrics);
        self.metrics.set_capacity(space.capacity_bytes(&self.config, usage));
        let high = self.config.watermarks.high_percent;
        Ok(high < 100 && space.over(high, &self.config, usage) > 0)
    }

    fn count(&self, among: &Among) -> Amount {
        let (mut amount, mut seen) = (Amount::default(), Vec::<u64>::new());
        among(&mut |digests| {
            let uses = self.uses();
            for held in digests.iter().filter_map(|digest| uses.held(digest)) {
                let (word, bit) = (held.place as usize / 64, 1 << (held.place % 64));
                if seen.len() <= word {
                    seen.resize(word + 1, 0);
                }
                if seen[word] & bit == 0 {
                    seen[word] |= bit;
                    amount.add(held.len);
                }
            }
        });
        amount
    }

    fn carry_out(&self, eviction: &Eviction) -> Result<EvictionOutcome, StorageError> {
        // If the startup scan is loading its blobs into the index, wait until it has loaded them all.
        drop(self.making_room());
        let ends = Instant::now() + eviction.within;
        let need_bytes = match eviction.goal {
            EvictionGoal::Percent(percent) => {
                let usage = self.measure()?;
                self.space().over(percent, &self.config, usage)
            }
            EvictionGoal::Freed(len) => len.0,
            EvictionGoal::Everything => u64::MAX,
        };
        self.look_at_kept_again();
        let held_bytes = self.space().sealed_bytes;
        self.uses().demote(held_bytes);
        let (edge_copies, replicas) = (Amount::default(), Amount::default());
        let mut evicted = EvictionOutcome { edge_copies, replicas, end: EvictionEnd::Reached };
        let spares_protected = eviction.is_patient && self.uses().has_young(self.uses_now_s());
        let mut behind = None;
        while evicted.bytes() < need_bytes {
            let left = need_bytes - evicted.bytes();
            let leavers = self.leavers(left, behind.as_ref(), eviction.among.as_ref(), spares_protected);
            let Some((last, _)) = leavers.last() else {
                evicted.end = match eviction.goal {
                    _ if spares_protected || self.evictable.is_deciding() => EvictionEnd::OutOfTime,
                    EvictionGoal::Everything => EvictionEnd::Reached,
                    EvictionGoal::Percent(_) | EvictionGoal::Freed(_) => EvictionEnd::NothingLeft,
                };
                break;
            };
            behind = Some(*last);
            for batch in leavers.chunks(ASKED_AT_ONCE) {
                self.dismiss(batch, eviction.is_rehearsal, &mut evicted);
                // Check the deadline only after a batch, so that every call makes progress.
                if Instant::now() >= ends && evicted.bytes() < need_bytes {
                    evicted.end = EvictionEnd::OutOfTime;
                    return Ok(evicted);
                }
            }
        }
        if !eviction.is_rehearsal {
            self.refresh_free();
        }
        Ok(evicted)
    }

    /// Evicts the blobs of `batch` that may be evicted, and adds them to `evicted`.
    fn dismiss(&self, batch: &[(Rank, u64)], is_rehearsal: bool, evicted: &mut EvictionOutcome) {
        let digests: Vec<Digest> = batch.iter().map(|(rank, _)| rank.digest).collect();
        let may_go = self.may_be_evicted(&digests);
        // Take the eviction lock, because a fill that is making room relies on the victims that it has chosen.
        let _making = self.making_room();
        for (at, (rank, len)) in batch.iter().enumerate() {
            if may_go.get(at) != Some(&true) {
                self.uses().keep(&rank.digest);
                continue;
            }
            let class = if rank.is_protected { Class::Protected } else { Class::Probation };
            let freed = if is_rehearsal { Some(*len) } else { self.evict(&rank.digest, class) };
            let Some(bytes) = freed else { continue };
            let (amount, copy) =
                if rank.is_replica { (&mut evicted.replicas, "replica") } else { (&mut evicted.edge_copies, "edge") };
            amount.add(bytes);
            if !is_rehearsal {
                self.metrics.evicted_early(copy, bytes);
            }
        }
    }

    /// Returns the next blobs to evict, in order. Only blobs ranked above `resume_after`, the last candidate of the
    /// previous round, are considered.
    fn leavers(
        &self,
        need_bytes: u64,
        behind: Option<&Rank>,
        among: Option<&Among>,
        spares_protected: bool,
    ) -> Vec<(Rank, u64)> {
        let (busy, now_s) = (self.table().busy(), self.uses_now_s());
        let mut leavers = Leavers::new(need_bytes, LEAVERS_MOST);
        let mut offer = |mut page: Vec<Held>| {
            page.retain(|held| {
                let is_young = now_s.saturating_sub(held.used_s) < YOUNG_S;
                let stays = held.class == Class::Kept || (spares_protected && held.class == Class::Protected);
                !stays && !is_young && !busy.contains(&held.digest)
            });
            let digests: Vec<Digest> = page.iter().map(|held| held.digest).collect();
            let spare = self.evictable.spare(&digests).unwrap_or_default();
            for (at, held) in page.into_iter().enumerate() {
                let rank = Rank {
                    is_replica: spare.get(at) != Some(&true),
                    is_protected: held.class == Class::Protected,
                    used_s: held.used_s,
                    digest: held.digest,
                };
                if behind.is_none_or(|behind| rank > *behind) {
                    leavers.offer(rank, held.len);
                }
            }
        };
        match among {
            Some(show) => show(&mut |digests| {
                let held = {
                    let uses = self.uses();
                    digests.iter().filter_map(|digest| uses.held(digest)).collect()
                };
                offer(held);
            }),
            None => {
                let mut from = Some(0);
                while let Some(at) = from {
                    let (page, next) = self.uses().page(at, PAGE);
                    offer(page);
                    from = next;
                }
            }
        }
        leavers.ranked.into_iter().collect()
    }
}

#[cfg(test)]
mod tests;
