//! Tells a log whether its last run was interrupted, and so may have lost its newest lines.
//!
//! A file marks the log's folder while lines may be missing from the disk, and holds the time at which that began. The
//! next start still finds it after a crash, a power loss, or a rollback to a snapshot of the running node.

use std::{io, path::Path, time::Duration};

use flotilla_base::Timestamp;
use flotilla_runtime::{Disk, read_file, write_private_file};

const MARK: &str = "open";
/// Maximum number of bytes in the mark.
const MARK_LIMIT_BYTES: u64 = 32;
/// How much older than the newest line a lost one can be. Linux writes a file's changes out within about 30 s.
const WRITE_BACK_DELAY: Duration = Duration::from_secs(60);

/// Marks the folder of a log whose newest line has the time `newest`. If the last run was interrupted, returns the time
/// from which lines may be missing. Does blocking I/O.
pub fn mark_log_open(disk: &dyn Disk, folder: &Path, newest: Timestamp, now: Timestamp) -> Option<Timestamp> {
    let mark = folder.join(MARK);
    if disk.stat(&mark).is_ok() {
        let text = read_file(disk, &mark, MARK_LIMIT_BYTES).ok().flatten().unwrap_or_default();
        let opened = String::from_utf8_lossy(&text).parse::<u64>().unwrap_or_default();
        let unwritten = newest.0.saturating_sub(WRITE_BACK_DELAY.as_millis() as u64);
        return Some(Timestamp(opened.max(unwritten)).min(now));
    }
    // The log must stay readable on a full disk.
    let write = || write_private_file(disk, &mark, now.0.to_string().as_bytes());
    if let Err(error) = disk.create_private_dir(folder).and_then(|()| write()) {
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
