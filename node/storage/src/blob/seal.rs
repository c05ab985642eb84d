//! Verifies a fully written blob and commits it as complete. `blob/store.rs` explains the order of the steps.

use std::sync::Arc;

use flotilla_base::ByteLen;
use flotilla_oci::Digest;

use super::{
    BlobReader, PartialWriter, StorageError,
    layout::{self, Paths, io_error},
    live::{Phase, Pin},
    partial::Tenure,
    pieces::{self, Hash},
    store::Inner,
};

impl PartialWriter {
    pub(super) async fn seal(mut self) -> Result<BlobReader, StorageError> {
        let disk = self.disk.finish().await?;
        let blob = self.tenure.blob.clone();
        let (digest, len) = (blob.digest, ByteLen(blob.len));
        if disk.offset() != blob.len {
            return Err(StorageError::Incomplete { digest, have: ByteLen(disk.offset()), len });
        }
        let is_right = match self.root {
            // The digest is not computed in this mode, so the hash queue is ignored.
            Some(root) => pieces::root(&disk.hashes) == root,
            None => self.hash.finish().await?.matches(&digest),
        };
        if !is_right {
            return Err(self.spoil(StorageError::Mismatch { digest }).await);
        }
        // The bytes are verified, so readers can have the last piece without waiting for the sync.
        blob.set_readable(blob.len);
        let tenure = self.tenure.clone();
        let outcome = self.blocking().run(move || tenure.publish(disk.hashes)).await;
        self.finished = outcome.is_ok();
        outcome
    }
}

impl Tenure {
    fn publish(self: Arc<Self>, hashes: Vec<Hash>) -> Result<BlobReader, StorageError> {
        match self.place(&hashes) {
            Ok(()) => {}
            Err(error) => return Err(self.spoil(error)),
        }
        self.blob.sums().mark_hashed(self.inner.now_s());
        let _ = self.blob.pieces.set(hashes);
        self.account().settled = true;
        self.inner.note_sealed(&self.blob, self.comes_back);
        self.blob.phase.send_replace(Phase::Sealed);
        self.inner.refresh_free();
        Ok(BlobReader::new(self.inner.clone(), Pin::new(&self.blob)))
    }

    fn place(&self, hashes: &[Hash]) -> Result<(), StorageError> {
        let header = pieces::header(self.blob.len, Some(&pieces::root(hashes)));
        self.journal.write_at(0, &header).map_err(io_error("write", &self.paths.pieces))?;
        self.sync()?;
        let _stripe = self.inner.stripe(&self.blob.digest);
        self.inner.place(&self.paths, &self.blob.digest)?;
        self.inner.count_sealed(&self.blob.digest, self.blob.len);
        Ok(())
    }
}

impl Inner {
    /// Renames a blob's outboard and data file into place, and syncs their folder. Both files must already be synced,
    /// and the caller must hold the blob's stripe lock.
    ///
    /// # Errors
    /// Fails on a disk error, after removing any file that was already renamed.
    pub(super) fn place(&self, from: &Paths, digest: &Digest) -> Result<(), StorageError> {
        let disk = &*self.host.disk;
        let (to, shard) = (self.layout.sealed(digest), self.layout.shard(digest));
        let placed = (|| {
            disk.create_dir(&shard).map_err(io_error("create", &shard))?;
            disk.rename(&from.pieces, &to.pieces).map_err(io_error("rename", &from.pieces))?;
            disk.rename(&from.data, &to.data).map_err(io_error("rename", &from.data))?;
            disk.sync_dir(&shard).map_err(io_error("sync", &shard))
        })();
        if placed.is_err() {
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
