//! Handles damage to the files on disk:
//! - A damaged blob is moved to the quarantine folder and reported for repair. The `quarantine` module checks it
//!   again.
//! - A missing blob is removed from the index and reported for repair.
//! - A lost file of piece hashes (the outboard) is rebuilt from its blob.

use std::{
    io::{self, ErrorKind},
    path::Path,
    sync::Arc,
};

use flotilla_base::ByteLen;
use flotilla_oci::Digest;
use flotilla_runtime::{File, write_file};

use super::pieces;
use crate::blob::{
    BlobLookup, BlobStore, StorageError, error::is_damage, layout, layout::io_error, open_blob::OpenBlob, store::Inner,
    write::resume,
};

/// Maximum number of damaged digests queued for [`BlobStore::take_damaged`].
const MAX_REPORTS: usize = 16_384;

/// The blobs that were found damaged or missing since the last [`BlobStore::take_damaged`].
#[derive(Debug, Default, PartialEq, Eq)]
pub struct DamagedBlobs {
    pub digests: Vec<Digest>,
    /// Number of additional damaged blobs that did not fit into `digests`.
    pub unlisted: u64,
    /// The blobs that have come back from the quarantine.
    pub restored: Vec<Digest>,
}

/// The result of reading a blob that has no valid outboard.
pub(in crate::blob) struct Rehashed {
    len: u64,
    /// `None` if the bytes do not match the digest.
    hashes: Option<Vec<pieces::Hash>>,
}

impl Rehashed {
    pub(in crate::blob) fn of(file: &dyn File, digest: &Digest, len: u64) -> io::Result<Self> {
        let hashes = match resume::hash_prefix(file, digest, len, None) {
            Ok(hashed) => (hashed.bytes == len && hashed.hash.matches()).then_some(hashed.hashes),
            Err(error) if is_damage(&error) => None,
            Err(error) => return Err(error),
        };
        Ok(Self { len, hashes })
    }
}

impl BlobStore {
    /// Returns the length of a stored blob that a lookup would first have to hash, because its outboard is missing.
    pub async fn len_without_outboard(&self, digest: &Digest) -> Option<ByteLen> {
        let len = self.indexed_len(digest).filter(|_| self.0.table().get(digest).is_none())?;
        let digest = *digest;
        let examine = move |inner: &Arc<Inner>| {
            let is_usable = || {
                let is_damaged = inner.table().damaged.contains_key(&digest);
                !is_damaged && !inner.is_hidden(&digest) && !inner.is_locked(&inner.layout.complete(&digest))
            };
            Ok::<_, StorageError>(inner.lacks_outboard(&digest) && is_usable())
        };
        self.0.clone().run_on_disk(examine).await.ok()?.then_some(len)
    }

    /// Rebuilds a blob's outboard if it is missing, so that no read has to wait for that. Returns `false` if that is
    /// not possible yet, because the blob is locked.
    ///
    /// # Errors
    /// Same as [`BlobStore::peek`].
    pub async fn ensure_outboard(&self, digest: &Digest) -> Result<bool, StorageError> {
        let (inner, own) = (self.0.clone(), *digest);
        if !self.0.host.blocking.run(move || inner.lacks_outboard(&own)).await {
            return Ok(true);
        }
        let is_open = matches!(self.peek(digest).await?, BlobLookup::Complete(_));
        Ok(is_open || self.locked_copy(digest).await.is_none())
    }

    pub fn take_damaged(&self) -> DamagedBlobs {
        std::mem::take(&mut self.0.damaged())
    }

    /// Waits until damage has been found. Only one task may wait. Cancel safe.
    pub async fn damage_found(&self) {
        self.0.damage_found.notified().await;
    }
}

impl Inner {
    /// Recreates a blob's outboard, and returns its hashes.
    ///
    /// If the blob's data did not match its digest, quarantines the blob and returns `None`. The caller must hold the
    /// lock from `lock_stripe` for this blob.
    pub(in crate::blob) fn rebuild_outboard(
        &self,
        digest: &Digest,
        len: u64,
        rehashed: Rehashed,
    ) -> Option<Vec<pieces::Hash>> {
        let Some(hashed) = rehashed.hashes.filter(|_| rehashed.len == len) else {
            // Even if the file cannot be moved, the blob is marked as damaged and treated as absent.
            let _ = self.move_to_quarantine(digest, len, "outboard is damaged and bytes do not match the digest");
            return None;
        };
        self.write_outboard(digest, &pieces::outboard(len, &hashed));
        Some(hashed)
    }

    fn lacks_outboard(&self, digest: &Digest) -> bool {
        let (disk, paths) = (&*self.host.disk, self.layout.complete(digest));
        disk.stat(&paths.pieces).is_err_and(|error| error.kind() == ErrorKind::NotFound) && paths.stat(disk).is_ok()
    }

    /// Rewrites the file that holds a complete blob's piece hashes, called its *outboard*. A failure is only logged.
    ///
    /// The caller must hold the lock on the blob's files (`lock_stripe`).
    pub(in crate::blob) fn write_outboard(&self, digest: &Digest, content: &[u8]) {
        match write_file(&*self.host.disk, &self.layout.complete(digest).pieces, content) {
            Ok(()) => tracing::info!(%digest, "rebuilt the outboard of a blob"),
            // This is not fatal: the data is correct, and a read-only disk can still serve it.
            Err(error) => tracing::warn!(%digest, %error, "failed to write the rebuilt outboard of a blob"),
        }
    }

    /// Returns the length of a complete blob that is open or in the index. Does not access the disk.
    pub(super) fn known_len(&self, digest: &Digest) -> Option<u64> {
        let open = self.table().get(digest).filter(|blob| blob.is_complete()).map(|blob| blob.len);
        open.or_else(|| self.lru().entry(digest).map(|indexed| indexed.len))
    }

    /// Checks that a complete blob's file still exists and has the expected length, without reading it. If the check
    /// fails, the blob is treated as absent from then on.
    ///
    /// The caller must hold the lock from `lock_stripe` for this blob.
    pub(in crate::blob) fn check_file(&self, digest: &Digest) {
        let Some(len) = self.known_len(digest) else { return };
        let cause = match self.layout.stat_complete(digest) {
            Ok(stat) if stat.len_bytes != len => "the length of its file has changed",
            Err(error) if error.kind() == ErrorKind::NotFound => "its file is missing",
            _ => return,
        };
        // Stop new readers from using the open file. Existing readers keep it, and fail only when they reach a damaged
        // byte.
        self.table().remove(digest);
        // Ignore a failure to move the file. The blob is marked as damaged anyway, and is treated as absent.
        let _ = self.move_to_quarantine(digest, len, cause);
    }

    fn report_damage(&self, digest: &Digest) {
        let mut damaged = self.damaged();
        if damaged.digests.len() < MAX_REPORTS {
            damaged.digests.push(*digest);
        } else {
            damaged.unlisted += 1;
        }
        self.damage_found.notify_one();
    }

    pub(super) fn report_restored(&self, digest: &Digest) {
        let mut damaged = self.damaged();
        // The repair job finds the others at its next attempt.
        if damaged.restored.len() < MAX_REPORTS {
            damaged.restored.push(*digest);
        }
        self.damage_found.notify_one();
    }

    /// Quarantines an open, complete blob that failed verification. Repeated calls for the same blob do nothing.
    pub(in crate::blob) fn quarantine(&self, blob: &Arc<OpenBlob>, cause: &str) {
        let _stripe = self.lock_stripe(&blob.digest);
        // Avoid quarantining a good copy: the file may have been replaced since `blob` was opened. So move the file
        // only if the table of open blobs still lists `blob`.
        let current = self.table().remove_if_current(blob);
        if blob.fail(StorageError::Quarantined { digest: blob.digest }) && current {
            // Even if the file cannot be moved, the blob is marked as damaged and treated as absent.
            let _ = self.move_to_quarantine(&blob.digest, blob.len, cause);
        }
    }

    /// Tries again to move a damaged blob's file to the quarantine folder. Returns `false`, and does nothing, if the
    /// blob is not marked as damaged. The caller must hold the lock from `lock_stripe` for this blob.
    ///
    /// # Errors
    /// Fails if the file still cannot be moved.
    pub(in crate::blob) fn retry_quarantine(&self, digest: &Digest) -> Result<bool, StorageError> {
        let bad = self.table().damaged.get(digest).copied();
        bad.map(|len| self.move_to_quarantine(digest, len, "found damaged before"))
            .transpose()
            .map(|done| done.is_some())
    }

    /// Moves a damaged blob's file to the quarantine folder, and reports the damage. The file is never deleted here,
    /// because it may be the last copy and the error may pass. The caller must hold the blob's stripe lock.
    ///
    /// # Errors
    /// Fails if the file cannot be moved. The store still treats the blob as absent, because it remembers
    /// the damage in memory.
    pub(in crate::blob) fn move_to_quarantine(
        &self,
        digest: &Digest,
        len: u64,
        cause: &str,
    ) -> Result<(), StorageError> {
        let disk = &*self.host.disk;
        let from = self.layout.complete(digest);
        let to = self.layout.quarantined(digest, from.is_encrypted());
        let earlier = disk.stat(&to).ok();
        let found = disk.stat(&from.data).ok();
        let moved = disk.rename(&from.data, &to);
        // The file may have been deleted from outside the store.
        let gone = disk.stat(&from.data).is_err_and(|error| error.kind() == ErrorKind::NotFound);
        let kept = moved.is_ok();
        if let Err(error) = moved
            && !gone
        {
            if self.table().damaged.insert(*digest, len).is_none() {
                tracing::error!(%digest, cause, %error, "damaged blob could not be quarantined");
                self.schedule_recheck((*digest, from.is_encrypted()));
                self.report_damage(digest);
            }
            return Err(io_error("quarantine", &from.data)(error));
        }
        let was_reported = self.table().damaged.remove(digest).is_some();
        // Reduce the used space by the length that the LRU index recorded, because that is what was once added. The
        // file's current length may differ if it is damaged.
        let counted_len = self.lru().entry(digest).map_or(len, |indexed| indexed.len);
        self.lru().remove(digest);
        if kept {
            self.schedule_recheck((*digest, from.is_encrypted()));
            self.metrics.quarantined.inc();
            tracing::warn!(%digest, cause, "damaged blob quarantined");
        } else {
            tracing::warn!(%digest, "the file of a blob is missing");
        }
        let shard = self.layout.shard(digest);
        let sync = |folder: &Path| disk.sync_dir(folder).map_err(io_error("sync", folder));
        // The file's new name must be durable before the loss of its old one is.
        let cleanup = sync(&self.layout.quarantine())
            .and_then(|()| layout::remove(disk, &from.pieces))
            .and_then(|_| sync(&shard));
        if let Err(error) = cleanup {
            // A warning is enough. At worst, a power loss brings the damaged file back, and the damage is detected
            // again.
            tracing::warn!(%digest, %error, "failed to make the quarantine of a blob durable");
        }
        self.count_removed(digest, counted_len);
        if !was_reported {
            self.report_damage(digest);
        }
        let mut space = self.space();
        if kept {
            let replaced_bytes = earlier.map_or(0, |earlier| earlier.len_bytes);
            space.quarantined += u64::from(earlier.is_none());
            let bytes = found.map_or(len, |found| found.len_bytes);
            space.quarantined_bytes = space.quarantined_bytes.saturating_sub(replaced_bytes).saturating_add(bytes);
        }
        space.report(&self.metrics);
        Ok(())
    }
}
