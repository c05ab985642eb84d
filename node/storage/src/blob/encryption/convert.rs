//! Changes how complete blobs are protected: it encrypts them, decrypts them, or gives them other keys.
//!
//! A converted blob is written to a temporary file, which is synced and renamed before the old file is removed. A crash
//! in between leaves both. The plain one then counts, and the next start removes the other.

use std::{io, path::Path, sync::Arc};

use flotilla_oci::Digest;
use flotilla_registry::kms::PublicKey;
use flotilla_runtime::{File, Throttle};

use super::slots::Slots;
use crate::blob::{
    BlobLookup, BlobReader, BlobStore, StorageError,
    error::is_damage,
    layout::{self, io_error},
    open_blob::OpenBlob,
    store::Inner,
    write::background_sync::SYNC_INTERVAL_BYTES,
};

impl BlobStore {
    /// Makes exactly `recipients` open the blob, or makes it plain if there are none. Readers are not disturbed. Also
    /// builds the outboard of an imported blob.
    ///
    /// Returns `false` if that is not possible yet, because a key is not available, the disk has no room for a second
    /// copy, or the only copy is a plain file in the quarantine. Only one call may run at a time.
    ///
    /// # Errors
    /// Fails on a disk error. The blob is then unchanged, unless it was damaged.
    pub async fn protect(
        &self,
        digest: &Digest,
        recipients: Vec<PublicKey>,
        throttle: &Throttle,
    ) -> Result<bool, StorageError> {
        let (inner, digest, blocking) = (self.0.clone(), *digest, self.0.host.blocking);
        let (in_place, recipients) =
            blocking.run(move || (inner.protect_in_place(&digest, &recipients), recipients)).await;
        if let Some(is_done) = in_place? {
            return Ok(is_done && self.ensure_outboard(&digest).await?);
        }
        let BlobLookup::Complete(reader) = self.peek(&digest).await? else { return Ok(false) };
        // A repository may have just pushed the blob, and not linked it yet, so the blob must stay readable.
        let would_lock = !recipients.is_empty() && recipients.iter().all(|key| self.0.private_key(key).is_none());
        let recipients = if would_lock { self.0.recipients(&digest) } else { recipients };
        let converted = self.convert(reader, recipients, throttle).await.map(|is_done| is_done && !would_lock);
        let inner = self.0.clone();
        blocking.run(move || layout::remove(&*inner.host.disk, &inner.layout.temporary(&digest))).await?;
        converted
    }

    async fn convert(
        &self,
        mut reader: BlobReader,
        recipients: Vec<PublicKey>,
        throttle: &Throttle,
    ) -> Result<bool, StorageError> {
        let (inner, blob, blocking) = (self.0.clone(), reader.blob().clone(), self.0.host.blocking);
        let (path, is_encrypted, len) = (inner.layout.temporary(&blob.digest), !recipients.is_empty(), blob.len);
        let create = {
            let (inner, path) = (inner.clone(), path.clone());
            move || {
                // A full cache leaves only the reserve free, so the second copy may borrow half of that.
                if inner.disk_usage()?.free_bytes.saturating_sub(inner.config.reserve.0 / 2) < len {
                    return Ok(None);
                }
                inner.create_data(&path, &recipients).map(Some).map_err(io_error("create", &path))
            }
        };
        let Some(file) = blocking.run(create).await? else { return Ok(false) };
        while let Some(bytes) = reader.chunk().await.transpose()? {
            throttle.acquire(bytes.len() as u64).await;
            let (file, offset) = (file.clone(), reader.position() - bytes.len() as u64);
            // One sync of the whole file could keep the disk busy for so long that it counts as hung.
            let is_sync_due = offset / SYNC_INTERVAL_BYTES < reader.position() / SYNC_INTERVAL_BYTES;
            let write =
                move || file.write_at(offset, &bytes).and_then(|()| if is_sync_due { file.sync() } else { Ok(()) });
            blocking.run(write).await.map_err(io_error("write", &path))?;
        }
        blocking.run(move || inner.replace_data(&blob, &*file, is_encrypted)).await
    }

    /// Stores a blob that is already encrypted, without needing its key. `copy` writes the file, and returns whether it
    /// is intact. The blob's digest is checked by [`BlobStore::ensure_outboard`], or when it is first opened.
    ///
    /// # Errors
    /// [`StorageError::Mismatch`] if the file is not intact, [`StorageError::AlreadyComplete`] if the blob is stored,
    /// or a disk error.
    pub async fn import_encrypted(
        &self,
        digest: &Digest,
        copy: impl FnOnce(&dyn File) -> io::Result<bool> + Send + 'static,
    ) -> Result<(), StorageError> {
        let (inner, digest) = (self.0.clone(), *digest);
        let import = move || {
            let (disk, path, _stripe) =
                (&*inner.host.disk, inner.layout.temporary(&digest), inner.lock_stripe(&digest));
            if inner.layout.complete(&digest).stat(disk).is_ok() {
                return Err(StorageError::AlreadyComplete { digest });
            }
            let written = disk.create(&path).and_then(|file| Ok(copy(&*file)? && file.sync().map(|()| true)?));
            if !written.map_err(io_error("write", &path))? {
                layout::remove(disk, &path)?;
                return Err(StorageError::Mismatch { digest });
            }
            let to = inner.layout.complete(&digest).encrypted(true);
            inner.move_into_shard(&path, &to.data, &digest)?;
            let len = to.stat(disk).map_err(io_error("examine", &to.data))?.len_bytes;
            inner.count_added(&digest, len);
            inner.lru().insert_completed(&digest, len, false, inner.lru_now_s());
            Ok(())
        };
        self.0.host.blocking.run(import).await
    }

    /// Deletes the plain files of blobs that must be encrypted but cannot be converted: interrupted fills, and spare
    /// copies in the quarantine. Returns the blobs whose plain file had to stay, because it may be the last copy.
    ///
    /// # Errors
    /// Fails on a disk error.
    pub async fn remove_plain_leftovers(&self) -> Result<Vec<Digest>, StorageError> {
        let inner = self.0.clone();
        let remove = move || {
            let (disk, quarantine) = (&*inner.host.disk, inner.layout.quarantine());
            let is_exposed = |path: &Path| {
                let digest = layout::parse(path).filter(|_| !layout::is_encrypted(path));
                digest.is_some_and(|digest| !inner.recipients(&digest).is_empty())
            };
            let idle: Vec<Digest> = inner.space().idle_partials.keys().copied().collect();
            for digest in idle.iter().filter(|digest| is_exposed(&inner.layout.partial(digest).data)) {
                inner.remove_partial(digest, None)?;
            }
            let quarantined = disk.list(&quarantine).map_err(io_error("list", &quarantine))?;
            inner.quarantine_schedule().add_found(&quarantined);
            let exposed = quarantined.iter().filter(|path| is_exposed(path)).filter_map(|path| layout::parse(path));
            Ok(exposed.filter(|digest| !inner.remove_plain_if_spare(digest)).collect())
        };
        self.0.host.blocking.run(remove).await
    }
}

impl Inner {
    /// Changes the keys of an encrypted blob, and returns whether they are now `recipients`. Returns `None` if the blob
    /// must be encrypted or decrypted instead.
    fn protect_in_place(&self, digest: &Digest, recipients: &[PublicKey]) -> Result<Option<bool>, StorageError> {
        let is_exposed = !recipients.is_empty() && !self.remove_plain_if_spare(digest);
        let _stripe = self.lock_stripe(digest);
        let (disk, paths) = (&*self.host.disk, self.layout.complete(digest));
        let stat = match paths.stat(disk) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Some(!is_exposed)),
            stat => stat.map_err(io_error("examine", &paths.data))?,
        };
        match (paths.is_encrypted(), !recipients.is_empty()) {
            (false, false) => return Ok(Some(true)),
            (true, true) => {}
            _ => return Ok(None),
        }
        let change = || {
            let file = disk.open(&paths.data)?;
            let mut slots = Slots::read(&*file)?;
            if !slots.are_for(recipients) {
                slots.change(&*file, recipients, &|public_key| self.private_key(public_key), &self.host.entropy)?;
                // Eviction and garbage collection read the time of the blob's last use from its file.
                disk.set_modified(&paths.data, stat.modified)?;
            }
            Ok::<_, io::Error>(slots.are_for(recipients))
        };
        match change() {
            Err(error) if is_damage(&error) => {
                self.table().remove(digest);
                self.move_to_quarantine(digest, stat.len_bytes, &error.to_string()).map(|()| Some(true))
            }
            changed => changed.map(Some).map_err(io_error("change the keys of", &paths.data)),
        }
    }

    /// Replaces the data file of `blob` with the temporary `file`. Returns `false` if the blob was removed meanwhile.
    fn replace_data(&self, blob: &Arc<OpenBlob>, file: &dyn File, is_encrypted: bool) -> Result<bool, StorageError> {
        let (disk, digest) = (&*self.host.disk, &blob.digest);
        let (temporary, shard) = (self.layout.temporary(digest), self.layout.shard(digest));
        file.sync().map_err(io_error("sync", &temporary))?;
        let _stripe = self.lock_stripe(digest);
        let old = self.layout.complete(digest);
        // Current readers keep the old file open. New ones must open the new file.
        if old.is_encrypted() == is_encrypted || !self.table().remove_if_current(blob) {
            return Ok(false);
        }
        let modified = old.stat(disk).map_err(io_error("examine", &old.data))?.modified;
        disk.set_modified(&temporary, modified).map_err(io_error("write", &temporary))?;
        self.move_into_shard(&temporary, &old.clone().encrypted(is_encrypted).data, digest)?;
        layout::remove(disk, &old.data)?;
        disk.sync_dir(&shard).map_err(io_error("sync", &shard))?;
        Ok(true)
    }

    /// Gives a synced data file its final name, durably.
    fn move_into_shard(&self, from: &Path, to: &Path, digest: &Digest) -> Result<(), StorageError> {
        let (disk, shard) = (&*self.host.disk, self.layout.shard(digest));
        disk.create_dir(&shard).map_err(io_error("create", &shard))?;
        disk.rename(from, to).map_err(io_error("rename", from))?;
        disk.sync_dir(&shard).map_err(io_error("sync", &shard))
    }
}
