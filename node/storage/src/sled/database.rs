//! Opens and syncs a sled database.

use std::{
    fs::{self, File},
    io,
    panic::{AssertUnwindSafe, catch_unwind},
    path::Path,
    time::{Duration, Instant},
};

/// The size of sled's page cache. sled exceeds it by about 8,000 pages, because it evicts them in batches.
const CACHE_BYTES: u64 = 16 << 20;
/// How long to wait for a file lock. The background threads of a closed store can hold it for seconds on a busy disk.
const LOCK_TIMEOUT: Duration = Duration::from_secs(10);
pub(super) const LOG: &str = "db";
/// The folder in which sled gives each page above 128 KiB a file of its own.
pub(super) const LARGE_PAGES: &str = "blobs";

pub(super) fn open(dir: &Path) -> io::Result<sled::Db> {
    // sled does not wait for the lock, and would fail as if the database were damaged.
    if let Ok(log) = File::open(dir.join(LOG)) {
        lock_with_retry(&log)?;
    }
    catching_panic(|| Ok(sled::Config::new().path(dir).cache_capacity(CACHE_BYTES).open()?))
}

/// Runs `work` and converts a panic into an error, because sled panics on some damaged logs.
pub(super) fn catching_panic<T>(work: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
    catch_unwind(AssertUnwindSafe(work)).unwrap_or_else(|_| Err(io::Error::other("sled panicked")))
}

/// Locks `file`, retrying for up to 10 s in case the previous holder is about to release it. Blocks.
///
/// # Errors
/// `WouldBlock` if the lock is still held after that.
pub fn lock_with_retry(file: &File) -> Result<(), fs::TryLockError> {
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

/// Makes all writes survive a power loss. sled's own `flush` leaves out the disk's cache, and the large pages.
pub(super) fn sync(db: &sled::Db, log: &File, dir: &Path) -> io::Result<()> {
    db.flush()?;
    let pages = dir.join(LARGE_PAGES);
    // An empty folder needs no sync. A folder that cannot be listed fails sled's own write, if there is one.
    if fs::read_dir(&pages).is_ok_and(|mut files| files.next().is_some()) {
        sync_folder(&pages)?;
    }
    log.sync_data()
}

/// Syncs a folder and the files in it.
pub(super) fn sync_folder(dir: &Path) -> io::Result<()> {
    for_each_file(dir, |_, file| file.sync_all())?;
    File::open(dir)?.sync_all()
}

/// Calls `visit` for each file in `dir`, sorted by name.
pub(super) fn for_each_file(dir: &Path, mut visit: impl FnMut(&Path, File) -> io::Result<()>) -> io::Result<()> {
    let mut paths = fs::read_dir(dir)?.map(|entry| Ok(entry?.path())).collect::<io::Result<Vec<_>>>()?;
    paths.sort_unstable();
    for path in paths {
        match File::open(&path) {
            Ok(file) => visit(&path, file)?,
            // The file may be gone by now, because sled deletes outdated files in the background.
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

/// Opens a file for reading and writing, and creates it if it is missing.
pub(super) fn open_file(path: &Path) -> io::Result<File> {
    File::options().read(true).write(true).create(true).truncate(false).open(path)
}
