//! Commits an upload as a complete blob, in the same order as a fill (see `blob/store.rs`): sync the outboard and the
//! data, rename them, then sync the folder. Concurrent uploads of the same blob leave one copy.

use std::{
    sync::{Arc, Mutex},
    time::Duration,
};

use flotilla_base::ByteLen;
use flotilla_oci::{Algorithm, Digest};
use tokio::time::Instant;

use super::{
    super::{
        BlobStore, StorageError,
        layout::{self, Paths, io_error},
        live::Blob,
        pieces::{self, Hash},
        resume,
        store::Inner,
    },
    UploadError, UploadId,
    room::Room,
    work::UploadWork,
};

/// How long an upload waits for a fill or a deletion of the same blob to finish.
const WAIT_MOST: Duration = Duration::from_secs(30);
const LOOK_EVERY: Duration = Duration::from_millis(50);

struct Sealing {
    inner: Arc<Inner>,
    from: Paths,
    work: UploadWork,
    digest: Digest,
    hashes: Vec<Hash>,
    room: Arc<Mutex<Room>>,
}

pub(super) async fn seal(
    inner: &Arc<Inner>,
    id: UploadId,
    work: UploadWork,
    digest: Digest,
    room: Arc<Mutex<Room>>,
) -> Result<ByteLen, UploadError> {
    let data = inner.upload_path(id);
    let from = Paths { pieces: data.with_extension("pieces"), data };
    let mut sealing = Sealing { inner: inner.clone(), from, work, digest, hashes: Vec::new(), room };
    let blocking = inner.host.blocking;
    sealing = blocking.run(move || sealing.check().map(|()| sealing)).await?;
    // If the blob is already stored, the upload is discarded. Verify the stored copy first, so that a damaged one is
    // quarantined and replaced.
    BlobStore(inner.clone()).verify(&digest).await?;
    let until = Instant::now() + WAIT_MOST;
    loop {
        let outcome;
        (outcome, sealing) = blocking.run(move || (sealing.place(), sealing)).await;
        match outcome {
            Err(UploadError::Busy) if Instant::now() < until => tokio::time::sleep(LOOK_EVERY).await,
            outcome => return outcome,
        }
    }
}

impl Sealing {
    fn check(&mut self) -> Result<(), UploadError> {
        let (sha256, hashes) = self.work.end();
        let matches = match self.digest.algorithm() {
            Algorithm::Sha256 => self.digest.hash() == sha256.as_ref(),
            // Only SHA-256 is computed during the upload, so SHA-512 needs a second pass over the file.
            Algorithm::Sha512 => {
                let whole = resume::hash_prefix(&*self.work.disk.file, &self.digest, self.work.disk.offset, None)
                    .map_err(io_error("read", &self.from.data))?;
                whole.bytes == self.work.disk.offset && whole.hash.matches(&self.digest)
            }
        };
        self.hashes = hashes;
        if matches { Ok(()) } else { Err(UploadError::Mismatch) }
    }

    fn place(&self) -> Result<ByteLen, UploadError> {
        let (inner, digest, len) = (&self.inner, &self.digest, self.work.disk.offset);
        if let Some(len) = self.is_here()? {
            inner.remove_upload(&self.from.data, &self.room);
            return Ok(len);
        }
        let disk = &*inner.host.disk;
        let outboard = disk.create(&self.from.pieces).map_err(io_error("create", &self.from.pieces))?;
        let content = pieces::outboard(len, &self.hashes);
        let written = outboard.write_at(0, &content).and_then(|()| outboard.sync());
        written.map_err(io_error("write", &self.from.pieces))?;
        self.work.disk.sync()?;
        let stripe = inner.stripe(digest);
        match inner.wanting(digest) {
            Ok(()) => {}
            Err(error) => {
                drop(stripe);
                layout::remove(disk, &self.from.pieces)?;
                return match error {
                    // Another writer has just completed the blob. The retry will find it.
                    StorageError::Sealed { .. } => Err(UploadError::Busy),
                    error => Err(error.into()),
                };
            }
        }
        inner.place(&self.from, digest)?;
        // The last write may have been long ago. Update the time, so that the garbage collector's grace period starts
        // now.
        let _ = disk.set_modified(&inner.layout.sealed(digest).data, inner.host.clock.now());
        let blob = Arc::new(Blob::sealed(*digest, len, self.work.disk.file.clone(), self.hashes.clone()));
        let mut sums = self.work.disk.sums.clone();
        sums.mark_hashed(inner.now_s());
        *blob.sums() = sums;
        inner.table().insert(blob.clone());
        inner.settle_upload(&self.room);
        inner.count_sealed(digest, len);
        if inner.space().idle.remove(digest).is_some() {
            // An interrupted fill's partial file of the same blob is no longer needed.
            inner.discard(&inner.layout.partial(digest));
        }
        inner.note_sealed(&blob, false);
        drop(stripe);
        inner.refresh_free();
        Ok(ByteLen(len))
    }

    fn is_here(&self) -> Result<Option<ByteLen>, UploadError> {
        let _stripe = self.inner.stripe(&self.digest);
        match self.inner.wanting(&self.digest) {
            Ok(()) => Ok(None),
            Err(StorageError::Sealed { .. }) => Ok(self.inner.keep(&self.digest)),
            Err(error) => Err(error.into()),
        }
    }
}
