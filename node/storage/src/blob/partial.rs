use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use aws_lc_rs::digest;
use bytes::Bytes;
use flotilla_base::ByteLen;
use flotilla_oci::{Algorithm, Digest};
use flotilla_runtime::{Blocking, File};
use tokio::sync::watch;

use super::{
    BlobReader, StorageError,
    early::{EVERY_BYTES, EarlySync},
    lane::{Lane, PART_BYTES, Work},
    layout::{Paths, io_error},
    live::{Blob, Pin},
    pieces::{self, HASH_BYTES, HEADER_BYTES, Hash, Part, PieceHasher},
    resume::read_at,
    store::Inner,
};

/// The single writer of a partial blob. Dropping it fails the blob's readers, but keeps the bytes on disk so that the
/// next writer can resume.
pub struct PartialWriter {
    pub(super) tenure: Arc<Tenure>,
    pub(super) disk: Lane<DiskWork>,
    pub(super) hash: Lane<HashWork>,
    /// Bytes accepted so far, including those resumed from an earlier writer.
    taken: u64,
    /// The expected BLAKE3 hash of the blob. If set, the blob is verified against this instead of its digest.
    pub(super) root: Option<Hash>,
    pub(super) finished: bool,
}

/// Exclusive access to a partial blob's files, shared by the writer and its workers. When the last of them drops it,
/// the reserved space is released and another writer may start.
pub(super) struct Tenure {
    pub(super) inner: Arc<Inner>,
    pub(super) blob: Arc<Blob>,
    pub(super) paths: Paths,
    pub(super) journal: Arc<dyn File>,
    /// Whether the blob had already been requested before the request that started this fill.
    pub(super) comes_back: bool,
    early: EarlySync,
    pub(super) account: Mutex<Account>,
    _ended: watch::Sender<()>,
}

/// The state that a write guard needs to update the space accounting when it is dropped.
#[derive(Default)]
pub(super) struct Account {
    pub(super) written: u64,
    /// Whether the partial files no longer exist, because they were deleted or became the complete blob.
    pub(super) settled: bool,
}

/// The worker that writes chunks to the data file, and piece hashes to the journal.
pub(super) struct DiskWork {
    tenure: Arc<Tenure>,
    hasher: PieceHasher,
    offset: u64,
    pub(super) hashes: Vec<Hash>,
    synced: u64,
}

/// The worker that computes the blob's digest.
#[derive(Clone)]
pub(super) struct HashWork(pub(super) digest::Context);

impl Work for HashWork {
    fn take(&mut self, part: &Part) -> Result<(), StorageError> {
        self.0.update(part.bytes());
        Ok(())
    }
}

impl HashWork {
    pub(super) fn new(algorithm: Algorithm) -> Self {
        Self(digest::Context::new(match algorithm {
            Algorithm::Sha256 => &digest::SHA256,
            Algorithm::Sha512 => &digest::SHA512,
        }))
    }

    pub(super) fn matches(self, digest: &Digest) -> bool {
        digest.hash() == self.0.finish().as_ref()
    }
}

impl Work for DiskWork {
    fn take(&mut self, part: &Part) -> Result<(), StorageError> {
        let tenure = self.tenure.clone();
        self.write(&tenure, part).map_err(|error| tenure.spoil(error))
    }
}

impl DiskWork {
    pub(super) fn new(tenure: Arc<Tenure>, offset: u64, hashes: Vec<Hash>) -> Self {
        let hasher = PieceHasher::new(offset, tenure.blob.len);
        Self { tenure, hasher, offset, hashes, synced: offset }
    }

    fn write(&mut self, tenure: &Arc<Tenure>, part: &Part) -> Result<(), StorageError> {
        let (blob, bytes) = (&tenure.blob, part.bytes());
        blob.file.write_at(self.offset, bytes).map_err(io_error("write", &tenure.paths.data))?;
        blob.sums().append(self.offset, bytes);
        if blob.is_pinned() {
            blob.tail.push(self.offset, bytes, &tenure.inner.buffers);
        }
        let mut rest = &bytes[..];
        while !rest.is_empty() {
            let end = pieces::end_of(self.offset, blob.len);
            let room = usize::try_from(end - self.offset).unwrap_or(usize::MAX);
            let (piece, after) = rest.split_at(rest.len().min(room));
            let hash = self.hash_of(tenure, part, piece, end)?;
            self.offset += piece.len() as u64;
            rest = after;
            if let Some(hash) = hash {
                let at = HEADER_BYTES + self.hashes.len() * HASH_BYTES;
                self.hashes.push(hash);
                tenure.journal.write_at(at as u64, &hash).map_err(io_error("write", &tenure.paths.pieces))?;
            }
        }
        blob.set_readable(self.offset.min(held_back_from(blob.len)));
        tenure.wrote(self.offset, bytes.len() as u64);
        let is_due = self.offset - self.synced >= EVERY_BYTES && self.offset < blob.len;
        if is_due && tenure.early.begin() {
            self.synced = self.offset;
            // Use a weak reference, so that abandoning the blob does not have to wait for a sync that has not started.
            let (host, weak) = (&tenure.inner.host, Arc::downgrade(tenure));
            let blocking = host.blocking;
            let syncing = move || {
                if let Some(tenure) = weak.upgrade() {
                    // The error is remembered, and the final sync reports it.
                    let _ = tenure.sync();
                }
            };
            host.tasks.spawn("blob sync", async move { blocking.run(syncing).await });
        }
        Ok(())
    }

    /// Hashes `bytes` of the piece that ends at `end`, and returns the piece's hash if they complete it. If `part`
    /// already carries a verified hash, that is reused instead.
    fn hash_of(&mut self, tenure: &Tenure, part: &Part, bytes: &[u8], end: u64) -> Result<Option<Hash>, StorageError> {
        let begin = self.offset - self.offset % pieces::PIECE_BYTES;
        if let Some(hash) = part.hash_at(self.offset)
            && self.hasher.offset() == begin
        {
            let is_last = self.offset + bytes.len() as u64 == end;
            if is_last {
                self.hasher = PieceHasher::new(end, tenure.blob.len);
            }
            return Ok(is_last.then_some(hash));
        }
        // Earlier bytes of this piece were skipped because they came with a verified hash. These bytes have none, so
        // read the skipped bytes back and hash them.
        let unseen = usize::try_from(self.offset - self.hasher.offset()).unwrap_or(usize::MAX);
        if unseen > 0 {
            let mut before = vec![0; unseen];
            let read = read_at(&*tenure.blob.file, self.hasher.offset(), &mut before);
            let read = read.map_err(io_error("read", &tenure.paths.data))?;
            self.hasher.update(&before[..read]);
        }
        Ok(self.hasher.update(bytes))
    }

    pub(super) fn offset(&self) -> u64 {
        self.offset
    }
}

/// Returns the offset of the last piece, which is withheld from readers until the digest has matched.
pub(super) fn held_back_from(len: u64) -> u64 {
    pieces::count(len).saturating_sub(1).saturating_mul(pieces::PIECE_BYTES)
}

impl Tenure {
    pub(super) fn new(
        inner: Arc<Inner>,
        blob: Arc<Blob>,
        paths: Paths,
        journal: Arc<dyn File>,
        comes_back: bool,
        ended: watch::Sender<()>,
    ) -> Self {
        let (early, account) = (EarlySync::default(), Mutex::default());
        Self { inner, blob, paths, journal, comes_back, early, account, _ended: ended }
    }

    pub(super) fn account(&self) -> MutexGuard<'_, Account> {
        self.account.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Records that the file has `total` bytes, of which `new` were added since the last call.
    pub(super) fn wrote(&self, held: u64, new: u64) {
        self.account().written = held;
        let mut space = self.inner.space();
        space.unwritten_bytes = space.unwritten_bytes.saturating_sub(new);
    }

    /// Syncs the data file, then the journal.
    ///
    /// # Errors
    /// Fails if this sync or an earlier background sync failed.
    pub(super) fn sync(&self) -> Result<(), StorageError> {
        self.early.run(|| {
            self.blob.file.sync().map_err(io_error("sync", &self.paths.data))?;
            self.journal.sync().map_err(io_error("sync", &self.paths.pieces))
        })
    }

    /// Fails the readers with `error` and deletes the partial files. Returns the error, with a full disk converted to
    /// [`StorageError::Full`]. Blocks.
    pub(super) fn spoil(&self, error: StorageError) -> StorageError {
        let full = error.is_disk_full();
        let error = if full { StorageError::Full { digest: self.blob.digest } } else { error };
        if full {
            self.inner.warn_full();
        }
        self.blob.fail(error.clone());
        let mut account = self.account();
        if !account.settled {
            account.settled = true;
            self.inner.discard(&self.paths);
        }
        error
    }
}

impl Drop for Tenure {
    fn drop(&mut self) {
        let account = std::mem::take(self.account.get_mut().unwrap_or_else(PoisonError::into_inner));
        self.blob.tail.clear();
        let mut space = self.inner.space();
        space.promised_bytes = space.promised_bytes.saturating_sub(self.blob.len);
        space.unwritten_bytes = space.unwritten_bytes.saturating_sub(self.blob.len.saturating_sub(account.written));
        if !account.settled {
            space.idle.insert(self.blob.digest, account.written);
        }
        space.report(&self.inner.metrics);
        drop(space);
        self.inner.forget(&self.blob);
    }
}

impl PartialWriter {
    pub(super) fn new(tenure: Arc<Tenure>, hash: HashWork, resumed: u64, hashes: Vec<Hash>) -> Self {
        let host = &tenure.inner.host;
        let lost = StorageError::Abandoned { digest: tenure.blob.digest };
        tenure.blob.set_readable(resumed.min(held_back_from(tenure.blob.len)));
        Self {
            disk: Lane::new(host.clone(), DiskWork::new(tenure.clone(), resumed, hashes), lost.clone()),
            hash: Lane::new(host.clone(), hash, lost),
            tenure,
            taken: resumed,
            root: None,
            finished: false,
        }
    }

    /// Returns the offset of the first missing byte, where an interrupted fill resumes.
    pub fn resume_at(&self) -> u64 {
        self.taken
    }

    /// Returns the announced length of the complete blob.
    pub fn len(&self) -> ByteLen {
        ByteLen(self.tenure.blob.len)
    }

    pub fn is_empty(&self) -> bool {
        self.tenure.blob.len == 0
    }

    pub fn reader(&self) -> BlobReader {
        // Pinning without the table's lock is safe, because the entry stays in the table while the write guard exists.
        BlobReader::new(self.tenure.inner.clone(), Pin::new(&self.tenure.blob))
    }

    /// Verifies the blob against the BLAKE3 hash `root` instead of computing its digest. The node that recorded `root`
    /// must have checked the same bytes against the digest.
    pub fn seal_by(&mut self, root: [u8; 32]) {
        self.root = Some(root);
    }

    /// Appends bytes, waiting only until they fit into the bounded queues. Readers see them shortly afterwards. If the
    /// future is cancelled, [`PartialWriter::resume_at`] tells how many bytes were accepted.
    ///
    /// # Errors
    /// [`StorageError::TooLong`], [`StorageError::Full`] or [`StorageError::Io`]. The partial file is then deleted and
    /// the readers fail.
    pub async fn write(&mut self, bytes: Bytes) -> Result<(), StorageError> {
        self.take(bytes.into()).await
    }

    /// Like [`PartialWriter::write`], for a chunk that may already have been verified against its piece hash.
    ///
    /// # Errors
    /// Same as [`PartialWriter::write`].
    pub async fn take(&mut self, mut part: Part) -> Result<(), StorageError> {
        let blob = &self.tenure.blob;
        if part.bytes().len() as u64 > blob.len.saturating_sub(self.taken) {
            let error = StorageError::TooLong { digest: blob.digest, len: self.len() };
            return Err(self.spoil(error).await);
        }
        while !part.bytes().is_empty() {
            self.disk.room().await?;
            if self.root.is_none() {
                self.hash.room().await?;
            }
            // There is no await below, so cancellation cannot leave the chunk in only one of the queues.
            let part = part.split_to(part.bytes().len().min(PART_BYTES));
            self.taken += part.bytes().len() as u64;
            if self.root.is_none() {
                self.hash.push(part.clone());
            }
            self.disk.push(part);
        }
        Ok(())
    }

    /// Completes the blob if its length and digest match (or its BLAKE3 hash, see [`PartialWriter::verify_by_root`]).
    /// Runs to completion even if the future is dropped.
    ///
    /// # Errors
    /// - [`StorageError::Mismatch`]: the partial file is deleted and the readers fail.
    /// - [`StorageError::Incomplete`]: the partial file is kept.
    pub async fn publish(self) -> Result<BlobReader, StorageError> {
        let digest = self.tenure.blob.digest;
        let (tell, told) = tokio::sync::oneshot::channel();
        let tasks = self.tenure.inner.host.tasks.clone();
        tasks.spawn("blob publish", async move {
            // The caller may have stopped waiting.
            let _ = tell.send(self.seal().await);
        });
        told.await.unwrap_or(Err(StorageError::Abandoned { digest }))
    }

    /// Stops writing and syncs the bytes written so far, so that a later [`BlobStore::begin`](crate::BlobStore::begin)
    /// can resume from them even after a power loss.
    pub async fn abandon(self) {
        if let Ok(work) = self.disk.finish().await {
            let outcome = self.blocking().run(move || work.tenure.sync()).await;
            if let Err(error) = outcome {
                tracing::debug!(%error, "failed to sync a partial blob");
            }
        }
    }

    /// Fails the readers and deletes the partial file, so that no later writer resumes from these bytes.
    pub async fn discard(self) {
        self.spoil(StorageError::Abandoned { digest: self.tenure.blob.digest }).await;
    }

    pub(super) fn blocking(&self) -> Blocking {
        self.tenure.inner.host.blocking
    }

    pub(super) async fn spoil(&self, error: StorageError) -> StorageError {
        let tenure = self.tenure.clone();
        self.blocking().run(move || tenure.spoil(error)).await
    }
}

impl Drop for PartialWriter {
    fn drop(&mut self) {
        if !self.finished {
            self.tenure.blob.fail(StorageError::Abandoned { digest: self.tenure.blob.digest });
        }
        self.disk.close();
        self.hash.close();
    }
}
