//! `base::store` over sled 0.34, for state that can be rebuilt.
//!
//! What sled leaves to us, and where it is done:
//! - it has no snapshot reads, and a scan can see half a batch: reads hold the read side of one lock, a write its write
//!   side, and a frozen view keeps the old value of each key that is overwritten while it lives (`frozen`);
//! - its `flush` ends in `sync_file_range`, which no volatile disk cache obeys: [`Sled::durable`] adds `fdatasync` on a
//!   descriptor of its own;
//! - values above 128 KiB go to files that are never reclaimed: rows are split at 16 KiB (`rows`);
//! - a page with many such pieces still goes to a file of its own, which sled never syncs (`side_files`);
//! - its log hardly shrinks: it is rewritten at open when too little of it lives (`compact`, `live`);
//! - a damaged log may panic at open: that becomes an error, and the owner rebuilds the state;
//! - a store that was just closed is locked for a moment more, and one that is open elsewhere fails like a damaged one
//!   (`await_lock`).
//!
//! Lock order: the tree's lock, then a view's images.

mod compact;
mod frozen;
mod live;
mod rows;
mod side_files;

use std::{
    fs, io,
    panic::{AssertUnwindSafe, catch_unwind},
    path::{Path, PathBuf},
    sync::{Arc, PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard, Weak},
    time::{Duration, Instant},
};

use bytes::Bytes;
use compact::Threshold;
use flotilla_base::store::{Batch, Row, Rows, Store, StoreError, Table};
use frozen::{Frozen, Images};

/// Pages that sled keeps in memory. The replicated state's hot part is smaller, the page cache holds the rest.
const CACHE_BYTES: u64 = 48 << 20;
/// Before-images kept for one frozen view (`protocols.md` §2.4).
const FROZEN_BYTES: usize = 64 << 20;

/// How long whoever has let go of a store may take to end what it does behind our back: seconds on a busy disk.
const LINGERS: Duration = Duration::from_secs(10);

/// The store on disk. Blocks; called where disk work may run.
pub struct Sled(Arc<Inner>);

struct Inner {
    // Dropped first: the log is closed before the second descriptor.
    db: sled::Db,
    log: fs::File,
    dir: PathBuf,
    guarded: RwLock<Guarded>,
    frozen_bytes: usize,
}

/// What the lock guards beside the tree.
struct Guarded {
    /// Those that a write must serve first.
    views: Vec<Weak<Images>>,
    /// What the rows take.
    live_bytes: u64,
}

fn io_error(operation: &'static str) -> impl Fn(io::Error) -> StoreError {
    move |source| StoreError::Io { operation, source }
}

fn sled_error(operation: &'static str) -> impl Fn(sled::Error) -> StoreError {
    move |error| StoreError::Io { operation, source: error.into() }
}

fn open_db(dir: &Path) -> Result<sled::Db, StoreError> {
    await_lock(dir)?;
    caught(|| sled::Config::new().path(dir).cache_capacity(CACHE_BYTES).open())
}

/// sled's own threads hold its lock for a moment after its last handle went, and `open` takes no lock but at once.
fn await_lock(dir: &Path) -> Result<(), StoreError> {
    // What is not there yet is nobody's.
    let Ok(log) = fs::File::open(dir.join("db")) else { return Ok(()) };
    lock_soon(&log).map_err(|error| io_error("lock the store")(error.into()))
}

/// Takes a lock that its last holder may still be letting go. Blocks for 10 s at most.
///
/// # Errors
/// `WouldBlock`: another holds it.
pub fn lock_soon(file: &fs::File) -> Result<(), fs::TryLockError> {
    let begun = Instant::now();
    loop {
        match file.try_lock() {
            Err(fs::TryLockError::WouldBlock) if begun.elapsed() < LINGERS => {
                std::thread::sleep(Duration::from_millis(5));
            }
            outcome => return outcome,
        }
    }
}

/// sled panics on some damaged logs. Nothing of ours is shared with it yet, so nothing is torn by that.
fn caught(open: impl FnOnce() -> sled::Result<sled::Db>) -> Result<sled::Db, StoreError> {
    match catch_unwind(AssertUnwindSafe(open)) {
        Ok(opened) => opened.map_err(sled_error("open the store")),
        Err(_) => Err(StoreError::Io { operation: "open the store", source: io::Error::other("sled panicked") }),
    }
}

impl Sled {
    /// Opens or creates the store in `dir`. May rewrite it, which takes about a second per 100 MiB.
    ///
    /// # Errors
    /// [`StoreError`] when it cannot be opened; a damaged store is never repaired by dropping rows.
    pub fn open(dir: &Path) -> Result<Self, StoreError> {
        Self::open_with(dir, Threshold::default(), FROZEN_BYTES)
    }

    /// Returns a hash of the files in which the store in `dir` keeps large pages. If it is not what it was when the store was
    /// closed, rows may be missing although the store opens without an error.
    ///
    /// # Errors
    /// Those of the disk.
    pub fn fingerprint(dir: &Path) -> io::Result<[u8; 32]> {
        side_files::fingerprint(dir)
    }

    fn open_with(dir: &Path, threshold: Threshold, frozen_bytes: usize) -> Result<Self, StoreError> {
        compact::settle(dir)?;
        fs::create_dir_all(dir).map_err(io_error("create the store's folder"))?;
        let db = open_db(dir)?;
        let live_bytes = live::bytes(&db)?;
        let db = compact::compact(dir, db, live_bytes, threshold)?;
        let log = fs::File::open(dir.join("db")).map_err(io_error("open the store's log"))?;
        for folder in [Some(dir), dir.parent()].into_iter().flatten().filter(|folder| !folder.as_os_str().is_empty()) {
            compact::sync_dir(folder)?;
        }
        let guarded = RwLock::new(Guarded { views: Vec::new(), live_bytes });
        Ok(Self(Arc::new(Inner { db, log, dir: dir.to_owned(), guarded, frozen_bytes })))
    }
}

impl Inner {
    // A panic while the lock was held leaves whole rows: sled applies a batch in one call.
    fn read(&self) -> RwLockReadGuard<'_, Guarded> {
        self.guarded.read().unwrap_or_else(PoisonError::into_inner)
    }

    fn write(&self) -> RwLockWriteGuard<'_, Guarded> {
        self.guarded.write().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Rows for Sled {
    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        let _guard = self.0.read();
        rows::get(&self.0.db, table, key)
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
            view.keep(&self.0.db, &batch, self.0.frozen_bytes)?;
        }
        let (mut changes, mut live_bytes) = (sled::Batch::default(), guarded.live_bytes);
        for ((table, key), value) in &batch.0 {
            let old_len = rows::change(&self.0.db, &mut changes, *table, key, value.as_ref())?;
            let row_bytes = |value_len: usize| (key.len() + value_len) as u64;
            live_bytes = live_bytes.saturating_add(value.as_ref().map_or(0, |value| row_bytes(value.len())));
            live_bytes = live_bytes.saturating_sub(old_len.map_or(0, row_bytes));
        }
        live::keep(&mut changes, live_bytes);
        self.0.db.apply_batch(changes).map_err(sled_error("write to the store"))?;
        guarded.live_bytes = live_bytes;
        Ok(())
    }

    fn durable(&self) -> Result<(), StoreError> {
        self.0.db.flush().map_err(sled_error("flush the store"))?;
        side_files::sync(&self.0.dir).map_err(io_error("sync the store's large pages"))?;
        self.0.log.sync_data().map_err(io_error("sync the store"))
    }

    fn freeze(&self) -> Result<Box<dyn Rows>, StoreError> {
        let images = Arc::new(Images::default());
        self.0.write().views.push(Arc::downgrade(&images));
        Ok(Box::new(Frozen { inner: self.0.clone(), images }))
    }
}

#[cfg(test)]
mod tests;
