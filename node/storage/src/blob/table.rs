//! The table of open blobs: those being written or read, and the most recently requested idle ones.

use std::{
    collections::{BTreeMap, HashMap, HashSet},
    sync::{Arc, atomic::Ordering},
};

use flotilla_oci::Digest;

use super::open_blob::OpenBlob;

/// Maximum number of blobs that are kept open without a reader. Each uses a file descriptor, and a process can usually
/// have only 1,024 of those.
const MAX_IDLE_BLOBS: usize = 256;
/// Finding the idle blobs takes a lock for each open one, so the table closes many at once.
const IDLE_BLOBS_AFTER_TRIM: usize = MAX_IDLE_BLOBS * 3 / 4;
/// Maximum total size of the blobs that are kept open without a reader, counted in pieces of 1 MiB. This limits the
/// memory for their hashes and checksums. At the limit of 128 GiB, those take 25 MiB.
const MAX_IDLE_PIECES: usize = 128 << 10;

#[derive(Default)]
pub(super) struct BlobTable {
    open: HashMap<Digest, Arc<OpenBlob>>,
    /// Damaged blobs that could not be moved to the quarantine, with their lengths. Their files are still in place, but
    /// they are treated as absent.
    pub(super) damaged: BTreeMap<Digest, u64>,
    /// Blobs hidden from lookups while their deletion is being decided.
    pub(super) hidden: HashSet<Digest>,
    /// Blobs that must not be evicted.
    pub(super) retained: HashSet<Digest>,
    lookups: u64,
}

impl BlobTable {
    pub(super) fn get(&self, digest: &Digest) -> Option<&Arc<OpenBlob>> {
        self.open.get(digest)
    }

    /// Like [`BlobTable::get`], but also marks the blob as recently requested.
    pub(super) fn touch(&mut self, digest: &Digest) -> Option<&Arc<OpenBlob>> {
        self.lookups += 1;
        let blob = self.open.get(digest)?;
        blob.last_lookup.store(self.lookups, Ordering::Relaxed);
        Some(blob)
    }

    pub(super) fn insert(&mut self, blob: Arc<OpenBlob>) {
        blob.last_lookup.store(self.lookups, Ordering::Relaxed);
        self.open.insert(blob.digest, blob);
        self.trim();
    }

    pub(super) fn remove(&mut self, digest: &Digest) {
        self.open.remove(digest);
    }

    pub(super) fn close_idle(&mut self) {
        self.open.retain(|_, blob| blob.is_pinned() || !blob.is_complete());
    }

    /// Returns the blobs that are being read or written.
    pub(super) fn busy(&self) -> HashSet<Digest> {
        self.open.values().filter(|blob| blob.is_pinned() || !blob.is_complete()).map(|blob| blob.digest).collect()
    }

    /// Removes `blob` from the table, and returns whether it did. If the table now has a different `OpenBlob` for the
    /// same digest, that one stays.
    pub(super) fn remove_if_current(&mut self, blob: &Arc<OpenBlob>) -> bool {
        let is_current = self.open.get(&blob.digest).is_some_and(|current| Arc::ptr_eq(current, blob));
        if is_current {
            self.open.remove(&blob.digest);
        }
        is_current
    }

    /// Closes open blobs that nobody is using, starting with the least recently requested. At most [`MAX_IDLE_BLOBS`]
    /// of them remain, with at most [`MAX_IDLE_PIECES`] piece hashes in total.
    pub(super) fn trim(&mut self) {
        let weigh = |blob: &OpenBlob| blob.pieces.get().map_or(0, Vec::len);
        let all_pieces: usize = self.open.values().map(|blob| weigh(blob)).sum();
        if self.open.len() <= MAX_IDLE_BLOBS && all_pieces <= MAX_IDLE_PIECES {
            return;
        }
        let idle = self.open.values().filter(|blob| blob.is_complete() && !blob.is_pinned());
        let mut idle = Vec::from_iter(idle.map(|it| (it.last_lookup.load(Ordering::Relaxed), it.digest, weigh(it))));
        idle.sort_unstable();
        let mut pieces = 0;
        for (newer_blobs, (_, digest, own_pieces)) in idle.iter().rev().enumerate() {
            pieces += own_pieces;
            if newer_blobs >= IDLE_BLOBS_AFTER_TRIM || pieces > MAX_IDLE_PIECES {
                self.open.remove(digest);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use flotilla_runtime::{Disk, MemoryDisk};

    use super::{super::open_blob::Pin, *};

    #[test]
    fn idle_blobs_are_closed_oldest_first_and_pinned_ones_stay() {
        let disk = MemoryDisk::default();
        disk.create_dir(Path::new("/d")).unwrap();
        let file = disk.create(Path::new("/d/x")).unwrap();
        let digest = |n: usize| {
            let mut hash = [0; 32];
            hash[..8].copy_from_slice(&n.to_le_bytes());
            Digest::Sha256(hash)
        };
        let blob = |n| Arc::new(OpenBlob::complete(digest(n), 1, file.clone(), vec![[0; 32]]));
        let mut table = BlobTable::default();
        let pinned = blob(0);
        let pin = Pin::new(&pinned);
        table.insert(pinned);
        for n in 1..MAX_IDLE_BLOBS {
            table.insert(blob(n));
            table.touch(&digest(n));
        }
        table.touch(&digest(1));
        table.insert(blob(MAX_IDLE_BLOBS));
        assert!(table.get(&digest(0)).is_some(), "a pinned blob must stay open");
        assert!(table.get(&digest(1)).is_some(), "a recently used blob must stay open");
        assert!(table.get(&digest(2)).is_none(), "the least recently used blob must be closed");
        drop(pin);
        for n in 1..=MAX_IDLE_BLOBS - IDLE_BLOBS_AFTER_TRIM {
            table.insert(blob(MAX_IDLE_BLOBS + n));
            assert!(table.open.len() <= MAX_IDLE_BLOBS);
        }
        assert!(table.get(&digest(0)).is_none());
        let large = vec![[0; 32]; MAX_IDLE_PIECES + 1];
        table.insert(Arc::new(OpenBlob::complete(digest(9_999), 1, file.clone(), large)));
        assert!(table.get(&digest(9_999)).is_none(), "a blob of many pieces is not kept without a reader");
    }
}
