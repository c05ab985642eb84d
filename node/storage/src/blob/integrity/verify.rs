//! Verifies stored blobs independently of client reads: their files must exist, and their bytes must match their
//! digests. Blobs that fail are quarantined and reported (see `damage`).

use std::{io::ErrorKind, sync::Arc};

use flotilla_oci::Digest;
use flotilla_runtime::{File, Throttle};

use super::pieces;
use crate::blob::{
    BlobLookup, BlobStore, Checksum, StorageError,
    error::is_damage,
    layout::io_error,
    open_blob::OpenBlob,
    store::Inner,
    write::resume::{read_at, read_pieces},
};

/// Number of files checked per call into the blocking pool.
const CHECK_BATCH_SIZE: usize = 1_024;
/// Each read counts as at least this many bytes towards the read rate limit, because even a small file costs a disk
/// seek.
const MIN_READ_BYTES: u64 = 128 << 10;

impl BlobStore {
    /// Reads an entire blob, and returns whether it is present and matches its digest. Does not affect the eviction
    /// order. Cancel safe.
    ///
    /// # Errors
    /// [`StorageError::Locked`] if the blob's keys are not available. Also fails on disk errors that do not indicate
    /// damage, such as too many open files.
    pub async fn verify(&self, digest: &Digest) -> Result<bool, StorageError> {
        self.verify_with(digest, None).await
    }

    /// Like [`BlobStore::verify`], but limited by `throttle`, and reading from the device instead of the page cache.
    ///
    /// # Errors
    /// Same as [`BlobStore::verify`].
    pub async fn scrub(&self, digest: &Digest, throttle: &Throttle) -> Result<bool, StorageError> {
        self.verify_with(digest, Some(throttle)).await
    }

    /// Lists the complete blobs on disk whose hash begins with `byte`, sorted by digest.
    ///
    /// # Errors
    /// Fails if the folder cannot be listed.
    pub async fn list_complete(&self, byte: u8) -> Result<Vec<Digest>, StorageError> {
        let inner = self.0.clone();
        let list = move || {
            let _stripe = inner.lock_stripe_for_byte(byte);
            let mut digests = inner.layout.list_shard(&*inner.host.disk, byte)?;
            digests.sort_unstable();
            Ok(digests)
        };
        self.0.host.blocking.run(list).await
    }

    /// Detects and reports blobs whose file has disappeared or changed its length, without reading any data. Also
    /// waits for the startup scan, and counts the blobs that it could not. Cancel safe.
    pub async fn check_files(&self) {
        self.until_scanned().await;
        let inner = self.0.clone();
        let _next_check_retries = self.0.host.blocking.run(move || inner.count_all()).await;
        let mut from = Some(0);
        while let Some(at) = from {
            let (inner, (page, next)) = (self.0.clone(), self.digests_page(at, CHECK_BATCH_SIZE));
            let check = move || {
                for digest in &page {
                    let _stripe = inner.lock_stripe(digest);
                    inner.check_file(digest);
                }
            };
            self.0.host.blocking.run(check).await;
            from = next;
        }
    }

    /// Like [`BlobStore::check_files`], but for `digests` alone. Call it before vouching for copies, because lookups
    /// answer from the index and from open files, which outlast a deletion. Cancel safe.
    ///
    /// # Errors
    /// Fails if the disk hangs, or cannot say whether one of the files exists.
    pub async fn check_files_of(&self, digests: &[Digest]) -> Result<(), StorageError> {
        let known = Vec::from_iter(digests.iter().filter_map(|digest| Some((*digest, self.0.known_len(digest)?))));
        if known.is_empty() {
            return Ok(());
        }
        let check = move |inner: &Arc<Inner>| {
            for (digest, len) in &known {
                match inner.layout.stat_complete(digest) {
                    Ok(stat) if stat.len_bytes == *len => {}
                    Err(error) if error.kind() != ErrorKind::NotFound => {
                        return Err(io_error("read", &inner.layout.complete(digest).data)(error));
                    }
                    // Writers hold the lock while they sync, so it is taken only for a suspect file.
                    _ => {
                        let _stripe = inner.lock_stripe(digest);
                        inner.check_file(digest);
                    }
                }
            }
            Ok(())
        };
        self.unless_hung(self.0.clone().run_on_disk(check)).await?
    }

    async fn verify_with(&self, digest: &Digest, throttle: Option<&Throttle>) -> Result<bool, StorageError> {
        let was_open = self.0.table().get(digest).is_some();
        // Holding the reader keeps the blob from being evicted meanwhile.
        let BlobLookup::Complete(reader) = self.peek(digest).await? else {
            return self.locked_copy(digest).await.map_or(Ok(false), |_| Err(StorageError::Locked { digest: *digest }));
        };
        let blob = reader.blob().clone();
        let is_intact = self.read_through(&blob, throttle, was_open).await;
        drop(reader);
        // Close a blob that was opened only for this check. Otherwise checking all blobs would push frequently read
        // ones out of the table of open blobs.
        let mut table = self.0.table();
        if !was_open && !blob.is_pinned() {
            table.remove_if_current(&blob);
        }
        is_intact
    }

    async fn read_through(
        &self,
        blob: &Arc<OpenBlob>,
        throttle: Option<&Throttle>,
        is_hot: bool,
    ) -> Result<bool, StorageError> {
        let blocking = self.0.host.blocking;
        let (inner, own) = (self.0.clone(), blob.clone());
        let Some(file) = blocking.run(move || inner.reopen_file(&own)).await? else { return Ok(false) };
        let (mut sum, mut offset) = (Checksum::of(&blob.digest), 0);
        while offset < blob.len {
            let len = pieces::end_of(offset, blob.len) - offset;
            if let Some(throttle) = throttle {
                throttle.acquire(len.max(MIN_READ_BYTES)).await;
            }
            let (inner, file, from_device) = (self.0.clone(), file.clone(), throttle.is_some());
            let read = move || {
                let mut buffer = inner.buffers.get(len as usize);
                if from_device {
                    file.uncache(offset, len);
                }
                let read = read_at(&*file, offset, buffer.as_mut())?;
                sum.update(&buffer.as_ref()[..read]);
                if from_device && !is_hot {
                    file.uncache(offset, len);
                }
                Ok(sum)
            };
            sum = match blocking.run(read).await {
                Ok(sum) => sum,
                Err(error) if is_damage(&error) => return Ok(self.reject(blob, error.to_string()).await),
                Err(error) => return Err(io_error("read", &self.0.layout.complete(&blob.digest).data)(error)),
            };
            offset += len;
        }
        if !sum.matches() {
            return Ok(self.reject(blob, "its bytes do not match the digest".to_owned()).await);
        }
        let (inner, blob) = (self.0.clone(), blob.clone());
        blocking.run(move || inner.repair_outboard(&blob)).await
    }

    /// Quarantines a damaged blob, and returns `false`.
    async fn reject(&self, blob: &Arc<OpenBlob>, cause: String) -> bool {
        let (inner, blob) = (self.0.clone(), blob.clone());
        self.0.host.blocking.run(move || inner.quarantine(&blob, &cause)).await;
        false
    }
}

impl Inner {
    /// Reopens a blob's file by path, because the existing descriptor would still read a file that was deleted or
    /// replaced. Returns `None` if the blob is no longer stored.
    fn reopen_file(&self, blob: &Arc<OpenBlob>) -> Result<Option<Arc<dyn File>>, StorageError> {
        let stripe = self.lock_stripe(&blob.digest);
        self.check_file(&blob.digest);
        let path = self.layout.complete(&blob.digest).data;
        match self.host.disk.open_to_read(&path).and_then(|file| self.unlock(&path, file)) {
            Ok(Some(file)) => Ok(Some(file)),
            Ok(None) => {
                // While the blob is in the table, a new copy cannot replace it.
                self.table().remove_if_current(blob);
                Err(StorageError::Locked { digest: blob.digest })
            }
            Err(error) if error.kind() == ErrorKind::InvalidData => {
                drop(stripe);
                self.quarantine(blob, &error.to_string());
                Ok(None)
            }
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
            Err(error) => Err(io_error("open", &path)(error)),
        }
    }

    /// Rewrites the blob's file of piece hashes (its outboard) if it is missing or damaged. Returns whether the blob is
    /// still stored.
    fn repair_outboard(&self, blob: &Arc<OpenBlob>) -> Result<bool, StorageError> {
        let _stripe = self.lock_stripe(&blob.digest);
        let is_current = self.table().get(&blob.digest).is_some_and(|current| Arc::ptr_eq(current, blob));
        // The table also drops a blob when it is converted.
        let is_stored =
            || blob.failure().is_none() && self.layout.complete(&blob.digest).stat(&*self.host.disk).is_ok();
        let Some(hashes) = blob.pieces.get().filter(|_| is_current || is_stored()) else { return Ok(false) };
        let outboard = pieces::outboard(blob.len, hashes);
        if read_pieces(&*self.host.disk, &self.layout.complete(&blob.digest))?.as_ref() != Some(&outboard) {
            self.write_outboard(&blob.digest, &outboard);
        }
        Ok(true)
    }
}
