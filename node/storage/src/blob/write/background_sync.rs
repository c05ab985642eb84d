//! Syncs a file in the background while it is being written, so that the final sync, which the caller waits for, has
//! little left to do.
//!
//! Invariant: once one sync has failed, all later syncs fail. The kernel reports a write-back error only once, and does
//! not write the affected pages again.

use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;

use crate::blob::StorageError;

/// Number of bytes written between two background syncs. This limits how much the final sync of a file has left to
/// write.
///
/// It is small because several final syncs often compete for one disk. The layers of an image tend to finish together,
/// and two nodes may share a disk.
pub(in crate::blob) const SYNC_INTERVAL_BYTES: u64 = 8 << 20;

/// The least number of seconds between two background syncs of a blob that is being read while it is written. Its
/// readers do not wait for the final sync, but each earlier sync takes processor time from its fill.
pub(in crate::blob) const STREAMING_SYNC_INTERVAL_S: u32 = 3;

#[derive(Default)]
pub(in crate::blob) struct BackgroundSync {
    /// The error of the first failed sync. The lock is held while a sync runs.
    failed: Mutex<Option<StorageError>>,
    is_scheduled: AtomicBool,
}

impl BackgroundSync {
    /// Marks a sync as scheduled. Returns `true` if none was scheduled yet, in which case the caller must arrange for
    /// [`Self::run`] to be called.
    pub(in crate::blob) fn try_schedule(&self) -> bool {
        !self.is_scheduled.swap(true, Ordering::AcqRel)
    }

    /// Runs `sync` after any sync in progress has finished. Does blocking I/O.
    ///
    /// # Errors
    /// Fails if this sync or an earlier one failed.
    pub(in crate::blob) fn run(&self, sync: impl FnOnce() -> Result<(), StorageError>) -> Result<(), StorageError> {
        let mut failed = self.failed.lock();
        if failed.is_none() {
            *failed = sync().err();
        }
        self.is_scheduled.store(false, Ordering::Release);
        failed.clone().map_or(Ok(()), Err)
    }
}
