//! Removes the files of a complete blob that nobody reads or writes.

use flotilla_oci::Digest;

use super::{
    StorageError,
    layout::{self, io_error},
    store::Inner,
    table::BlobTable,
};

impl Inner {
    /// Checks that the blob has no writer and no reader.
    ///
    /// # Errors
    /// [`StorageError::Busy`] if it has a writer, and [`StorageError::Pinned`] if it has a reader.
    pub(super) fn check_idle(&self, table: &BlobTable, digest: &Digest) -> Result<(), StorageError> {
        match table.get(digest) {
            Some(blob) if blob.writer_released.is_some() && !blob.is_complete() => {
                Err(StorageError::Busy { digest: *digest })
            }
            Some(blob) if blob.is_pinned() => Err(StorageError::Pinned { digest: *digest }),
            _ => Ok(()),
        }
    }

    pub(super) fn remove(&self, digest: &Digest) -> Result<(), StorageError> {
        if self.remove_unsynced(digest)? { self.sync_removals(digest) } else { Ok(()) }
    }

    /// Removes an idle blob, and returns whether it existed.
    pub(super) fn remove_unsynced(&self, digest: &Digest) -> Result<bool, StorageError> {
        let _stripe = self.lock_stripe(digest);
        {
            let mut table = self.table();
            self.check_idle(&table, digest)?;
            table.remove(digest);
        }
        if self.unlink(digest)?.is_none() {
            return Ok(false);
        }
        self.lru().remove(digest);
        Ok(true)
    }

    /// Makes all removals from the blob's folder durable. It takes no stripe lock, so pushes do not wait for it.
    pub(super) fn sync_removals(&self, digest: &Digest) -> Result<(), StorageError> {
        let shard = self.layout.shard(digest);
        self.host.disk.sync_dir(&shard).map_err(io_error("sync", &shard))?;
        self.refresh_free();
        Ok(())
    }

    /// Deletes a complete blob: first its data file, then its file of hashes. Returns the blob's length, or `None` if
    /// it did not exist.
    ///
    /// The caller must hold the lock from `lock_stripe` for this blob. It must also have removed the blob from the
    /// table of open blobs.
    ///
    /// # Errors
    /// Fails on a disk error. The file of hashes may then be left behind on its own.
    pub(super) fn unlink(&self, digest: &Digest) -> Result<Option<u64>, StorageError> {
        let disk = &*self.host.disk;
        let paths = self.layout.complete(digest);
        self.check_file(digest);
        let Ok(stat) = paths.stat(disk) else { return Ok(None) };
        if !paths.is_encrypted() && self.uses_encryption() {
            // An interrupted conversion may have left a second file.
            layout::remove(disk, &paths.clone().encrypted(true).data)?;
        }
        layout::remove(disk, &paths.data)?;
        self.table().damaged.remove(digest);
        self.count_removed(digest, stat.len_bytes);
        layout::remove(disk, &paths.pieces)?;
        Ok(Some(stat.len_bytes))
    }
}
