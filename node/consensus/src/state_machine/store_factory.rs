//! Opens and deletes the stores that hold the applied state.
//!
//! Each store has a number, its *generation*. A snapshot is installed into a new store instead of overwriting the
//! current one. So readers of the old store can finish undisturbed, and switching to the new one only rewrites one
//! small file.

use std::{
    fs, io,
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

use bytes::Bytes;
use flotilla_base::{
    ByteLen,
    store::{Batch, Row, Rows, Store, StoreError, Table},
};
use flotilla_storage::{Sled, lock_with_retry};

use crate::StartError;

/// Creates and manages state stores: sled in production, memory in tests. Each store is identified by a number, its
/// generation. All methods do blocking I/O.
pub(crate) trait StoreFactory: Send + Sync + 'static {
    /// Opens the store of a generation, creating it if necessary.
    fn open(&self, generation: u64) -> Result<Arc<dyn Store>, StoreError>;
    /// Returns the existing generations, in no particular order.
    fn generations(&self) -> io::Result<Vec<u64>>;
    fn discard(&self, generation: u64) -> io::Result<()>;
    /// Moves a damaged store out of the way, and keeps it for inspection. Only the latest such store is kept.
    fn set_aside(&self, generation: u64) -> io::Result<PathBuf>;
    /// Returns a hash that changes if some of the store's files go missing. Startup compares it with the hash from the
    /// last clean shutdown. This is needed because a store that lacks those files would still open without an error.
    fn fingerprint(&self, _generation: u64) -> io::Result<Vec<u8>> {
        Ok(Vec::new())
    }

    /// Returns a value that changes when the machine starts again, which can lose unsynced writes.
    fn machine_boot(&self) -> Option<Vec<u8>> {
        None
    }
}

pub(crate) struct SledStoreFactory {
    dir: PathBuf,
    /// A file lock that keeps other processes out of `dir` while any store there is open. Without it, this process
    /// might open a store that another one is using, and mistake it for a damaged one.
    _lock: fs::File,
}

impl SledStoreFactory {
    /// Opens and locks the folder. Waits briefly for the lock, because a node that has just stopped in this process may
    /// still hold it until its openraft tasks have ended.
    pub(crate) fn open(dir: &Path) -> Result<Self, StartError> {
        let io = |operation| move |source| StartError::Io { operation, path: dir.to_owned(), source };
        fs::create_dir_all(dir).map_err(io("create"))?;
        let lock = fs::File::options().write(true).create(true).truncate(false).open(dir.join("lock"));
        let lock = lock.map_err(io("open the lock in"))?;
        match lock_with_retry(&lock) {
            Ok(()) => Ok(Self { dir: dir.to_owned(), _lock: lock }),
            Err(fs::TryLockError::WouldBlock) => Err(StartError::InUse(dir.to_owned())),
            Err(fs::TryLockError::Error(source)) => Err(io("lock")(source)),
        }
    }

    fn path(&self, generation: u64) -> PathBuf {
        self.dir.join(generation.to_string())
    }
}

impl StoreFactory for SledStoreFactory {
    fn open(&self, generation: u64) -> Result<Arc<dyn Store>, StoreError> {
        Ok(Arc::new(Sled::open(&self.path(generation))?))
    }

    fn generations(&self) -> io::Result<Vec<u64>> {
        let mut found = Vec::new();
        for entry in fs::read_dir(&self.dir)? {
            let entry = entry?;
            if entry.file_type()?.is_dir()
                && let Some(generation) = entry.file_name().to_str().and_then(|name| name.parse().ok())
            {
                found.push(generation);
            }
        }
        Ok(found)
    }

    fn discard(&self, generation: u64) -> io::Result<()> {
        fs::remove_dir_all(self.path(generation))
    }

    #[expect(
        clippy::disallowed_methods,
        reason = "Disk cannot rename folders, and losing a set-aside state is harmless"
    )]
    fn set_aside(&self, generation: u64) -> io::Result<PathBuf> {
        let aside = self.dir.join("damaged");
        match fs::remove_dir_all(&aside) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => {}
        }
        fs::rename(self.path(generation), &aside)?;
        Ok(aside)
    }

    fn fingerprint(&self, generation: u64) -> io::Result<Vec<u8>> {
        Sled::fingerprint(&self.path(generation)).map(Vec::from)
    }

    fn machine_boot(&self) -> Option<Vec<u8>> {
        fs::read("/proc/sys/kernel/random/boot_id").ok()
    }
}

/// One numbered copy of the state store. A copy that has been replaced stays on disk while anyone still reads it.
/// Dropping this value deletes the copy's folder, but only if a newer copy has replaced it.
pub(crate) struct Generation {
    // Fields are dropped in order, so the store is closed before its folder is removed.
    store: Arc<dyn Store>,
    folder: GenerationDir,
}

struct GenerationDir {
    number: u64,
    store_factory: Arc<dyn StoreFactory>,
    superseded: AtomicBool,
}

impl Generation {
    pub(crate) fn open(store_factory: Arc<dyn StoreFactory>, number: u64) -> Result<Arc<Self>, StoreError> {
        let store = store_factory.open(number)?;
        Ok(Arc::new(Self {
            store,
            folder: GenerationDir { number, store_factory, superseded: AtomicBool::new(false) },
        }))
    }

    pub(crate) fn number(&self) -> u64 {
        self.folder.number
    }

    pub(crate) fn supersede(&self) {
        self.folder.superseded.store(true, Ordering::Relaxed);
    }
}

impl Drop for GenerationDir {
    fn drop(&mut self) {
        if self.superseded.load(Ordering::Relaxed)
            && let Err(error) = self.store_factory.discard(self.number)
        {
            tracing::warn!(generation = self.number, %error, "failed to remove an old state; the next start will retry");
        }
    }
}

impl Rows for Generation {
    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        self.store.get(table, key)
    }

    fn page(&self, table: Table, from: &[u8], limit: usize) -> Result<Vec<Row>, StoreError> {
        self.store.page(table, from, limit)
    }
}

impl Store for Generation {
    fn write(&self, batch: Batch) -> Result<(), StoreError> {
        self.store.write(batch)
    }

    fn make_durable(&self) -> Result<(), StoreError> {
        self.store.make_durable()
    }

    fn freeze(&self) -> Result<Box<dyn Rows>, StoreError> {
        self.store.freeze()
    }

    fn size(&self) -> ByteLen {
        self.store.size()
    }
}
