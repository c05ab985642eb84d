//! Shrinks a mostly empty store by copying its live rows to a new one. This is needed because sled's log grows to many
//! times the size of its content, and never shrinks by itself.
//!
//! The steps are:
//! 1. Write and sync the copy.
//! 2. Rename the store to `.old`.
//! 3. Rename the copy to the store's name.
//! 4. Sync the folder and delete `.old`.
//!
//! A crash at any point leaves a complete store. After a crash between steps 2 and 3, [`recover`] renames `.old` back.

use std::{
    ffi::OsString,
    fs, io,
    path::{Path, PathBuf},
};

use flotilla_base::store::StoreError;
use sled::{Batch, Db};

use super::{io_error, open_db, side_files, sled_error};

/// When to compact the store. Its size on disk must exceed both `disk_bytes` and `times_live` × the size of its live
/// data.
///
/// Compaction is quick: a store of 475 MiB with 30 MiB of live data took 0.7 s.
#[derive(Clone, Copy)]
pub(super) struct Threshold {
    pub(super) disk_bytes: u64,
    pub(super) times_live: u64,
}

impl Default for Threshold {
    fn default() -> Self {
        Self { disk_bytes: 256 << 20, times_live: 4 }
    }
}

/// Rows copied per batch. This limits the memory used to 16 MiB.
const COPY_ROWS: usize = 1_000;

fn with_suffix(dir: &Path, suffix: &str) -> PathBuf {
    let mut name: OsString = dir.as_os_str().to_owned();
    name.push(suffix);
    name.into()
}

pub(super) fn sync_dir(dir: &Path) -> Result<(), StoreError> {
    fs::File::open(dir).and_then(|dir| dir.sync_all()).map_err(io_error("sync the store's folder"))
}

fn remove(dir: &Path) -> Result<(), StoreError> {
    match fs::remove_dir_all(dir) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(io_error("remove an old store")(error)),
        _ => Ok(()),
    }
}

/// Cleans up after a compaction that was interrupted by a crash.
#[expect(clippy::disallowed_methods, reason = "sled accesses its folder directly, not through Disk")]
pub(super) fn recover(dir: &Path) -> Result<(), StoreError> {
    let old = with_suffix(dir, ".old");
    let exists = |path: &Path| path.try_exists().map_err(io_error("examine the store's folder"));
    if !exists(dir)? && exists(&old)? {
        fs::rename(&old, dir).map_err(io_error("restore the store after an interrupted compaction"))?;
    }
    remove(&with_suffix(dir, ".new"))?;
    remove(&old)
}

fn disk_bytes(dir: &Path) -> io::Result<u64> {
    let mut sum = 0;
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        sum += if entry.file_type()?.is_dir() { disk_bytes(&entry.path())? } else { entry.metadata()?.len() };
    }
    Ok(sum)
}

/// Compacts the store in `dir` if it wastes more disk space than `threshold` allows, and returns the open store.
///
/// Compacting copies the live rows to a new store. If that copy fails, the original store is returned unchanged.
pub(super) fn compact(dir: &Path, db: Db, live_bytes: u64, threshold: Threshold) -> Result<Db, StoreError> {
    let on_disk = disk_bytes(dir).map_err(io_error("measure the store"))?;
    if on_disk <= threshold.disk_bytes || live_bytes >= on_disk / threshold.times_live.max(1) {
        return Ok(db);
    }
    let (new, old) = (with_suffix(dir, ".new"), with_suffix(dir, ".old"));
    if let Err(error) = copy(&db, &new) {
        // The original store is still intact, even if the disk is full. The next start removes any remains of the copy.
        let _ = remove(&new);
        tracing::warn!(
            error = &error as &dyn std::error::Error,
            disk_bytes = on_disk,
            "failed to compact the state store"
        );
        return Ok(db);
    }
    drop(db);
    #[expect(clippy::disallowed_methods, reason = "sled accesses its folder directly, not through Disk")]
    let rename = |from: &Path, to: &Path| fs::rename(from, to).map_err(io_error("rename the store"));
    rename(dir, &old)?;
    rename(&new, dir)?;
    if let Some(folder) = dir.parent().filter(|folder| !folder.as_os_str().is_empty()) {
        sync_dir(folder)?;
    }
    remove(&old)?;
    tracing::info!(disk_bytes = on_disk, live_bytes, "compacted the state store");
    open_db(dir)
}

fn copy(from: &Db, dir: &Path) -> Result<(), StoreError> {
    let to = open_db(dir)?;
    let mut rows = from.iter().peekable();
    while rows.peek().is_some() {
        let mut batch = Batch::default();
        for row in rows.by_ref().take(COPY_ROWS) {
            let (key, value) = row.map_err(sled_error("copy the store"))?;
            batch.insert(key, value);
        }
        to.apply_batch(batch).map_err(sled_error("copy the store"))?;
    }
    to.flush().map_err(sled_error("flush the copy of the store"))?;
    drop(to);
    // sled's `flush` does not flush a volatile disk cache, so sync each file.
    for entry in fs::read_dir(dir).map_err(io_error("sync the copy of the store"))? {
        let path = entry.map_err(io_error("sync the copy of the store"))?.path();
        fs::File::open(path).and_then(|file| file.sync_all()).map_err(io_error("sync the copy of the store"))?;
    }
    side_files::sync(dir).map_err(io_error("sync the copy of the store"))?;
    sync_dir(dir)
}
