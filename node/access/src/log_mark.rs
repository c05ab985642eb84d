//! Tells a log whether its last run was interrupted, and so may have lost its newest lines.
//!
//! A file marks the log's folder while lines may be in memory. The next start still finds it after a crash, a power
//! loss, or a rollback to a snapshot of the running node.

use std::{io, path::Path, time::Duration};

use flotilla_base::Timestamp;
use flotilla_runtime::{Disk, write_private_file};

const MARK: &str = "open";
/// How much older than the newest line a lost one can be. Linux writes a file's changes out within about 30 s.
const WRITE_BACK_DELAY: Duration = Duration::from_secs(60);

/// Marks the folder of a log whose newest line has the time `newest`. If the last run was interrupted, returns the time
/// from which lines may be missing. Does blocking I/O.
pub fn mark_log_open(disk: &dyn Disk, folder: &Path, newest: Timestamp) -> Option<Timestamp> {
    let mark = folder.join(MARK);
    if disk.stat(&mark).is_ok() {
        return Some(Timestamp(newest.0.saturating_sub(WRITE_BACK_DELAY.as_millis() as u64)));
    }
    // The log must stay readable on a full disk.
    if let Err(error) = write_private_file(disk, &mark, b"") {
        tracing::warn!(path = %mark.display(), %error, "failed to mark a log as open");
    }
    None
}

/// Removes the mark. Call it once all lines are durable. Does blocking I/O.
///
/// # Errors
/// Fails on a disk error. The next start then reports an interruption.
pub fn mark_log_closed(disk: &dyn Disk, folder: &Path) -> io::Result<()> {
    disk.remove(&folder.join(MARK))
}
