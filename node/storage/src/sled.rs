//! Implements `base::store` on sled 0.34. Use it only for state that can be rebuilt.
//!
//! This module and its submodules work around these limitations of sled:
//! - A scan can see half of a write batch. Reads and writes therefore share one `RwLock`.
//! - sled has no snapshots. The `frozen` module adds them, as *frozen views*: while one exists, each write first saves
//!   the values that it overwrites.
//! - sled's `flush` uses `sync_file_range`, which does not flush the disk's own cache. So [`Sled::make_durable`] also
//!   calls `fdatasync`, on a separate file descriptor.
//! - sled puts each value above 128 KiB into a file that it never deletes. So the `rows` module splits values into
//!   pieces of 16 KiB.
//! - A large page still gets its own file, which sled never syncs. The `side_files` module syncs these files.
//! - sled's log hardly ever shrinks. If it holds too little live data when it is opened, the `compact` module rewrites
//!   it. The `live_size` module measures the live data.
//! - Opening a damaged log may panic. The panic becomes an error, and the caller rebuilds the state.
//! - A store stays locked briefly after it is closed. Opening it then fails as if it were damaged, so `await_lock`
//!   waits for the lock first.
//!
//! Lock order: first the `RwLock`, then the lock on a frozen view's saved values.

mod compact;
mod frozen;
mod live_size;
mod row_cache;
mod rows;
mod side_files;

use std::{
    fs, io,
    panic::{AssertUnwindSafe, catch_unwind},
    path::{Path, PathBuf},
    sync::{Arc, Weak},
    time::{Duration, Instant},
};

use bytes::Bytes;
use compact::Threshold;
use flotilla_base::store::{Batch, Row, Rows, Store, StoreError, Table};
use frozen::{BeforeImages, FrozenView};
use parking_lot::{RwLock, RwLockReadGuard, RwLockWriteGuard};
use row_cache::RowCache;

/// The size of sled's page cache. It is large enough for the frequently read part of the replicated state. The
/// operating system caches the rest.
const CACHE_BYTES: u64 = 48 << 20;
/// Memory limit for one open snapshot of the store. A snapshot keeps the old value of every key that is changed while
/// it is open. If those values exceed this limit, reads from the snapshot fail.
const MAX_BEFORE_IMAGE_BYTES: usize = 64 << 20;

/// How long to wait for a file lock. The background threads of a closed store can hold it for seconds on a busy disk.
const LOCK_TIMEOUT: Duration = Duration::from_secs(10);

/// The key-value store on disk. Its methods block, so call them only where disk I/O is allowed.
pub struct Sled(Arc<Inner>);

struct Inner {
    // Keep `db` above `log`, because fields are dropped in this order. Both have sled's log file open, and sled should
    // close its handle first.
    db: sled::Db,
    log: fs::File,
    dir: PathBuf,
    guarded: RwLock<LockedState>,
    frozen_bytes: usize,
}

/// The data protected by the store's `RwLock`. Every read and write of the store takes that lock.
struct LockedState {
    /// The open snapshots of the store. Before a write changes a key, it saves the old value in each of them, so that
    /// they keep reading that value.
    views: Vec<Weak<BeforeImages>>,
    /// The total size of all keys and values.
    live_bytes: u64,
    cache: RowCache,
}

fn io_error(operation: &'static str) -> impl Fn(io::Error) -> StoreError {
    move |source| StoreError::Io { operation, source }
}

fn sled_error(operation: &'static str) -> impl Fn(sled::Error) -> StoreError {
    move |error| StoreError::Io { operation, source: error.into() }
}

fn open_db(dir: &Path) -> Result<sled::Db, StoreError> {
    await_lock(dir)?;
    open_catching_panic(|| sled::Config::new().path(dir).cache_capacity(CACHE_BYTES).open())
}

/// Waits until the store's file lock is free. sled's threads hold it briefly after the last handle is dropped, and
/// sled's `open` does not wait for it.
fn await_lock(dir: &Path) -> Result<(), StoreError> {
    // A store that does not exist yet cannot be locked.
    let Ok(log) = fs::File::open(dir.join("db")) else { return Ok(()) };
    lock_with_retry(&log).map_err(|error| io_error("lock the store")(error.into()))
}

/// Locks `file`, retrying for up to 10 s in case the previous holder is about to release it. Blocks.
///
/// # Errors
/// `WouldBlock` if the lock is still held after that.
pub fn lock_with_retry(file: &fs::File) -> Result<(), fs::TryLockError> {
    let started = Instant::now();
    loop {
        match file.try_lock() {
            Err(fs::TryLockError::WouldBlock) if started.elapsed() < LOCK_TIMEOUT => {
                std::thread::sleep(Duration::from_millis(5));
            }
            outcome => return outcome,
        }
    }
}

/// Runs `open` and converts a panic into an error, because sled panics on some damaged logs. No state is shared with
/// sled yet, so unwinding is safe.
fn open_catching_panic(open: impl FnOnce() -> sled::Result<sled::Db>) -> Result<sled::Db, StoreError> {
    match catch_unwind(AssertUnwindSafe(open)) {
        Ok(opened) => opened.map_err(sled_error("open the store")),
        Err(_) => Err(StoreError::Io { operation: "open the store", source: io::Error::other("sled panicked") }),
    }
}

impl Sled {
    /// Opens or creates the store in `dir`. May compact it, which takes about a second per 100 MiB.
    ///
    /// # Errors
    /// [`StoreError`] if the store cannot be opened. A damaged store is never repaired by dropping rows.
    pub fn open(dir: &Path) -> Result<Self, StoreError> {
        Self::open_with(dir, Threshold::default(), MAX_BEFORE_IMAGE_BYTES)
    }

    /// Hashes the files in which sled keeps its large pages. The store in `dir` must be closed.
    ///
    /// sled does not always notice damage to these files. It may open normally, but with rows missing. To detect that,
    /// save this hash after closing the store, and check it before opening the store again.
    ///
    /// # Errors
    /// Fails on a disk error.
    pub fn fingerprint(dir: &Path) -> io::Result<[u8; 32]> {
        side_files::fingerprint(dir)
    }

    fn open_with(dir: &Path, threshold: Threshold, frozen_bytes: usize) -> Result<Self, StoreError> {
        compact::recover(dir)?;
        fs::create_dir_all(dir).map_err(io_error("create the store's folder"))?;
        let db = open_db(dir)?;
        let live_bytes = live_size::bytes(&db)?;
        let db = compact::compact(dir, db, live_bytes, threshold)?;
        let log = fs::File::open(dir.join("db")).map_err(io_error("open the store's log"))?;
        for folder in [Some(dir), dir.parent()].into_iter().flatten().filter(|folder| !folder.as_os_str().is_empty()) {
            compact::sync_dir(folder)?;
        }
        let guarded = RwLock::new(LockedState { views: Vec::new(), live_bytes, cache: RowCache::default() });
        Ok(Self(Arc::new(Inner { db, log, dir: dir.to_owned(), guarded, frozen_bytes })))
    }
}

impl Inner {
    fn read(&self) -> RwLockReadGuard<'_, LockedState> {
        self.guarded.read()
    }

    fn write(&self) -> RwLockWriteGuard<'_, LockedState> {
        self.guarded.write()
    }
}

impl Rows for Sled {
    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        self.0.read().cache.get_or_read(table, key, || rows::get(&self.0.db, table, key))
    }

    fn page(&self, table: Table, from: &[u8], limit: usize) -> Result<Vec<Row>, StoreError> {
        let _guard = self.0.read();
        rows::page(&self.0.db, table, from, limit)
    }
}

impl Store for Sled {
    fn write(&self, batch: Batch) -> Result<(), StoreError> {
        let mut guarded = self.0.write();
        guarded.views.retain(|view| view.strong_count() > 0);
        for view in guarded.views.iter().filter_map(Weak::upgrade) {
            view.save_old_values(&self.0.db, &batch, self.0.frozen_bytes)?;
        }
        let (mut changes, mut live_bytes) = (sled::Batch::default(), guarded.live_bytes);
        for ((table, key), value) in &batch.0 {
            guarded.cache.forget(*table, key);
            let old_len = rows::change(&self.0.db, &mut changes, *table, key, value.as_ref())?;
            let row_bytes = |value_len: usize| (key.len() + value_len) as u64;
            live_bytes = live_bytes.saturating_add(value.as_ref().map_or(0, |value| row_bytes(value.len())));
            live_bytes = live_bytes.saturating_sub(old_len.map_or(0, row_bytes));
        }
        live_size::store(&mut changes, live_bytes);
        self.0.db.apply_batch(changes).map_err(sled_error("write to the store"))?;
        guarded.live_bytes = live_bytes;
        Ok(())
    }

    fn make_durable(&self) -> Result<(), StoreError> {
        self.0.db.flush().map_err(sled_error("flush the store"))?;
        side_files::sync(&self.0.dir).map_err(io_error("sync the store's large pages"))?;
        self.0.log.sync_data().map_err(io_error("sync the store"))
    }

    fn freeze(&self) -> Result<Box<dyn Rows>, StoreError> {
        let images = Arc::new(BeforeImages::default());
        self.0.write().views.push(Arc::downgrade(&images));
        Ok(Box::new(FrozenView { inner: self.0.clone(), images }))
    }
}

#[cfg(test)]
mod tests;
