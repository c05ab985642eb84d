//! Verifies a fully written blob and commits it as complete. `blob/store.rs` explains the order of the steps.

use std::sync::Arc;

use flotilla_base::ByteLen;
use flotilla_oci::Digest;

use super::writer::WriteGuard;
use crate::blob::{
    BlobReader, PartialWriter, StorageError,
    integrity::{pieces, pieces::Hash},
    layout,
    layout::{Paths, io_error},
    open_blob::{Phase, Pin},
    store::Inner,
};

impl PartialWriter {
    pub(in crate::blob) async fn verify_and_commit(mut self) -> Result<BlobReader, StorageError> {
        let disk = self.disk.finish().await?;
        let blob = self.write_guard.blob.clone();
        let (digest, len) = (blob.digest, ByteLen(blob.len));
        if disk.offset() != blob.len {
            return Err(StorageError::Incomplete { digest, have: ByteLen(disk.offset()), len });
        }
        let is_valid = match self.root {
            // If the blob's BLAKE3 hash was known in advance, checking it is enough. That saves computing the SHA-2
            // digest as well.
            Some(root) => pieces::root(&disk.hashes) == root,
            None => self.hash.finish().await?.matches(),
        };
        if !is_valid {
            return Err(self.fail_and_discard(StorageError::Mismatch { digest }).await);
        }
        // The bytes are verified, so readers can have the last piece without waiting for the sync.
        blob.set_progress(blob.len, blob.len);
        let write_guard = self.write_guard.clone();
        let outcome = self.blocking().run(move || write_guard.publish(disk.hashes)).await;
        self.finished = outcome.is_ok();
        outcome
    }
}

impl WriteGuard {
    fn publish(self: Arc<Self>, hashes: Vec<Hash>) -> Result<BlobReader, StorageError> {
        match self.sync_and_rename(&hashes) {
            Ok(()) => {}
            Err(error) => return Err(self.fail_and_discard(error)),
        }
        self.blob.sums().mark_hashed(self.inner.now_s());
        let _ = self.blob.pieces.set(hashes);
        *self.blob.written_pieces.lock() = Vec::new();
        self.progress().files_released = true;
        self.inner.record_completed(&self.blob, self.is_repeat_request);
        self.blob.phase.send_replace(Phase::Complete);
        self.inner.refresh_free();
        Ok(BlobReader::new(self.inner.clone(), Pin::new(&self.blob)))
    }

    fn sync_and_rename(&self, hashes: &[Hash]) -> Result<(), StorageError> {
        let header = pieces::header(self.blob.len, Some(&pieces::root(hashes)));
        self.journal.write_at(0, &header).map_err(io_error("write", &self.paths.pieces))?;
        self.sync()?;
        let _stripe = self.inner.lock_stripe(&self.blob.digest);
        self.inner.rename_into_place(&self.paths, &self.blob.digest)?;
        self.inner.count_added(&self.blob.digest, self.blob.len);
        Ok(())
    }
}

impl Inner {
    /// Moves a finished blob to its final path. Renames its data file and its file of piece hashes, and syncs their
    /// folder. A locked copy of the blob is replaced.
    ///
    /// Both files must already be synced. The caller must hold the lock for this digest (`lock_stripe`).
    ///
    /// # Errors
    /// Fails on a disk error, after removing any file that was already renamed.
    pub(in crate::blob) fn rename_into_place(&self, from: &Paths, digest: &Digest) -> Result<(), StorageError> {
        let disk = &*self.host.disk;
        let (old, shard) = (self.layout.complete(digest), self.layout.shard(digest));
        let (to, replaced) = (old.clone().encrypted(from.is_encrypted()), old.stat(disk));
        let was_absent = replaced.as_ref().is_err_and(|error| error.kind() == std::io::ErrorKind::NotFound);
        let placed = (|| {
            disk.create_dir(&shard).map_err(io_error("create", &shard))?;
            disk.rename(&from.pieces, &to.pieces).map_err(io_error("rename", &from.pieces))?;
            disk.rename(&from.data, &to.data).map_err(io_error("rename", &from.data))?;
            disk.sync_dir(&shard).map_err(io_error("sync", &shard))
        })();
        if placed.is_ok() {
            // The grace period of the collection starts now, by this node's clock. The last write may have been long
            // ago, and a file server has a clock of its own.
            let _ = disk.set_modified(&to.data, self.host.clock.now());
        }
        if let (Ok(()), Ok(replaced)) = (&placed, replaced) {
            self.count_removed(digest, replaced.len_bytes);
            if old != to {
                // If this fails, the next start removes the file.
                let _ = layout::remove(disk, &old.data);
            }
        }
        if placed.is_err() && was_absent {
            // The blob was never reported as complete, so it is safe to remove its files. The next fill starts over.
            for path in [&to.data, &to.pieces] {
                if let Err(error) = layout::remove(disk, path) {
                    tracing::warn!(path = %path.display(), %error, "failed to delete a blob that could not be committed");
                }
            }
        }
        placed
    }
}
