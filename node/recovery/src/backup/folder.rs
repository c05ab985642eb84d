//! The folder that holds the backups of one cluster:
//!
//! ```text
//! backup.json              the list of backups, in the order in which they were made; written last
//! 000000012345/state       all rows at that log index, in checksummed frames
//! 000000012345/keys        the cluster's keys, if a passphrase was given to encrypt them
//! 000000012345-2/          another backup at the same log index
//! blobs/sha256/ab/ab12…    blobs by digest, shared by all backups
//! blobs/sha256/ab/ab12….TAG.enc   encrypted blobs (see `encrypted`)
//! ```
//!
//! Invariant: every backup listed in `backup.json`, and every file below `blobs`, is complete and durable. A crash can
//! leave only the temporary file `unfinished`, or unlisted files. Reading never writes, so the folder may be mounted
//! read-only.

use std::{
    ffi::OsStr,
    fs::{self, File, TryLockError},
    io,
    path::{Path, PathBuf},
    sync::Arc,
};

use flotilla_base::{ByteLen, Timestamp};
use flotilla_oci::{Algorithm, Digest};
use flotilla_runtime::{Disk, Entropy, File as _, Host, write_file, write_private_file};
use flotilla_storage::EncryptedFile;
use serde::{Deserialize, Serialize};

use super::{
    BackupError,
    arguments::BlobChoice,
    encrypted::{self, HashedFile, StoredForm},
    order::{self, EntryName},
};

const INDEX: &str = "backup.json";
const UNFINISHED: &str = "unfinished";
/// The format of a folder in which each backup's subfolder is named after its log index alone.
const FIRST_FORMAT: u32 = 1;
/// The format that also has numbered subfolders. It is written only while there is one, because releases up to 0.2.0
/// refuse it.
const FORMAT: u32 = 2;
/// Number of bytes after which a new file starts another write-back.
const WRITE_BACK_BYTES: u64 = 8 << 20;

pub(super) struct BackupFolder {
    path: PathBuf,
    index: Index,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Index {
    format: u32,
    cluster_id: String,
    account_id: String,
    backups: Vec<BackupEntry>,
}

/// One backup's entry in `backup.json`.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct BackupEntry {
    /// The index of the last log entry that the backup's state includes.
    pub(super) log_index: u64,
    /// Tells backups at the same log index apart. The first has no number, and the second has 2.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) number: Option<u32>,
    #[serde(default)]
    pub(super) cluster_epoch: Option<u64>,
    /// The time of the backup's state, in milliseconds since the Unix epoch.
    pub(super) taken_at_ms: Timestamp,
    pub(super) state_in_bytes: u64,
    pub(super) blobs: BlobChoice,
    pub(super) has_keys: bool,
}

impl BackupEntry {
    pub(super) fn number(&self) -> u32 {
        self.number.unwrap_or(1)
    }
}

/// A backup folder that is locked for writing.
pub(super) struct BackupWriter {
    pub(super) folder: BackupFolder,
    disk: Arc<dyn Disk>,
    _lock: File,
}

/// A temporary file that is renamed into place by [`NewFile::finish`], or deleted when dropped.
pub(super) struct NewFile {
    disk: Arc<dyn Disk>,
    path: PathBuf,
    file: Arc<dyn flotilla_runtime::File>,
    /// The file below `file`, if that encrypts its content.
    ciphertext: Option<Arc<HashedFile>>,
    len: u64,
}

impl BackupFolder {
    /// Opens an existing backup folder for reading.
    ///
    /// # Errors
    /// Fails if the folder's index file is missing, cannot be read or parsed, or has a newer format than this program
    /// knows.
    pub(super) fn open(path: &Path) -> Result<Self, BackupError> {
        Self::read(path)?.ok_or_else(|| BackupError::NoBackup(path.to_owned()))
    }

    fn read(path: &Path) -> Result<Option<Self>, BackupError> {
        let file = path.join(INDEX);
        let text = match fs::read(&file) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            text => text.map_err(BackupError::io("read", &file))?,
        };
        let text = flotilla_base::text::decode(&text).map_err(BackupError::io("read", &file))?;
        let unreadable = |source| BackupError::Index { path: file.clone(), source };
        // Check the format version first, because a newer format may have a different structure.
        let value: serde_json::Value = serde_json::from_str(&text).map_err(unreadable)?;
        let found = value["format"].as_u64().and_then(|found| u32::try_from(found).ok()).unwrap_or_default();
        if found > FORMAT {
            return Err(BackupError::Format { path: file, found, known: FORMAT });
        }
        let index = serde_json::from_value(value).map_err(unreadable)?;
        let mut folder = Self { path: path.to_owned(), index };
        folder.index.backups = order::in_order(&folder);
        Ok(Some(folder))
    }

    /// Returns the backups, oldest first.
    pub(super) fn backups(&self) -> &[BackupEntry] {
        &self.index.backups
    }

    /// Returns the newest backup that fits `at`, or the newest of all if `at` is `None`.
    ///
    /// # Errors
    /// Fails if there is no such backup.
    pub(super) fn find(&self, at: Option<EntryName>) -> Result<&BackupEntry, BackupError> {
        match at {
            Some(at) => self.index.backups.iter().rfind(|backup| at.fits(backup)).ok_or(BackupError::NoEntry(at)),
            None => self.index.backups.last().ok_or_else(|| BackupError::NoBackup(self.path.clone())),
        }
    }

    fn folder_of(&self, backup: &BackupEntry) -> PathBuf {
        let number = backup.number.map(|number| format!("-{number}")).unwrap_or_default();
        self.path.join(format!("{:012}{number}", backup.log_index))
    }

    pub(super) fn state(&self, backup: &BackupEntry) -> PathBuf {
        self.folder_of(backup).join("state")
    }

    pub(super) fn keys(&self, backup: &BackupEntry) -> PathBuf {
        self.folder_of(backup).join("keys")
    }

    /// Returns every possible blob folder with its algorithm. There is one per algorithm and pair of leading hex
    /// digits.
    pub(super) fn blob_folders(&self) -> impl Iterator<Item = (&'static str, PathBuf)> {
        let blobs = self.path.join("blobs");
        let all = [Algorithm::Sha256, Algorithm::Sha512].into_iter().map(name_of);
        all.flat_map(move |algorithm| {
            let blobs = blobs.join(algorithm);
            (0..=u8::MAX).map(move |shard| (algorithm, blobs.join(format!("{shard:02x}"))))
        })
    }

    pub(super) fn blob(&self, digest: &Digest, form: &StoredForm) -> PathBuf {
        let hex = digest.hex();
        let name = if form.is_encrypted() { format!("{hex}.{}.enc", form.tag) } else { hex.clone() };
        self.path.join("blobs").join(name_of(digest.algorithm())).join(&hex[..2]).join(name)
    }

    /// Returns the length of a stored blob, or `None` if its file is missing or the length differs from `known`.
    ///
    /// # Errors
    /// Fails on a disk error.
    pub(super) fn blob_len(
        &self,
        digest: &Digest,
        form: &StoredForm,
        known: Option<ByteLen>,
    ) -> Result<Option<u64>, BackupError> {
        let (path, len) =
            (self.blob(digest, form), |len| if form.is_encrypted() { encrypted::blob_len(len) } else { len });
        match fs::metadata(&path) {
            Ok(found) => Ok(Some(len(found.len())).filter(|len| known.is_none_or(|known| known.0 == *len))),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(BackupError::io("examine", path)(error)),
        }
    }
}

fn name_of(algorithm: Algorithm) -> &'static str {
    match algorithm {
        Algorithm::Sha256 => "sha256",
        Algorithm::Sha512 => "sha512",
    }
}

/// Returns whether `folder` holds a backup: its name is a log index, and it contains only files that a backup writes.
/// The check is strict because the operator may keep other folders beside the backups, and those must not be deleted.
fn is_backup_folder(folder: &Path) -> bool {
    let is_entry =
        |name: &str| name.bytes().take_while(u8::is_ascii_digit).count() >= 12 && name.parse::<EntryName>().is_ok();
    let is_known = |file: fs::DirEntry| matches!(file.file_name().to_str(), Some("state" | "keys" | "keys.tmp"));
    folder.file_name().and_then(OsStr::to_str).is_some_and(is_entry)
        && fs::read_dir(folder).is_ok_and(|mut files| files.all(|file| file.is_ok_and(is_known)))
}

impl BackupWriter {
    /// Opens or creates the backup folder of the given cluster, and locks it.
    ///
    /// # Errors
    /// Fails if the folder belongs to another cluster, is already locked, or cannot be read or written.
    pub(super) fn begin(host: &Host, path: &Path, cluster_id: &str, account_id: &str) -> Result<Self, BackupError> {
        host.disk.create_private_dir(path).map_err(BackupError::io("create", path))?;
        let lock_path = path.join("lock");
        let lock = File::options().write(true).create(true).truncate(false).open(&lock_path);
        let lock = lock.map_err(BackupError::io("open", &lock_path))?;
        match lock.try_lock() {
            Ok(()) => {}
            Err(TryLockError::WouldBlock) => return Err(BackupError::InUse(path.to_owned())),
            Err(TryLockError::Error(source)) => return Err(BackupError::io("lock", lock_path)(source)),
        }
        let new = || BackupFolder {
            path: path.to_owned(),
            index: Index {
                format: FIRST_FORMAT,
                cluster_id: cluster_id.to_owned(),
                account_id: account_id.to_owned(),
                backups: vec![],
            },
        };
        let folder = BackupFolder::read(path)?.unwrap_or_else(new);
        let existing = &folder.index.cluster_id;
        if existing != cluster_id {
            let (existing, requested) = (existing.clone(), cluster_id.to_owned());
            return Err(BackupError::OtherCluster { path: path.to_owned(), existing, requested });
        }
        Ok(Self { folder, disk: host.disk.clone(), _lock: lock })
    }

    /// Creates the temporary file `unfinished`, replacing any leftover one. The name is fixed, so only one `NewFile`
    /// can be in use at a time. Only the file's owner can read it, because backups contain private images.
    ///
    /// # Errors
    /// Fails on a disk error.
    pub(super) fn new_file(&self) -> Result<NewFile, BackupError> {
        let path = self.folder.path.join(UNFINISHED);
        match self.disk.remove(&path) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                return Err(BackupError::io("remove", path)(error));
            }
            _ => {}
        }
        let file = self.disk.create_private(&path).map_err(BackupError::io("create", &path))?;
        Ok(NewFile { disk: self.disk.clone(), path, file, ciphertext: None, len: 0 })
    }

    /// Like [`BackupWriter::new_file`], for a blob that is stored in `form`.
    ///
    /// # Errors
    /// Fails on a disk error.
    pub(super) fn new_blob(&self, form: &StoredForm) -> Result<NewFile, BackupError> {
        let mut new = self.new_file()?;
        if form.is_encrypted() {
            let ciphertext = Arc::new(HashedFile::new(new.file.clone()));
            let encrypted = EncryptedFile::create(ciphertext.clone(), &form.recipients, Entropy::System);
            new.file = Arc::new(encrypted.map_err(BackupError::io("write", &new.path))?);
            new.ciphertext = Some(ciphertext);
        }
        Ok(new)
    }

    /// Stores the state in `file`, whose BLAKE3 hash is `hash`, and completes `backup` with its number and epoch. A
    /// listed backup is replaced only by one with the same state, and never loses its keys.
    ///
    /// # Errors
    /// Fails on a disk error, and as [`order::check_is_current`].
    pub(super) fn put_state(
        &self,
        backup: &mut BackupEntry,
        file: NewFile,
        hash: blake3::Hash,
        lacks_majority: bool,
    ) -> Result<(), BackupError> {
        backup.cluster_epoch = order::epoch_of(&file.path);
        order::check_is_current(&self.folder, backup, lacks_majority)?;
        let at_index = || self.folder.backups().iter().filter(|other| other.log_index == backup.log_index);
        let is_same = |other: &&BackupEntry| {
            let hash_of = |file| blake3::Hasher::new().update_reader(file).map(|hasher| hasher.finalize());
            (backup.has_keys || !other.has_keys)
                && match File::open(self.folder.state(other)).and_then(hash_of) {
                    Ok(found) => found == hash,
                    // The operator has deleted a damaged file, so that the next backup replaces it.
                    Err(error) => error.kind() == io::ErrorKind::NotFound,
                }
        };
        backup.number = match at_index().rfind(is_same) {
            Some(same) => same.number,
            None => at_index().map(|other| other.number().saturating_add(1)).max(),
        };
        file.finish(&self.folder.state(backup))
    }

    /// Writes a backup's encrypted keys.
    ///
    /// # Errors
    /// Fails on a disk error.
    pub(super) fn put_keys(&self, backup: &BackupEntry, keys: &[u8]) -> Result<(), BackupError> {
        let path = self.folder.keys(backup);
        write_private_file(&*self.disk, &path, keys).map_err(BackupError::io("write", path))
    }

    /// Commits a backup by listing it in `backup.json` as the newest. Then removes the remains of failed backups.
    ///
    /// # Errors
    /// Fails on a disk error.
    pub(super) fn commit(&mut self, backup: BackupEntry) -> Result<(), BackupError> {
        self.folder.index.backups.retain(|other| (other.log_index, other.number) != (backup.log_index, backup.number));
        self.folder.index.backups.push(backup);
        self.write_index()?;
        self.remove_unlisted()
    }

    /// Removes the folders left by interrupted backups or removals. Each holds a full copy of the state.
    fn remove_unlisted(&self) -> Result<(), BackupError> {
        let root = &self.folder.path;
        for entry in fs::read_dir(root).map_err(BackupError::io("list", root))? {
            let path = entry.map_err(BackupError::io("list", root))?.path();
            let is_listed = self.folder.backups().iter().any(|backup| self.folder.folder_of(backup) == path);
            if !is_listed && is_backup_folder(&path) {
                fs::remove_dir_all(&path).map_err(BackupError::io("remove", path))?;
            }
        }
        Ok(())
    }

    /// Removes all but the newest `keep` backups, first from `backup.json` and then from the disk. Returns how many
    /// were removed.
    ///
    /// # Errors
    /// Fails on a disk error. The backups that are still listed remain complete.
    pub(super) fn remove_older(&mut self, keep: usize) -> Result<usize, BackupError> {
        let backups = &mut self.folder.index.backups;
        let older: Vec<BackupEntry> = backups.drain(..backups.len().saturating_sub(keep)).collect();
        if older.is_empty() {
            return Ok(0);
        }
        self.write_index()?;
        for backup in &older {
            let path = self.folder.folder_of(backup);
            fs::remove_dir_all(&path).map_err(BackupError::io("remove", path))?;
        }
        Ok(older.len())
    }

    fn write_index(&mut self) -> Result<(), BackupError> {
        let has_numbers = self.folder.backups().iter().any(|backup| backup.number.is_some());
        self.folder.index.format = if has_numbers { FORMAT } else { FIRST_FORMAT };
        let path = self.folder.path.join(INDEX);
        let text = serde_json::to_vec_pretty(&self.folder.index)
            .expect("the index has only string keys, so serialising cannot fail");
        write_file(&*self.disk, &path, &text).map_err(BackupError::io("write", path))
    }
}

impl NewFile {
    pub(super) fn len(&self) -> u64 {
        self.len
    }

    /// Appends `bytes` to the file.
    ///
    /// # Errors
    /// Fails on a disk error.
    pub(super) fn write(&mut self, bytes: &[u8]) -> Result<(), BackupError> {
        self.file.write_at(self.len, bytes).map_err(BackupError::io("write", &self.path))?;
        let before = self.len;
        self.len += bytes.len() as u64;
        if self.len / WRITE_BACK_BYTES > before / WRITE_BACK_BYTES {
            // This starts writing the new pages without waiting for them, and frees those that are written. The disk
            // thus works during the download, and a backup does not push a node's blobs out of the page cache.
            self.file.uncache(0, self.len);
        }
        Ok(())
    }

    /// Syncs the file and renames it to `path`. Once this returns, the file survives a crash.
    ///
    /// # Errors
    /// Fails on a disk error.
    pub(super) fn finish(self, path: &Path) -> Result<(), BackupError> {
        let folder = path.parent().unwrap_or(path);
        // Sync before renaming, because a file under its final name is assumed to be complete.
        let done = self.file.sync().and_then(|()| match &self.ciphertext {
            Some(stored) => stored.append_hash().and_then(|()| stored.sync()),
            None => Ok(()),
        });
        let done = done.and_then(|()| self.disk.create_dir(folder));
        let done = done.and_then(|()| self.disk.rename(&self.path, path)).and_then(|()| self.disk.sync_dir(folder));
        done.map_err(BackupError::io("write", path))
    }
}

impl Drop for NewFile {
    fn drop(&mut self) {
        // After `finish` the temporary path no longer exists, so ignore the error.
        let _ = self.disk.remove(&self.path);
    }
}
