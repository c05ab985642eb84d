//! Makes room for a new blob that does not fit. This is rarely needed, because the parent module evicts in the
//! background.
//!
//! Abandoned partial files are deleted first, and edge copies next. Other cached blobs follow, in the order that the
//! `lru` module chooses. The blobs of images in use go last.
//!
//! Invariants:
//! - A blob is evicted only if it can be fetched again. [`Evictable`] decides that.
//! - A blob is never evicted while it is being read or written.
//! - Nothing is evicted unless enough space can be freed.
//! - A crash leaves no half-deleted blob. At worst, the blob's file of hashes remains until the next start.
//!
//! Folders are not synced. If a power loss undoes an eviction, the blob is simply cached again.

use std::{collections::HashSet, time::Duration};

use flotilla_base::Timestamp;
use flotilla_oci::Digest;
use flotilla_runtime::{BoxFuture, DiskUsage};
use parking_lot::MutexGuard;
use tokio::time::Instant;

use super::{
    INDEX_PAGE_SIZE,
    confirmation::Unconfirmed,
    lru::{LruClass, Shortfall, Victim},
};
use crate::blob::{BlobStore, StorageError, layout, layout::io_error, space::Space, store::Inner};

/// Maximum number of blobs that are examined or evicted to make room for one new blob. If that frees too little space,
/// the new blob is streamed to the client without being stored. The next fill continues evicting.
const MAX_VICTIMS: usize = 4_096;
/// Number of digests passed to [`Evictable`] per call.
pub(in crate::blob) const EVICTABLE_BATCH_SIZE: usize = 256;
/// How many of the least recently used blobs are searched for edge copies.
const EDGE_COPY_SEARCH_LIMIT: usize = 1_024;
/// Maximum rounds of choosing and evicting blobs. One round may free too little space. A chosen blob is skipped if
/// someone starts to read it, and deleting a blob may free less than its length.
const MAX_ROUNDS: usize = 2;
/// How long blobs stay classified as unevictable before they are checked again.
const UNEVICTABLE_RECHECK_INTERVAL: Duration = Duration::from_secs(600);
/// How long a push waits for room. Proxies commonly close a connection that is silent for a minute.
const ROOM_PATIENCE: Duration = Duration::from_secs(30);
const ROOM_POLL_INTERVAL: Duration = Duration::from_millis(200);
const LOG_INTERVAL: Duration = Duration::from_secs(60);

/// Decides which blobs may be evicted. A blob qualifies only if it could be fetched again. The methods that read
/// the state are called in the blocking pool.
pub trait Evictable: Send + Sync + 'static {
    /// Returns, for each digest in order, whether the blob may be evicted. If the result is shorter than `digests`, the
    /// remaining blobs are kept.
    fn evictable(&self, digests: &[Digest]) -> Vec<bool>;

    /// Returns, for each digest in order, whether this node's copy is an *edge copy*: only other nodes own the blob.
    /// Such copies are evicted first. Returns `None` if the cluster has no other nodes.
    fn edge_copies(&self, _digests: &[Digest]) -> Option<Vec<bool>> {
        None
    }

    /// Returns, for each digest in order, whether the blob belongs to an image that is in use. Such a blob is evicted
    /// only from a full disk, and after all others. If the result is shorter than `digests`, the rest are not in use.
    fn in_use(&self, _digests: &[Digest]) -> Vec<bool> {
        Vec::new()
    }

    /// Returns whether an evictable blob must also pass [`Evictable::confirm`], right before it is evicted.
    fn needs_confirmation(&self, _digest: &Digest) -> bool {
        false
    }

    /// Looks at each blob's other copy, and returns whether it is there. If the result is shorter than `digests`, the
    /// remaining blobs are kept.
    fn confirm<'a>(&'a self, _digests: &'a [Digest]) -> BoxFuture<'a, Vec<bool>> {
        Box::pin(async { Vec::new() })
    }

    /// Returns whether a background check is still running that may allow more blobs to be evicted. If the check finds
    /// such blobs, the implementer of this trait calls [`BlobStore::reconsider_unevictable`].
    fn is_deciding(&self) -> bool {
        false
    }

    /// Returns whether pushed blobs soon become evictable, so that a push to a full disk should wait.
    fn expects_room(&self) -> bool {
        false
    }
}

/// An [`Evictable`] that allows every blob to be evicted.
pub struct AlwaysEvictable;

impl Evictable for AlwaysEvictable {
    fn evictable(&self, digests: &[Digest]) -> Vec<bool> {
        vec![true; digests.len()]
    }
}

/// The result of trying to make room.
pub(in crate::blob) struct MakeRoomOutcome<'a> {
    /// The file system's usage after any eviction.
    pub(in crate::blob) usage: DiskUsage,
    /// Whether room was refused only to protect popular blobs. A blob that is requested for the first time may not
    /// displace them. The same blob would get room if it were requested again.
    pub(in crate::blob) refused: bool,
    /// The eviction lock. The caller holds it until it has reserved the freed space, so that another fill does not
    /// count on the same space.
    pub(in crate::blob) _eviction_lock: Option<MutexGuard<'a, ()>>,
}

/// The evictions since the last log message about them.
#[derive(Default)]
pub(in crate::blob) struct EvictionLog {
    logged_at: Option<Instant>,
    blobs: u64,
    bytes: u64,
}

#[derive(Clone, Copy)]
struct VictimSearch {
    need: Shortfall,
    is_repeat_request: bool,
    stored_bytes: u64,
}

impl BlobStore {
    /// Makes eviction reconsider the blobs that it could not evict earlier, by clearing their "unevictable" mark.
    pub fn reconsider_unevictable(&self) {
        self.0.reconsider_unevictable();
    }

    /// Like [`BlobStore::reconsider_unevictable`], for one blob.
    pub fn reconsider(&self, digest: &Digest) {
        self.0.lru().reconsider(digest);
    }

    /// Pauses before a push tries again to reserve space. Returns `false` if that is hopeless, or if the push has been
    /// trying for too long since `began`.
    pub async fn wait_for_room(&self, began: Instant) -> bool {
        let is_hopeful = self.0.evictable.expects_room() && began.elapsed() < ROOM_PATIENCE;
        if is_hopeful {
            tokio::time::sleep(ROOM_POLL_INTERVAL).await;
        }
        is_hopeful
    }

    /// Removes partial blobs that have no writer and were last written before `before`. Returns how many were removed.
    ///
    /// # Errors
    /// Stops at the first disk error.
    pub async fn remove_stale_partials(&self, before: Timestamp) -> Result<u64, StorageError> {
        let inner = self.0.clone();
        let remove = move || {
            let left: Vec<Digest> = inner.space().idle_partials.keys().copied().collect();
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
    /// Evicts blobs until a new blob of `len` bytes fits. First checks that eviction can free enough space. If it
    /// cannot, nothing is evicted for the new blob. A store that is already over its size limit still shrinks to that
    /// limit. A victim that needs a confirmation is only added to `unconfirmed`.
    pub(in crate::blob) fn make_room(
        &self,
        digest: Option<&Digest>,
        len: u64,
        is_repeat_request: bool,
        unconfirmed: &mut Unconfirmed,
    ) -> Result<MakeRoomOutcome<'_>, StorageError> {
        let fits = |space: &Space, usage| {
            let existing_bytes = digest.and_then(|digest| space.idle_partials.get(digest)).copied().unwrap_or(0);
            space.fits(&self.config, usage, len, existing_bytes)
        };
        let mut usage = self.disk_usage()?;
        if len > self.config.max_bytes.0 || fits(&self.space(), usage) {
            return Ok(MakeRoomOutcome { usage, refused: false, _eviction_lock: None });
        }
        let eviction_lock = Some(self.eviction_lock());
        self.shrink(unconfirmed);
        for round in 0..MAX_ROUNDS {
            let (need, stored_bytes) = {
                let space = self.space();
                (space.shortfall_without_idle(&self.config, usage, digest, len), space.complete_bytes)
            };
            let search = VictimSearch { need, is_repeat_request, stored_bytes };
            let victims = self.search(&search);
            let Some(victims) = victims else {
                let refused = !is_repeat_request && self.would_fit(&VictimSearch { is_repeat_request: true, ..search });
                return Ok(MakeRoomOutcome { usage, refused, _eviction_lock: eviction_lock });
            };
            if round == 0 {
                usage = self.remove_idle(digest, usage, &fits)?;
            }
            for victim in victims {
                if fits(&self.space(), usage) {
                    break;
                }
                self.evict_or_note(&victim, unconfirmed);
                usage = self.disk_usage()?;
            }
            if fits(&self.space(), usage) || !unconfirmed.is_empty() {
                break;
            }
        }
        Ok(MakeRoomOutcome { usage, refused: false, _eviction_lock: eviction_lock })
    }

    /// Evicts blobs until the store is within `max_bytes`. Even frequently used blobs may be evicted. The store can be
    /// too large because the limit was lowered, or because a power loss brought evicted blobs back.
    fn shrink(&self, unconfirmed: &mut Unconfirmed) {
        let (over, stored_bytes) = {
            let space = self.space();
            (space.used_bytes().saturating_sub(self.config.max_bytes.0), space.complete_bytes)
        };
        let need = Shortfall { bytes: over, blobs: 0 };
        for victim in self.search(&VictimSearch { need, is_repeat_request: true, stored_bytes }).unwrap_or_default() {
            if self.space().used_bytes() <= self.config.max_bytes.0 {
                break;
            }
            self.evict_or_note(&victim, unconfirmed);
        }
    }

    fn evict_or_note(&self, victim: &Victim, unconfirmed: &mut Unconfirmed) {
        if self.evictable.needs_confirmation(&victim.digest) {
            unconfirmed.insert(victim.digest, victim.class);
        } else if let Some(bytes) = self.evict(&victim.digest, victim.class) {
            self.log_eviction(bytes);
        }
    }

    pub(in crate::blob) fn disk_usage(&self) -> Result<DiskUsage, StorageError> {
        let dir = self.layout.dir();
        self.host.disk.usage(dir).map_err(io_error("measure", dir))
    }

    /// Chooses blobs whose eviction would meet `search.need`. Prefers edge copies.
    ///
    /// Returns `None` if evicting every eligible blob would not be enough. One search chooses a limited number of blobs
    /// ([`MAX_VICTIMS`]). If it reaches that limit, it returns what it has, and the caller may have to search again.
    fn search(&self, search: &VictimSearch) -> Option<Vec<Victim>> {
        if search.need.is_zero() {
            return Some(Vec::new());
        }
        let mut pinned = self.table().busy();
        let mut victims = self.search_edge_copies(search, &pinned);
        let bytes = victims.iter().map(|victim| victim.len).sum();
        let need = Shortfall {
            bytes: search.need.bytes.saturating_sub(bytes),
            blobs: search.need.blobs.saturating_sub(victims.len() as u64),
        };
        if !need.is_zero() {
            pinned.extend(victims.iter().map(|victim| victim.digest));
            victims.extend(self.search_rest(&VictimSearch { need, ..*search }, &pinned)?);
        }
        Some(victims)
    }

    /// Chooses edge copies among the least recently used blobs, until they meet `search.need`.
    fn search_edge_copies(&self, search: &VictimSearch, pinned: &HashSet<Digest>) -> Vec<Victim> {
        if self.evictable.edge_copies(&[]).is_none() {
            return Vec::new();
        }
        let all = Shortfall { bytes: u64::MAX, blobs: u64::MAX };
        let (candidates, _) = self.lru().victims(
            all,
            search.is_repeat_request,
            search.stored_bytes,
            pinned,
            self.lru_now_s(),
            EDGE_COPY_SEARCH_LIMIT,
        );
        let mut edge_copies = Vec::new();
        let (mut bytes, mut blobs) = (0u64, 0u64);
        for victims in candidates.chunks(EVICTABLE_BATCH_SIZE) {
            let digests: Vec<Digest> = victims.iter().map(|victim| victim.digest).collect();
            let is_edge_copy = self.evictable.edge_copies(&digests).unwrap_or_default();
            if !is_edge_copy.contains(&true) {
                continue;
            }
            let mut evictable = self.may_be_evicted(&digests);
            evictable.iter_mut().zip(self.evictable.in_use(&digests)).for_each(|(answer, in_use)| *answer &= !in_use);
            let is_evictable =
                is_edge_copy.into_iter().zip(evictable).map(|(is_edge_copy, evictable)| is_edge_copy && evictable);
            for (victim, _) in victims.iter().zip(is_evictable).filter(|(_, is_evictable)| *is_evictable) {
                if search.need.is_met_by(bytes, blobs) {
                    return edge_copies;
                }
                bytes = bytes.saturating_add(victim.len);
                blobs += 1;
                edge_copies.push(*victim);
            }
        }
        edge_copies
    }

    /// Returns whether evicting edge copies alone would free as much as `need`. Evicts nothing.
    pub(in crate::blob) fn is_met_by_edge_copies(&self, need: Shortfall) -> bool {
        if need.is_zero() {
            return true;
        }
        let stored_bytes = self.space().complete_bytes;
        let pinned = self.table().busy();
        let edge_copies =
            self.search_edge_copies(&VictimSearch { need, is_repeat_request: false, stored_bytes }, &pinned);
        need.is_met_by(edge_copies.iter().map(|is_edge_copy| is_edge_copy.len).sum(), edge_copies.len() as u64)
    }

    fn search_rest(&self, search: &VictimSearch, pinned: &HashSet<Digest>) -> Option<Vec<Victim>> {
        let mut accepted = HashSet::new();
        let mut checked = 0;
        loop {
            let (victims, enough) = self.lru().victims(
                search.need,
                search.is_repeat_request,
                search.stored_bytes,
                pinned,
                self.lru_now_s(),
                MAX_VICTIMS,
            );
            let unchecked = victims.iter().map(|victim| victim.digest).filter(|digest| !accepted.contains(digest));
            let unchecked: Vec<Digest> = unchecked.take(EVICTABLE_BATCH_SIZE).collect();
            if unchecked.is_empty() || checked >= MAX_VICTIMS {
                let is_evictable = |victim: &Victim| accepted.contains(&victim.digest);
                let victims: Vec<Victim> = victims.into_iter().filter(is_evictable).collect();
                let at_bound = checked >= MAX_VICTIMS || victims.len() >= MAX_VICTIMS;
                if !enough && !at_bound && self.recheck_unevictable_if_due() {
                    continue;
                }
                return (enough || at_bound).then_some(victims);
            }
            checked += unchecked.len();
            let (answers, in_use) = (self.may_be_evicted(&unchecked), self.evictable.in_use(&unchecked));
            let mut lru = self.lru();
            for (at, digest) in unchecked.iter().enumerate() {
                match answers.get(at) {
                    // The blob comes up again if the blobs before it in its new place do not free enough.
                    Some(true) if in_use.get(at) == Some(&true) && lru.class(digest) < Some(LruClass::InUse) => {
                        lru.mark(digest, LruClass::InUse);
                    }
                    Some(true) => drop(accepted.insert(*digest)),
                    _ => lru.mark_unevictable(digest),
                }
            }
        }
    }

    fn would_fit(&self, search: &VictimSearch) -> bool {
        let pinned = self.table().busy();
        let now_s = self.lru_now_s();
        let mut lru = self.lru();
        lru.victims(search.need, search.is_repeat_request, search.stored_bytes, &pinned, now_s, MAX_VICTIMS).1
    }

    fn reconsider_unevictable(&self) {
        let mut lru = self.lru();
        while lru.reconsider_unevictable(INDEX_PAGE_SIZE) {
            MutexGuard::bump(&mut lru);
        }
    }

    /// Lets eviction consider again the blobs that it could not evict earlier. Does so at most once per
    /// [`UNEVICTABLE_RECHECK_INTERVAL`], and returns whether it did.
    pub(in crate::blob) fn recheck_unevictable_if_due(&self) -> bool {
        let mut last_check = self.last_unevictable_check();
        let due = last_check.elapsed() >= UNEVICTABLE_RECHECK_INTERVAL;
        if due {
            *last_check = Instant::now();
            self.reconsider_unevictable();
        }
        due
    }

    /// Deletes abandoned partial files until `fits` returns true. Never deletes the one for `digest`. Returns the new
    /// disk usage.
    fn remove_idle(
        &self,
        digest: Option<&Digest>,
        mut usage: DiskUsage,
        fits: &impl Fn(&Space, DiskUsage) -> bool,
    ) -> Result<DiskUsage, StorageError> {
        let others: Vec<Digest> =
            self.space().idle_partials.keys().filter(|other| Some(*other) != digest).copied().collect();
        for other in others {
            if fits(&self.space(), usage) {
                break;
            }
            if self.remove_partial(&other, None)? {
                usage = self.disk_usage()?;
            }
        }
        Ok(usage)
    }

    /// Deletes a partial blob that has no writer, and returns whether it did. If `before` is given, deletes the blob
    /// only if its last write was before that time.
    pub(in crate::blob) fn remove_partial(
        &self,
        digest: &Digest,
        before: Option<Timestamp>,
    ) -> Result<bool, StorageError> {
        let _stripe = self.lock_stripe(digest);
        let (disk, paths) = (&*self.host.disk, self.layout.partial(digest));
        // The range starts at 1, because a modification time of 0 means "unknown" rather than "very old".
        let is_old =
            |before: Timestamp| disk.stat(&paths.data).is_ok_and(|found| (1..before.0).contains(&found.modified.0));
        if before.is_some_and(|before| !is_old(before)) {
            return Ok(false);
        }
        let Some(existing_bytes) = self.space().idle_partials.remove(digest) else { return Ok(false) };
        let removed = layout::remove(disk, &paths.data).and_then(|_| layout::remove(disk, &paths.pieces));
        if let Err(error) = removed {
            self.space().idle_partials.insert(*digest, existing_bytes);
            return Err(error);
        }
        Ok(true)
    }

    /// Evicts a blob that was chosen from the LRU list `class`, and returns the bytes freed.
    ///
    /// Returns `None` if the blob stays. That happens if it is being read or written, is no longer in that list, or
    /// cannot be deleted.
    pub(in crate::blob) fn evict(&self, digest: &Digest, class: LruClass) -> Option<u64> {
        let _stripe = self.lock_stripe(digest);
        // The blob may have been used, removed or quarantined since it was chosen.
        if self.lru().class(digest) != Some(class) {
            return None;
        }
        {
            let mut table = self.table();
            if table.get(digest).is_some_and(|blob| blob.is_pinned() || !blob.is_complete()) {
                return None;
            }
            table.remove(digest);
        }
        match self.unlink(digest) {
            Ok(freed) => {
                self.lru().record_evicted(digest);
                let bytes = freed.unwrap_or(0);
                self.metrics.evicted_blobs.inc_by(u64::from(freed.is_some()));
                self.metrics.evicted_bytes.inc_by(bytes);
                if class == LruClass::Protected {
                    self.metrics.set_protected(self.lru().protected_bytes());
                }
                Some(bytes)
            }
            Err(error) => {
                tracing::debug!(%digest, %error, "blob could not be evicted");
                self.lru().mark_unevictable(digest);
                None
            }
        }
    }

    pub(super) fn log_eviction(&self, bytes: u64) {
        let mut evicted = self.eviction_log();
        evicted.blobs += 1;
        evicted.bytes = evicted.bytes.saturating_add(bytes);
        if evicted.logged_at.is_none_or(|receiver| receiver.elapsed() >= LOG_INTERVAL) {
            tracing::info!(blobs = evicted.blobs, bytes = evicted.bytes, "cached blobs were evicted to make room");
            *evicted = EvictionLog { logged_at: Some(Instant::now()), ..EvictionLog::default() };
        }
    }
}
