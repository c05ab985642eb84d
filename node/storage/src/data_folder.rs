//! A node's data folder, with its identity and its lock. This module manages these files:
//! - `node` holds the node's id.
//! - `lock` is locked while a process uses the folder, and `pid` names that process.
//! - `restoring` exists while a restore is in progress. No node starts on the folder until it is removed.

use std::{
    fs::{self, File, OpenOptions, TryLockError},
    io,
    os::unix::fs::PermissionsExt,
    path::{Path, PathBuf},
};

use flotilla_base::{ByteLen, NodeId, Secret, codec};
use flotilla_runtime::{Host, read_file, write_file, write_private_file};
use serde::{Deserialize, Serialize};

use crate::{Keyring, KeyringError};

const FORMAT: u8 = 1;

/// Maximum size of the `node` file, which holds only a few numbers.
const RECORD_LIMIT: ByteLen = ByteLen::kib(4);

const RESTORING: &str = "restoring";

/// The folders that are deleted before an interrupted restore starts again. The blobs are kept, because they are
/// verified and take longest to copy.
const CLEARED_BEFORE_RESTORE: [&str; 4] = ["raft", "state", "snapshot", "keyring"];

/// The default storage limit, as a percentage of the free space at the first start.
const STORAGE_SHARE_PERCENT: u64 = 80;

#[derive(Debug, thiserror::Error)]
pub enum FolderError {
    #[error("cannot {operation} {}", path.display())]
    Io { operation: &'static str, path: PathBuf, source: io::Error },
    #[error("{} is used by another process (pid {pid})", path.display())]
    InUse { path: PathBuf, pid: String },
    #[error("{} cannot be read: if a newer flotilla wrote the folder, run that one", path.display())]
    Record { path: PathBuf, source: codec::CodecError },
    #[error("{} is not empty", .0.display())]
    NotEmpty(PathBuf),
    #[error("{} holds an unfinished restore: run the restore again to continue it", .0.display())]
    UnfinishedRestore(PathBuf),
}

/// Returns whether the node in `folder` has finished founding or joining a cluster. Its certificate shows this, because
/// that file is written last.
pub fn has_joined(folder: &Path) -> bool {
    folder.join("identity/certificates.pem").is_file()
}

/// The content of the `node` file, which is created at the first start.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeFile {
    pub node: NodeId,
    /// The storage limit that applies if `storage.max_bytes` is not configured.
    pub storage_max: ByteLen,
}

/// A data folder that this process has locked.
pub struct DataFolder {
    path: PathBuf,
    pub record: NodeFile,
    /// The keyring's passphrase, if one is configured.
    pub passphrase: Option<Secret>,
    /// Whether the last process that locked the folder ended without releasing it.
    pub has_crashed: bool,
    _lock: File,
}

impl DataFolder {
    /// Locks the data folder, creating it if necessary. Does blocking I/O.
    ///
    /// # Errors
    /// Fails if another process holds the lock, in which case nothing is changed. Also fails on a disk error, if the
    /// `node` file cannot be decoded, or if the folder holds an unfinished restore.
    pub fn acquire(host: &Host, path: &Path) -> Result<Self, FolderError> {
        let folder = Self::acquire_unchecked(host, path)?;
        match path.join(RESTORING).exists() {
            true => Err(FolderError::UnfinishedRestore(path.to_owned())),
            false => Ok(folder),
        }
    }

    /// Locks a folder for a restore. No node can use it until [`DataFolder::finish_restore`] is called. The blobs of an
    /// earlier attempt stay if it had the same `source`, because another backup may need them under other keys. Does
    /// blocking I/O.
    ///
    /// # Errors
    /// [`FolderError::NotEmpty`] unless the folder is empty or holds an unfinished restore. Also fails if another
    /// process uses the folder, or if it cannot be read or written.
    pub fn acquire_for_restore(host: &Host, path: &Path, source: &str) -> Result<Self, FolderError> {
        let failed = |operation| move |source| FolderError::Io { operation, path: path.to_owned(), source };
        host.disk.create_private_dir(path).map_err(failed("create"))?;
        let mark = path.join(RESTORING);
        if !mark.exists() {
            for entry in fs::read_dir(path).map_err(failed("list"))? {
                // The root of a dedicated file system contains `lost+found` even when it is empty.
                if entry.map_err(failed("list"))?.file_name() != "lost+found" {
                    return Err(FolderError::NotEmpty(path.to_owned()));
                }
            }
            write_file(&*host.disk, &mark, &[]).map_err(failed("write into"))?;
        }
        let folder = Self::acquire_unchecked(host, path)?;
        let is_repeated = fs::read(&mark).map_err(failed("read"))? == source.as_bytes();
        for name in CLEARED_BEFORE_RESTORE.into_iter().chain((!is_repeated).then_some("blobs")) {
            match fs::remove_dir_all(path.join(name)) {
                Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(failed("clear")(error)),
                _ => {}
            }
        }
        write_file(&*host.disk, &mark, source.as_bytes()).map_err(failed("write into"))?;
        Ok(folder)
    }

    /// Durably removes the `restoring` marker file, so that a node can start on the folder. Does blocking I/O.
    ///
    /// # Errors
    /// Fails if the file cannot be removed or the folder cannot be synced.
    pub fn finish_restore(&self, host: &Host) -> Result<(), FolderError> {
        let removed = host.disk.remove(&self.join(RESTORING)).and_then(|()| host.disk.sync_dir(&self.path));
        removed.map_err(|source| FolderError::Io { operation: "finish", path: self.path.clone(), source })
    }

    fn acquire_unchecked(host: &Host, path: &Path) -> Result<Self, FolderError> {
        let failed = |operation, path: &Path| {
            let path = path.to_owned();
            move |source| FolderError::Io { operation, path, source }
        };
        host.disk.create_private_dir(path).map_err(failed("create", path))?;
        fs::set_permissions(path, fs::Permissions::from_mode(0o700)).map_err(failed("protect", path))?;
        let lock_path = path.join("lock");
        let lock = OpenOptions::new().create(true).truncate(false).write(true).open(&lock_path);
        let lock = lock.map_err(failed("open", &lock_path))?;
        match lock.try_lock() {
            Ok(()) => {}
            Err(TryLockError::WouldBlock) => {
                let pid = fs::read_to_string(path.join("pid")).unwrap_or_else(|_| "unknown".to_owned());
                return Err(FolderError::InUse { path: path.to_owned(), pid: pid.trim().to_owned() });
            }
            Err(TryLockError::Error(source)) => return Err(failed("lock", &lock_path)(source)),
        }
        let record = node_record(host, path)?;
        let pid_path = path.join("pid");
        let has_crashed = pid_path.exists();
        write_file(&*host.disk, &pid_path, format!("{}\n", std::process::id()).as_bytes())
            .map_err(failed("write", &pid_path))?;
        Ok(Self { path: path.to_owned(), record, passphrase: None, has_crashed, _lock: lock })
    }

    /// Durably changes the node's id to one that the cluster assigned.
    ///
    /// # Errors
    /// Any [`FolderError`], in which case the id is unchanged.
    pub async fn set_node_id(&mut self, host: &Host, node: NodeId) -> Result<(), FolderError> {
        if node == self.record.node {
            return Ok(());
        }
        let record = NodeFile { node, ..self.record };
        let (writer, path) = (host.clone(), self.path.join("node"));
        host.blocking.run(move || write_record(&writer, &path, &record)).await?;
        self.record = record;
        Ok(())
    }

    /// Returns a blocking closure that opens or creates the keyring.
    pub fn keyring(&self, host: &Host) -> impl FnOnce() -> Result<Keyring, KeyringError> + Send + use<> {
        let (host, dir, passphrase) = (host.clone(), self.join("keyring"), self.passphrase.clone());
        move || Keyring::open_or_create_with_passphrase(&host, &dir, passphrase.as_ref())
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    pub fn join(&self, name: &str) -> PathBuf {
        self.path.join(name)
    }
}

impl Drop for DataFolder {
    fn drop(&mut self) {
        // A `pid` file that stays reveals a crash to the next start. Only the lock decides whether the folder is in use.
        if !std::thread::panicking() {
            let _ = fs::remove_file(self.path.join("pid"));
        }
    }
}

fn node_record(host: &Host, folder: &Path) -> Result<NodeFile, FolderError> {
    let path = folder.join("node");
    let failed = |operation| {
        let path = path.clone();
        move |source| FolderError::Io { operation, path, source }
    };
    if let Some(bytes) = read_file(&*host.disk, &path, RECORD_LIMIT.0).map_err(failed("read"))? {
        return codec::decode_version(FORMAT, RECORD_LIMIT, &bytes)
            .map_err(|source| FolderError::Record { path: path.clone(), source });
    }
    let free = host.disk.usage(folder).map_err(failed("query the disk space of"))?.free_bytes;
    let storage_max = ByteLen(free / 100 * STORAGE_SHARE_PERCENT);
    let record = NodeFile { node: NodeId(host.entropy.u64()), storage_max };
    write_record(host, &path, &record)?;
    Ok(record)
}

fn write_record(host: &Host, path: &Path, record: &NodeFile) -> Result<(), FolderError> {
    let path = path.to_owned();
    let bytes = codec::encode(FORMAT, record).map_err(|source| FolderError::Record { path: path.clone(), source })?;
    write_file(&*host.disk, &path, &bytes).map_err(|source| FolderError::Io { operation: "write", path, source })
}

/// Atomically and durably replaces a file. Only its owner can read the new file. Does blocking I/O.
///
/// # Errors
/// [`FolderError::Io`] if the file cannot be written.
pub fn write_private(host: &Host, path: &Path, content: &str) -> Result<(), FolderError> {
    write_private_file(&*host.disk, path, content.as_bytes()).map_err(|source| FolderError::Io {
        operation: "write",
        path: path.to_owned(),
        source,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_folder_is_locked_exclusively_and_keeps_its_node_identity() {
        let dir = tempfile::tempdir().unwrap();
        let host = Host::system();
        let first = DataFolder::acquire(&host, dir.path()).unwrap();
        let record = first.record;
        let second = DataFolder::acquire(&host, dir.path()).map(|_| ()).unwrap_err();
        assert!(second.to_string().contains(&std::process::id().to_string()), "{second}");
        drop(first);
        assert_eq!(DataFolder::acquire(&host, dir.path()).unwrap().record, record);
    }
    #[test]
    fn a_restore_needs_an_empty_folder_and_must_finish_before_a_node_starts() {
        let (host, dir) = (Host::system(), tempfile::tempdir().unwrap());
        let path = dir.path().join("n1");
        let restoring = DataFolder::acquire_for_restore(&host, &path, "a").unwrap();
        fs::create_dir_all(path.join("state/1")).unwrap();
        fs::create_dir_all(path.join("blobs/sealed")).unwrap();
        drop(restoring);
        let unfinished = DataFolder::acquire(&host, &path).map(drop).unwrap_err();
        assert!(matches!(unfinished, FolderError::UnfinishedRestore(_)), "{unfinished}");

        let again = DataFolder::acquire_for_restore(&host, &path, "a").unwrap();
        assert!(!path.join("state").exists() && path.join("blobs/sealed").exists());
        drop(again);
        let again = DataFolder::acquire_for_restore(&host, &path, "b").unwrap();
        assert!(!path.join("blobs").exists());
        again.finish_restore(&host).unwrap();
        let record = again.record;
        drop(again);
        assert_eq!(DataFolder::acquire(&host, &path).unwrap().record, record);
        let full = DataFolder::acquire_for_restore(&host, &path, "a").map(drop).unwrap_err();
        assert!(matches!(full, FolderError::NotEmpty(_)), "{full}");
    }
}
