//! Makes room for a fill that does not fit. Partial blobs without a writer are deleted first, then cached blobs in LRU
//! order. Background eviction (the parent module) makes this rare.
//!
//! Invariants:
//! - A blob that could not be fetched again ([`Evictable`]), or is being read or written, is never evicted.
//! - Nothing is evicted unless enough space can be freed.
//! - A crash leaves complete blobs, or an outboard without a blob, which the next start removes.
//!
//! Folders are not synced. If a power loss undoes an eviction, the blob is simply cached again.

use std::{collections::HashSet, sync::MutexGuard, time::Duration};

use flotilla_base::Timestamp;
use flotilla_oci::Digest;
use flotilla_runtime::Usage;
use tokio::time::Instant;

use super::{
    BlobStore, StorageError,
    layout::{self, io_error},
    space::Space,
    store::Inner,
    uses::{Class, Need, Victim},
};

/// Maximum number of blobs that one fill evicts or checks for evictability. If that is not enough, this fill's blob is
/// passed through without being stored, and the next fill continues evicting.
const VICTIMS_MOST: usize = 4_096;
/// Number of digests passed to [`Evictable`] per call.
pub(super) const ASKED_AT_ONCE: usize = 256;
/// Number of least recently used blobs that one fill searches for edge copies.
const SPARES_LOOKED_AT: usize = 1_024;
/// Maximum rounds of choosing and evicting victims. One may not be enough, because a victim may gain a reader, or free
/// less space than its length.
const ROUNDS: usize = 2;
/// How long blobs stay classified as unevictable before they are checked again.
const KEPT_FOR: Duration = Duration::from_secs(600);
const TELL_EVERY: Duration = Duration::from_secs(60);

/// Decides which blobs may be evicted because they could be fetched again. It is called in the blocking pool.
pub trait Evictable: Send + Sync + 'static {
    /// Returns, for each digest in order, whether the blob may be evicted. A missing answer counts as `false`.
    fn evictable(&self, digests: &[Digest]) -> Vec<bool>;

    /// Returns, for each digest in order, whether the blob is an edge copy. Other nodes keep such blobs, so they are
    /// evicted first. Returns `None`, for any input, if there are no other nodes.
    fn spare(&self, _digests: &[Digest]) -> Option<Vec<bool>> {
        None
    }

    /// Returns whether blobs reported as unevictable are still being checked, and may become evictable shortly. The
    /// implementer calls [`BlobStore::reconsider_unevictable`] when they do.
    fn is_deciding(&self) -> bool {
        false
    }
}

/// An [`Evictable`] that allows every blob to be evicted.
pub struct Everything;

impl Evictable for Everything {
    fn evictable(&self, digests: &[Digest]) -> Vec<bool> {
        vec![true; digests.len()]
    }
}

/// The result of trying to make room.
pub(super) struct Room<'a> {
    /// The file system's usage after any eviction.
    pub(super) usage: Usage,
    /// Whether the blob was refused although it would have fitted by evicting protected blobs.
    pub(super) refused: bool,
    /// The eviction lock. The caller holds it until it has reserved the freed space, so that another fill's eviction
    /// does not count on that space.
    pub(super) _making: Option<MutexGuard<'a, ()>>,
}

/// The evictions since the last log message about them.
#[derive(Default)]
pub(super) struct Evicted {
    told: Option<Instant>,
    blobs: u64,
    bytes: u64,
}

#[derive(Clone, Copy)]
struct Search {
    need: Need,
    comes_back: bool,
    held_bytes: u64,
}

impl BlobStore {
    /// Makes the next eviction check again the blobs that were classified as unevictable.
    pub fn reconsider_kept(&self) {
        self.0.uses().look_at_kept_again();
    }

    /// Removes partial blobs that have no writer and were last written before `before`. Returns how many were removed.
    ///
    /// # Errors
    /// Stops at the first disk error.
    pub async fn remove_left(&self, before: Timestamp) -> Result<u64, StorageError> {
        let inner = self.0.clone();
        let remove = move || {
            let left: Vec<Digest> = inner.space().idle.keys().copied().collect();
            let mut removed = 0;
            for digest in left {
                removed += u64::from(inner.remove_partial(&digest, Some(before))?);
            }
            Ok(removed)
        };
        self.0.host.blocking.run(remove).await
    }
}

impl Inner {
    /// Evicts until a new blob of `len` bytes fits. Evicts nothing for the blob if it would not fit even then.
    pub(super) fn make_room(
        &self,
        digest: Option<&Digest>,
        len: u64,
        comes_back: bool,
    ) -> Result<Room<'_>, StorageError> {
        let fits = |space: &Space, usage| {
            let held = digest.and_then(|digest| space.idle.get(digest)).copied().unwrap_or(0);
            space.fits(&self.config, usage, len, held)
        };
        let mut usage = self.measure()?;
        if len > self.config.max_bytes.0 || fits(&self.space(), usage) {
            return Ok(Room { usage, refused: false, _making: None });
        }
        let making = Some(self.making_room());
        self.shrink();
        for round in 0..ROUNDS {
            let (need, held_bytes) = {
                let space = self.space();
                (space.lacks_without_idle(&self.config, usage, digest, len), space.sealed_bytes)
            };
            let search = Search { need, comes_back, held_bytes };
            let victims = self.search(&search);
            let Some(victims) = victims else {
                let refused = !comes_back && self.would_fit(&Search { comes_back: true, ..search });
                return Ok(Room { usage, refused, _making: making });
            };
            if round == 0 {
                usage = self.remove_idle(digest, usage, &fits)?;
            }
            for victim in victims {
                if fits(&self.space(), usage) {
                    break;
                }
                if let Some(bytes) = self.evict(&victim.digest, victim.class) {
                    self.tell_evicted(bytes);
                    usage = self.measure()?;
                }
            }
            if fits(&self.space(), usage) {
                break;
            }
        }
        Ok(Room { usage, refused: false, _making: making })
    }

    /// Evicts until usage is within `max_bytes`, including protected blobs if necessary. Usage can exceed the limit
    /// after it was lowered, or after a power loss undid evictions.
    fn shrink(&self) {
        let (over, held_bytes) = {
            let space = self.space();
            (space.used_bytes().saturating_sub(self.config.max_bytes.0), space.sealed_bytes)
        };
        let need = Need { bytes: over, blobs: 0 };
        for victim in self.search(&Search { need, comes_back: true, held_bytes }).unwrap_or_default() {
            if self.space().used_bytes() <= self.config.max_bytes.0 {
                break;
            }
            if let Some(bytes) = self.evict(&victim.digest, victim.class) {
                self.tell_evicted(bytes);
            }
        }
    }

    pub(super) fn measure(&self) -> Result<Usage, StorageError> {
        let dir = self.layout.dir();
        self.host.disk.usage(dir).map_err(io_error("measure", dir))
    }

    /// Chooses enough victims to meet the need, edge copies first. Returns `None` if there are not enough. If the
    /// search reaches [`MAX_VICTIMS`], returns the victims found so far even if they are not enough.
    fn search(&self, search: &Search) -> Option<Vec<Victim>> {
        if search.need.is_none() {
            return Some(Vec::new());
        }
        let mut pinned = self.table().busy();
        let mut victims = self.search_spare(search, &pinned);
        let bytes = victims.iter().map(|victim| victim.len).sum();
        let need = Need {
            bytes: search.need.bytes.saturating_sub(bytes),
            blobs: search.need.blobs.saturating_sub(victims.len() as u64),
        };
        if !need.is_none() {
            pinned.extend(victims.iter().map(|victim| victim.digest));
            victims.extend(self.search_rest(&Search { need, ..*search }, &pinned)?);
        }
        Some(victims)
    }

    /// Chooses evictable edge copies among the least recently used blobs, until the need is met or none are left.
    fn search_spare(&self, search: &Search, pinned: &HashSet<Digest>) -> Vec<Victim> {
        if self.evictable.spare(&[]).is_none() {
            return Vec::new();
        }
        let all = Need { bytes: u64::MAX, blobs: u64::MAX };
        let (soon, _) =
            self.uses().victims(all, search.comes_back, search.held_bytes, pinned, self.uses_now_s(), SPARES_LOOKED_AT);
        let mut spares = Vec::new();
        let (mut bytes, mut blobs) = (0u64, 0u64);
        for victims in soon.chunks(ASKED_AT_ONCE) {
            let digests: Vec<Digest> = victims.iter().map(|victim| victim.digest).collect();
            let spare = self.evictable.spare(&digests).unwrap_or_default();
            if !spare.contains(&true) {
                continue;
            }
            let evictable = self.may_be_evicted(&digests);
            let may_go = spare.into_iter().zip(evictable).map(|(spare, evictable)| spare && evictable);
            for (victim, _) in victims.iter().zip(may_go).filter(|(_, may_go)| *may_go) {
                if search.need.is_met_by(bytes, blobs) {
                    return spares;
                }
                bytes = bytes.saturating_add(victim.len);
                blobs += 1;
                spares.push(*victim);
            }
        }
        spares
    }

    /// Returns whether evicting only edge copies would meet `need`. Evicts nothing.
    pub(super) fn is_met_by_spares(&self, need: Need) -> bool {
        if need.is_none() {
            return true;
        }
        let held_bytes = self.space().sealed_bytes;
        let pinned = self.table().busy();
        let spares = self.search_spare(&Search { need, comes_back: false, held_bytes }, &pinned);
        need.is_met_by(spares.iter().map(|spare| spare.len).sum(), spares.len() as u64)
    }

    fn search_rest(&self, search: &Search, pinned: &HashSet<Digest>) -> Option<Vec<Victim>> {
        let mut accepted = HashSet::new();
        let mut asked = 0;
        loop {
            let (victims, enough) = self.uses().victims(
                search.need,
                search.comes_back,
                search.held_bytes,
                pinned,
                self.uses_now_s(),
                VICTIMS_MOST,
            );
            let unasked = victims.iter().map(|victim| victim.digest).filter(|digest| !accepted.contains(digest));
            let unasked: Vec<Digest> = unasked.take(ASKED_AT_ONCE).collect();
            if unasked.is_empty() || asked >= VICTIMS_MOST {
                let may_go = |victim: &Victim| accepted.contains(&victim.digest);
                let victims: Vec<Victim> = victims.into_iter().filter(may_go).collect();
                let at_bound = asked >= VICTIMS_MOST || victims.len() >= VICTIMS_MOST;
                if !enough && !at_bound && self.look_at_kept_again() {
                    continue;
                }
                return (enough || at_bound).then_some(victims);
            }
            asked += unasked.len();
            let answers = self.may_be_evicted(&unasked);
            let mut uses = self.uses();
            for (at, digest) in unasked.iter().enumerate() {
                match answers.get(at) {
                    Some(true) => drop(accepted.insert(*digest)),
                    _ => uses.keep(digest),
                }
            }
        }
    }

    fn would_fit(&self, search: &Search) -> bool {
        let pinned = self.table().busy();
        let now_s = self.uses_now_s();
        let mut uses = self.uses();
        uses.victims(search.need, search.comes_back, search.held_bytes, &pinned, now_s, VICTIMS_MOST).1
    }

    /// Returns unevictable blobs to their LRU lists if [`UNEVICTABLE_RECHECK_INTERVAL`] has passed. Returns whether it
    /// did.
    pub(super) fn look_at_kept_again(&self) -> bool {
        let mut looked = self.looked_at_kept();
        let due = looked.elapsed() >= KEPT_FOR;
        if due {
            *looked = Instant::now();
            self.uses().look_at_kept_again();
        }
        due
    }

    /// Deletes partial blobs without a writer, other than `digest`, until `fits` returns true.
    fn remove_idle(
        &self,
        digest: Option<&Digest>,
        mut usage: Usage,
        fits: &impl Fn(&Space, Usage) -> bool,
    ) -> Result<Usage, StorageError> {
        let others: Vec<Digest> = self.space().idle.keys().filter(|other| Some(*other) != digest).copied().collect();
        for other in others {
            if fits(&self.space(), usage) {
                break;
            }
            if self.remove_partial(&other, None)? {
                usage = self.measure()?;
            }
        }
        Ok(usage)
    }

    /// Deletes a partial blob if it has no writer and, if `before` is given, was last written before then. Returns
    /// whether it was deleted.
    fn remove_partial(&self, digest: &Digest, before: Option<Timestamp>) -> Result<bool, StorageError> {
        let _stripe = self.stripe(digest);
        let (disk, paths) = (&*self.host.disk, self.layout.partial(digest));
        // A disk without timestamps reports 0, which must not count as old.
        let is_old =
            |before: Timestamp| disk.stat(&paths.data).is_ok_and(|found| (1..before.0).contains(&found.modified.0));
        if before.is_some_and(|before| !is_old(before)) {
            return Ok(false);
        }
        let Some(held) = self.space().idle.remove(digest) else { return Ok(false) };
        let removed = layout::remove(disk, &paths.data).and_then(|_| layout::remove(disk, &paths.pieces));
        if let Err(error) = removed {
            self.space().idle.insert(*digest, held);
            return Err(error);
        }
        Ok(true)
    }

    /// Evicts a blob if it is still in `class` and has no reader or writer. Returns the bytes freed, or `None` if the
    /// blob was not evicted.
    pub(super) fn evict(&self, digest: &Digest, class: Class) -> Option<u64> {
        let _stripe = self.stripe(digest);
        // The blob may have been used, removed or quarantined since it was chosen.
        if self.uses().class(digest) != Some(class) {
            return None;
        }
        {
            let mut table = self.table();
            if table.get(digest).is_some_and(|blob| blob.is_pinned() || !blob.is_sealed()) {
                return None;
            }
            table.remove(digest);
        }
        match self.unlink(digest) {
            Ok(freed) => {
                self.uses().evicted(digest);
                let bytes = freed.unwrap_or(0);
                self.metrics.evicted_blobs.inc_by(u64::from(freed.is_some()));
                self.metrics.evicted_bytes.inc_by(bytes);
                if class == Class::Protected {
                    self.metrics.set_protected(self.uses().protected_bytes());
                }
                Some(bytes)
            }
            Err(error) => {
                tracing::debug!(%digest, %error, "blob could not be evicted");
                self.uses().keep(digest);
                None
            }
        }
    }

    fn tell_evicted(&self, bytes: u64) {
        let mut evicted = self.evicted();
        evicted.blobs += 1;
        evicted.bytes = evicted.bytes.saturating_add(bytes);
        if evicted.told.is_none_or(|told| told.elapsed() >= TELL_EVERY) {
            tracing::info!(blobs = evicted.blobs, bytes = evicted.bytes, "cached blobs were evicted to make room");
            *evicted = Evicted { told: Some(Instant::now()), ..Evicted::default() };
        }
    }
}
