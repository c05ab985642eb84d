//! Where things lie: `sealed/<2 hex digits>/<algorithm>-<hex>` with the outboard beside it as `….pieces`, the same
//! names flat in `partial/` and `quarantine/`, `uploads/<id>` for what clients send. 256 folders keep a million blobs at 8,000 names each.

use std::{
    collections::BTreeSet,
    io,
    path::{Path, PathBuf},
    sync::Arc,
};

use flotilla_oci::{Algorithm, Digest};
use flotilla_runtime::{Disk, Stat};

use super::{StorageError, UploadId};

const PIECES: &str = "pieces";

pub(super) struct Layout {
    dir: PathBuf,
}

/// The two files of a blob.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Paths {
    pub(super) data: PathBuf,
    pub(super) pieces: PathBuf,
}

/// What lies on the disk at a start, beside sealed blobs.
#[derive(Default)]
pub(super) struct Inventory {
    pub(super) partials: Vec<(Digest, u64)>,
    pub(super) quarantined: u64,
    pub(super) quarantined_bytes: u64,
    pub(super) uploads: Vec<(UploadId, u64)>,
}

pub(super) fn io_error(operation: &'static str, path: &Path) -> impl FnOnce(io::Error) -> StorageError + use<> {
    let path = path.to_owned();
    move |source| StorageError::Io { operation, path, source: Arc::new(source) }
}

fn examine(disk: &dyn Disk, path: &Path) -> Result<Stat, StorageError> {
    disk.stat(path).map_err(io_error("examine", path))
}

fn name(digest: &Digest) -> String {
    let algorithm = match digest.algorithm() {
        Algorithm::Sha256 => "sha256",
        Algorithm::Sha512 => "sha512",
    };
    format!("{algorithm}-{}", digest.hex())
}

pub(super) fn parse(path: &Path) -> Option<Digest> {
    path.file_name()?.to_str()?.replacen('-', ":", 1).parse().ok()
}

/// Whether there was something to remove.
///
/// # Errors
/// Those of the disk, but for an absent file.
pub(super) fn remove(disk: &dyn Disk, path: &Path) -> Result<bool, StorageError> {
    match disk.remove(path) {
        Ok(()) => Ok(true),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
        Err(error) => Err(io_error("remove", path)(error)),
    }
}

impl Paths {
    fn new(folder: &Path, digest: &Digest) -> Self {
        let data = folder.join(name(digest));
        Self { pieces: data.with_extension(PIECES), data }
    }
}

impl Layout {
    pub(super) fn new(dir: PathBuf) -> Self {
        Self { dir }
    }

    pub(super) fn dir(&self) -> &Path {
        &self.dir
    }

    pub(super) fn shard(&self, digest: &Digest) -> PathBuf {
        self.dir.join("sealed").join(&digest.hex()[..2])
    }

    pub(super) fn sealed(&self, digest: &Digest) -> Paths {
        Paths::new(&self.shard(digest), digest)
    }

    pub(super) fn partials(&self) -> PathBuf {
        self.dir.join("partial")
    }

    pub(super) fn partial(&self, digest: &Digest) -> Paths {
        Paths::new(&self.partials(), digest)
    }

    pub(super) fn uploads(&self) -> PathBuf {
        self.dir.join("uploads")
    }

    pub(super) fn quarantine(&self) -> PathBuf {
        self.dir.join("quarantine")
    }

    pub(super) fn quarantined(&self, digest: &Digest) -> PathBuf {
        self.quarantine().join(name(digest))
    }

    /// Makes the folders, sums what is there beside sealed blobs, and removes what a crash left of it without use: half of a
    /// partial, a temporary file.
    pub(super) fn open(&self, disk: &dyn Disk) -> Result<Inventory, StorageError> {
        let mut inventory = Inventory::default();
        let len = |path: &Path| examine(disk, path).map(|stat| stat.len_bytes);
        // The folders of `sealed` come with their first blob: 256 of them, each synced, would slow a first start.
        for folder in [self.dir.join("sealed"), self.partials(), self.quarantine(), self.uploads()] {
            disk.create_dir(&folder).map_err(io_error("create", &folder))?;
        }
        for (digest, path) in self.whole_blobs(disk, &self.partials(), true)? {
            inventory.partials.push((digest, len(&path)?));
        }
        for path in disk.list(&self.quarantine()).map_err(io_error("list", &self.quarantine()))? {
            inventory.quarantined += 1;
            inventory.quarantined_bytes += len(&path)?;
        }
        for path in disk.list(&self.uploads()).map_err(io_error("list", &self.uploads()))? {
            match path.file_name().and_then(|name| name.to_str()?.parse().ok()) {
                Some(id) => inventory.uploads.push((id, len(&path)?)),
                // The outboard of one that was about to be sealed.
                None => drop(remove(disk, &path)?),
            }
        }
        Ok(inventory)
    }

    /// The sealed blobs whose hash begins with `byte`: those of one folder. What a crash left there without use is removed: an
    /// outboard without its blob, a temporary file.
    pub(super) fn sealed_below(&self, disk: &dyn Disk, byte: u8) -> Result<Vec<(Digest, Stat)>, StorageError> {
        let folder = self.dir.join("sealed").join(format!("{byte:02x}"));
        let blobs = self.whole_blobs(disk, &folder, false)?.into_iter();
        blobs.map(|(digest, path)| Ok((digest, examine(disk, &path)?))).collect()
    }

    /// The blobs in `folder`; what belongs to none is removed, and blobs without pieces too when they `need` them: a
    /// sealed one gets its outboard back from its bytes, a partial is nothing without its journal.
    fn whole_blobs(
        &self,
        disk: &dyn Disk,
        folder: &Path,
        need_pieces: bool,
    ) -> Result<Vec<(Digest, PathBuf)>, StorageError> {
        let names: BTreeSet<PathBuf> = match disk.list(folder) {
            Ok(names) => names.into_iter().collect(),
            Err(error) if error.kind() == io::ErrorKind::NotFound => BTreeSet::new(),
            Err(error) => return Err(io_error("list", folder)(error)),
        };
        let mut blobs = Vec::new();
        for path in &names {
            let wanted = match (path.extension().is_some_and(|extension| extension == PIECES), parse(path)) {
                (true, _) => names.contains(&path.with_extension("")),
                (false, Some(digest)) if !need_pieces || names.contains(&path.with_extension(PIECES)) => {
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
