//! Eviction before a fill has to wait for it: down to a part of what blobs may take, first the copies that others keep too,
//! then what was used once, then the rest; of each those not used longest.
//!
//! Invariant: as for a fill (`room`): nothing goes that is read, written, young, or could not be fetched again. Fills go on
//! meanwhile: room is made by one at a time, but a batch after the other. Memory is bounded by what goes in one round.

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

/// Blobs that are looked at under one lock.
const PAGE: usize = 1_024;
/// Blobs of one round, about 10 MiB; what is beyond takes another walk.
const LEAVERS_MOST: usize = 65_536;

/// When cached blobs go that nobody waits for the room of, in percent of what blobs may take.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Watermarks {
    /// Above it eviction begins. 100: only when a fill finds no room.
    pub high_percent: u8,
    /// Where it ends. Copies that are taken for others' sake leave free what is above.
    pub low_percent: u8,
}

impl Default for Watermarks {
    fn default() -> Self {
        Self { high_percent: 90, low_percent: 80 }
    }
}

impl Watermarks {
    /// Nothing goes before a fill needs its room.
    pub const NONE: Self = Self { high_percent: 100, low_percent: 100 };
}

/// Shows the blobs that an eviction is about, page by page. Called in the blocking pool, maybe more than once.
pub type Among = Arc<dyn Fn(&mut dyn FnMut(&[Digest])) + Send + Sync>;

/// What an eviction is to come to.
pub struct Eviction {
    pub goal: EvictionGoal,
    /// `None`: all blobs.
    pub among: Option<Among>,
    /// Nothing goes; the answer is what would.
    pub is_rehearsal: bool,
    /// What was used twice stays while anything that was used once is here, also what is too young to go: a flood of new
    /// blobs displaces itself.
    pub is_patient: bool,
    /// After which it ends, wherever it is; the first few go in any case.
    pub within: Duration,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum EvictionGoal {
    /// No more than this part of what blobs may take is taken.
    Percent(u8),
    /// This much is free that was not.
    Freed(ByteLen),
    /// All is gone that may go.
    Everything,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Amount {
    pub blobs: u64,
    pub bytes: u64,
}

/// What an eviction came to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct EvictionOutcome {
    /// Copies that other nodes keep too.
    pub edge_copies: Amount,
    /// Those that the cluster counted on; the next pull fetches them again.
    pub replicas: Amount,
    pub end: EvictionEnd,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum EvictionEnd {
    Reached,
    /// What is left is pushed, promised, in use, or could not be fetched again.
    NothingLeft,
    /// Another one with the same goal goes on from here.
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

    /// Whether blobs take more than the high watermark allows. Asks the file system.
    ///
    /// # Errors
    /// Those of the disk.
    pub async fn is_above_high_watermark(&self) -> Result<bool, StorageError> {
        let inner = self.0.clone();
        self.0.host.blocking.run(move || inner.is_above_high_watermark()).await
    }

    /// Returns whether `len` more bytes fit without reaching the high watermark, so that nothing is evicted for them.
    ///
    /// # Errors
    /// Those of the disk.
    pub async fn fits_below_high_watermark(&self, len: ByteLen) -> Result<bool, StorageError> {
        let inner = self.0.clone();
        let fits = move || {
            let usage = inner.measure()?;
            Ok(len.0 <= inner.space().room_below(inner.config.watermarks.high_percent, &inner.config, usage))
        };
        self.0.host.blocking.run(fits).await
    }

    /// What is here of some blobs, each counted once however often it is shown. Memory: a bit for each blob that is held.
    pub async fn count(&self, among: Among) -> Amount {
        let inner = self.0.clone();
        self.0.host.blocking.run(move || inner.count(&among)).await
    }

    /// Evicts cached blobs. Goes on to its end when it is dropped.
    ///
    /// # Errors
    /// Those of the disk.
    pub async fn evict(&self, eviction: Eviction) -> Result<EvictionOutcome, StorageError> {
        let inner = self.0.clone();
        self.0.host.blocking.run(move || inner.carry_out(&eviction)).await
    }
}

/// Who goes before whom.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Rank {
    is_replica: bool,
    is_protected: bool,
    used_s: u32,
    digest: Digest,
}

/// The first to go of all that were offered: as many as are needed, and no more than `most`.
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
        // What lay here at the start is shown all at once (`count`).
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
                // After each, so that every go gets somewhere.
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

    /// Those of a batch that may go, do.
    fn dismiss(&self, batch: &[(Rank, u64)], is_rehearsal: bool, evicted: &mut EvictionOutcome) {
        let digests: Vec<Digest> = batch.iter().map(|(rank, _)| rank.digest).collect();
        let may_go = self.may_be_evicted(&digests);
        // Who makes room for a fill counts on what he has chosen.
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

    /// Who goes next, in order, behind the one that was the last of the round before.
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
