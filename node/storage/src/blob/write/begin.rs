//! Starts writing a blob: reserves space, opens the partial file, and resumes from the bytes that an earlier writer
//! left.

use std::sync::Arc;

use flotilla_oci::Digest;
use flotilla_registry::kms::PublicKey;
use tokio::sync::watch;

use super::{resume, writer::WriteGuard};
use crate::blob::{
    PartialWriter, StorageError,
    eviction::confirmation::Unconfirmed,
    integrity::pieces::{self, Hash, PieceVerifier},
    layout::{self, Paths, io_error},
    open_blob::OpenBlob,
    store::Inner,
};

/// The result of [`BlobStore::claim`](crate::BlobStore::claim).
pub enum Begun {
    Empty(PartialWriter),
    Earlier(EarlierBytes),
}

/// The start of a blob that an earlier writer has left, before it is checked. Dropping this leaves the file as it is.
pub struct EarlierBytes {
    write_guard: Arc<WriteGuard>,
    /// The hashes that the journal has for the whole pieces in the file.
    hashes: Vec<Hash>,
    stored_bytes: u64,
    is_resumed: bool,
}

impl EarlierBytes {
    /// Gives up the bytes from the first piece on that differs from `pieces`. Returns whether there was such a piece.
    pub fn cut_to_match(&mut self, pieces: &PieceVerifier) -> bool {
        let matching = self.hashes.iter().zip(pieces.hashes.iter()).take_while(|(own, other)| own == other).count();
        self.hashes.drain(matching..).count() > 0
    }

    /// Gives up all the bytes, and returns a writer at the blob's start.
    ///
    /// # Errors
    /// As [`Self::resume`].
    pub async fn start_over(mut self) -> Result<PartialWriter, StorageError> {
        self.hashes.clear();
        self.resume().await
    }

    /// Hashes the file again (at about 1 GB/s), and returns a writer that continues after its last intact piece.
    /// Readers can follow this check as they follow a writer.
    ///
    /// # Errors
    /// Fails on a disk error, and then deletes the file.
    pub async fn resume(self) -> Result<PartialWriter, StorageError> {
        let blocking = self.write_guard.inner.host.blocking;
        blocking.run(move || self.recover()).await
    }

    fn recover(mut self) -> Result<PartialWriter, StorageError> {
        self.is_resumed = true;
        let write_guard = self.write_guard.clone();
        let prefix = resume::recover_prefix(&write_guard, &self.hashes);
        let prefix = prefix.map_err(|error| write_guard.fail_and_discard(error))?;
        write_guard.record_written(prefix.bytes, prefix.bytes);
        write_guard.inner.space().report(&write_guard.inner.metrics);
        Ok(PartialWriter::new(write_guard, prefix.hash, prefix.bytes, prefix.hashes))
    }
}

impl Drop for EarlierBytes {
    fn drop(&mut self) {
        if !self.is_resumed {
            let blob = &self.write_guard.blob;
            self.write_guard.record_written(self.stored_bytes, self.stored_bytes);
            blob.fail(StorageError::Abandoned { digest: blob.digest });
        }
    }
}

impl Inner {
    /// Makes room for the blob, reserves its length, and opens its partial file.
    pub(in crate::blob) fn begin(
        self: &Arc<Self>,
        digest: Digest,
        len: u64,
        unconfirmed: &mut Unconfirmed,
    ) -> Result<Begun, StorageError> {
        {
            let _stripe = self.lock_stripe(&digest);
            self.check_absent(&digest)?;
        }
        let is_repeat_request = self.lru().is_repeat_request(&digest, self.lru_now_s());
        let room = self.make_room(Some(&digest), len, is_repeat_request, unconfirmed)?;
        let usage = room.usage;
        let stripe = self.lock_stripe(&digest);
        self.check_absent(&digest)?;
        let recipients = self.recipients(&digest);
        let paths = self.layout.partial(&digest).encrypted(!recipients.is_empty());
        let earlier_partial = {
            let mut space = self.space();
            space.free_bytes = usage.free_bytes;
            let existing_bytes = space.idle_partials.get(&digest).copied();
            if !space.fits(&self.config, usage, len, existing_bytes.unwrap_or(0)) {
                drop(space);
                if unconfirmed.is_empty() {
                    self.record_no_room(&digest, len, room.refused);
                }
                return Err(StorageError::Full { digest });
            }
            space.reserved_bytes = space.reserved_bytes.saturating_add(len);
            space.unwritten_bytes = space.unwritten_bytes.saturating_add(len);
            space.idle_partials.remove(&digest)
        };
        drop(room);
        let opened = self.open_partial(&paths, &recipients, earlier_partial.is_some());
        let (data, journal, content) = match opened {
            Ok(opened) => opened,
            Err(error) => {
                let mut space = self.space();
                space.reserved_bytes = space.reserved_bytes.saturating_sub(len);
                space.unwritten_bytes = space.unwritten_bytes.saturating_sub(len);
                match earlier_partial {
                    // The partial file is from an earlier fill. Put it back on the list of idle files, so that it can
                    // still be resumed or evicted.
                    Some(existing_bytes) => drop(space.idle_partials.insert(digest, existing_bytes)),
                    None => {
                        drop(space);
                        self.discard(&paths);
                    }
                }
                if error.is_disk_full() {
                    self.warn_full();
                    return Err(StorageError::Full { digest });
                }
                return Err(error);
            }
        };
        let (release_sender, writer_released) = watch::channel(());
        let blob = Arc::new(OpenBlob::growing(digest, len, data, writer_released));
        self.table().insert(blob.clone());
        let write_guard =
            Arc::new(WriteGuard::new(self.clone(), blob.clone(), paths, journal, is_repeat_request, release_sender));
        drop(stripe);
        // From here on, an early return needs no cleanup of the reserved disk space. Dropping `write_guard` releases
        // it.
        let mut hashes = pieces::parse_journal(&content, len).unwrap_or_default();
        let stored_bytes = if hashes.is_empty() { 0 } else { blob.file.len().unwrap_or_default().min(len) };
        if stored_bytes < len {
            hashes.truncate((stored_bytes / pieces::PIECE_BYTES) as usize);
        }
        let earlier = EarlierBytes { write_guard, hashes, stored_bytes, is_resumed: false };
        if earlier.hashes.is_empty() { earlier.recover().map(Begun::Empty) } else { Ok(Begun::Earlier(earlier)) }
    }

    #[expect(clippy::type_complexity, reason = "the only caller destructures the tuple at once")]
    fn open_partial(
        &self,
        paths: &Paths,
        recipients: &[PublicKey],
        earlier_partial: bool,
    ) -> Result<(Arc<dyn flotilla_runtime::File>, Arc<dyn flotilla_runtime::File>, Vec<u8>), StorageError> {
        let disk = &*self.host.disk;
        // Torn frames need no search of their own here, because the check of the pieces stops at the first.
        let reopen = || disk.open(&paths.data).and_then(|file| self.unlock(&paths.data, file));
        if earlier_partial
            && let Some(content) = resume::read_pieces(disk, paths)?
            && let (Ok(Some(data)), Ok(journal)) = (reopen(), disk.open(&paths.pieces))
        {
            return Ok((data, journal, content));
        }
        if earlier_partial {
            // The earlier fill may have been encrypted while this one is not, or the reverse.
            layout::remove(disk, &paths.clone().encrypted(recipients.is_empty()).data)?;
        }
        let data = self.create_data(&paths.data, recipients).map_err(io_error("create", &paths.data))?;
        let journal = disk.create(&paths.pieces).map_err(io_error("create", &paths.pieces))?;
        let folder = self.layout.partials();
        // Sync the folder, so that the new files survive a power loss. Otherwise an interrupted fill could not be
        // resumed, even if its data had been synced.
        disk.sync_dir(&folder).map_err(io_error("sync", &folder))?;
        Ok((data, journal, Vec::new()))
    }

    /// Checks that the blob is absent or locked, and may be written. The caller must hold the lock from `lock_stripe`
    /// for this digest.
    ///
    /// # Errors
    /// Fails if the blob is already complete, is being written, or is about to be deleted.
    pub(in crate::blob) fn check_absent(&self, digest: &Digest) -> Result<(), StorageError> {
        let digest = *digest;
        if self.is_hidden(&digest) {
            return Err(StorageError::Busy { digest });
        }
        self.check_file(&digest);
        match self.table().get(&digest) {
            Some(blob) if blob.is_complete() => return Err(StorageError::AlreadyComplete { digest }),
            Some(blob) if blob.writer_released.is_some() => return Err(StorageError::Busy { digest }),
            _ => {}
        }
        self.retry_quarantine(&digest)?;
        let paths = self.layout.complete(&digest);
        match self.host.disk.stat(&paths.data) {
            Ok(_) if !self.is_locked(&paths) => Err(StorageError::AlreadyComplete { digest }),
            _ => Ok(()),
        }
    }

    fn record_no_room(&self, digest: &Digest, len: u64, refused: bool) {
        if len <= self.config.max_bytes.0 {
            self.lru().record_rejected(digest, self.lru_now_s());
        }
        if refused {
            self.metrics.admission_refused.inc();
        } else {
            self.warn_full();
        }
    }
}
