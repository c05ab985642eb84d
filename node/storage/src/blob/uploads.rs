//! Stores blobs that clients upload. Each upload is a session. Its bytes stay in a file in `uploads/` until the client
//! finishes the upload by sending the digest.
//!
//! A session belongs to this node and survives a restart. When the client continues, the file is hashed again.
//!
//! Bytes are durable once [`Upload::sync`] has returned. Bytes written after the last sync may be corrupted by a power
//! loss. The digest check at the end of the upload detects that.
//!
//! Disk space is reserved in steps as the upload grows, and cached blobs are evicted if necessary. If the disk is full,
//! the upload is refused.

mod commit;
mod reservation;
mod session;
mod sweep;
mod workers;

use std::{collections::BTreeMap, fmt, str::FromStr, sync::Arc, time::Duration};

use flotilla_base::Timestamp;
use flotilla_registry::kms::PublicKey;
use flotilla_runtime::Stat;
use session::{SessionState, UploadSession};
pub use session::{Upload, UploadReader};
use tokio::time::Instant;

use super::{BlobStore, StorageError, eviction::confirmation::Unconfirmed, layout::io_error, store::Inner};

/// Maximum number of concurrent upload sessions. Each may hold an open file, 2 MiB of queued bytes, and its piece
/// hashes.
const MAX_SESSIONS: usize = 1_000;
/// How long a request waits for another request to release the same session. The other request may have been
/// interrupted and still be finishing.
const SESSION_LOCK_TIMEOUT: Duration = Duration::from_secs(10);

/// An error from an upload session.
#[derive(Clone, Debug, thiserror::Error)]
pub enum UploadError {
    /// The upload never existed, or it was finished, cancelled or expired.
    #[error("there is no such upload")]
    Unknown,
    /// Another request is using this upload, or writing the same blob.
    #[error("another request is using the upload")]
    Busy,
    #[error("too many uploads at once")]
    TooMany,
    /// There is no space for the upload. It has been deleted.
    #[error("no room for the upload")]
    Full,
    /// The bytes do not match the digest. The upload has been deleted.
    #[error("the bytes do not match the digest")]
    Mismatch,
    #[error(transparent)]
    Storage(StorageError),
}

impl From<StorageError> for UploadError {
    fn from(error: StorageError) -> Self {
        match error {
            StorageError::Full { .. } => Self::Full,
            error if error.is_disk_full() => Self::Full,
            StorageError::Busy { .. } => Self::Busy,
            error => Self::Storage(error),
        }
    }
}

/// Identifies an upload session on its node, and names the session's file.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct UploadId(pub u128);

impl fmt::Display for UploadId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:032x}", self.0)
    }
}

/// The error for text that is not a valid [`UploadId`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("invalid upload id")]
pub struct BadUploadId;

impl FromStr for UploadId {
    type Err = BadUploadId;

    fn from_str(text: &str) -> Result<Self, BadUploadId> {
        let plain = text.len() == 32 && text.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'));
        plain.then(|| u128::from_str_radix(text, 16).ok()).flatten().map(Self).ok_or(BadUploadId)
    }
}

#[derive(Default)]
pub(super) struct Uploads {
    sessions: BTreeMap<UploadId, Arc<UploadSession>>,
    /// Whether the task that removes abandoned uploads is running.
    is_sweeper_running: bool,
}

impl Uploads {
    /// Restores the sessions of an earlier process, given the id and length of each upload file.
    pub(super) fn load(found: Vec<(UploadId, Stat)>, now: Timestamp) -> Self {
        let sessions = found.into_iter().map(|(id, stat)| {
            // Idle time counts across restarts, or a node that restarts often would keep abandoned uploads for ever.
            let idle = if stat.modified.0 == 0 { Duration::ZERO } else { now.since(stat.modified) };
            (id, Arc::new(UploadSession::new(SessionState::recovered(stat.len_bytes)).idle_for(idle)))
        });
        Self { sessions: sessions.collect(), is_sweeper_running: false }
    }
}

impl BlobStore {
    /// Starts an upload of unknown length. It is encrypted for `recipients`, if there are any.
    ///
    /// # Errors
    /// - [`UploadError::TooMany`] if too many uploads are open.
    /// - [`UploadError::Full`] if there is no room, even after eviction.
    /// - A disk error if the upload's file cannot be created.
    pub async fn start_upload(&self, recipients: Vec<PublicKey>) -> Result<UploadId, UploadError> {
        if self.0.uploads().sessions.len() >= MAX_SESSIONS {
            return Err(UploadError::TooMany);
        }
        let id = UploadId(self.0.host.entropy.u128());
        let create = self.0.clone().run_on_disk(move |inner| inner.create_upload(id, &recipients));
        let session = self.unless_hung(create).await??;
        self.0.uploads().sessions.insert(id, Arc::new(session));
        self.sweep_uploads();
        Ok(id)
    }

    /// Locks an upload for one request, and waits until the bytes of earlier requests are written.
    ///
    /// # Errors
    /// - [`UploadError::Unknown`] if there is no such upload.
    /// - [`UploadError::Busy`] if another request keeps it locked for too long.
    /// - The error of an earlier write, if one failed.
    pub async fn upload(&self, id: UploadId) -> Result<Upload, UploadError> {
        let session = self.0.uploads().sessions.get(&id).cloned().ok_or(UploadError::Unknown)?;
        let locked = tokio::time::timeout(SESSION_LOCK_TIMEOUT, session.state.clone().lock_owned()).await;
        let state = locked.map_err(|_| UploadError::Busy)?;
        Upload::open(self.0.clone(), id, session, state).await
    }
}

impl Inner {
    fn create_upload(&self, id: UploadId, recipients: &[PublicKey]) -> Result<UploadSession, UploadError> {
        // If the store is full, try to free some space first. The upload's size is not known yet, so ask for just one
        // byte.
        drop(self.make_room(None, 1, true, &mut Unconfirmed::new())?);
        let path = self.layout.upload(id).encrypted(!recipients.is_empty()).data;
        let folder = self.layout.uploads();
        let file = self.create_data(&path, recipients).map_err(io_error("create", &path))?;
        self.host.disk.sync_dir(&folder).map_err(io_error("sync", &folder))?;
        Ok(UploadSession::new(SessionState::new(&self.host, path, file)))
    }

    /// Removes a session from the table. The caller is responsible for its file.
    fn forget_upload(&self, id: UploadId) {
        self.uploads().sessions.remove(&id);
    }

    fn upload_last_active(&self, id: UploadId) -> Option<Instant> {
        self.uploads().sessions.get(&id).map(|session| session.last_active())
    }
}
