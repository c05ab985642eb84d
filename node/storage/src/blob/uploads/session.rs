//! An upload session, and the handle that gives one request exclusive access to it.

use std::{io, path::PathBuf, sync::Arc, time::Duration};

use bytes::Bytes;
use flotilla_base::ByteLen;
use flotilla_oci::Digest;
use flotilla_runtime::{Blocking, File, Host};
use parking_lot::Mutex as Lock;
use tokio::{
    sync::{Mutex, OwnedMutexGuard, oneshot},
    time::Instant,
};

use super::{
    super::{
        BlobStore, StorageError,
        layout::io_error,
        store::Inner,
        write::{resume::read_at, work_queue::MAX_CHUNK_BYTES},
    },
    UploadError, UploadId,
    reservation::UploadReservation,
    workers::{UploadQueues, UploadWorkers},
};

pub(super) struct UploadSession {
    pub(super) state: Arc<Mutex<SessionState>>,
    last_active: Lock<Instant>,
}

pub(super) struct SessionState {
    /// The queues that write and hash the uploaded bytes. After a restart of the node, this is `None` until the client
    /// continues the upload.
    queues: Option<UploadQueues>,
    /// Bytes accepted, including those that are still queued.
    accepted_bytes: u64,
    /// The space reserved for this upload.
    reservation: Arc<Lock<UploadReservation>>,
    /// Whether the upload is over: its file was deleted or became a blob.
    ended: bool,
}

/// One request's exclusive access to an upload. Bytes that were accepted are written even if this is dropped.
pub struct Upload {
    inner: Arc<Inner>,
    id: UploadId,
    session: Arc<UploadSession>,
    state: OwnedMutexGuard<SessionState>,
}

/// Reads a part of an upload without verifying it. Use it only for another node that checks the digest itself.
pub struct UploadReader {
    blocking: Blocking,
    file: Arc<dyn File>,
    offset: u64,
    end: u64,
}

impl UploadReader {
    /// Returns the next chunk, or `None` at the end and after an error.
    pub async fn chunk(&mut self) -> Option<io::Result<Bytes>> {
        let (file, offset) = (self.file.clone(), self.offset);
        let len = Some(self.end.saturating_sub(offset).min(MAX_CHUNK_BYTES as u64)).filter(|len| *len > 0)?;
        let read = move || {
            let mut bytes = vec![0; len as usize];
            match read_at(&*file, offset, &mut bytes)? == bytes.len() {
                true => Ok(Bytes::from(bytes)),
                false => Err(io::Error::from(io::ErrorKind::UnexpectedEof)),
            }
        };
        let chunk = self.blocking.run(read).await;
        self.offset = if chunk.is_ok() { offset + len } else { self.end };
        Some(chunk)
    }
}

impl UploadSession {
    pub(super) fn new(state: SessionState) -> Self {
        Self { state: Arc::new(Mutex::new(state)), last_active: Lock::new(Instant::now()) }
    }

    pub(super) fn idle_for(self, idle: Duration) -> Self {
        Self { last_active: Lock::new(Instant::now().checked_sub(idle).unwrap_or_else(Instant::now)), ..self }
    }

    pub(super) fn last_active(&self) -> Instant {
        *self.last_active.lock()
    }

    fn touch(&self) {
        *self.last_active.lock() = Instant::now();
    }
}

impl SessionState {
    pub(super) fn new(host: &Host, path: PathBuf, file: Arc<dyn File>) -> Self {
        let queues = UploadQueues::new(host, UploadWorkers::new(host, file, path));
        Self { queues: Some(queues), accepted_bytes: 0, reservation: Arc::default(), ended: false }
    }

    pub(super) fn recovered(len: u64) -> Self {
        Self {
            queues: None,
            accepted_bytes: len,
            reservation: Arc::new(Lock::new(UploadReservation::of(len))),
            ended: false,
        }
    }
}

impl Upload {
    pub(super) fn from_locked(
        inner: Arc<Inner>,
        id: UploadId,
        session: Arc<UploadSession>,
        state: OwnedMutexGuard<SessionState>,
    ) -> Self {
        Self { inner, id, session, state }
    }

    pub(super) async fn open(
        inner: Arc<Inner>,
        id: UploadId,
        session: Arc<UploadSession>,
        state: OwnedMutexGuard<SessionState>,
    ) -> Result<Self, UploadError> {
        session.touch();
        let mut upload = Self::from_locked(inner, id, session, state);
        if upload.state.ended {
            return Err(UploadError::Unknown);
        }
        if upload.state.queues.is_none() {
            // Hashing a large file may take longer than the client waits. Its next attempt must not start over.
            let (tasks, (sender, receiver)) = (upload.inner.host.tasks.clone(), oneshot::channel());
            tasks.spawn_for_request("upload resume", async move {
                let resumed = upload.resume().await;
                let _ = sender.send(resumed.map(|()| upload));
            });
            upload = receiver.await.unwrap_or(Err(UploadError::Busy))?;
        }
        upload.flush().await?;
        Ok(upload)
    }

    /// Returns the number of bytes accepted so far.
    pub fn len(&self) -> ByteLen {
        ByteLen(self.state.accepted_bytes)
    }

    pub fn is_empty(&self) -> bool {
        self.state.accepted_bytes == 0
    }

    /// Appends bytes to the upload. Returns as soon as they are queued, which may be before they are written to disk.
    ///
    /// # Errors
    /// Fails on a disk error, or with [`UploadError::Full`] if there is no room. The upload is then deleted.
    pub async fn write(&mut self, mut bytes: Bytes) -> Result<(), UploadError> {
        self.reserve(bytes.len() as u64).await?;
        while !bytes.is_empty() {
            let part = bytes.split_to(bytes.len().min(MAX_CHUNK_BYTES));
            let Some(queues) = &self.state.queues else { return Err(UploadError::Unknown) };
            if let Err(error) = queues.wait_for_room().await {
                return Err(self.fail(error).await);
            }
            let len = part.len() as u64;
            queues.push(part.into());
            self.state.accepted_bytes += len;
        }
        self.session.touch();
        Ok(())
    }

    /// Makes all accepted bytes durable, and returns their number.
    ///
    /// # Errors
    /// Same as [`Upload::write`].
    pub async fn sync(&mut self) -> Result<ByteLen, UploadError> {
        let work = self.flush().await?;
        let synced = self.inner.host.blocking.run(move || work.disk.sync()).await;
        match synced {
            Ok(()) => Ok(self.len()),
            // Fail the whole upload. After a failed sync, the kernel does not try to write the affected data again, so
            // the file may be incomplete.
            Err(error) => Err(self.fail(error).await),
        }
    }

    /// Returns a reader of the bytes that were accepted from offset `from` on. The upload can continue meanwhile.
    ///
    /// # Errors
    /// Same as [`Upload::write`].
    pub async fn reader(&mut self, from: u64) -> Result<UploadReader, UploadError> {
        let disk = self.flush().await?.disk;
        Ok(UploadReader { blocking: self.inner.host.blocking, file: disk.file, offset: from, end: disk.offset })
    }

    /// Commits the upload as the blob `digest`, and returns its length. If that blob is already stored, the upload is
    /// discarded. Runs to completion even if the future is dropped.
    ///
    /// This does not wait for a long check of the stored copy. The upload still replaces that copy if it is damaged.
    ///
    /// # Errors
    /// - [`UploadError::Mismatch`], [`UploadError::Full`] or a disk error: the upload is deleted.
    /// - [`UploadError::Busy`]: the upload is kept.
    pub async fn publish(mut self, digest: &Digest) -> Result<ByteLen, UploadError> {
        let (sender, receiver) = oneshot::channel();
        let (tasks, digest) = (self.inner.host.tasks.clone(), *digest);
        tasks.spawn_for_request("upload publish", async move {
            let (inner, id, mut sender) = (self.inner.clone(), self.id, Some(sender));
            let acknowledge = |len| {
                inner.forget_upload(id);
                let _ = sender.take().map(|sender| sender.send(Ok(len)));
            };
            let outcome = self.commit(&digest, acknowledge).await;
            match sender {
                // The caller may have stopped waiting.
                Some(sender) => drop(sender.send(outcome)),
                // No request can come back for an upload that was kept.
                None => self.remove().await,
            }
        });
        receiver.await.unwrap_or(Err(UploadError::Unknown))
    }

    async fn commit(&mut self, digest: &Digest, acknowledge: impl FnOnce(ByteLen)) -> Result<ByteLen, UploadError> {
        let work = self.flush().await?;
        let outcome =
            super::commit::commit(&self.inner, work, *digest, self.state.reservation.clone(), acknowledge).await;
        match &outcome {
            Ok(_) => {
                self.state.ended = true;
                self.state.queues = None;
                self.inner.forget_upload(self.id);
            }
            Err(UploadError::Busy) => {}
            Err(_) => self.remove().await,
        }
        outcome
    }

    /// Deletes the upload.
    pub async fn cancel(mut self) {
        self.remove().await;
    }

    pub(super) async fn remove(&mut self) {
        if std::mem::replace(&mut self.state.ended, true) {
            return;
        }
        if let Some(queues) = self.state.queues.take() {
            // There is no need to wait for a running write. It can safely finish after the file has been deleted.
            queues.close();
        }
        self.inner.forget_upload(self.id);
        let (inner, id, reservation) = (self.inner.clone(), self.id, self.state.reservation.clone());
        self.inner.host.blocking.run(move || inner.remove_upload(&inner.layout.upload(id).data, &reservation)).await;
    }

    async fn fail(&mut self, error: StorageError) -> UploadError {
        self.remove().await;
        let error = UploadError::from(error);
        if !matches!(error, UploadError::Full) {
            tracing::warn!(%error, "an upload failed");
        }
        error
    }

    /// Waits until all queued bytes are written and hashed. The upload can continue afterwards.
    ///
    /// Returns the progress so far, as copies of two workers: the one that writes the file and the one that computes
    /// the hash.
    async fn flush(&mut self) -> Result<UploadWorkers, UploadError> {
        let Some(old) = &self.state.queues else { return Err(UploadError::Unknown) };
        match old.finish().await {
            Ok(work) => {
                // `finish` has taken the workers out of the old queues. Put them into new queues without an await in
                // between, so that a cancellation cannot lose them.
                self.state.accepted_bytes = work.disk.offset;
                self.state.queues = Some(UploadQueues::new(&self.inner.host, work.clone()));
                Ok(work)
            }
            Err(error) => Err(self.fail(error).await),
        }
    }

    async fn resume(&mut self) -> Result<(), UploadError> {
        let (inner, id) = (self.inner.clone(), self.id);
        let taken = self.inner.host.blocking.run(move || {
            let path = inner.layout.upload(id).data;
            let locked = || io::Error::other("its key is not available");
            let file = inner.open_to_append(&path).and_then(|file| file.ok_or_else(locked));
            let file = file.map_err(io_error("open", &path))?;
            UploadWorkers::resume(&inner.host, file, &path)
        });
        match taken.await {
            Ok(work) => {
                self.state.queues = Some(UploadQueues::new(&self.inner.host, work));
                Ok(())
            }
            Err(error) => Err(self.fail(error).await),
        }
    }

    async fn reserve(&mut self, more: u64) -> Result<(), UploadError> {
        let (taken, reservation) = (self.state.accepted_bytes, self.state.reservation.clone());
        let wanted = taken.saturating_add(more);
        if wanted <= reservation.lock().reserved {
            return Ok(());
        }
        let (store, began) = (BlobStore(self.inner.clone()), Instant::now());
        loop {
            let room = reservation.clone();
            match store.with_room(move |inner, victims| inner.reserve_for_upload(&room, taken, wanted, victims)).await {
                Ok(()) => return Ok(()),
                Err(UploadError::Full) if store.wait_for_room(began).await => self.session.touch(),
                Err(error) => {
                    self.remove().await;
                    return Err(error);
                }
            }
        }
    }
}

impl Drop for Upload {
    fn drop(&mut self) {
        self.session.touch();
    }
}
