use std::sync::Arc;

use bytes::Bytes;
use flotilla_base::ByteLen;
use flotilla_runtime::{Blocking, File};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::watch;

use super::{
    background_sync::{BackgroundSync, STREAMING_SYNC_INTERVAL_S, SYNC_INTERVAL_BYTES},
    resume::read_at,
    work_queue::{MAX_CHUNK_BYTES, WorkQueue, Worker},
};
use crate::blob::{
    BlobReader, Checksum, StorageError,
    integrity::{
        pieces,
        pieces::{BlobChunk, HASH_BYTES, HEADER_BYTES, Hash, PieceHasher},
    },
    layout::{Paths, io_error},
    open_blob::{OpenBlob, Pin},
    store::Inner,
};

/// Writes a blob that is not complete yet. A blob has at most one writer at a time.
///
/// If the writer is dropped early, the blob's readers get an error. The written bytes stay on disk, so that the next
/// writer can resume.
pub struct PartialWriter {
    pub(in crate::blob) write_guard: Arc<WriteGuard>,
    pub(in crate::blob) disk: WorkQueue<DiskWorker>,
    pub(in crate::blob) hash: WorkQueue<Checksum>,
    /// Bytes accepted so far, including those resumed from an earlier writer.
    accepted_bytes: u64,
    /// The expected BLAKE3 hash of the blob. If set, the writer checks this hash and does not compute the blob's
    /// digest.
    pub(in crate::blob) root: Option<Hash>,
    pub(in crate::blob) finished: bool,
}

/// The exclusive right to write a partial blob's files. The blob's writer shares it with its background workers.
///
/// When all of them have dropped it, the reserved disk space is released and another writer may start.
pub(in crate::blob) struct WriteGuard {
    pub(in crate::blob) inner: Arc<Inner>,
    pub(in crate::blob) blob: Arc<OpenBlob>,
    pub(in crate::blob) paths: Paths,
    pub(in crate::blob) journal: Arc<dyn File>,
    /// Whether the blob was also requested at some earlier time. If so, it is likely to be needed again, and is evicted
    /// later than blobs that were requested only once.
    pub(in crate::blob) is_repeat_request: bool,
    background_sync: BackgroundSync,
    pub(in crate::blob) progress: Mutex<WriteProgress>,
    _release_sender: watch::Sender<()>,
}

/// How much of the blob has been written to disk. If the write ends early, the [`WriteGuard`] uses this to work out how
/// much space the partial file still takes.
#[derive(Default)]
pub(in crate::blob) struct WriteProgress {
    pub(in crate::blob) written: u64,
    /// Whether the partial files no longer exist, because they were deleted or became the complete blob.
    pub(in crate::blob) files_released: bool,
}

/// The worker that writes a blob to its data file. It also hashes each 1 MiB piece, and saves those hashes in a second
/// file.
pub(in crate::blob) struct DiskWorker {
    write_guard: Arc<WriteGuard>,
    hasher: PieceHasher,
    offset: u64,
    pub(in crate::blob) hashes: Vec<Hash>,
    synced: u64,
    /// The time of the last background sync or of this worker's start, as given by `Inner::now_s`.
    synced_at_s: u32,
}

impl Worker for Checksum {
    fn process(&mut self, part: &BlobChunk) -> Result<(), StorageError> {
        self.update(part.bytes());
        Ok(())
    }
}

impl Worker for DiskWorker {
    fn process(&mut self, part: &BlobChunk) -> Result<(), StorageError> {
        let write_guard = self.write_guard.clone();
        self.write(&write_guard, part).map_err(|error| write_guard.fail_and_discard(error))
    }
}

impl DiskWorker {
    pub(in crate::blob) fn new(write_guard: Arc<WriteGuard>, offset: u64, hashes: Vec<Hash>) -> Self {
        let hasher = PieceHasher::new(offset, write_guard.blob.len);
        let synced_at_s = write_guard.inner.now_s();
        write_guard.blob.written_pieces.lock().clone_from(&hashes);
        Self { write_guard, hasher, offset, hashes, synced: offset, synced_at_s }
    }

    fn write(&mut self, write_guard: &Arc<WriteGuard>, part: &BlobChunk) -> Result<(), StorageError> {
        let (blob, bytes) = (&write_guard.blob, part.bytes());
        blob.file.write_at(self.offset, bytes).map_err(io_error("write", &write_guard.paths.data))?;
        blob.sums().append(self.offset, bytes);
        if blob.is_pinned() {
            blob.tail.push(self.offset, bytes, &write_guard.inner.buffers);
        }
        let mut rest = &bytes[..];
        while !rest.is_empty() {
            let end = pieces::end_of(self.offset, blob.len);
            let room = usize::try_from(end - self.offset).unwrap_or(usize::MAX);
            let (piece, after) = rest.split_at(rest.len().min(room));
            let hash = self.hash_piece(write_guard, part, piece, end)?;
            self.offset += piece.len() as u64;
            rest = after;
            if let Some(hash) = hash {
                let at = HEADER_BYTES + self.hashes.len() * HASH_BYTES;
                self.hashes.push(hash);
                blob.written_pieces.lock().push(hash);
                write_guard.journal.write_at(at as u64, &hash).map_err(io_error("write", &write_guard.paths.pieces))?;
            }
        }
        blob.set_progress(self.offset, self.offset.min(held_back_from(blob.len)));
        write_guard.record_written(self.offset, bytes.len() as u64);
        if self.is_sync_due() && write_guard.background_sync.try_schedule() {
            (self.synced, self.synced_at_s) = (self.offset, write_guard.inner.now_s());
            // Give the sync task only a weak reference to the guard. If the write is abandoned while the task is still
            // queued, the guard can then be dropped at once.
            let (host, weak) = (&write_guard.inner.host, Arc::downgrade(write_guard));
            let blocking = host.blocking;
            let syncing = move || {
                if let Some(write_guard) = weak.upgrade() {
                    // The error is remembered, and the final sync reports it.
                    let _ = write_guard.sync();
                }
            };
            host.tasks.spawn_for_request("blob sync", async move { blocking.run(syncing).await });
        }
        Ok(())
    }

    fn is_sync_due(&self) -> bool {
        let WriteGuard { inner, blob, .. } = &*self.write_guard;
        let is_put_off = || blob.is_pinned() && inner.now_s() - self.synced_at_s < STREAMING_SYNC_INTERVAL_S;
        self.offset - self.synced >= SYNC_INTERVAL_BYTES && self.offset < blob.len && !is_put_off()
    }

    /// Hashes `bytes` as part of the current piece, the 1 MiB section of the blob that ends at offset `end`. Returns
    /// the piece's hash once the piece is complete.
    ///
    /// `bytes` comes from the chunk `part`. If that chunk already carries a verified hash for the piece, that hash is
    /// used instead.
    fn hash_piece(
        &mut self,
        write_guard: &WriteGuard,
        part: &BlobChunk,
        bytes: &[u8],
        end: u64,
    ) -> Result<Option<Hash>, StorageError> {
        let begin = self.offset - self.offset % pieces::PIECE_BYTES;
        if let Some(hash) = part.hash_at(self.offset)
            && self.hasher.offset() == begin
        {
            let is_last = self.offset + bytes.len() as u64 == end;
            if is_last {
                self.hasher = PieceHasher::new(end, write_guard.blob.len);
            }
            return Ok(is_last.then_some(hash));
        }
        // The hasher may have skipped the start of this piece, because that part arrived with a hash that was already
        // verified. Now the piece has to be hashed after all. So first read the skipped bytes back from the file and
        // hash them.
        let unhashed = usize::try_from(self.offset - self.hasher.offset()).unwrap_or(usize::MAX);
        if unhashed > 0 {
            let mut before = vec![0; unhashed];
            let read = read_at(&*write_guard.blob.file, self.hasher.offset(), &mut before);
            let read = read.map_err(io_error("read", &write_guard.paths.data))?;
            self.hasher.update(&before[..read]);
        }
        Ok(self.hasher.update(bytes))
    }

    pub(in crate::blob) fn offset(&self) -> u64 {
        self.offset
    }
}

/// Returns the offset of the last piece, which is withheld from readers until the digest has matched.
pub(in crate::blob) fn held_back_from(len: u64) -> u64 {
    pieces::count(len).saturating_sub(1).saturating_mul(pieces::PIECE_BYTES)
}

impl WriteGuard {
    pub(in crate::blob) fn new(
        inner: Arc<Inner>,
        blob: Arc<OpenBlob>,
        paths: Paths,
        journal: Arc<dyn File>,
        is_repeat_request: bool,
        release_sender: watch::Sender<()>,
    ) -> Self {
        let (background_sync, progress) = (BackgroundSync::default(), Mutex::default());
        Self {
            inner,
            blob,
            paths,
            journal,
            is_repeat_request,
            background_sync,
            progress,
            _release_sender: release_sender,
        }
    }

    pub(in crate::blob) fn progress(&self) -> MutexGuard<'_, WriteProgress> {
        self.progress.lock()
    }

    /// Records that the file has `total` bytes, of which `new` were added since the last call.
    pub(in crate::blob) fn record_written(&self, total: u64, new: u64) {
        self.progress().written = total;
        let mut space = self.inner.space();
        space.unwritten_bytes = space.unwritten_bytes.saturating_sub(new);
    }

    /// Syncs the data file, then the file of piece hashes.
    ///
    /// # Errors
    /// Fails if this sync or an earlier background sync failed.
    pub(in crate::blob) fn sync(&self) -> Result<(), StorageError> {
        self.background_sync.run(|| {
            self.blob.file.sync().map_err(io_error("sync", &self.paths.data))?;
            self.journal.sync().map_err(io_error("sync", &self.paths.pieces))
        })
    }

    /// Deletes the partial files, and gives `error` to everyone who is reading the blob. Also returns that error. A
    /// "disk full" error is first converted to [`StorageError::Full`]. Does blocking I/O.
    pub(in crate::blob) fn fail_and_discard(&self, error: StorageError) -> StorageError {
        let full = error.is_disk_full();
        let error = if full { StorageError::Full { digest: self.blob.digest } } else { error };
        if full {
            self.inner.warn_full();
        }
        self.blob.fail(error.clone());
        let mut progress = self.progress();
        if !progress.files_released {
            progress.files_released = true;
            self.inner.discard(&self.paths);
        }
        error
    }
}

impl Drop for WriteGuard {
    fn drop(&mut self) {
        let progress = std::mem::take(self.progress.get_mut());
        self.blob.tail.clear();
        let mut space = self.inner.space();
        space.reserved_bytes = space.reserved_bytes.saturating_sub(self.blob.len);
        space.unwritten_bytes = space.unwritten_bytes.saturating_sub(self.blob.len.saturating_sub(progress.written));
        if !progress.files_released {
            space.idle_partials.insert(self.blob.digest, progress.written);
        }
        space.report(&self.inner.metrics);
        drop(space);
        self.inner.release_writer(&self.blob);
    }
}

impl PartialWriter {
    pub(in crate::blob) fn new(write_guard: Arc<WriteGuard>, hash: Checksum, resumed: u64, hashes: Vec<Hash>) -> Self {
        let host = &write_guard.inner.host;
        let panic_error = StorageError::Abandoned { digest: write_guard.blob.digest };
        write_guard.blob.set_progress(resumed, resumed.min(held_back_from(write_guard.blob.len)));
        Self {
            disk: WorkQueue::new(
                host.clone(),
                DiskWorker::new(write_guard.clone(), resumed, hashes),
                panic_error.clone(),
            ),
            hash: WorkQueue::new(host.clone(), hash, panic_error),
            write_guard,
            accepted_bytes: resumed,
            root: None,
            finished: false,
        }
    }

    /// Returns the offset of the first missing byte, where an interrupted fill resumes.
    pub fn resume_at(&self) -> u64 {
        self.accepted_bytes
    }

    /// Returns the announced length of the complete blob.
    pub fn len(&self) -> ByteLen {
        ByteLen(self.write_guard.blob.len)
    }

    pub fn is_empty(&self) -> bool {
        self.write_guard.blob.len == 0
    }

    pub fn reader(&self) -> BlobReader {
        // `Pin::new` normally needs the lock on the table of open blobs, so that the blob cannot be removed meanwhile.
        // No lock is needed here, because the write guard already prevents the removal.
        BlobReader::new(self.write_guard.inner.clone(), Pin::new(&self.write_guard.blob))
    }

    /// Makes the writer verify the blob against the BLAKE3 hash `root` instead of computing its digest. This is only
    /// safe if `root` was computed from bytes that matched the digest.
    pub fn verify_by_root(&mut self, root: [u8; 32]) {
        self.root = Some(root);
    }

    /// Makes the writer skip the digest, because [`PartialWriter::verify_by_root`] will be called before the end.
    /// Without that call the blob cannot be published.
    pub fn expect_root(&mut self) {
        self.root = Some([0; 32]);
    }

    /// Appends bytes. It waits only until they are queued for writing, and readers see them shortly afterwards. If the
    /// future is cancelled, [`PartialWriter::resume_at`] tells how many bytes were accepted.
    ///
    /// # Errors
    /// - [`StorageError::TooLong`] if the bytes exceed the blob's length.
    /// - [`StorageError::Full`] if there is no space left.
    /// - [`StorageError::Io`] on any other disk error.
    ///
    /// After an error, the partial file is deleted and its readers fail.
    pub async fn write(&mut self, bytes: Bytes) -> Result<(), StorageError> {
        self.write_chunk(bytes.into()).await
    }

    /// Like [`PartialWriter::write`], for a chunk that may already have been verified against its piece hash.
    ///
    /// # Errors
    /// Same as [`PartialWriter::write`].
    pub async fn write_chunk(&mut self, mut part: BlobChunk) -> Result<(), StorageError> {
        let blob = &self.write_guard.blob;
        if part.bytes().len() as u64 > blob.len.saturating_sub(self.accepted_bytes) {
            let error = StorageError::TooLong { digest: blob.digest, len: self.len() };
            return Err(self.fail_and_discard(error).await);
        }
        while !part.bytes().is_empty() {
            self.disk.wait_for_room().await?;
            if self.root.is_none() {
                self.hash.wait_for_room().await?;
            }
            // There is no await below, so cancellation cannot leave the chunk in only one of the queues.
            // Chunks end at aligned offsets, where BLAKE3 and the page cache can work in large units.
            let room = MAX_CHUNK_BYTES - (self.accepted_bytes % MAX_CHUNK_BYTES as u64) as usize;
            let part = part.split_to(part.bytes().len().min(room));
            self.accepted_bytes += part.bytes().len() as u64;
            if self.root.is_none() {
                // No reader waits for the digest before the blob's end, so its worker is woken only for a batch.
                self.hash.push_batched(part.clone());
            }
            self.disk.push(part);
        }
        Ok(())
    }

    /// Verifies the blob's length and digest, and marks the blob as complete. If [`PartialWriter::verify_by_root`] was
    /// called, the BLAKE3 hash is checked instead of the digest. The work continues even if the future is dropped.
    ///
    /// # Errors
    /// - [`StorageError::Mismatch`] if the content is wrong. The partial file is deleted, and the readers fail.
    /// - [`StorageError::Incomplete`] if bytes are missing. The partial file is kept.
    pub async fn publish(self) -> Result<BlobReader, StorageError> {
        let digest = self.write_guard.blob.digest;
        let (sender, receiver) = tokio::sync::oneshot::channel();
        let tasks = self.write_guard.inner.host.tasks.clone();
        tasks.spawn_for_request("blob publish", async move {
            // The caller may have stopped waiting.
            let _ = sender.send(self.verify_and_commit().await);
        });
        receiver.await.unwrap_or(Err(StorageError::Abandoned { digest }))
    }

    /// Stops writing and syncs the bytes written so far, so that a later [`BlobStore::begin`](crate::BlobStore::begin)
    /// can resume from them even after a power loss.
    pub async fn abandon(self) {
        if let Ok(work) = self.disk.finish().await {
            let outcome = self.blocking().run(move || work.write_guard.sync()).await;
            if let Err(error) = outcome {
                tracing::debug!(%error, "failed to sync a partial blob");
            }
        }
    }

    /// Deletes the partial file, so that no later writer resumes from these bytes. Everyone who is reading the blob
    /// gets an error.
    pub async fn discard(self) {
        self.fail_and_discard(StorageError::Abandoned { digest: self.write_guard.blob.digest }).await;
    }

    pub(in crate::blob) fn blocking(&self) -> Blocking {
        self.write_guard.inner.host.blocking
    }

    pub(in crate::blob) async fn fail_and_discard(&self, error: StorageError) -> StorageError {
        let write_guard = self.write_guard.clone();
        self.blocking().run(move || write_guard.fail_and_discard(error)).await
    }
}

impl Drop for PartialWriter {
    fn drop(&mut self) {
        if !self.finished {
            self.write_guard.blob.fail(StorageError::Abandoned { digest: self.write_guard.blob.digest });
        }
        self.disk.close();
        self.hash.close();
    }
}
