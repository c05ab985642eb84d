//! Commits an upload as a complete blob. The steps are the same as for a fill (see `blob/store.rs`): sync the piece
//! hashes and the data, rename both files, then sync the folder. Concurrent uploads of the same blob leave one copy.

use std::{pin::pin, sync::Arc, time::Duration};

use flotilla_base::ByteLen;
use flotilla_oci::{Algorithm, Digest};
use parking_lot::Mutex;
use tokio::time::{Instant, timeout};

use super::{
    super::{
        BlobStore, StorageError,
        integrity::{pieces, pieces::Hash},
        layout,
        layout::{Paths, io_error},
        open_blob::OpenBlob,
        store::Inner,
        write::resume,
    },
    UploadError,
    reservation::UploadReservation,
    workers::UploadWorkers,
};

/// How long an upload's client waits for the check of a copy that is already stored.
const CHECK_PATIENCE: Duration = Duration::from_secs(2);
/// How long an upload waits for a deletion of the same blob, or for a fill of it that makes no progress.
const BUSY_TIMEOUT: Duration = Duration::from_secs(30);
const BUSY_POLL_INTERVAL: Duration = Duration::from_millis(50);

struct UploadCommit {
    inner: Arc<Inner>,
    from: Paths,
    workers: UploadWorkers,
    digest: Digest,
    hashes: Vec<Hash>,
    reservation: Arc<Mutex<UploadReservation>>,
}

/// Makes the upload the blob `digest`, unless an intact copy is stored. If the check of such a copy takes long, calls
/// `acknowledge` with its length before it ends.
pub(super) async fn commit(
    inner: &Arc<Inner>,
    workers: UploadWorkers,
    digest: Digest,
    reservation: Arc<Mutex<UploadReservation>>,
    acknowledge: impl FnOnce(ByteLen),
) -> Result<ByteLen, UploadError> {
    let from = Paths::of(workers.disk.path.clone());
    let mut pending = UploadCommit { inner: inner.clone(), from, workers, digest, hashes: Vec::new(), reservation };
    let blocking = inner.host.blocking;
    pending = blocking.run(move || pending.check().map(|()| pending)).await?;
    // If the blob is already stored, verify that copy first. The commit below keeps an existing copy and discards the
    // upload. Verifying removes a damaged copy, so that the upload can take its place. It replaces a locked one too.
    let (store, len) = (BlobStore(inner.clone()), ByteLen(pending.workers.disk.offset));
    let mut verifying = pin!(store.verify(&digest));
    let verified = match timeout(CHECK_PATIENCE, &mut verifying).await {
        Ok(verified) => verified,
        Err(_) => {
            if store.touch(&digest).await.is_ok_and(|stored| stored == Some(len)) {
                acknowledge(len);
            }
            verifying.await
        }
    };
    match verified {
        Ok(_) | Err(StorageError::Locked { .. }) => {}
        Err(error) => return Err(error.into()),
    }
    let (mut deadline, mut filled) = (Instant::now() + BUSY_TIMEOUT, ByteLen(0));
    loop {
        let outcome;
        (outcome, pending) = blocking.run(move || (pending.try_commit(), pending)).await;
        if store.available_len(&digest) > filled {
            (deadline, filled) = (Instant::now() + BUSY_TIMEOUT, store.available_len(&digest));
        }
        match outcome {
            Err(UploadError::Busy) if Instant::now() < deadline => tokio::time::sleep(BUSY_POLL_INTERVAL).await,
            outcome => return outcome,
        }
    }
}

impl UploadCommit {
    fn check(&mut self) -> Result<(), UploadError> {
        let (sha256, hashes) = self.workers.finalize();
        let matches = match self.digest.algorithm() {
            Algorithm::Sha256 => self.digest.hash() == sha256.as_ref(),
            // Only SHA-256 is computed during the upload, so SHA-512 needs a second pass over the file.
            Algorithm::Sha512 => {
                let hashed =
                    resume::hash_prefix(&*self.workers.disk.file, &self.digest, self.workers.disk.offset, None)
                        .map_err(io_error("read", &self.from.data))?;
                hashed.bytes == self.workers.disk.offset && hashed.hash.matches()
            }
        };
        self.hashes = hashes;
        if matches { Ok(()) } else { Err(UploadError::Mismatch) }
    }

    fn try_commit(&self) -> Result<ByteLen, UploadError> {
        let (inner, digest, len) = (&self.inner, &self.digest, self.workers.disk.offset);
        if let Some(len) = self.touch_existing()? {
            inner.remove_upload(&self.from.data, &self.reservation);
            return Ok(len);
        }
        let disk = &*inner.host.disk;
        let outboard = disk.create(&self.from.pieces).map_err(io_error("create", &self.from.pieces))?;
        let content = pieces::outboard(len, &self.hashes);
        let written = outboard.write_at(0, &content).and_then(|()| outboard.sync());
        written.map_err(io_error("write", &self.from.pieces))?;
        self.workers.disk.sync()?;
        let stripe = inner.lock_stripe(digest);
        match inner.check_absent(digest) {
            Ok(()) => {}
            Err(error) => {
                drop(stripe);
                layout::remove(disk, &self.from.pieces)?;
                return match error {
                    // Another writer has just stored the same blob. Return `Busy`, so that the loop in `commit` tries
                    // again and finds the stored blob.
                    StorageError::AlreadyComplete { .. } => Err(UploadError::Busy),
                    error => Err(error.into()),
                };
            }
        }
        inner.rename_into_place(&self.from, digest)?;
        let blob = Arc::new(OpenBlob::complete(*digest, len, self.workers.disk.file.clone(), self.hashes.clone()));
        let mut sums = self.workers.disk.sums.clone();
        sums.mark_hashed(inner.now_s());
        *blob.sums() = sums;
        inner.table().insert(blob.clone());
        inner.release_upload_reservation(&self.reservation);
        inner.count_added(digest, len);
        if inner.space().idle_partials.remove(digest).is_some() {
            // An interrupted fill of the same blob left a partial file, which is no longer needed.
            inner.discard(&inner.layout.partial(digest));
        }
        inner.record_completed(&blob, false);
        drop(stripe);
        inner.refresh_free();
        Ok(ByteLen(len))
    }

    fn touch_existing(&self) -> Result<Option<ByteLen>, UploadError> {
        let _stripe = self.inner.lock_stripe(&self.digest);
        match self.inner.check_absent(&self.digest) {
            Ok(()) => Ok(None),
            Err(StorageError::AlreadyComplete { .. }) => Ok(self.inner.touch(&self.digest)),
            Err(error) => Err(error.into()),
        }
    }
}
