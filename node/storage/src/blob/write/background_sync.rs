//! Syncs a file in the background while it is being written, so that the final sync, which the caller waits for, has
//! little left to do.
//!
//! Invariant: once one sync has failed, all later syncs fail. The kernel reports a write-back error only once, and does
//! not write the affected pages again.

use std::sync::{
    Mutex, PoisonError,
    atomic::{AtomicBool, Ordering},
};

use crate::blob::StorageError;

/// Bytes written between two background syncs. It is kept small because the layers of an image often finish together,
/// possibly on two nodes that share a disk. Their final syncs then have to write what is left of all these files.
pub(in crate::blob) const SYNC_INTERVAL_BYTES: u64 = 8 << 20;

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
        let mut failed = self.failed.lock().unwrap_or_else(PoisonError::into_inner);
        if failed.is_none() {
            *failed = sync().err();
        }
        self.is_scheduled.store(false, Ordering::Release);
        failed.clone().map_or(Ok(()), Err)
    }
}
