//! An upload session, and the handle that gives one request exclusive access to it.

use std::{
    path::PathBuf,
    sync::{Arc, Mutex as Lock, PoisonError},
};

use bytes::Bytes;
use flotilla_base::ByteLen;
use flotilla_oci::Digest;
use flotilla_runtime::{File, Host};
use tokio::{
    sync::{Mutex, OwnedMutexGuard, oneshot},
    time::Instant,
};

use super::{
    super::{StorageError, lane::PART_BYTES, layout::io_error, store::Inner},
    UploadError, UploadId,
    room::Room,
    work::{Lanes, UploadWork},
};

pub(super) struct Session {
    pub(super) state: Arc<Mutex<State>>,
    touched: Lock<Instant>,
}

pub(super) struct State {
    /// The write and hash queues. `None` for a session from an earlier process that has not been resumed yet.
    lanes: Option<Lanes>,
    /// Bytes accepted, including those that are still queued.
    taken: u64,
    /// The space reserved for this upload.
    room: Arc<Lock<Room>>,
    /// Whether the upload is over: its file was deleted or became a blob.
    ended: bool,
}

/// One request's exclusive access to an upload. Bytes that were accepted are written even if this is dropped.
pub struct Upload {
    inner: Arc<Inner>,
    id: UploadId,
    session: Arc<Session>,
    state: OwnedMutexGuard<State>,
}

impl Session {
    pub(super) fn new(state: State) -> Self {
        Self { state: Arc::new(Mutex::new(state)), touched: Lock::new(Instant::now()) }
    }

    pub(super) fn touched(&self) -> Instant {
        *self.touched.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn touch(&self) {
        *self.touched.lock().unwrap_or_else(PoisonError::into_inner) = Instant::now();
    }
}

impl State {
    pub(super) fn begun(host: &Host, path: PathBuf, file: Arc<dyn File>) -> Self {
        let lanes = Lanes::new(host, UploadWork::new(host, file, path));
        Self { lanes: Some(lanes), taken: 0, room: Arc::default(), ended: false }
    }

    pub(super) fn left(len: u64) -> Self {
        Self { lanes: None, taken: len, room: Arc::new(Lock::new(Room::of(len))), ended: false }
    }
}

impl Upload {
    pub(super) fn held(inner: Arc<Inner>, id: UploadId, session: Arc<Session>, state: OwnedMutexGuard<State>) -> Self {
        Self { inner, id, session, state }
    }

    pub(super) async fn open(
        inner: Arc<Inner>,
        id: UploadId,
        session: Arc<Session>,
        state: OwnedMutexGuard<State>,
    ) -> Result<Self, UploadError> {
        session.touch();
        let mut upload = Self::held(inner, id, session, state);
        if upload.state.ended {
            return Err(UploadError::Unknown);
        }
        if upload.state.lanes.is_none() {
            upload.take_up().await?;
        }
        upload.settle().await?;
        Ok(upload)
    }

    /// Returns the number of bytes accepted so far.
    pub fn len(&self) -> ByteLen {
        ByteLen(self.state.taken)
    }

    pub fn is_empty(&self) -> bool {
        self.state.taken == 0
    }

    /// Appends bytes, waiting only until they fit into the bounded queues.
    ///
    /// # Errors
    /// [`UploadError::Full`] or a disk error. The upload is then deleted.
    pub async fn write(&mut self, mut bytes: Bytes) -> Result<(), UploadError> {
        self.take_room(bytes.len() as u64).await?;
        while !bytes.is_empty() {
            let part = bytes.split_to(bytes.len().min(PART_BYTES));
            let Some(lanes) = &self.state.lanes else { return Err(UploadError::Unknown) };
            if let Err(error) = lanes.room().await {
                return Err(self.fail(error).await);
            }
            let len = part.len() as u64;
            lanes.push(part.into());
            self.state.taken += len;
        }
        self.session.touch();
        Ok(())
    }

    /// Makes all accepted bytes durable, and returns their number.
    ///
    /// # Errors
    /// Same as [`Upload::write`].
    pub async fn sync(&mut self) -> Result<ByteLen, UploadError> {
        let work = self.settle().await?;
        let synced = self.inner.host.blocking.run(move || work.disk.sync()).await;
        match synced {
            Ok(()) => Ok(self.len()),
            // After a failed sync the kernel does not write those pages again, so the upload cannot be trusted.
            Err(error) => Err(self.fail(error).await),
        }
    }

    /// Commits the upload as the blob `digest`, and returns its length. If that blob is already stored, the upload is
    /// discarded. Runs to completion even if the future is dropped.
    ///
    /// # Errors
    /// - [`UploadError::Mismatch`], [`UploadError::Full`] or a disk error: the upload is deleted.
    /// - [`UploadError::Busy`]: the upload is kept.
    pub async fn publish(mut self, digest: &Digest) -> Result<ByteLen, UploadError> {
        let (tell, told) = oneshot::channel();
        let (tasks, digest) = (self.inner.host.tasks.clone(), *digest);
        tasks.spawn("upload publish", async move {
            // The caller may have stopped waiting.
            let _ = tell.send(self.seal(&digest).await);
        });
        told.await.unwrap_or(Err(UploadError::Unknown))
    }

    async fn seal(&mut self, digest: &Digest) -> Result<ByteLen, UploadError> {
        let work = self.settle().await?;
        let outcome = super::seal::seal(&self.inner, self.id, work, *digest, self.state.room.clone()).await;
        match &outcome {
            Ok(_) => {
                self.state.ended = true;
                self.state.lanes = None;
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
        if let Some(lanes) = self.state.lanes.take() {
            // A write that is still in flight goes to an unlinked file, which is harmless.
            lanes.close();
        }
        self.inner.forget_upload(self.id);
        let (inner, path, room) = (self.inner.clone(), self.inner.upload_path(self.id), self.state.room.clone());
        self.inner.host.blocking.run(move || inner.remove_upload(&path, &room)).await;
    }

    async fn fail(&mut self, error: StorageError) -> UploadError {
        self.remove().await;
        let error = UploadError::from(error);
        if !matches!(error, UploadError::Full) {
            tracing::warn!(%error, "an upload failed");
        }
        error
    }

    /// Waits until all queued bytes are written and hashed, and returns a copy of the workers' state.
    async fn settle(&mut self) -> Result<UploadWork, UploadError> {
        let Some(old) = &self.state.lanes else { return Err(UploadError::Unknown) };
        match old.finish().await {
            Ok(work) => {
                // There is no await between taking the workers out and putting them into new queues, so cancellation
                // cannot lose them.
                self.state.taken = work.disk.offset;
                self.state.lanes = Some(Lanes::new(&self.inner.host, work.clone()));
                Ok(work)
            }
            Err(error) => Err(self.fail(error).await),
        }
    }

    async fn take_up(&mut self) -> Result<(), UploadError> {
        let (inner, path) = (self.inner.clone(), self.inner.upload_path(self.id));
        let taken = self.inner.host.blocking.run(move || {
            let file = inner.host.disk.open(&path).map_err(io_error("open", &path))?;
            UploadWork::take_up(&inner.host, file, &path)
        });
        match taken.await {
            Ok(work) => {
                self.state.lanes = Some(Lanes::new(&self.inner.host, work));
                Ok(())
            }
            Err(error) => Err(self.fail(error).await),
        }
    }

    async fn take_room(&mut self, more: u64) -> Result<(), UploadError> {
        let (taken, room) = (self.state.taken, self.state.room.clone());
        let wanted = taken.saturating_add(more);
        if wanted <= Room::lock(&room).promised {
            return Ok(());
        }
        let inner = self.inner.clone();
        let got = self.inner.host.blocking.run(move || inner.promise_upload(&room, taken, wanted)).await;
        if got.is_err() {
            self.remove().await;
        }
        got
    }
}

impl Drop for Upload {
    fn drop(&mut self) {
        self.session.touch();
    }
}
