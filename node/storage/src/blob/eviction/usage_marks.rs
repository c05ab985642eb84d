//! Persists each blob's LRU state across restarts, in the modification time of its data file.
//!
//! A blob that was used only once keeps the time of its download. A blob that was used twice is *marked*: its time is
//! set to the minute of its last counted use plus exactly [`USED_TWICE_OFFSET_MS`]. A power loss may lose a mark, and
//! copying the files without their times loses all marks. Those blobs count as used once again, and so are evicted
//! sooner.

use std::sync::{Arc, atomic::Ordering};

use flotilla_base::Timestamp;
use flotilla_oci::Digest;
use flotilla_runtime::Stat;

use crate::blob::{open_blob::OpenBlob, store::Inner};

const MINUTE_MS: u64 = 60_000;
/// A file whose modification time is this far past a full minute holds a blob that was used twice. On a file system
/// with one-second resolution, one file in sixty gets such a time by chance. That only makes its blob stay cached
/// longer.
const USED_TWICE_OFFSET_MS: u64 = 2_000;
/// Maximum number of blobs whose use is waiting to be recorded in their file's modification time. Further uses are not
/// recorded, which only makes those blobs count as used once after a restart.
const MAX_PENDING_MARKS: usize = 4_096;
/// The value of the LRU clock, in seconds, when the store is opened. It is large so that uses before the start also
/// have positive times.
const START_S: u32 = 1 << 30;

#[derive(Default)]
pub(in crate::blob) struct PendingMarks {
    pending: Vec<Digest>,
    /// Whether a task is updating the modification times of the `pending` blobs.
    writing: bool,
}

fn used_twice(at: Timestamp) -> Timestamp {
    Timestamp(at.0 - at.0 % MINUTE_MS + USED_TWICE_OFFSET_MS)
}

/// Decodes a file's modification time into whether the blob was used twice, and the time of its last use on the LRU
/// clock.
pub(in crate::blob) fn read(stat: Stat, now: Timestamp) -> (bool, u32) {
    let age_s = now.0.saturating_sub(stat.modified.0) / 1000;
    let used_s = START_S.saturating_sub(u32::try_from(age_s).unwrap_or(u32::MAX));
    (stat.modified.0 % MINUTE_MS == USED_TWICE_OFFSET_MS, used_s)
}

impl Inner {
    /// Returns the LRU clock in seconds. Only differences between its values are meaningful.
    pub(in crate::blob) fn lru_now_s(&self) -> u32 {
        START_S.saturating_add(self.now_s())
    }

    /// Adds a newly completed blob to the LRU index. If the blob was requested before, also marks its file as used
    /// twice. Call it in the blocking pool, without holding the index's lock.
    pub(in crate::blob) fn record_completed(&self, blob: &Arc<OpenBlob>, is_repeat_request: bool) {
        let now_s = self.lru_now_s();
        let protected_bytes = {
            let mut lru = self.lru();
            lru.insert_completed(&blob.digest, blob.len, is_repeat_request, now_s);
            lru.protected_bytes()
        };
        self.metrics.set_protected(protected_bytes);
        blob.used_s.store(now_s, Ordering::Relaxed);
        if is_repeat_request {
            self.write_mark(&blob.digest);
        }
    }

    /// Records that a reader of a complete blob was opened. Reads shortly after a counted use belong to that use, and
    /// return without taking a lock.
    pub(in crate::blob) fn record_use(self: &Arc<Self>, blob: &Arc<OpenBlob>) {
        let now_s = self.lru_now_s();
        let counted_s = blob.used_s.load(Ordering::Relaxed);
        if counted_s != 0 && now_s.saturating_sub(counted_s) < self.reuse_window_s() {
            return;
        }
        let (mark, used_s, protected_bytes) = {
            let mut lru = self.lru();
            let mark = lru.record_use(&blob.digest, now_s);
            (mark, lru.used_s(&blob.digest), lru.protected_bytes())
        };
        blob.used_s.store(used_s.unwrap_or(now_s), Ordering::Relaxed);
        if mark.is_some() {
            self.metrics.set_protected(protected_bytes);
        }
        if mark == Some(true) {
            self.mark_later(blob.digest);
        }
    }

    fn mark_later(self: &Arc<Self>, digest: Digest) {
        {
            let mut marks = self.marks();
            if marks.pending.len() < MAX_PENDING_MARKS {
                marks.pending.push(digest);
            }
            if std::mem::replace(&mut marks.writing, true) {
                return;
            }
        }
        let inner = self.clone();
        self.host.tasks.spawn("blob marks", async move {
            loop {
                let pending = {
                    let mut marks = inner.marks();
                    marks.writing = !marks.pending.is_empty();
                    std::mem::take(&mut marks.pending)
                };
                if pending.is_empty() {
                    return;
                }
                let (inner, blocking) = (inner.clone(), inner.host.blocking);
                blocking.run(move || pending.iter().for_each(|digest| inner.write_mark(digest))).await;
            }
        });
    }

    fn write_mark(&self, digest: &Digest) {
        let path = self.layout.complete(digest).data;
        if let Err(error) = self.host.disk.set_modified(&path, used_twice(self.host.clock.now())) {
            // The blob was evicted meanwhile, or the disk is read-only.
            tracing::debug!(%digest, %error, "failed to record the use of a blob in its modification time");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_usage_mark_round_trips_and_a_plain_mtime_means_used_once() {
        let now = Timestamp(1_700_000_123_456);
        let stat = |modified| Stat { len_bytes: 1, mode: 0o644, modified };
        assert_eq!(read(stat(now), now), (false, START_S));
        let (is_twice, used_s) = read(stat(used_twice(now)), Timestamp(now.0 + 3_600_000));
        assert!(is_twice && used_s.abs_diff(START_S - 3_600) <= 60);
        assert_eq!(read(stat(Timestamp(0)), Timestamp(u64::MAX)).1, 0);
        assert_eq!(read(stat(Timestamp(u64::MAX)), now).1, START_S, "of a clock that went back");
    }
}
