//! Remembers across restarts which blobs were used more than once. Such blobs are evicted later than others.
//!
//! This is stored as a *mark* in the modification time of the blob's data file:
//!
//! - A blob that was used once has no mark. Its file keeps the time of the fill.
//! - A blob that was used again gets the time of its last use, rounded down to a full minute, plus
//!   [`USED_TWICE_OFFSET_MS`]. That exact offset is the mark.
//!
//! A power loss may lose a mark. Copying the files without their times loses all marks. The only effect is that those
//! blobs are evicted sooner.

use std::sync::{Arc, atomic::Ordering};

use flotilla_base::Timestamp;
use flotilla_oci::Digest;
use flotilla_runtime::Stat;

use crate::blob::{BlobStore, open_blob::OpenBlob, store::Inner};

const MINUTE_MS: u64 = 60_000;
/// The mark on disk for a blob that was used more than once. Such a blob's file gets a modification time exactly this
/// far past a full minute, for example 12:34:02.000.
///
/// If the file system stores only whole seconds, one file in sixty gets such a time by chance. That is harmless, as the
/// blob just stays cached longer.
const USED_TWICE_OFFSET_MS: u64 = 2_000;
/// Maximum number of blobs waiting for their file to be marked as "used more than once". Further blobs get no mark.
/// That does little harm: after a restart, they just count as used only once.
const MAX_PENDING_MARKS: usize = 4_096;
/// The initial value of the clock that records when blobs were last used, in seconds. Uses from before the store was
/// opened need lower values. The clock is unsigned, so it cannot start at 0.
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

fn is_marked(modified: Timestamp) -> bool {
    modified.0 % MINUTE_MS == USED_TWICE_OFFSET_MS
}

/// Returns the latest time of use for which a modification time can stand.
fn latest_use(modified: Timestamp) -> Timestamp {
    if is_marked(modified) { Timestamp(modified.0.saturating_add(MINUTE_MS - USED_TWICE_OFFSET_MS)) } else { modified }
}

/// Reads the usage that is encoded in a blob file's modification time. Returns whether the blob was used at least
/// twice, and when it was last used. That time is in seconds, comparable with `lru_now_s`.
pub(in crate::blob) fn read(stat: Stat, now: Timestamp) -> (bool, u32) {
    let age_s = now.0.saturating_sub(latest_use(stat.modified).0) / 1000;
    let used_s = START_S.saturating_sub(u32::try_from(age_s).unwrap_or(u32::MAX));
    (is_marked(stat.modified), used_s)
}

impl BlobStore {
    /// Counts those of `digests` that are stored as used repeatedly, because they will soon be needed.
    pub fn count_as_reused(&self, digests: &[Digest]) {
        let now_s = self.0.lru_now_s();
        for digest in digests {
            let must_save = self.0.lru().protect(digest, now_s) == Some(true);
            if must_save {
                self.0.mark_later(*digest);
            }
        }
        let protected_bytes = self.0.lru().protected_bytes();
        self.0.metrics.set_protected(protected_bytes);
    }
}

impl Inner {
    /// Returns the LRU clock in seconds. Only differences between its values are meaningful.
    pub(in crate::blob) fn lru_now_s(&self) -> u32 {
        START_S.saturating_add(self.now_s())
    }

    /// Returns the time from which a blob's grace period runs. A mark's rounding must not shorten that period, and the
    /// index keeps it from adding most of a minute.
    pub(in crate::blob) fn used_at(&self, digest: &Digest, stat: Stat) -> Timestamp {
        if !is_marked(stat.modified) {
            return stat.modified;
        }
        let used_s = self.lru().used_s(digest);
        // Both times of the index are rounded down to a second.
        let idle_s = used_s.map_or(0, |used_s| self.lru_now_s().saturating_sub(used_s).saturating_sub(1));
        let used_at = Timestamp(self.host.clock.now().0.saturating_sub(u64::from(idle_s) * 1000));
        used_at.clamp(stat.modified, latest_use(stat.modified))
    }

    /// Adds a newly completed blob to the LRU index. Call it in the blocking pool, without holding the index's lock.
    ///
    /// With `is_repeat_request`, the blob counts as used twice, so it is evicted later than blobs used once. This is
    /// also saved in the file's modification time, to survive a restart.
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
        self.note_written(&blob.digest);
    }

    /// Records that a complete blob was opened for reading, which postpones its eviction. Several reads in quick
    /// succession count as one use, and only the first of them takes a lock.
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
        assert_eq!(read(stat(Timestamp(u64::MAX)), now).1, START_S, "a time in the future must count as now");
    }
}
