//! Writes the backups of one cluster into a folder:
//!
//! ```text
//! backup.json              the list of backups, in the order in which they were made; written last
//! 000000012345/state       all rows at that log index, in checksummed frames
//! 000000012345/keys        the cluster's keys, if a passphrase was given to encrypt them
//! 000000012345/entry.json  a copy of the backup's entry in the list, from which a lost list is rebuilt
//! 000000012345-2/          another backup at the same log index
//! blobs/sha256/ab/ab12…    blobs by digest, shared by all backups
//! blobs/sha256/ab/ab12….TAG.enc   encrypted blobs (see `encrypted`)
//! ```
//!
//! Invariant: every backup listed in `backup.json`, and every file below `blobs`, is complete and durable. A crash can
//! leave only the temporary files `unfinished` and `unfinished-state`, or unlisted files. A backup with its
//! `entry.json` is complete too.

use std::{
    ffi::OsStr,
    fs::{self, File, TryLockError},
    io, mem,
    path::{Path, PathBuf},
    sync::Arc,
};

use flotilla_aws::flotilla::CreateBackupOutput;
use flotilla_runtime::{Blocking, Disk, Entropy, File as _, write_file, write_private_file};
use flotilla_storage::EncryptedFile;
use serde_json::json;

use super::{
    BackupError,
    contents::{BackupState, StateBlob},
    download::{Download, FetchOutcome, StateDownload},
    encrypted::{HashedFile, StoredForm},
    holdings::{Copies, CopyName, Holdings, Objects},
    index::{BackupEntry, INDEX},
    location::Location,
    order::{self, EntryName},
    retention,
    set::BackupSet,
    storage::Storage,
    writer::Writer,
};

pub(super) const OWN_ENTRY: &str = "entry.json";
const UNFINISHED: &str = "unfinished";
const UNFINISHED_STATE: &str = "unfinished-state";
/// Number of bytes after which a new file starts another write-back.
const WRITE_BACK_BYTES: u64 = 8 << 20;

/// A backup folder that is locked for writing.
pub(super) struct FolderWriter {
    set: BackupSet,
    path: PathBuf,
    keep: Option<u32>,
    disk: Arc<dyn Disk>,
    /// The new state. It gets its name after the blobs are copied, so that failed attempts do not pile up.
    state: Option<NewFile>,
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

/// Returns the backup in `folder`, if its name is a log index and it contains only files that a backup writes.
/// The check is strict because the operator may keep other folders beside the backups, and those must not be deleted.
pub(super) fn entry_of_folder(folder: &Path) -> Option<EntryName> {
    let name = folder.file_name().and_then(OsStr::to_str)?;
    let entry = name.parse().ok().filter(|_| name.bytes().take_while(u8::is_ascii_digit).count() >= 12)?;
    let is_known = |file: fs::DirEntry| {
        let name = file.file_name();
        matches!(name.to_str().map(|name| name.trim_end_matches(".tmp")), Some("state" | "keys" | OWN_ENTRY))
    };
    fs::read_dir(folder).ok()?.all(|file| file.is_ok_and(is_known)).then_some(entry)
}

impl FolderWriter {
    /// Opens or creates the backup folder `path` of `storage` for `new`, and locks it.
    ///
    /// # Errors
    /// Fails if the folder belongs to another cluster, is already locked, or cannot be read or written.
    pub(super) async fn begin(
        storage: &Storage,
        path: &Path,
        new: &CreateBackupOutput,
        keep: Option<u32>,
    ) -> Result<Self, BackupError> {
        let host = &storage.machine.host;
        host.disk.create_private_dir(path).map_err(BackupError::io("create", path))?;
        let lock_path = path.join("lock");
        let lock = File::options().write(true).create(true).truncate(false).open(&lock_path);
        let lock = lock.map_err(BackupError::io("open", &lock_path))?;
        match lock.try_lock() {
            Ok(()) => {}
            Err(TryLockError::WouldBlock) => return Err(BackupError::InUse(path.to_owned())),
            Err(TryLockError::Error(source)) => return Err(BackupError::io("lock", lock_path)(source)),
        }
        let set = BackupSet::for_writing(storage, new).await?;
        let writer = Self { set, path: path.to_owned(), keep, disk: host.disk.clone(), state: None, _lock: lock };
        let _clean_up_reports_it = writer.remove_unlisted();
        Ok(writer)
    }

    /// Creates the temporary file `name`, replacing any leftover one. Only the file's owner can read it, because
    /// backups contain private images.
    ///
    /// # Errors
    /// Fails on a disk error.
    pub(super) fn new_file(&self, name: &str) -> Result<NewFile, BackupError> {
        let path = self.path.join(name);
        match self.disk.remove(&path) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                return Err(BackupError::io("remove", path)(error));
            }
            _ => {}
        }
        let file = self.disk.create_private(&path).map_err(BackupError::io("create", &path))?;
        Ok(NewFile { disk: self.disk.clone(), path, file, ciphertext: None, len: 0 })
    }

    /// Like [`FolderWriter::new_file`], for a blob that is stored in `form`.
    ///
    /// # Errors
    /// Fails on a disk error.
    fn new_blob(&self, form: &StoredForm) -> Result<NewFile, BackupError> {
        let mut new = self.new_file(UNFINISHED)?;
        if form.is_encrypted() {
            let ciphertext = Arc::new(HashedFile::new(new.file.clone()));
            let encrypted = EncryptedFile::create(ciphertext.clone(), &form.recipients, Entropy::System);
            new.file = Arc::new(encrypted.map_err(BackupError::io("write", &new.path))?);
            new.ciphertext = Some(ciphertext);
        }
        Ok(new)
    }

    /// Accepts the state in `file`, whose BLAKE3 hash is `hash`, and completes `backup` with its number, rank and
    /// epoch. A listed backup is replaced only by one with the same state that restores as much.
    ///
    /// # Errors
    /// Fails on a disk error, and as [`order::check_is_current`].
    pub(super) fn put_state(
        &mut self,
        backup: &mut BackupEntry,
        file: NewFile,
        hash: blake3::Hash,
        lacks_majority: bool,
    ) -> Result<(), BackupError> {
        (backup.cluster_epoch, backup.promoted_node) = order::epoch_of(File::open(&file.path).ok().as_ref());
        order::check_is_current(&self.set, backup, lacks_majority)?;
        let mut at_index = self.set.backups().iter().filter(|other| other.log_index == backup.log_index);
        let is_same = |other: &&BackupEntry| {
            let hash_of = |file| blake3::Hasher::new().update_reader(file).map(|hasher| hasher.finalize());
            backup.can_replace(other)
                && match File::open(self.path.join(other.state())).and_then(hash_of) {
                    Ok(found) => found == hash,
                    // The operator has deleted a damaged file, so that the next backup replaces it.
                    Err(error) => error.kind() == io::ErrorKind::NotFound,
                }
        };
        backup.number = match at_index.rfind(is_same) {
            Some(same) => same.number,
            None => self.set.index.next_number(backup.log_index),
        };
        backup.rank = Some(self.set.index.next_rank(backup.taken_at_ms));
        self.state = Some(file);
        self.forget_backups_without_state();
        Ok(())
    }

    fn open_new_state(&self) -> Result<BackupState, BackupError> {
        let path = self.path.join(UNFINISHED_STATE);
        BackupState::open(File::open(&path).map_err(BackupError::io("read", &path))?, Location::Folder(path))
    }

    /// Creates the backup's own folder, with its state, its encrypted `keys` and its entry.
    ///
    /// # Errors
    /// Fails on a disk error.
    pub(super) fn put_folder(&mut self, backup: &BackupEntry, keys: Option<&[u8]>) -> Result<(), BackupError> {
        if let Some(state) = self.state.take() {
            state.finish(&self.path.join(backup.state()))?;
        }
        if let Some(keys) = keys {
            let path = self.path.join(backup.keys());
            write_private_file(&*self.disk, &path, keys).map_err(BackupError::io("write", path))?;
        }
        self.write_own_entry(backup)
    }

    fn write_own_entry(&self, backup: &BackupEntry) -> Result<(), BackupError> {
        let path = self.path.join(backup.folder()).join(OWN_ENTRY);
        let text = json!(backup).to_string();
        if fs::read(&path).is_ok_and(|stored| stored == text.as_bytes()) {
            return Ok(());
        }
        write_file(&*self.disk, &path, text.as_bytes()).map_err(BackupError::io("write", path))
    }

    /// Removes the folders left by interrupted backups or removals. Each holds a full copy of the state.
    fn remove_unlisted(&self) -> Result<(), BackupError> {
        let root = &self.path;
        for entry in fs::read_dir(root).map_err(BackupError::io("list", root))? {
            let path = entry.map_err(BackupError::io("list", root))?.path();
            let is_listed = self.set.backups().iter().any(|backup| root.join(backup.folder()) == path);
            if !is_listed && entry_of_folder(&path).is_some() {
                fs::remove_dir_all(&path).map_err(BackupError::io("remove", path))?;
            }
        }
        Ok(())
    }

    /// The operator deletes a damaged state, without which its backup restores nothing.
    fn forget_backups_without_state(&mut self) {
        self.set.index.backups.retain(|backup| !matches!(self.path.join(backup.state()).try_exists(), Ok(false)));
    }

    /// Deletes the backups beyond the number to keep, but not their blobs. Returns their number.
    fn remove_older(&mut self) -> Result<u64, BackupError> {
        let older = self.set.index.drop_older(self.keep.unwrap_or(u32::MAX));
        if !older.is_empty() {
            self.write_index()?;
        }
        for backup in &older {
            let path = self.path.join(backup.folder());
            fs::remove_dir_all(&path).map_err(BackupError::io("remove", path))?;
        }
        Ok(older.len() as u64)
    }

    fn write_index(&mut self) -> Result<(), BackupError> {
        let path = self.path.join(INDEX);
        write_file(&*self.disk, &path, &self.set.index.encode()).map_err(BackupError::io("write", path))
    }
}

impl Writer for FolderWriter {
    fn set(&mut self) -> &mut BackupSet {
        &mut self.set
    }

    async fn receive_state(
        &mut self,
        backup: &mut BackupEntry,
        download: StateDownload<'_>,
    ) -> Result<BackupState, BackupError> {
        let (mut file, lacks_majority) = (self.new_file(UNFINISHED_STATE)?, download.new.lacks_majority);
        let hash = download.run(|part| file.write(part)).await?;
        self.put_state(backup, file, hash, lacks_majority)?;
        self.open_new_state()
    }

    async fn holdings(
        &mut self,
        _: &mut BackupEntry,
        _: &BackupState,
    ) -> Result<(Copies, Option<Objects>), BackupError> {
        Ok((Copies::list(&self.set, |_| true).await?, None))
    }

    /// Receives and hashes a part on one thread, while another encrypts and writes the part before it.
    async fn put_blob(
        &self,
        mut download: Download<'_>,
        blob: &StateBlob,
        mut on_progress: impl FnMut(u64),
    ) -> Result<FetchOutcome, BackupError> {
        let mut file = self.new_blob(&blob.form)?;
        let (mut part, mut next_part) = (Vec::new(), Vec::new());
        let mut ended = download.read_part(&mut part).await?;
        while ended.is_none() {
            let write = Blocking::Pool.run(move || file.write(&part).map(|()| (file, part)));
            let (written, read) = tokio::join!(write, download.read_part(&mut next_part));
            ((file, part), ended) = (written?, read?);
            mem::swap(&mut part, &mut next_part);
            on_progress(file.len);
        }
        if let Some(outcome) = ended.filter(|outcome| !outcome.is_copied()) {
            return Ok(outcome);
        }
        file.write(&part)?;
        let len = file.len;
        on_progress(len);
        file.finish(&self.path.join(CopyName::new(&blob.digest, &blob.form, 0).file()))?;
        Ok(FetchOutcome::Copied(len))
    }

    async fn prepare(
        &mut self,
        backup: &mut BackupEntry,
        _: &BackupState,
        _: Holdings<'_>,
        keys: Option<&[u8]>,
    ) -> Result<(), BackupError> {
        self.put_folder(backup, keys)
    }

    async fn commit(&mut self, backup: BackupEntry) -> Result<(), BackupError> {
        let backups = &mut self.set.index.backups;
        backups.retain(|other| (other.log_index, other.number) != (backup.log_index, backup.number));
        self.set.index.backups.push(backup);
        self.write_index()?;
        // This backup may have changed what the list says about earlier ones. The next one tries again.
        if let Err(error) = self.set.backups().iter().try_for_each(|backup| self.write_own_entry(backup)) {
            tracing::warn!(error = error.chain(), "failed to update the entry of an earlier backup");
        }
        Ok(())
    }

    async fn clean_up(&mut self, newest: Option<&BackupState>) -> Result<u64, BackupError> {
        self.remove_unlisted()?;
        let removed = self.remove_older()?;
        if removed == 0 {
            return Ok(0);
        }
        // The newest backup is never dropped, so it is still the last.
        let unopened = &self.set.backups()[..self.set.backups().len() - usize::from(newest.is_some())];
        retention::delete_unneeded_blobs(&self.set, unopened, newest, &self.path).await?;
        Ok(removed)
    }

    /// Makes room in a full folder, where no backup would ever get to clean up. Deletes the backups beyond the number
    /// to keep, and the blobs of earlier attempts that this one no longer needed.
    async fn abandon(&mut self, error: &BackupError) -> Result<(), BackupError> {
        if !error.is_disk_full() || self.set.backups().is_empty() {
            return Ok(());
        }
        // The failed backup may have changed the list in memory, for example by confirming its passphrase.
        let Some(stored) = BackupSet::read(&self.set.storage).await? else { return Ok(()) };
        self.set = stored;
        self.forget_backups_without_state();
        // Without room for the shorter list, all backups stay.
        let listed = self.set.backups().to_vec();
        let staying = if self.remove_older().is_ok() { self.set.backups() } else { &listed };
        retention::delete_unneeded_blobs(&self.set, staying, self.open_new_state().ok().as_ref(), &self.path).await
    }
}

impl NewFile {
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
