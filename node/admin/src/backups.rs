//! Serves the contents of a backup: a point-in-time export of the state, which the client reads in parts, the blobs
//! that it references, and the keys that decrypt its secrets.
//!
//! Invariant: an export that is no longer being read is deleted. Exports take disk space rather than memory, and only a
//! few exist at a time.

use std::{
    collections::BTreeMap,
    io,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use flotilla_base::{ByteLen, ByteRange, LogIndex, Secret, causes, store::StoreError};
use flotilla_consensus::{Consensus, ExportedState, SnapshotError};
use flotilla_oci::Digest;
use flotilla_runtime::{File, Host, Published};
use flotilla_service::{Audit, Parts, Permit, ServiceError};
use flotilla_state::{Meta, View};
use flotilla_storage::Keyring;
use flotilla_transfer::{Blob, Reader, Transfer, TransferError, Wanted};
use flotilla_upstream::Class;
use tokio::{
    sync::Semaphore,
    time::{Instant, sleep_until},
};

/// Maximum payload of one response. Building the response holds three copies of it in memory.
const PART_BYTES: u64 = 2 << 20;
/// Maximum number of exports that can be open at once. Each takes as much disk space as a snapshot.
const LENT_MOST: usize = 4;
/// An export that has not been read for this long is deleted.
const IDLE: Duration = Duration::from_secs(600);
/// The suggested retry delay when the state changes too quickly to be exported. The value is a guess.
const CALMS_DOWN: Duration = Duration::from_secs(60);

pub struct Backups {
    host: Host,
    view: Published<View>,
    consensus: Arc<Consensus>,
    transfer: Arc<Transfer>,
    keyring: Arc<Keyring>,
    audit: Arc<Audit>,
    /// Allows only one export to be written at a time.
    making: Semaphore,
    lent: Mutex<BTreeMap<String, Lent>>,
}

struct Lent {
    file: Arc<dyn File>,
    read_at: Instant,
}

/// A state export that is ready to be read.
pub struct NewBackup {
    pub id: String,
    pub len: ByteLen,
    pub applied: LogIndex,
    pub meta: Meta,
    /// The cluster's keys, encrypted with the passphrase. [`flotilla_storage::ExportedKeys::open_wrapped`] decrypts
    /// them.
    pub keys: Option<Vec<u8>>,
}

/// The result of reading part of a blob for a backup.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum BackupBlob {
    /// One part of the blob. `len` is the length of the entire blob. Only the last part is shorter than the part size.
    Held { len: ByteLen, part: Vec<u8> },
    /// No reachable node has the blob.
    Absent,
    /// The blob exists, but none of its copies could be read.
    Unreadable,
    /// No repository references the blob any more.
    Gone,
}

impl Backups {
    pub(crate) fn new(parts: &Parts, audit: &Arc<Audit>) -> Arc<Self> {
        Arc::new(Self {
            host: parts.host.clone(),
            view: parts.view.clone(),
            consensus: parts.consensus.clone(),
            transfer: parts.transfer.clone(),
            keyring: parts.keyring.clone(),
            audit: audit.clone(),
            making: Semaphore::new(1),
            lent: Mutex::default(),
        })
    }

    /// Exports the current state. Writes continue during the export.
    ///
    /// # Errors
    /// `NotNow` if other backups are in progress or the disk is full. `Unavailable` if the state changes too quickly.
    pub async fn create(
        self: &Arc<Self>,
        permit: Permit<'_>,
        passphrase: Option<Secret>,
    ) -> Result<NewBackup, ServiceError> {
        let not_now = |why: &str| ServiceError::NotNow(why.to_owned());
        let making = self.making.try_acquire();
        let _making = making.map_err(|_| not_now("this node is exporting its state for another backup; try again"))?;
        if self.lent().len() >= LENT_MOST {
            return Err(not_now(
                "four backups are already being read from this node; an idle one expires after ten minutes",
            ));
        }
        // Catch up, so that the backup includes every acknowledged change. Without a majority, export the local state
        // as it is.
        let _ = self.consensus.read_barrier().await;
        let keys = self.keyring.export();
        let exported = self.consensus.export().await.map_err(not_exported)?;
        // If the keyring changed during the export, the exported keys may not decrypt all secrets in the state.
        if passphrase.is_some() && self.keyring.export() != keys {
            return Err(not_now("the cluster key is being rotated; try again"));
        }
        let keys = match passphrase {
            Some(passphrase) => {
                let host = self.host.clone();
                Some(self.host.blocking.run(move || keys.wrap(&host, &passphrase)).await)
            }
            None => None,
        };
        self.audit.took(permit, if keys.is_some() { "backup/with-keys" } else { "backup" });
        let ExportedState { file, len, applied, meta } = exported;
        let id = format!("{:032x}", self.host.entropy.u128());
        self.lent().insert(id.clone(), Lent { file, read_at: Instant::now() });
        self.let_go_of(id.clone());
        Ok(NewBackup { id, len, applied, meta, keys })
    }

    /// Reads one part of an export, starting at `first_byte`. Returns no bytes past the end.
    ///
    /// # Errors
    /// `Invalid` if the backup is unknown to this node or has expired.
    pub async fn read(&self, _: Permit<'_>, id: &str, first_byte: u64) -> Result<Vec<u8>, ServiceError> {
        let file = {
            let mut lent = self.lent();
            let why = "is not in progress on this node; a backup that is not read for ten minutes must be restarted";
            let unknown = || ServiceError::Invalid { member: "backupId", why: why.to_owned() };
            let held = lent.get_mut(id).ok_or_else(unknown)?;
            held.read_at = Instant::now();
            held.file.clone()
        };
        let read = self.host.blocking.run(move || read_part(&*file, first_byte)).await;
        Ok(read.map_err(|source| StoreError::Io { operation: "read the state of a backup", source })?)
    }

    /// Reads one part of a blob, starting at `first_byte`, from any node that has it. This never contacts an upstream,
    /// and does not mark a local blob as used.
    ///
    /// # Errors
    /// `Transfer` if the blob cannot be read at the moment.
    pub async fn read_blob(&self, _: Permit<'_>, digest: &Digest, first_byte: u64) -> Result<BackupBlob, ServiceError> {
        let range = ByteRange { start: first_byte, end: first_byte.saturating_add(PART_BYTES) };
        match self.transfer.held(digest).await {
            Ok(Some(reader)) => return read_blob_part(reader, range).await,
            Ok(None) => {}
            Err(error) => return unreadable(digest, error),
        }
        let Some(record) = self.view.load().tables().blob(digest)?.filter(|record| record.is_held()) else {
            return Ok(BackupBlob::Gone);
        };
        let wanted = Wanted { digest: *digest, len: record.size, origin: None, class: Class::Authenticated };
        match self.transfer.open(&wanted).await {
            Ok(Blob::Local(reader)) => read_blob_part(reader, range).await,
            Ok(Blob::Through { .. }) => {
                let text = "this node has no room to copy blobs from other nodes; run the backup through another node";
                Err(ServiceError::NotNow(text.into()))
            }
            Err(TransferError::Nowhere(_)) => Ok(BackupBlob::Absent),
            Err(error) => unreadable(digest, error),
        }
    }

    /// Spawns a task that deletes the export once it has been idle for [`IDLE_TIMEOUT`], or when the node stops.
    fn let_go_of(self: &Arc<Self>, id: String) {
        let (backups, drain) = (self.clone(), self.host.tasks.drain());
        self.host.tasks.spawn("backup", async move {
            while let Some(until) = backups.is_read_until(&id) {
                tokio::select! {
                    () = sleep_until(until) => {}
                    () = drain.begun() => break,
                }
            }
            backups.lent().remove(&id);
        });
    }

    /// Returns when the export will expire, or `None` if it already has.
    fn is_read_until(&self, id: &str) -> Option<Instant> {
        let until = self.lent().get(id)?.read_at + IDLE;
        (until > Instant::now()).then_some(until)
    }

    /// Locks the open exports, ignoring poisoning: each critical section makes a single change.
    fn lent(&self) -> MutexGuard<'_, BTreeMap<String, Lent>> {
        self.lent.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn read_part(file: &dyn File, first_byte: u64) -> io::Result<Vec<u8>> {
    let left = file.len()?.saturating_sub(first_byte).min(PART_BYTES);
    // `left` is at most `PART_BYTES`, so it fits in a `usize`.
    let mut part = vec![0; usize::try_from(left).unwrap_or(0)];
    let mut filled = 0;
    while let Some(rest) = part.get_mut(filled..).filter(|rest| !rest.is_empty()) {
        match file.read_at(first_byte + filled as u64, rest)? {
            0 => return Err(io::ErrorKind::UnexpectedEof.into()),
            read => filled += read,
        }
    }
    Ok(part)
}

async fn read_blob_part(reader: Reader, range: ByteRange) -> Result<BackupBlob, ServiceError> {
    let (mut reader, mut part) = (reader.range(range), Vec::new());
    while let Some(bytes) = reader.chunk().await {
        match bytes {
            Ok(bytes) => part.extend_from_slice(&bytes),
            Err(error) => return unreadable(reader.digest(), error),
        }
    }
    Ok(BackupBlob::Held { len: reader.len(), part })
}

/// Reports the blob as unreadable, so that the backup continues with the other blobs. Fails instead if the problem lies
/// with this node and would affect those too.
fn unreadable(digest: &Digest, error: TransferError) -> Result<BackupBlob, ServiceError> {
    if matches!(error, TransferError::Busy | TransferError::Stopping) || error.is_disk_full() {
        return Err(ServiceError::Transfer(error));
    }
    tracing::warn!(%digest, error = causes(&error), "failed to read a blob for a backup");
    Ok(BackupBlob::Unreadable)
}

fn not_exported(error: SnapshotError) -> ServiceError {
    match error {
        SnapshotError::Store(StoreError::FrozenTooLong) => ServiceError::Unavailable { retry_after: CALMS_DOWN },
        SnapshotError::Store(error) => error.into(),
        SnapshotError::Io { source, .. }
            if matches!(source.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded) =>
        {
            ServiceError::NotNow("this node has no room for another copy of the state".into())
        }
        SnapshotError::Io { operation, source, .. } => StoreError::Io { operation, source }.into(),
        _ => ServiceError::Unexpected("an export of the state"),
    }
}
