//! Decides when a node scans its region's replication queue, and whether it scans all of it or only the new entries. It
//! does no I/O; the caller passes in the time.
//!
//! The schedule guarantees the following, however long the queue is:
//! - New entries are scanned within a second.
//! - Full scans take only a small fraction of one CPU core.
//! - Retries that keep failing add only about a dozen entries per minute to the Raft log.
//!
//! Images with unreachable layers are retried 128 at a time, so each of 100,000 gets a turn about once an hour. With
//! such a backlog, an index is reported as replicated up to 30 s after its images.

use std::time::Duration;

use flotilla_base::{LogIndex, Timestamp};
use flotilla_state::{MAX_REPLICATIONS, WaitingImage};
use tokio::time::Instant;

use super::{MAX_SCAN_INTERVAL, MIN_SCAN_INTERVAL, RESCAN_AFTER_FAILURE};

/// Limits the time spent on full scans. The pause after a full scan is at least its duration multiplied by this factor.
const PAUSE_FACTOR: u32 = 20;
/// A scan of the queue stops retrying images after this many failures. Each failure is written to the Raft log, so
/// unlimited retries could flood the log. The value is the number of results that fit into one log entry.
const MAX_FAILURES_PER_SCAN: usize = MAX_REPLICATIONS;

pub(super) struct ScanSchedule {
    /// The value of `View::replication_since` when the last scan began. If the value differs now, the replication
    /// queues or rules have changed, so there is something new to scan.
    pub(super) seen: LogIndex,
    pub(super) is_finished: bool,
    began: Instant,
    /// When the next scan of the queue is due. That scan reads only the newly queued images, unless a full scan is due
    /// by then.
    incremental_at: Instant,
    /// When the next full scan is due.
    full_scan_at: Instant,
    /// No full scan starts before this time, even if one is due. This enforces a pause after a slow scan.
    full_scan_not_before: Instant,
    /// Whether the current or last scan is a full scan.
    is_full_scan: bool,
    /// The time spent on the last full scan.
    took: Duration,
    /// The last image that the current scan has read.
    after: Option<WaitingImage>,
    newest: Option<WaitingImage>,
    /// Number of failed attempts since the last full scan began.
    failures: usize,
    /// The image at which this scan starts retrying failed images. It is set if the previous full scan had too many
    /// failures, and stopped retrying at this image.
    retry_from: Option<WaitingImage>,
    /// The first image that this scan did not retry, because too many attempts had already failed. The next full scan
    /// starts its retries at this image.
    first_skipped: Option<WaitingImage>,
}

impl ScanSchedule {
    /// Creates a schedule with a full scan in progress.
    pub(super) fn new(seen: LogIndex, now: Instant) -> Self {
        Self {
            seen,
            is_finished: false,
            began: now,
            incremental_at: now + MAX_SCAN_INTERVAL,
            full_scan_at: now + MAX_SCAN_INTERVAL,
            full_scan_not_before: now,
            is_full_scan: true,
            took: Duration::ZERO,
            after: None,
            newest: None,
            failures: 0,
            retry_from: None,
            first_skipped: None,
        }
    }

    fn soonest(&self) -> Instant {
        self.began + MIN_SCAN_INTERVAL
    }

    /// Returns when the next scan should begin.
    pub(super) fn next(&self) -> Instant {
        self.incremental_at.min(self.full_scan_at.max(self.full_scan_not_before)).max(self.soonest())
    }

    /// Returns whether to watch the replication queue for changes. That is only useful if a change could bring the next
    /// scan forward.
    pub(super) fn is_listening(&self) -> bool {
        self.is_finished && self.incremental_at > self.soonest()
    }

    pub(super) fn on_change(&mut self) {
        self.incremental_at = self.soonest();
        self.full_scan_at = self.full_scan_at.min(self.incremental_at);
    }

    /// Begins a scan of the replication queue. The scan covers the whole queue if a full scan is due and the pause
    /// after the last full scan is over. Otherwise it covers only the newly queued images.
    pub(super) fn begin(&mut self, seen: LogIndex, now: Instant) {
        self.is_full_scan = now >= self.full_scan_at.max(self.full_scan_not_before);
        (self.seen, self.began, self.is_finished) = (seen, now, false);
        self.incremental_at = now + MAX_SCAN_INTERVAL;
        self.after = None;
        if self.is_full_scan {
            self.full_scan_at = now + MAX_SCAN_INTERVAL;
            (self.took, self.failures) = (Duration::ZERO, 0);
            self.retry_from = self.first_skipped.take();
        } else if let Some(newest) = &self.newest {
            // Start one millisecond before the newest image seen so far. Otherwise the scan could miss an image that
            // was queued later within the same millisecond.
            let wanted_at = Timestamp(newest.wanted_at.0.saturating_sub(1));
            self.after = Some(WaitingImage { wanted_at, ..newest.clone() });
        }
    }

    pub(super) fn end(&mut self, now: Instant) {
        self.is_finished = true;
        if self.is_full_scan {
            self.full_scan_not_before = now + self.took.saturating_mul(PAUSE_FACTOR);
            if self.retry_from.take().is_some() || self.first_skipped.is_some() {
                self.rescan_in(RESCAN_AFTER_FAILURE, now);
            }
        }
    }

    /// Returns the image after which the next page starts.
    pub(super) fn after(&self) -> Option<&WaitingImage> {
        self.after.as_ref()
    }

    /// Notes that a page ending with `last` was read.
    pub(super) fn page_read(&mut self, last: &WaitingImage) {
        self.after = Some(last.clone());
        if self.newest.as_ref().is_none_or(|newest| newest < last) {
            self.newest = Some(last.clone());
        }
    }

    pub(super) fn spend(&mut self, time: Duration) {
        self.took += time;
    }

    /// Schedules a full scan at most `time` from now, because an image is due for a retry then.
    pub(super) fn rescan_in(&mut self, time: Duration, now: Instant) {
        self.full_scan_at = self.full_scan_at.min(now + time.min(MAX_SCAN_INTERVAL));
    }

    pub(super) fn count_failure(&mut self) {
        self.failures += 1;
    }

    /// Returns whether this scan may retry `image`, whose last attempt failed.
    ///
    /// After too many failures, a scan retries no more images. The next full scan starts its retries where this one
    /// stopped, so that every image gets its turn.
    pub(super) fn may_retry(&mut self, image: &WaitingImage) -> bool {
        if self.failures >= MAX_FAILURES_PER_SCAN {
            // Remember the first skipped image, so that the next full scan resumes its retries there.
            self.first_skipped.get_or_insert_with(|| image.clone());
            return false;
        }
        self.retry_from.as_ref().is_none_or(|from| image >= from)
    }
}

#[cfg(test)]
mod tests {
    use flotilla_oci::Digest;

    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    fn image(at: u64) -> WaitingImage {
        let repository = "own/app".parse().unwrap();
        WaitingImage { wanted_at: Timestamp(at), repository, digest: Digest::Sha256([1; 32]) }
    }

    /// Returns the schedule after a first scan that read up to image 9 and lasted `took`.
    fn after_first_scan(took: Duration, now: Instant) -> ScanSchedule {
        let mut looks = ScanSchedule::new(LogIndex(1), now);
        looks.page_read(&image(9));
        looks.spend(took);
        looks.end(now);
        looks
    }

    #[test]
    fn new_images_are_scanned_within_a_second_and_the_full_queue_after_a_pause() {
        let begin = Instant::now();
        let mut looks = after_first_scan(SECOND, begin);
        assert_eq!(looks.next(), begin + MAX_SCAN_INTERVAL);
        assert!(looks.is_listening());
        looks.on_change();
        assert!(!looks.is_listening(), "the schedule must stop listening once a scan is planned");
        assert_eq!(looks.next(), begin + SECOND);
        looks.begin(LogIndex(2), looks.next());
        assert_eq!(looks.after(), Some(&image(8)), "the scan must continue after the newest known image");
        looks.page_read(&image(10));
        looks.end(begin + SECOND);
        assert_eq!(looks.next(), begin + SECOND * PAUSE_FACTOR, "a change must also cause a full scan after the pause");
        looks.begin(LogIndex(2), looks.next());
        assert_eq!(looks.after(), None);
    }

    #[test]
    fn a_short_queue_is_always_scanned_in_full() {
        let begin = Instant::now();
        let mut looks = after_first_scan(Duration::from_millis(1), begin);
        looks.on_change();
        assert_eq!(looks.next(), begin + SECOND);
        looks.begin(LogIndex(2), looks.next());
        assert_eq!(looks.after(), None);
    }

    #[test]
    fn retries_are_limited_per_scan_and_rotate_through_the_queue() {
        let begin = Instant::now();
        let mut looks = after_first_scan(Duration::ZERO, begin);
        looks.begin(LogIndex(1), begin + MAX_SCAN_INTERVAL);
        assert!(looks.may_retry(&image(1)));
        (0..MAX_FAILURES_PER_SCAN).for_each(|_| looks.count_failure());
        assert!(!looks.may_retry(&image(5)) && !looks.may_retry(&image(6)));
        let end = begin + MAX_SCAN_INTERVAL;
        looks.end(end);
        assert_eq!(looks.next(), end + RESCAN_AFTER_FAILURE);
        looks.begin(LogIndex(1), looks.next());
        assert!(
            !looks.may_retry(&image(4)) && looks.may_retry(&image(5)),
            "retries must continue where the last scan stopped"
        );
        looks.end(end + RESCAN_AFTER_FAILURE);
        looks.begin(LogIndex(1), looks.next());
        assert!(looks.may_retry(&image(1)), "retries must then start again at the first image");
    }
}
