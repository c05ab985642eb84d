use std::{
    io,
    panic::{AssertUnwindSafe, catch_unwind},
    path::{Path, PathBuf},
    sync::Arc,
};

use flotilla_base::store::StoreError;
use flotilla_runtime::{Disk, read_file, write_file};

const MAX_CONTENT_BYTES: u64 = 64;

/// Small marker files next to the state that tell the next start how to open it. All methods do blocking I/O.
#[derive(Clone)]
pub(crate) struct MarkerFiles {
    disk: Arc<dyn Disk>,
    dir: PathBuf,
}

#[derive(Clone, Copy)]
pub(crate) enum Marker {
    /// The node stopped cleanly, with all applied entries synced to disk. The marker contains a fingerprint of the
    /// store. The next start compares it, to detect whether the store's files have changed meanwhile.
    Clean,
    /// The store is corrupt, so the state must be rebuilt.
    Damaged,
    /// The state was found whole. The marker names the boot of the machine during which that happened.
    Opened,
    /// The node has never caught up with a leader, and may have confirmed changes that it has not applied.
    New,
}

impl MarkerFiles {
    pub(crate) fn new(disk: Arc<dyn Disk>, state_dir: &Path) -> Self {
        Self { disk, dir: state_dir.to_owned() }
    }

    fn path(&self, mark: Marker) -> PathBuf {
        self.dir.join(match mark {
            Marker::Clean => "clean",
            Marker::Damaged => "rebuild",
            Marker::Opened => "opened",
            Marker::New => "new",
        })
    }

    pub(crate) fn set(&self, mark: Marker, content: &[u8]) -> io::Result<()> {
        write_file(&*self.disk, &self.path(mark), content)
    }

    /// Returns the marker's contents, or `None` if it is not set or cannot be read.
    pub(crate) fn content(&self, mark: Marker) -> Option<Vec<u8>> {
        read_file(&*self.disk, &self.path(mark), MAX_CONTENT_BYTES).ok().flatten()
    }

    pub(crate) fn is_set(&self, mark: Marker) -> io::Result<bool> {
        match self.disk.stat(&self.path(mark)) {
            Ok(_) => Ok(true),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
            Err(error) => Err(error),
        }
    }

    pub(crate) fn remove(&self, mark: Marker) -> io::Result<()> {
        match self.disk.remove(&self.path(mark)) {
            Ok(()) => self.disk.sync_dir(&self.dir),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            Err(error) => Err(error),
        }
    }

    /// Sets [`Marker::Damaged`] if `error` indicates corruption that a rebuild would fix.
    pub(crate) fn mark_if_damaged(&self, error: &StoreError) {
        if is_damage(error)
            && let Err(error) = self.set(Marker::Damaged, &[])
        {
            tracing::error!(%error, "the state is damaged, and marking it for a rebuild at the next start failed");
        }
    }
}

/// Returns whether `error` means that the store is corrupt, so that rebuilding it would help.
///
/// `InvalidInput` counts because sled reports corruption that way. `Other` counts because a panic in the store is
/// reported that way. A full disk, missing permissions, too many open files and a locked store do not count.
pub(crate) fn is_damage(error: &StoreError) -> bool {
    use io::ErrorKind::{InvalidData, InvalidInput, NotFound, Other, UnexpectedEof};
    match error {
        StoreError::Corrupt { .. } => true,
        StoreError::Io { source, .. } => {
            matches!(source.kind(), InvalidData | InvalidInput | NotFound | Other | UnexpectedEof)
        }
        StoreError::UnknownVersion { .. } => false,
    }
}

/// Runs `work` and converts a panic in the store into an error. The store must not be used after that, so the caller
/// halts or switches to another store.
pub(crate) fn catch_store_panic<T, E: From<StoreError>>(work: impl FnOnce() -> Result<T, E>) -> Result<T, E> {
    catch_unwind(AssertUnwindSafe(work)).unwrap_or_else(|_| {
        let source = io::Error::other("the store panicked");
        Err(StoreError::Io { operation: "access the state", source }.into())
    })
}
