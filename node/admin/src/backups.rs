//! Serves the three parts of a backup:
//! - a point-in-time export of the state, which the client reads in pieces;
//! - the blobs that the state references;
//! - the keys that decrypt the state's secrets.
//!
//! Invariant: an export that is no longer being read is deleted. Exports take disk space rather than memory, and only a
//! few exist at a time. A client may fail without a word, so a new export takes the place of the stalest one.

pub(crate) mod agreement;
mod bucket_faults;
mod history;
pub(crate) mod scheduled;

use std::{
    collections::BTreeMap,
    io,
    sync::{Arc, OnceLock},
    time::Duration,
};

use flotilla_base::{
    ByteLen, ByteRange, LogIndex, NodeId, Secret, Timestamp, causes,
    store::{PAGE_ROWS, StoreError},
};
use flotilla_consensus::{Consensus, ExportedState, LogSummary, SnapshotError};
use flotilla_oci::Digest;
use flotilla_peer::Peers;
use flotilla_runtime::{ByteStream, File, Host, Published, TtlCache};
use flotilla_service::{ACCESS_KEY_PURPOSE, Audit, Parts, Permit, ServiceError};
use flotilla_state::{Meta, Protection, View};
use flotilla_storage::{Evictable, Keyring};
use flotilla_transfer::{Blob, BlobRequest, EvictionPolicy, Reader, Transfer, TransferError};
use flotilla_upstream::Priority;
use parking_lot::Mutex;
use tokio::{
    sync::Semaphore,
    time::{Instant, sleep_until, timeout},
};

use self::{agreement::SettingsReader, bucket_faults::BucketFaults, scheduled::BackupLister};

/// Maximum payload of one response. It is small because building the response holds three copies of the payload in
/// memory.
const PART_BYTES: u64 = 2 << 20;
/// Maximum number of exports that can be open at once. Each takes as much disk space as a snapshot.
const MAX_OPEN_EXPORTS: usize = 4;
/// An export that has not been read for this long is deleted.
const IDLE_TIMEOUT: Duration = Duration::from_secs(600);
/// How long an export waits for the end of another.
const SLOT_TIMEOUT: Duration = Duration::from_secs(10);

/// Exports the state, the keys and the blobs for `flotilla backup`.
pub struct Backups {
    node: NodeId,
    host: Host,
    view: Published<View>,
    consensus: Arc<Consensus>,
    transfer: Arc<Transfer>,
    keyring: Arc<Keyring>,
    audit: Arc<Audit>,
    peers: Peers,
    lister: OnceLock<BackupLister>,
    settings: OnceLock<SettingsReader>,
    /// The last verdict on the destination, by the time of the backup that it should hold.
    verdict: TtlCache<Timestamp, Option<String>>,
    /// Tells which cached blobs have no upstream any more.
    eviction: EvictionPolicy,
    bucket_faults: BucketFaults,
    /// Allows only one export to be written at a time.
    export_slot: Semaphore,
    exports: Mutex<BTreeMap<String, OpenExport>>,
}

struct OpenExport {
    file: Arc<dyn File>,
    read_at: Instant,
    len: ByteLen,
    /// Whether the last part has been read. The export stays open in case that response was lost.
    is_finished: bool,
}

/// A state export that is ready to be read.
pub struct NewBackup {
    pub id: String,
    pub len: ByteLen,
    pub applied: LogIndex,
    pub meta: Meta,
    pub log: LogSummary,
    /// The cluster's keys, encrypted with the passphrase. [`flotilla_storage::ExportedKeys::from_wrapped`] decrypts
    /// them.
    pub keys: Option<Vec<u8>>,
    /// Whether this node could not catch up with a leader before the export.
    pub lacks_majority: bool,
}

/// The result of opening or reading a blob for a backup.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum BackupBlob<T> {
    /// `len` is the length of the entire blob, whichever part of it `content` has.
    Stored { len: ByteLen, content: T },
    /// No reachable node has the blob.
    Absent,
    /// The blob exists, but none of its copies could be read.
    Unreadable,
    /// No repository references the blob any more, and no copy is left.
    Gone,
}

impl Backups {
    pub(crate) fn new(parts: &Parts, audit: &Arc<Audit>) -> Arc<Self> {
        Arc::new(Self {
            node: parts.node.node,
            host: parts.host.clone(),
            view: parts.view.clone(),
            consensus: parts.consensus.clone(),
            transfer: parts.transfer.clone(),
            keyring: parts.keyring.clone(),
            audit: audit.clone(),
            peers: parts.peers.clone(),
            lister: OnceLock::new(),
            settings: OnceLock::new(),
            verdict: TtlCache::new(1),
            eviction: EvictionPolicy::new(parts.view.clone()),
            bucket_faults: BucketFaults::new(),
            export_slot: Semaphore::new(1),
            exports: Mutex::default(),
        })
    }

    /// Exports the current state for a backup. Writes continue during the export.
    ///
    /// # Errors
    /// - `NotNow` if another export is being written, the disk is full, or the cluster's key is being rotated. Also if
    ///   keys are wanted, and the keyring belongs to another cluster.
    /// - `Unavailable` if so much is written during the export that a consistent copy cannot be made.
    pub async fn create(
        self: &Arc<Self>,
        permit: Permit<'_>,
        passphrase: Option<Secret>,
    ) -> Result<NewBackup, ServiceError> {
        let not_now = |why: &str| ServiceError::NotNow(why.to_owned());
        let slot = timeout(SLOT_TIMEOUT, self.export_slot.acquire()).await;
        let _slot = slot.map_err(|_| not_now("this node is exporting its state for another backup; try again"))?;
        if self.exports.lock().len() >= MAX_OPEN_EXPORTS {
            self.close_stalest();
        }
        // Catch up with the leader, so that the backup includes every acknowledged change. That fails if no majority is
        // reachable; the local state is then exported as it is.
        let lacks_majority = self.consensus.read_barrier().await.is_err();
        let keys = self.keyring.export();
        if passphrase.is_some() && !self.does_keyring_fit()? {
            return Err(not_now(
                "this node's keyring opens none of the cluster's access keys: bring back the right one",
            ));
        }
        let exported = loop {
            match self.consensus.export().await {
                Err(error) if is_disk_full(&error) && self.close_stalest() => {}
                exported => break exported.map_err(export_error)?,
            }
        };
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
        self.audit.record_export(permit, if keys.is_some() { "backup/with-keys" } else { "backup" });
        let ExportedState { file, len, applied, meta, log } = exported;
        let id = format!("{:032x}", self.host.entropy.u128());
        self.exports.lock().insert(id.clone(), OpenExport { file, read_at: Instant::now(), len, is_finished: false });
        self.spawn_expiry(id.clone());
        self.bucket_faults.note_new_backup();
        Ok(NewBackup { id, len, applied, meta, log, keys, lacks_majority })
    }

    /// Returns whether the keyring opens one of the access keys, if there are any. A backup with another keyring would
    /// count as good, and push out those that can be restored.
    fn does_keyring_fit(&self) -> Result<bool, StoreError> {
        let (view, mut after) = (self.view.load(), None::<String>);
        loop {
            let page = view.tables().access_keys(after.as_deref(), PAGE_ROWS)?;
            let Some(last) = page.last() else { return Ok(after.is_none()) };
            if page.iter().any(|key| self.keyring.decrypt(ACCESS_KEY_PURPOSE, &key.secret).is_ok()) {
                return Ok(true);
            }
            after = Some(last.id.clone());
        }
    }

    /// Reads one part of an export, starting at `first_byte`. Returns no bytes past the end.
    ///
    /// # Errors
    /// `Invalid` if the backup is unknown to this node or has expired.
    pub async fn read(&self, _: Permit<'_>, id: &str, first_byte: u64) -> Result<Vec<u8>, ServiceError> {
        let file = {
            let mut exports = self.exports.lock();
            let why = "is not in progress on this node; it was idle for ten minutes, or newer backups needed its room";
            let unknown = || ServiceError::Invalid { member: "backupId", why: why.to_owned() };
            let export = exports.get_mut(id).ok_or_else(unknown)?;
            export.read_at = Instant::now();
            export.is_finished = first_byte.saturating_add(PART_BYTES) >= export.len.0;
            export.file.clone()
        };
        let read = self.host.blocking.run(move || read_part(&*file, first_byte)).await;
        Ok(read.map_err(|source| StoreError::Io { operation: "read the state of a backup", source })?)
    }

    /// Reads one part of a blob, starting at `first_byte`. Only the last part is shorter than the part size.
    ///
    /// # Errors
    /// As [`Backups::open_blob`].
    pub async fn read_blob(
        &self,
        permit: Permit<'_>,
        digest: &Digest,
        first_byte: u64,
        encrypts: bool,
    ) -> Result<BackupBlob<Vec<u8>>, ServiceError> {
        let range = ByteRange { start: first_byte, end: first_byte.saturating_add(PART_BYTES) };
        let read = match self.open_blob(permit, digest, encrypts).await? {
            BackupBlob::Stored { content: Blob::Local(reader), .. } => read_blob_part(reader, range).await,
            BackupBlob::Stored { content: Blob::PassThrough { len, body }, .. } => {
                read_passing_part(len, body, range).await
            }
            BackupBlob::Absent => Ok(BackupBlob::Absent),
            BackupBlob::Unreadable => Ok(BackupBlob::Unreadable),
            BackupBlob::Gone => Ok(BackupBlob::Gone),
        };
        match read {
            Ok(part) => Ok(part),
            Err(error) => self.unreadable(digest, error).await,
        }
    }

    /// Opens a blob from any node that has it, or from the bucket. This never contacts an upstream. Reading a local
    /// blob does not count as a use, so it does not delay the blob's eviction.
    ///
    /// # Errors
    /// `NotNow` or `Transfer` if the blob cannot be read at the moment. `Invalid` if it must be stored encrypted, and
    /// the caller does not say that it `encrypts`.
    pub async fn open_blob(
        &self,
        _: Permit<'_>,
        digest: &Digest,
        encrypts: bool,
    ) -> Result<BackupBlob<Blob>, ServiceError> {
        match self.view.load().protection(digest)? {
            Protection::Erased => return Ok(BackupBlob::Gone),
            Protection::Keys(_) if !encrypts => {
                let why = "names an encrypted blob, which this client would store unencrypted; upgrade it".to_owned();
                return Err(ServiceError::Invalid { member: "layerDigest", why });
            }
            _ => {}
        }
        let stored = |blob: Blob| Ok(BackupBlob::Stored { len: blob.len(), content: blob });
        match self.transfer.open_local(digest).await {
            Ok(Some(reader)) => return stored(Blob::Local(reader)),
            Ok(None) => {}
            Err(error) => return self.unreadable(digest, error).await,
        }
        // The backup's state may still need a blob whose images were deleted since.
        let Some(record) = self.view.load().tables().blob(digest)?.filter(|record| !record.condemned) else {
            return Ok(BackupBlob::Gone);
        };
        let wanted = BlobRequest {
            digest: *digest,
            len: record.size,
            origin: None,
            priority: Priority::Authenticated,
            is_for_agent: false,
        };
        match self.transfer.open(&wanted).await {
            Ok(blob) => {
                if record.object().is_some() {
                    self.bucket_faults.note_delivery();
                }
                stored(blob)
            }
            Err(TransferError::NotFound(_)) if !record.is_referenced() => Ok(BackupBlob::Gone),
            Err(TransferError::NotFound(_)) => {
                // A backup excuses an absent cached blob, so a last copy on a silent node must not pass for one.
                let is_last_copy = !record.is_durable() && self.eviction.evictable(&[*digest]) == [false];
                let has_lost_node = self.view.load().cluster.missing().next().is_some();
                let may_exist = is_last_copy && (has_lost_node || !self.transfer.is_missing_everywhere(digest).await);
                Ok(if may_exist { BackupBlob::Unreadable } else { BackupBlob::Absent })
            }
            Err(error) => self.unreadable(digest, error).await,
        }
    }

    /// Converts a read error to `BackupBlob::Unreadable`, so that the backup continues with the other blobs. Returns
    /// the error instead if it concerns this node or the whole bucket, because the other blobs would fail too.
    async fn unreadable<T>(&self, digest: &Digest, error: TransferError) -> Result<BackupBlob<T>, ServiceError> {
        let concerns_all = match &error {
            TransferError::Busy | TransferError::Stopping => true,
            TransferError::Bucket(fault) => self.excuse_object(digest, fault).await.map(|()| false)?,
            error => error.is_disk_full(),
        };
        if concerns_all {
            return Err(ServiceError::Transfer(error));
        }
        tracing::warn!(%digest, error = causes(&error), "failed to read a blob for a backup");
        Ok(BackupBlob::Unreadable)
    }

    /// Deletes an export that was read to its end, or else the one that has been idle longest. Returns `false` if none
    /// is open.
    fn close_stalest(&self) -> bool {
        let mut exports = self.exports.lock();
        let stalest = exports.iter().min_by_key(|(_, export)| (!export.is_finished, export.read_at));
        stalest.map(|(id, _)| id.clone()).and_then(|id| exports.remove(&id)).is_some()
    }

    /// Spawns a task that deletes the export once it has been idle for [`IDLE_TIMEOUT`], or when the node stops.
    fn spawn_expiry(self: &Arc<Self>, id: String) {
        let (backups, drain) = (self.clone(), self.host.tasks.drain());
        self.host.tasks.spawn("backup", async move {
            while let Some(until) = backups.expires_at(&id) {
                tokio::select! {
                    () = sleep_until(until) => {}
                    () = drain.begun() => break,
                }
            }
            backups.exports.lock().remove(&id);
        });
    }

    /// Returns when the export will expire, or `None` if it already has.
    fn expires_at(&self, id: &str) -> Option<Instant> {
        let until = self.exports.lock().get(id)?.read_at + IDLE_TIMEOUT;
        (until > Instant::now()).then_some(until)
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

async fn read_blob_part(reader: Reader, range: ByteRange) -> Result<BackupBlob<Vec<u8>>, TransferError> {
    let (mut reader, mut part) = (reader.range(range), Vec::new());
    while let Some(bytes) = reader.chunk().await {
        part.extend_from_slice(&bytes?);
    }
    Ok(BackupBlob::Stored { len: reader.len(), content: part })
}

/// Reads a part of a blob for which this node has no room. Its stream cannot seek, so the bytes before are skipped.
async fn read_passing_part(
    len: ByteLen,
    mut body: ByteStream,
    range: ByteRange,
) -> Result<BackupBlob<Vec<u8>>, TransferError> {
    let (mut offset, mut part) = (0, Vec::new());
    while offset < range.end
        && let Some(bytes) = body.chunk().await
    {
        let bytes = match bytes.map_err(|error| error.0.downcast::<TransferError>()) {
            Ok(bytes) => bytes,
            Err(Ok(error)) => return Err(*error),
            Err(Err(_)) => return Ok(BackupBlob::Unreadable),
        };
        let within = |position: u64| position.saturating_sub(offset).min(bytes.len() as u64) as usize;
        part.extend_from_slice(&bytes[within(range.start)..within(range.end)]);
        offset += bytes.len() as u64;
    }
    Ok(BackupBlob::Stored { len, content: part })
}

fn is_disk_full(error: &SnapshotError) -> bool {
    let SnapshotError::Io { source, .. } = error else { return false };
    matches!(source.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
}

fn export_error(error: SnapshotError) -> ServiceError {
    match error {
        SnapshotError::Store(StoreError::Io { source, .. }) if source.kind() == io::ErrorKind::InvalidData => {
            ServiceError::NotNow("this node's state is damaged; use another node, or wait until it is rebuilt".into())
        }
        SnapshotError::Store(error) => error.into(),
        error if is_disk_full(&error) => {
            ServiceError::NotNow("this node has no room for another copy of the state".into())
        }
        SnapshotError::Io { operation, source, .. } => StoreError::Io { operation, source }.into(),
        _ => ServiceError::Unexpected("an export of the state"),
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;

    #[tokio::test]
    async fn a_part_is_cut_from_a_stream_that_cannot_seek() {
        for (start, end, part) in [(0, 4, "0123"), (3, 7, "3456"), (8, 20, "89"), (15, 20, "")] {
            let body = Bytes::from("0123456789").into();
            let read = read_passing_part(ByteLen(10), body, ByteRange { start, end }).await.unwrap();
            assert_eq!(read, BackupBlob::Stored { len: ByteLen(10), content: part.into() });
        }
    }
}
