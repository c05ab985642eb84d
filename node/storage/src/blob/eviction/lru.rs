//! Decides the order in which complete blobs are evicted, using a segmented LRU index.
//!
//! The blobs are in two groups. A new blob is on *probation*. On its second use it becomes *protected*. Protected blobs
//! may take up to [`PROTECTED_PERCENT`] of the stored bytes. Beyond that, the least recently used ones return to
//! probation, so that there is always room for new content.
//!
//! A blob's fill counts as a use, and so does opening a reader. After a use, further reads are ignored for `window_s`
//! seconds, because a burst does not show that a blob will be needed later. For example, many machines pulling one
//! image at the same time count as one use.
//!
//! Invariant: a new blob may displace a protected one only if the new blob has been requested before. To know that, the
//! index also remembers recent requests for blobs that are not stored. That list is called `ghosts`.
//!
//! This module does no I/O: `on_demand` and the parent module delete the files. The index takes about 57 bytes per
//! blob. It stores times in whole seconds, but keeps the exact order of use within each group.

use std::collections::{BTreeMap, HashSet};

use flotilla_oci::{Algorithm, Digest};

use super::ghosts::GhostList;

/// Blobs that were used more than once are *protected*: other blobs are evicted first. Protected blobs may make up at
/// most this percentage of the stored bytes. The limit is enforced only when room is needed.
const PROTECTED_PERCENT: u64 = 80;
/// A blob is not evicted for this many seconds after it was completed or used. A client that was waiting for it may be
/// about to open it.
pub(in crate::blob) const MIN_EVICTION_AGE_S: u32 = 5;
/// A search for blobs to evict looks at no more than this many entries of each LRU list. Without a limit, it could take
/// long when many blobs are in use or too new to evict.
const MAX_SCANNED_SLOTS: usize = 8_192;
/// The slot index that marks the end of a list.
const NONE: u32 = u32::MAX;
/// The `used_s` of a free slot.
const NEVER_S: u32 = u32::MAX;

/// The list that a blob is in. The classes are in the order of eviction.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::blob) enum LruClass {
    Probation,
    Protected,
    /// The blob belongs to an image that is in use. It is rechecked together with the unevictable blobs.
    InUse,
    /// Eviction skips the blob, because there is nowhere to fetch it from again. That can change, so such blobs are
    /// rechecked from time to time.
    Unevictable,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::blob) struct Victim {
    pub(in crate::blob) digest: Digest,
    pub(in crate::blob) len: u64,
    pub(in crate::blob) class: LruClass,
}

/// A copy of one complete blob's entry in the index.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::blob) struct LruEntry {
    /// The blob's slot number, which is unique while the blob is in the index.
    pub(in crate::blob) slot: u32,
    pub(in crate::blob) digest: Digest,
    pub(in crate::blob) len: u64,
    pub(in crate::blob) class: LruClass,
    pub(in crate::blob) used_s: u32,
}

/// The number of bytes and of blobs that have to be evicted.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(in crate::blob) struct Shortfall {
    pub(in crate::blob) bytes: u64,
    pub(in crate::blob) blobs: u64,
}

struct Slot {
    /// The first 32 bytes of the hash. The second half of a SHA-512 hash is in `sha512_tails`.
    head: [u8; 32],
    /// The length in little-endian order. Six bytes are enough for 256 TiB.
    len: [u8; 6],
    older: u32,
    newer: u32,
    used_s: u32,
    class: LruClass,
    used_twice: bool,
}

#[derive(Clone, Copy)]
struct List {
    oldest: u32,
    newest: u32,
    bytes: u64,
}

pub(in crate::blob) struct SegmentedLru {
    window_s: u32,
    slots: Vec<Slot>,
    free: Vec<u32>,
    /// For each first byte of a hash, the positions in `slots`, sorted by the first eight bytes. If two blobs share
    /// those bytes, the second is left out, and so is never evicted.
    ///
    /// A hash map would take several times the memory, and would stop all readers while it grows.
    index: Vec<Vec<u32>>,
    sha512_tails: BTreeMap<u32, [u8; 32]>,
    lists: [List; 4],
    ghosts: GhostList,
}

/// A blob that the startup scan has added to the index. The least recently used one sorts first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::blob) struct ScannedBlob {
    used_s: u32,
    slot: u32,
}

impl Slot {
    fn len(&self) -> u64 {
        self.len.iter().rfold(0, |len, byte| len << 8 | u64::from(*byte))
    }
}

impl Shortfall {
    pub(in crate::blob) fn is_zero(self) -> bool {
        self == Self::default()
    }

    pub(in crate::blob) fn is_met_by(self, bytes: u64, blobs: u64) -> bool {
        bytes >= self.bytes && blobs >= self.blobs
    }
}

fn hash_prefix(hash: &[u8]) -> u64 {
    hash.first_chunk().map_or(0, |bytes| u64::from_be_bytes(*bytes))
}

impl SegmentedLru {
    pub(in crate::blob) fn new(window_s: u32) -> Self {
        Self {
            window_s,
            slots: Vec::new(),
            free: Vec::new(),
            index: vec![Vec::new(); 256],
            sha512_tails: BTreeMap::new(),
            lists: [List { oldest: NONE, newest: NONE, bytes: 0 }; 4],
            ghosts: GhostList::default(),
        }
    }

    /// Moves scanned blobs to the front of the eviction order, unless they have been used or removed since the scan.
    /// `found` must be sorted.
    pub(in crate::blob) fn put_first(&mut self, found: &[ScannedBlob]) {
        for blob in found.iter().rev() {
            let Slot { used_s, class, .. } = self.slots[blob.slot as usize];
            if used_s == blob.used_s {
                self.detach(blob.slot);
                self.attach_oldest(blob.slot, class);
            }
        }
    }

    /// Adds a newly completed blob. Set `used_twice` if the blob was also requested on an earlier occasion. It then
    /// goes straight into the protected list, which is evicted last.
    pub(in crate::blob) fn insert_completed(&mut self, digest: &Digest, len: u64, used_twice: bool, now_s: u32) {
        self.ghosts.remove(digest);
        self.remove(digest);
        self.insert(digest, len, used_twice, now_s);
    }

    /// Records that the blob was read, and returns whether the caller should also save this use to disk. The blob's
    /// second use is always saved. A later use is saved if it comes at least a minute after the previous one.
    ///
    /// Returns `None` if the read is ignored. That happens if the blob is unknown, or was last used less than
    /// `window_s` ago.
    pub(in crate::blob) fn record_use(&mut self, digest: &Digest, now_s: u32) -> Option<bool> {
        let at = self.find(digest)?;
        (now_s.saturating_sub(self.slots[at as usize].used_s) >= self.window_s).then(|| self.count_use(at, now_s))
    }

    /// Like [`SegmentedLru::record_use`], but the use counts however recent the last one is.
    pub(in crate::blob) fn protect(&mut self, digest: &Digest, now_s: u32) -> Option<bool> {
        self.find(digest).map(|at| self.count_use(at, now_s))
    }

    fn count_use(&mut self, at: u32, now_s: u32) -> bool {
        let slot = &mut self.slots[at as usize];
        let since_s = now_s.saturating_sub(slot.used_s);
        let first = !std::mem::replace(&mut slot.used_twice, true);
        slot.used_s = now_s;
        let class = slot.class.max(LruClass::Protected);
        self.detach(at);
        self.attach_newest(at, class);
        first || since_s >= 60
    }

    /// Returns when the blob was last used, in seconds. Several reads in quick succession count as one use, at the time
    /// of the first read.
    pub(in crate::blob) fn used_s(&self, digest: &Digest) -> Option<u32> {
        self.find(digest).map(|at| self.slots[at as usize].used_s)
    }

    pub(in crate::blob) fn class(&self, digest: &Digest) -> Option<LruClass> {
        self.find(digest).map(|at| self.slots[at as usize].class)
    }

    /// Returns up to `limit` entries in the order of their hashes, starting at the hash prefix `from`. Also returns the
    /// prefix at which the next page starts, or `None` after the last page.
    pub(in crate::blob) fn page(&self, from: u64, limit: usize) -> (Vec<LruEntry>, Option<u64>) {
        let (folder, Ok(place) | Err(place)) = self.search(from);
        let slots = self.index[folder][place..].iter().chain(self.index[folder + 1..].iter().flatten());
        let mut entries = slots.map(|at| self.entry_at(*at, &self.slots[*at as usize]));
        (entries.by_ref().take(limit).collect(), entries.next().map(|next| hash_prefix(&next.digest.hash())))
    }

    pub(in crate::blob) fn entry(&self, digest: &Digest) -> Option<LruEntry> {
        self.find(digest).map(|at| self.entry_at(at, &self.slots[at as usize]))
    }

    fn entry_at(&self, at: u32, slot: &Slot) -> LruEntry {
        LruEntry { slot: at, digest: self.digest(at, slot), len: slot.len(), class: slot.class, used_s: slot.used_s }
    }

    pub(in crate::blob) fn protected_bytes(&self) -> u64 {
        self.lists[LruClass::Protected as usize].bytes
    }

    /// Returns whether this blob, which is not stored, was already requested at least `window_s` seconds ago. If so,
    /// the new request counts as its second use. The minimum gap makes a burst of requests count as a single use.
    pub(in crate::blob) fn is_repeat_request(&self, digest: &Digest, now_s: u32) -> bool {
        self.ghosts.requested_s(digest).is_some_and(|requested_s| now_s.saturating_sub(requested_s) >= self.window_s)
    }

    /// Remembers that a blob was requested but not stored for lack of space. If it is requested again later, it counts
    /// as used twice.
    pub(in crate::blob) fn record_rejected(&mut self, digest: &Digest, now_s: u32) {
        self.ghosts.add(digest, now_s);
    }

    pub(in crate::blob) fn record_evicted(&mut self, digest: &Digest) {
        if let Some(used_s) = self.used_s(digest) {
            self.remove(digest);
            self.ghosts.add(digest, used_s);
        }
    }

    pub(in crate::blob) fn remove(&mut self, digest: &Digest) {
        let Some(at) = self.find(digest) else { return };
        self.detach(at);
        if let (folder, Ok(place)) = self.search(hash_prefix(&digest.hash())) {
            self.index[folder].remove(place);
        }
        self.slots[at as usize].used_s = NEVER_S;
        self.sha512_tails.remove(&at);
        self.free.push(at);
    }

    /// Protects a blob from eviction until [`SegmentedLru::reconsider_unevictable`] is called. Use this for a blob that
    /// cannot be fetched again.
    pub(in crate::blob) fn mark_unevictable(&mut self, digest: &Digest) {
        self.mark(digest, LruClass::Unevictable);
    }

    /// Moves a blob to the end of the list `class`.
    pub(in crate::blob) fn mark(&mut self, digest: &Digest, class: LruClass) {
        if let Some(at) = self.find(digest) {
            self.detach(at);
            self.attach_newest(at, class);
        }
    }

    /// Removes the marks "unevictable" and "in use" from up to `limit` blobs, so that eviction checks them again. Each
    /// blob returns to its original list, where it is among the first to be evicted. Returns whether marks may remain.
    pub(in crate::blob) fn reconsider_unevictable(&mut self, limit: usize) -> bool {
        let marked = [LruClass::InUse, LruClass::Unevictable];
        (0..limit).all(|_| marked.iter().any(|class| self.unmark(self.lists[*class as usize].newest)))
    }

    /// Removes the "unevictable" mark from one blob.
    pub(in crate::blob) fn reconsider(&mut self, digest: &Digest) {
        self.unmark(self.find(digest).unwrap_or(NONE));
    }

    /// Returns whether the slot `at` had the mark.
    fn unmark(&mut self, at: u32) -> bool {
        let marked = self.slots.get(at as usize).filter(|slot| slot.class >= LruClass::InUse);
        let Some(slot) = marked else { return false };
        let class = if slot.used_twice { LruClass::Protected } else { LruClass::Probation };
        self.detach(at);
        self.attach_oldest(at, class);
        true
    }

    /// Chooses at most `limit` blobs to evict to make room for a new blob. Returns them in eviction order, and whether
    /// they free enough to meet `need`.
    ///
    /// Blobs that were used once come first. Blobs that were used repeatedly, and after them the blobs in use, are
    /// chosen only if the new blob has been requested before too (`is_repeat_request`). Blobs in `pinned` and blobs
    /// that were just used are never chosen.
    ///
    /// `stored_bytes` is the total size of all complete blobs.
    pub(in crate::blob) fn victims(
        &mut self,
        need: Shortfall,
        is_repeat_request: bool,
        stored_bytes: u64,
        pinned: &HashSet<Digest>,
        now_s: u32,
        limit: usize,
    ) -> (Vec<Victim>, bool) {
        self.demote(stored_bytes);
        let (mut victims, mut bytes, mut blobs) = (Vec::new(), 0u64, 0u64);
        let classes: &[LruClass] = if is_repeat_request {
            &[LruClass::Probation, LruClass::Protected, LruClass::InUse]
        } else {
            &[LruClass::Probation]
        };
        for class in classes {
            let mut at = self.lists[*class as usize].oldest;
            for _ in 0..MAX_SCANNED_SLOTS {
                if need.is_met_by(bytes, blobs) || victims.len() >= limit {
                    break;
                }
                let Some(slot) = self.slots.get(at as usize) else { break };
                let digest = self.digest(at, slot);
                if now_s.saturating_sub(slot.used_s) >= MIN_EVICTION_AGE_S && !pinned.contains(&digest) {
                    bytes = bytes.saturating_add(slot.len());
                    blobs += 1;
                    victims.push(Victim { digest, len: slot.len(), class: *class });
                }
                at = slot.newer;
            }
        }
        (victims, need.is_met_by(bytes, blobs))
    }

    /// Limits how much space the blobs that were used repeatedly may take. These are on the *protected* list, and are
    /// evicted only after the blobs on the *probation* list.
    ///
    /// Moves the least recently used protected blobs to probation, until the rest take at most [`PROTECTED_PERCENT`] of
    /// `stored_bytes`.
    pub(in crate::blob) fn demote(&mut self, stored_bytes: u64) {
        let limit = stored_bytes / 100 * PROTECTED_PERCENT;
        while self.protected_bytes() > limit {
            let at = self.lists[LruClass::Protected as usize].oldest;
            if at == NONE {
                return;
            }
            self.detach(at);
            self.attach_newest(at, LruClass::Probation);
        }
    }

    /// Adds a blob at the end of its list.
    ///
    /// Returns `None` if the index already has a blob whose hash starts with the same eight bytes. That is almost
    /// always the same blob.
    pub(in crate::blob) fn insert(
        &mut self,
        digest: &Digest,
        len: u64,
        used_twice: bool,
        used_s: u32,
    ) -> Option<ScannedBlob> {
        let hash = digest.hash();
        let (folder, Err(place)) = self.search(hash_prefix(&hash)) else { return None };
        let mut head = [0; 32];
        head.copy_from_slice(&hash[..32]);
        let class = if used_twice { LruClass::Protected } else { LruClass::Probation };
        let [len @ .., 0, 0] = len.to_le_bytes() else { return None };
        let slot = Slot { head, len, older: NONE, newer: NONE, used_s, class, used_twice };
        let at = match self.free.pop() {
            Some(at) => {
                self.slots[at as usize] = slot;
                at
            }
            None => {
                // A file system cannot hold four billion blobs, so this does not fail in practice.
                let at = u32::try_from(self.slots.len()).ok()?;
                self.slots.push(slot);
                at
            }
        };
        if hash.len() > 32 {
            let mut tail = [0; 32];
            tail.copy_from_slice(&hash[32..64]);
            self.sha512_tails.insert(at, tail);
        }
        let sorted = &mut self.index[folder];
        if sorted.len() == sorted.capacity() {
            // Doubling would leave up to half of the memory unused.
            sorted.reserve_exact(sorted.len() / 8 + 4);
        }
        sorted.insert(place, at);
        self.attach_newest(at, class);
        Some(ScannedBlob { used_s, slot: at })
    }

    /// Returns the part of `index` for a hash prefix, and the place that the prefix has or would get in it.
    fn search(&self, prefix: u64) -> (usize, Result<usize, usize>) {
        let folder = usize::from(prefix.to_be_bytes()[0]);
        (folder, self.index[folder].binary_search_by_key(&prefix, |at| hash_prefix(&self.slots[*at as usize].head)))
    }

    fn find(&self, digest: &Digest) -> Option<u32> {
        let (folder, place) = self.search(hash_prefix(&digest.hash()));
        let at = self.index[folder][place.ok()?];
        (self.digest(at, &self.slots[at as usize]) == *digest).then_some(at)
    }

    fn digest(&self, at: u32, slot: &Slot) -> Digest {
        let Some(&tail) = self.sha512_tails.get(&at) else { return Digest::Sha256(slot.head) };
        Digest::from_hash(Algorithm::Sha512, &[slot.head, tail].concat()).unwrap_or(Digest::Sha256(slot.head))
    }

    fn detach(&mut self, at: u32) {
        let Slot { older, newer, class, .. } = self.slots[at as usize];
        let list = &mut self.lists[class as usize];
        list.bytes = list.bytes.saturating_sub(self.slots[at as usize].len());
        match self.slots.get_mut(older as usize) {
            Some(slot) => slot.newer = newer,
            None => list.oldest = newer,
        }
        match self.slots.get_mut(newer as usize) {
            Some(slot) => slot.older = older,
            None => list.newest = older,
        }
    }

    fn attach_newest(&mut self, at: u32, class: LruClass) {
        let list = &mut self.lists[class as usize];
        let older = std::mem::replace(&mut list.newest, at);
        match self.slots.get_mut(older as usize) {
            Some(slot) => slot.newer = at,
            None => list.oldest = at,
        }
        let slot = &mut self.slots[at as usize];
        list.bytes = list.bytes.saturating_add(slot.len());
        (slot.older, slot.newer, slot.class) = (older, NONE, class);
    }

    fn attach_oldest(&mut self, at: u32, class: LruClass) {
        let list = &mut self.lists[class as usize];
        let newer = std::mem::replace(&mut list.oldest, at);
        match self.slots.get_mut(newer as usize) {
            Some(slot) => slot.older = at,
            None => list.newest = at,
        }
        let slot = &mut self.slots[at as usize];
        list.bytes = list.bytes.saturating_add(slot.len());
        (slot.older, slot.newer, slot.class) = (NONE, newer, class);
    }
}

#[cfg(test)]
mod tests;
