//! Estimates the current rate of a copy from the byte counts that it reports.

use std::{
    collections::VecDeque,
    time::{Duration, Instant},
};

/// The rate is the average over this much time, or over the last two counts if they are further apart.
const WINDOW: Duration = Duration::from_secs(10);
/// The least time between two kept counts. It limits their number, and a shorter time gives no useful rate.
const MIN_GAP: Duration = Duration::from_millis(250);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Speed {
    Unknown,
    BytesPerSecond(u64),
    StalledFor(Duration),
}

#[derive(Default)]
pub(super) struct Rate {
    /// Rising byte counts with their times, oldest first.
    counts: VecDeque<(Instant, u64)>,
}

impl Rate {
    /// Records that `copied` bytes have been copied so far. A lower count than before starts a new estimate.
    pub(super) fn record(&mut self, now: Instant, copied: u64) {
        match self.counts.back() {
            Some((_, last)) if copied < *last => self.counts.clear(),
            Some((at, last)) if copied == *last || now - *at < MIN_GAP => return,
            _ => {}
        }
        self.counts.push_back((now, copied));
        while self.counts.get(1).is_some_and(|(at, _)| now - *at >= WINDOW) {
            self.counts.pop_front();
        }
    }

    pub(super) fn speed(&self, now: Instant) -> Speed {
        let (Some((start, first)), Some((end, last))) = (self.counts.front(), self.counts.back()) else {
            return Speed::Unknown;
        };
        // On a slow link counts are far apart anyway, so a silence must also be long in comparison with their gaps.
        let usual_gap = (*end - *start) / (self.counts.len() as u32 - 1).max(1);
        match now - *end {
            silence if silence >= WINDOW.max(2 * usual_gap) => Speed::StalledFor(silence),
            _ if start == end => Speed::Unknown,
            _ => Speed::BytesPerSecond(((last - first) as f64 / (*end - *start).as_secs_f64()).ceil() as u64),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_rate_follows_the_recent_counts() {
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let stalled = |seconds| Speed::StalledFor(Duration::from_secs(seconds));
        for (case, counts, now, speed) in [
            ("no count", &[][..], 0, Speed::Unknown),
            ("one count", &[(0, 500)], 1, Speed::Unknown),
            ("steady", &[(0, 500), (1, 600), (2, 700)], 3, Speed::BytesPerSecond(100)),
            ("slower than before", &[(0, 0), (1, 9000), (6, 9050), (11, 9100)], 11, Speed::BytesPerSecond(10)),
            ("started again", &[(0, 0), (1, 9000), (2, 0), (3, 7)], 3, Speed::BytesPerSecond(7)),
            ("no new bytes", &[(0, 0), (1, 100), (12, 100)], 13, stalled(12)),
            ("rare counts", &[(0, 0), (60, 600)], 130, Speed::BytesPerSecond(10)),
            ("rare counts that stop", &[(0, 0), (60, 600)], 180, stalled(120)),
        ] {
            let mut rate = Rate::default();
            counts.iter().for_each(|(seconds, copied)| rate.record(at(*seconds), *copied));
            assert_eq!(rate.speed(at(now)), speed, "{case}");
        }
    }
}
