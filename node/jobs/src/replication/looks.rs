//! Decides when a node scans its region's replication queue, and whether it scans all of it or only the new entries. It
//! does no I/O; the caller passes in the time.
//!
//! Invariants: new entries are scanned within a second. However long the queue is, full scans take only a small
//! fraction of one core, and failed retries cause only about a dozen log entries per minute.

use std::time::Duration;

use flotilla_base::{LogIndex, Timestamp};
use flotilla_state::{REPLICATIONS_MAX, WaitingImage};
use tokio::time::Instant;

use super::{LOOK_AFTER_SETBACK, LOOK_AGAIN, LOOK_AT_LEAST};

/// After a full scan, the next one waits this many times as long as the scan took.
const REST: u32 = 20;
/// Number of failed attempts after which a scan starts no more retries. This many results fit into one log entry.
const SETBACKS_MOST: usize = REPLICATIONS_MAX;

pub(super) struct Looks {
    /// The log index of the latest replication change when the last scan began.
    pub(super) seen: LogIndex,
    pub(super) is_through: bool,
    began: Instant,
    /// When the next scan, of at least the new entries, is due.
    news_at: Instant,
    /// When the next full scan is due.
    due_at: Instant,
    /// The earliest time at which the next full scan may start.
    rested_at: Instant,
    /// Whether the current or last scan is a full scan.
    is_at_all: bool,
    /// The time spent on the last full scan.
    took: Duration,
    /// The last image that the current scan has read.
    after: Option<WaitingImage>,
    newest: Option<WaitingImage>,
    /// Number of failed attempts since the last full scan began.
    setbacks: usize,
    /// Only images from this one on are retried in this scan, because the earlier ones were retried in the previous
    /// scan.
    tried_from: Option<WaitingImage>,
    /// The first image whose retry was due but skipped.
    left_out: Option<WaitingImage>,
}

impl Looks {
    /// Creates a schedule with a full scan in progress.
    pub(super) fn new(seen: LogIndex, now: Instant) -> Self {
        Self {
            seen,
            is_through: false,
            began: now,
            news_at: now + LOOK_AT_LEAST,
            due_at: now + LOOK_AT_LEAST,
            rested_at: now,
            is_at_all: true,
            took: Duration::ZERO,
            after: None,
            newest: None,
            setbacks: 0,
            tried_from: None,
            left_out: None,
        }
    }

    fn soonest(&self) -> Instant {
        self.began + LOOK_AGAIN
    }

    /// Returns when the next scan should begin.
    pub(super) fn next(&self) -> Instant {
        self.news_at.min(self.due_at.max(self.rested_at)).max(self.soonest())
    }

    /// Returns whether a change to the queue would make the next scan start earlier.
    pub(super) fn is_listening(&self) -> bool {
        self.is_through && self.news_at > self.soonest()
    }

    pub(super) fn hear(&mut self) {
        self.news_at = self.soonest();
        self.due_at = self.due_at.min(self.news_at);
    }

    /// Begins a scan. It is a full scan if one is due and allowed; otherwise it starts at the newest known image.
    pub(super) fn begin(&mut self, seen: LogIndex, now: Instant) {
        self.is_at_all = now >= self.due_at.max(self.rested_at);
        (self.seen, self.began, self.is_through) = (seen, now, false);
        self.news_at = now + LOOK_AT_LEAST;
        self.after = None;
        if self.is_at_all {
            self.due_at = now + LOOK_AT_LEAST;
            (self.took, self.setbacks) = (Duration::ZERO, 0);
            self.tried_from = self.left_out.take();
        } else if let Some(newest) = &self.newest {
            // Step back a millisecond: the state's time may not have advanced, so new images can have the same
            // timestamp.
            let wanted_at = Timestamp(newest.wanted_at.0.saturating_sub(1));
            self.after = Some(WaitingImage { wanted_at, ..newest.clone() });
        }
    }

    pub(super) fn end(&mut self, now: Instant) {
        self.is_through = true;
        if self.is_at_all {
            self.rested_at = now + self.took.saturating_mul(REST);
            if self.tried_from.take().is_some() || self.left_out.is_some() {
                self.wait(LOOK_AFTER_SETBACK, now);
            }
        }
    }

    /// Returns the image after which the next page starts.
    pub(super) fn after(&self) -> Option<&WaitingImage> {
        self.after.as_ref()
    }

    /// Notes that a page ending with `last` was read.
    pub(super) fn read(&mut self, last: &WaitingImage) {
        self.after = Some(last.clone());
        if self.newest.as_ref().is_none_or(|newest| newest < last) {
            self.newest = Some(last.clone());
        }
    }

    pub(super) fn spend(&mut self, time: Duration) {
        self.took += time;
    }

    /// Schedules a full scan for an image that is due after `time`.
    pub(super) fn wait(&mut self, time: Duration, now: Instant) {
        self.due_at = self.due_at.min(now + time.min(LOOK_AT_LEAST));
    }

    pub(super) fn fail(&mut self) {
        self.setbacks += 1;
    }

    /// Returns whether a failed image that is due may be retried in this scan.
    pub(super) fn tries_again(&mut self, image: &WaitingImage) -> bool {
        if self.setbacks >= SETBACKS_MOST {
            // Remember the first skipped image, so that the next full scan resumes its retries there.
            self.left_out.get_or_insert_with(|| image.clone());
            return false;
        }
        self.tried_from.as_ref().is_none_or(|from| image >= from)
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

    /// After a first look at images 1 to 9, for which so much was spent.
    fn looked(took: Duration, now: Instant) -> Looks {
        let mut looks = Looks::new(LogIndex(1), now);
        looks.read(&image(9));
        looks.spend(took);
        looks.end(now);
        looks
    }

    #[test]
    fn what_comes_is_looked_at_within_a_second_and_all_after_a_rest() {
        let begin = Instant::now();
        let mut looks = looked(SECOND, begin);
        assert_eq!(looks.next(), begin + LOOK_AT_LEAST);
        assert!(looks.is_listening());
        looks.hear();
        assert!(!looks.is_listening(), "it is coming");
        assert_eq!(looks.next(), begin + SECOND);
        looks.begin(LogIndex(2), looks.next());
        assert_eq!(looks.after(), Some(&image(8)), "from the newest one on");
        looks.read(&image(10));
        looks.end(begin + SECOND);
        assert_eq!(looks.next(), begin + SECOND * REST, "the news may concern any image");
        looks.begin(LogIndex(2), looks.next());
        assert_eq!(looks.after(), None);
    }

    #[test]
    fn a_short_queue_is_looked_at_as_a_whole_each_time() {
        let begin = Instant::now();
        let mut looks = looked(Duration::from_millis(1), begin);
        looks.hear();
        assert_eq!(looks.next(), begin + SECOND);
        looks.begin(LogIndex(2), looks.next());
        assert_eq!(looks.after(), None);
    }

    #[test]
    fn in_vain_some_are_tried_at_a_time_and_all_in_turn() {
        let begin = Instant::now();
        let mut looks = looked(Duration::ZERO, begin);
        looks.begin(LogIndex(1), begin + LOOK_AT_LEAST);
        assert!(looks.tries_again(&image(1)));
        (0..SETBACKS_MOST).for_each(|_| looks.fail());
        assert!(!looks.tries_again(&image(5)) && !looks.tries_again(&image(6)));
        let end = begin + LOOK_AT_LEAST;
        looks.end(end);
        assert_eq!(looks.next(), end + LOOK_AFTER_SETBACK);
        looks.begin(LogIndex(1), looks.next());
        assert!(!looks.tries_again(&image(4)) && looks.tries_again(&image(5)), "where the last one left off");
        looks.end(end + LOOK_AFTER_SETBACK);
        looks.begin(LogIndex(1), looks.next());
        assert!(looks.tries_again(&image(1)), "and again from the first one");
    }
}
