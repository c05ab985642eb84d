//! The store's directory layout:
//! - `sealed/<2 hex digits>/<algorithm>-<hex>` is a complete blob. The 256 subfolders keep each folder small: about
//!   8,000 files for a million blobs.
//! - The same name plus `.pieces` is the blob's *outboard*, a file with the hash of each 1 MiB piece.
//! - `partial/` holds incomplete blobs, and `quarantine/` damaged ones. Both use the same file names, without
//!   subfolders.
//! - `uploads/<id>` holds an upload from a client.
//! - In each of these folders, the name of an encrypted data file ends in `.enc`.
//! - `probe` is the file with which `disk_health` tests the disk.

use std::{
    io,
    path::{Path, PathBuf},
    sync::Arc,
};

use flotilla_oci::{Algorithm, Digest};
use flotilla_runtime::{Disk, Stat};

use super::{EncryptedFile, StorageError, UploadId};

const PIECES: &str = "pieces";
const ENCRYPTED: &str = "enc";

pub(super) struct Layout {
    dir: PathBuf,
    disk: Arc<dyn Disk>,
}

/// The paths of a blob's data file and of its file of piece hashes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Paths {
    pub(super) data: PathBuf,
    pub(super) pieces: PathBuf,
}

/// The partial blobs, quarantined files and uploads that were found on disk at startup.
#[derive(Default)]
pub(super) struct Inventory {
    pub(super) partials: Vec<(Digest, u64)>,
    pub(super) quarantined: Vec<PathBuf>,
    pub(super) quarantined_bytes: u64,
    pub(super) uploads: Vec<(UploadId, Stat)>,
}

pub(super) fn io_error(operation: &'static str, path: &Path) -> impl FnOnce(io::Error) -> StorageError + use<> {
    let path = path.to_owned();
    move |source| StorageError::Io { operation, path, source: Arc::new(source) }
}

pub(super) fn is_encrypted(path: &Path) -> bool {
    path.extension().is_some_and(|extension| extension == ENCRYPTED)
}

/// Returns the name of a data file without the mark of encryption.
fn plain_name(path: &Path) -> Option<&str> {
    if is_encrypted(path) { path.file_stem() } else { path.file_name() }?.to_str()
}

/// Examines a data file. The length in the result is that of its plain content.
fn stat(disk: &dyn Disk, path: &Path) -> io::Result<Stat> {
    let stat = disk.stat(path)?;
    Ok(if is_encrypted(path) { Stat { len_bytes: EncryptedFile::plain_len(stat.len_bytes), ..stat } } else { stat })
}

fn examine(disk: &dyn Disk, path: &Path) -> Result<Stat, StorageError> {
    stat(disk, path).map_err(io_error("examine", path))
}

fn name(digest: &Digest) -> String {
    let algorithm = match digest.algorithm() {
        Algorithm::Sha256 => "sha256",
        Algorithm::Sha512 => "sha512",
    };
    format!("{algorithm}-{}", digest.hex())
}

pub(super) fn parse(path: &Path) -> Option<Digest> {
    plain_name(path)?.replacen('-', ":", 1).parse().ok()
}

/// Removes a file, and returns whether it existed.
///
/// # Errors
/// Fails on any disk error other than a missing file.
pub(super) fn remove(disk: &dyn Disk, path: &Path) -> Result<bool, StorageError> {
    match disk.remove(path) {
        Ok(()) => Ok(true),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
        Err(error) => Err(io_error("remove", path)(error)),
    }
}

impl Paths {
    pub(super) fn of(data: PathBuf) -> Self {
        Self { pieces: data.with_extension(PIECES), data }
    }

    pub(super) fn is_encrypted(&self) -> bool {
        is_encrypted(&self.data)
    }

    /// Returns the paths that the same blob has when it is encrypted, or when it is not.
    pub(super) fn encrypted(self, is_encrypted: bool) -> Self {
        Self { data: self.data.with_extension(if is_encrypted { ENCRYPTED } else { "" }), ..self }
    }

    /// Examines the data file. The length in the result is that of its plain content.
    pub(super) fn stat(&self, disk: &dyn Disk) -> io::Result<Stat> {
        stat(disk, &self.data)
    }
}

impl Layout {
    pub(super) fn new(dir: PathBuf, disk: Arc<dyn Disk>) -> Self {
        Self { dir, disk }
    }

    /// Returns the paths for the data file `plain`, or for its encrypted form if only that exists. Does blocking I/O,
    /// and so do the methods that call it.
    fn find(&self, plain: PathBuf) -> Paths {
        let is_missing = |path: &Path| self.disk.stat(path).is_err_and(|error| error.kind() == io::ErrorKind::NotFound);
        let is_encrypted = is_missing(&plain) && !is_missing(&plain.with_extension(ENCRYPTED));
        Paths::of(plain).encrypted(is_encrypted)
    }

    pub(super) fn dir(&self) -> &Path {
        &self.dir
    }

    pub(super) fn shard(&self, digest: &Digest) -> PathBuf {
        self.dir.join("sealed").join(&digest.hex()[..2])
    }

    pub(super) fn complete(&self, digest: &Digest) -> Paths {
        self.find(self.shard(digest).join(name(digest)))
    }

    /// Examines a complete blob's data file. For a plain one, that takes a single call to the disk.
    pub(super) fn stat_complete(&self, digest: &Digest) -> io::Result<Stat> {
        let plain = self.shard(digest).join(name(digest));
        match stat(&*self.disk, &plain) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                stat(&*self.disk, &plain.with_extension(ENCRYPTED))
            }
            found => found,
        }
    }

    pub(super) fn partials(&self) -> PathBuf {
        self.dir.join("partial")
    }

    pub(super) fn partial(&self, digest: &Digest) -> Paths {
        self.find(self.partials().join(name(digest)))
    }

    /// Returns the file in which a blob is converted or imported. The next start removes it.
    pub(super) fn temporary(&self, digest: &Digest) -> PathBuf {
        self.partials().join(name(digest)).with_extension("tmp")
    }

    pub(super) fn upload(&self, id: UploadId) -> Paths {
        self.find(self.uploads().join(id.to_string()))
    }

    pub(super) fn uploads(&self) -> PathBuf {
        self.dir.join("uploads")
    }

    pub(super) fn probe(&self) -> PathBuf {
        self.dir.join("probe")
    }

    pub(super) fn quarantine(&self) -> PathBuf {
        self.dir.join("quarantine")
    }

    pub(super) fn quarantined(&self, digest: &Digest, is_encrypted: bool) -> PathBuf {
        Paths::of(self.quarantine().join(name(digest))).encrypted(is_encrypted).data
    }

    pub(super) fn create_folders(&self, disk: &dyn Disk) -> Result<(), StorageError> {
        // The subfolders of `sealed` are created on first use. Creating and syncing all 256 would slow down the first
        // start.
        for folder in [self.dir.join("sealed"), self.partials(), self.quarantine(), self.uploads()] {
            disk.create_dir(&folder).map_err(io_error("create", &folder))?;
        }
        Ok(())
    }

    /// Creates the folders, and lists the partial blobs, quarantined files and uploads. Removes files orphaned by a
    /// crash: temporary files, and partial blobs that lack one of their two files.
    pub(super) fn open(&self, disk: &dyn Disk) -> Result<Inventory, StorageError> {
        let mut inventory = Inventory::default();
        let len = |path: &Path| examine(disk, path).map(|stat| stat.len_bytes);
        self.create_folders(disk)?;
        for (digest, path) in self.list_and_clean(disk, &self.partials(), true)? {
            inventory.partials.push((digest, len(&path)?));
        }
        for path in disk.list(&self.quarantine()).map_err(io_error("list", &self.quarantine()))? {
            // A damaged file must not keep the node from starting.
            inventory.quarantined_bytes += disk.stat(&path).map_or(0, |stat| stat.len_bytes);
            inventory.quarantined.push(path);
        }
        for path in disk.list(&self.uploads()).map_err(io_error("list", &self.uploads()))? {
            match plain_name(&path).and_then(|name| name.parse().ok()) {
                Some(id) => inventory.uploads.push((id, examine(disk, &path)?)),
                // Any other file is a leftover, so delete it. An upload writes a file of piece hashes here just before
                // it becomes a blob, and an interruption can leave that file behind.
                None => drop(remove(disk, &path)?),
            }
        }
        Ok(inventory)
    }

    /// Lists the complete blobs whose hash begins with `byte`, which share one folder. Removes files orphaned by a
    /// crash: temporary files, and `.pieces` files without a blob.
    pub(super) fn list_shard(&self, disk: &dyn Disk, byte: u8) -> Result<Vec<Digest>, StorageError> {
        let folder = self.dir.join("sealed").join(format!("{byte:02x}"));
        Ok(self.list_and_clean(disk, &folder, false)?.into_iter().map(|(digest, _)| digest).collect())
    }

    /// Lists the blobs in `folder`, and removes files that belong to no blob.
    ///
    /// With `need_pieces`, also removes each blob that lacks its `.pieces` file of hashes. Use this for partial blobs,
    /// which cannot be resumed without that file. Complete blobs do not need it, because the file can be rebuilt from
    /// their data.
    fn list_and_clean(
        &self,
        disk: &dyn Disk,
        folder: &Path,
        need_pieces: bool,
    ) -> Result<Vec<(Digest, PathBuf)>, StorageError> {
        let mut names = match disk.list(folder) {
            Ok(names) => names,
            Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
            Err(error) => return Err(io_error("list", folder)(error)),
        };
        // Comparing bytes is faster than comparing paths, and the folder is locked meanwhile.
        names.sort_unstable_by(|one, other| one.as_os_str().cmp(other.as_os_str()));
        let exists = |path: &Path| names.binary_search_by(|name| name.as_os_str().cmp(path.as_os_str())).is_ok();
        let mut blobs = Vec::new();
        for path in &names {
            let wanted = match (path.extension().is_some_and(|extension| extension == PIECES), parse(path)) {
                (true, _) => exists(&path.with_extension("")) || exists(&path.with_extension(ENCRYPTED)),
                // A crash interrupted the blob's conversion.
                _ if is_encrypted(path) && exists(&path.with_extension("")) => false,
                (false, Some(digest)) if !need_pieces || exists(&path.with_extension(PIECES)) => {
                    blobs.push((digest, path.clone()));
                    true
                }
                _ => false,
            };
            if !wanted {
                tracing::info!(path = %path.display(), "stale file removed");
                remove(disk, path)?;
            }
        }
        Ok(blobs)
    }
}
