//! Making room for a fill: partials without a writer first, then cached blobs, in the order that `uses` says. `eviction` sees
//! to it that this is seldom needed.
//!
//! Invariant: what nobody could fetch again stays ([`Evictable`]), and so does what is read or written. Nothing goes
//! unless enough can go; a crash in between leaves whole blobs, or an outboard without a blob, which the next start
//! removes. No folder is synced: a blob whose removal a loss of power undoes is one that is held.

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

/// Blobs that one fill removes, or asks about, at most: what is beyond is the next one's work, and this one's passes by.
const VICTIMS_MOST: usize = 4_096;
/// Blobs that are asked about at once.
pub(super) const ASKED_AT_ONCE: usize = 256;
/// Blobs among which one fill looks for those that others keep too.
const SPARES_LOOKED_AT: usize = 1_024;
/// The file system may give back less than a blob's length, and readers may come: so often it is looked again.
const ROUNDS: usize = 2;
/// After which blobs that could not be fetched again are asked about again.
const KEPT_FOR: Duration = Duration::from_secs(600);
const TELL_EVERY: Duration = Duration::from_secs(60);

/// Says which blobs could be had again from where they came. Asked in the blocking pool.
pub trait Evictable: Send + Sync + 'static {
    /// One answer per digest, in their order; what is not answered for stays.
    fn evictable(&self, digests: &[Digest]) -> Vec<bool>;

    /// Which of them others keep, so that they go before all else; one answer per digest. `None` when there is nobody
    /// else, whatever is asked about.
    fn spare(&self, _digests: &[Digest]) -> Option<Vec<bool>> {
        None
    }

    /// Returns whether blobs that were refused are being checked, and may become evictable shortly. The implementer calls
    /// [`BlobStore::reconsider_kept`] when they do.
    fn is_deciding(&self) -> bool {
        false
    }
}

/// Nothing here is the only copy.
pub struct Everything;

impl Evictable for Everything {
    fn evictable(&self, digests: &[Digest]) -> Vec<bool> {
        vec![true; digests.len()]
    }
}

/// What making room came to.
pub(super) struct Room<'a> {
    /// Of the file system, now.
    pub(super) usage: Usage,
    /// It would have fitted in place of what is protected.
    pub(super) refused: bool,
    /// Held until the room is promised, so that nobody else who makes room takes it.
    pub(super) _making: Option<MutexGuard<'a, ()>>,
}

/// What was evicted since it was last told.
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
    /// Makes the next eviction ask again about the blobs that were not evictable when it last asked.
    pub fn reconsider_kept(&self) {
        self.0.uses().look_at_kept_again();
    }

    /// Removes what writers left unfinished and nobody has gone on with since `before`; how many.
    ///
    /// # Errors
    /// Those of the disk: the rest stays.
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
    /// Removes what may go until a partial of `len` bytes fits beside the rest; nothing when it would not fit even so.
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

    /// Back to the budget, which a lower `max_bytes` or a removal that a loss of power undid exceeds: whoever asks now,
    /// what was used twice goes too.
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

    /// Enough that may go, what others keep first; `None` when there is not enough. Those that reach the bound of one
    /// fill go in any case.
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

    /// What others keep, of those that would go soon: as many as are needed, or as there are.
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

    /// Whether what others keep is enough; nothing goes.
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

    /// Whether it was time to.
    pub(super) fn look_at_kept_again(&self) -> bool {
        let mut looked = self.looked_at_kept();
        let due = looked.elapsed() >= KEPT_FOR;
        if due {
            *looked = Instant::now();
            self.uses().look_at_kept_again();
        }
        due
    }

    /// Deletes partials without a writer one by one, until it fits.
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

    /// Whether it was there without a writer, and had no byte since `before`.
    fn remove_partial(&self, digest: &Digest, before: Option<Timestamp>) -> Result<bool, StorageError> {
        let _stripe = self.stripe(digest);
        let (disk, paths) = (&*self.host.disk, self.layout.partial(digest));
        // A disk that knows no times says 0.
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

    /// The bytes that are free now, if it was still what it was when it was chosen: of that class, and read by nobody.
    pub(super) fn evict(&self, digest: &Digest, class: Class) -> Option<u64> {
        let _stripe = self.stripe(digest);
        // Used, read, removed or set aside since it was chosen.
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
