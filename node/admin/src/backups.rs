//! What a backup is made of: the state of one moment as a file, which whoever makes the backup reads part by part, the blobs
//! that it names, and the keys that open what is sealed in it.
//!
//! Invariant: a state that nobody reads is let go. What it takes is of the disk, and bounded by a few.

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

/// Of one answer, which is in memory three times as it is made.
const PART_BYTES: u64 = 2 << 20;
/// States that are read at once, each as long on the disk as a snapshot.
const LENT_MOST: usize = 4;
/// After which one that is not read is let go.
const IDLE: Duration = Duration::from_secs(600);
/// A guess: a state that changes so much is written more quickly later.
const CALMS_DOWN: Duration = Duration::from_secs(60);

pub struct Backups {
    host: Host,
    view: Published<View>,
    consensus: Arc<Consensus>,
    transfer: Arc<Transfer>,
    keyring: Arc<Keyring>,
    audit: Arc<Audit>,
    /// One state is written at a time.
    making: Semaphore,
    lent: Mutex<BTreeMap<String, Lent>>,
}

struct Lent {
    file: Arc<dyn File>,
    read_at: Instant,
}

/// A state that waits to be read.
pub struct NewBackup {
    pub id: String,
    pub len: ByteLen,
    pub applied: LogIndex,
    pub meta: Meta,
    /// Under the passphrase; [`flotilla_storage::ExportedKeys::open_wrapped`] opens them.
    pub keys: Option<Vec<u8>>,
}

/// What the cluster has of a blob.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum BackupBlob {
    /// `len` is that of the whole blob; the part ends with it, or is as long as parts are.
    Held { len: ByteLen, part: Vec<u8> },
    /// No node that answers has it.
    Absent,
    /// It was there, and neither that copy nor another could be read.
    Unreadable,
    /// No repository has it any more.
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

    /// Takes the state as it is now; changes go on meanwhile.
    ///
    /// # Errors
    /// `NotNow` while others do the same, or without room on the disk; `Unavailable` while too much changes at once.
    pub async fn create(
        self: &Arc<Self>,
        permit: Permit<'_>,
        passphrase: Option<Secret>,
    ) -> Result<NewBackup, ServiceError> {
        let not_now = |why: &str| ServiceError::NotNow(why.to_owned());
        let making = self.making.try_acquire();
        let _making = making.map_err(|_| not_now("this node writes its state for another backup; try again"))?;
        if self.lent().len() >= LENT_MOST {
            return Err(not_now(
                "four backups are being read on this node; one that nobody reads ends after ten minutes",
            ));
        }
        // All that was acknowledged before. Without a majority what is here has to do.
        let _ = self.consensus.read_barrier().await;
        let keys = self.keyring.export();
        let exported = self.consensus.export().await.map_err(not_exported)?;
        // What is sealed in the state may be under a key that came, or went, while it was written.
        if passphrase.is_some() && self.keyring.export() != keys {
            return Err(not_now("the cluster's key is being changed; try again"));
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

    /// The bytes of the state from `first_byte` on, as many as parts have; none behind the end.
    ///
    /// # Errors
    /// `Invalid` for a backup that this node does not know, or not any more.
    pub async fn read(&self, _: Permit<'_>, id: &str, first_byte: u64) -> Result<Vec<u8>, ServiceError> {
        let file = {
            let mut lent = self.lent();
            let why = "is not being made on this node; one that is not read for ten minutes is begun anew";
            let unknown = || ServiceError::Invalid { member: "backupId", why: why.to_owned() };
            let held = lent.get_mut(id).ok_or_else(unknown)?;
            held.read_at = Instant::now();
            held.file.clone()
        };
        let read = self.host.blocking.run(move || read_part(&*file, first_byte)).await;
        Ok(read.map_err(|source| StoreError::Io { operation: "read the state of a backup", source })?)
    }

    /// The bytes of a blob from `first_byte` on, from whichever node has it. No upstream is asked, and a blob that is here
    /// does not count as used.
    ///
    /// # Errors
    /// `Transfer` when it cannot be read now.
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
                let text = "this node has no room for blobs that others hold; make the backup through another one";
                Err(ServiceError::NotNow(text.into()))
            }
            Err(TransferError::Nowhere(_)) => Ok(BackupBlob::Absent),
            Err(error) => unreadable(digest, error),
        }
    }

    /// Once nobody has read it for [`IDLE`], or the node stops.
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

    /// `None`: for too long nobody has.
    fn is_read_until(&self, id: &str) -> Option<Instant> {
        let until = self.lent().get(id)?.read_at + IDLE;
        (until > Instant::now()).then_some(until)
    }

    /// Whole after a panic: each holder makes one change.
    fn lent(&self) -> MutexGuard<'_, BTreeMap<String, Lent>> {
        self.lent.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn read_part(file: &dyn File, first_byte: u64) -> io::Result<Vec<u8>> {
    let left = file.len()?.saturating_sub(first_byte).min(PART_BYTES);
    // At most `PART_BYTES`, which a `usize` holds.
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

/// Answers so that the backup goes on with its other blobs, unless the trouble is this node's and would hit them as well.
fn unreadable(digest: &Digest, error: TransferError) -> Result<BackupBlob, ServiceError> {
    if matches!(error, TransferError::Busy | TransferError::Stopping) || error.is_disk_full() {
        return Err(ServiceError::Transfer(error));
    }
    tracing::warn!(%digest, error = causes(&error), "a blob could not be read for a backup");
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
