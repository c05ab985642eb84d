//! Decides how many streams one download uses, without I/O.
//!
//! A download is measured in *rounds*, and goes through these stages:
//! 1. `Single`: one stream. If the download mostly waited for the upstream in a round, it tries two streams. Otherwise
//!    the next round is longer.
//! 2. `Rising`: the number doubles after each round that was clearly faster than the one before. If it was not, the
//!    download returns to the previous number. Long ranges leave too few rounds for that, and go from two streams to all.
//! 3. `Steady`: the number stays for one long round. Then the download begins again with one stream, because the best
//!    number may have changed.

use std::time::Duration;

use tokio::time::Instant;

/// The least length of a range. A request's round trip is short compared with the time that these bytes take.
pub(super) const RANGE_BYTES: u64 = 8 << 20;
/// A download of at most [`MAX_DIVIDED_BYTES`] is divided into this many parts, because upstreams limit requests. A
/// longer one has short ranges, because its last six parts would not fit into memory at once. At 256 MiB, eight parts
/// take twice as long as short ranges.
const PARTS: u64 = 8;
const MAX_DIVIDED_BYTES: u64 = 170 << 20;
pub(super) const MAX_STREAMS: u64 = 16;
/// The factor by which twice as many streams must raise the rate to be kept.
const MIN_GAIN: f64 = 1.25;
/// A stream of this many bytes per second gets no company, because hashing and writing would soon be the limit.
const FAST_RATE: f64 = 400e6;
/// The factor by which a round of one stream grows if more streams were of no use, and that round's greatest length.
const SINGLE_GROWTH: u64 = 8;
const MAX_SINGLE_BYTES: u64 = 4 << 30;
/// The ranges per stream in a steady round.
const STEADY_RANGES: u64 = 64;

pub(super) struct Pace {
    stage: Stage,
    streams: u64,
    range_bytes: u64,
    /// The length of the next round of one stream.
    single_bytes: u64,
    round: Round,
}

#[derive(Clone, Copy)]
enum Stage {
    Single,
    Rising { previous_rate: f64, is_second_try: bool },
    Steady,
}

struct Round {
    start: u64,
    begun: Instant,
    /// How long the download has waited for its reader.
    reader_wait: Duration,
}

impl Pace {
    pub(super) fn new(position: u64, total: u64, now: Instant) -> Self {
        let len = total - position;
        let range_bytes = if len <= MAX_DIVIDED_BYTES { len.div_ceil(PARTS) } else { RANGE_BYTES };
        let round = Round { start: position, begun: now, reader_wait: Duration::ZERO };
        Self { stage: Stage::Single, streams: 1, range_bytes, single_bytes: RANGE_BYTES, round }
    }

    pub(super) fn streams(&self) -> u64 {
        self.streams
    }

    pub(super) fn range_bytes(&self) -> u64 {
        self.range_bytes
    }

    pub(super) fn begin_round(&mut self, position: u64, now: Instant) {
        self.round = Round { start: position, begun: now, reader_wait: Duration::ZERO };
    }

    pub(super) fn round_end(&self) -> u64 {
        self.round.start.saturating_add(match self.stage {
            Stage::Single => self.single_bytes,
            Stage::Rising { .. } => self.streams * self.range_bytes,
            Stage::Steady => self.streams * self.range_bytes * STEADY_RANGES,
        })
    }

    /// Records that the reader has taken the bytes before `position`, and needed `reader_wait` to take the last ones.
    pub(super) fn advance(&mut self, position: u64, reader_wait: Duration, now: Instant) {
        self.round.reader_wait += reader_wait;
        if position < self.round_end() {
            return;
        }
        let elapsed = now - self.round.begun;
        let rate = (position - self.round.start) as f64 / elapsed.as_secs_f64();
        let is_upstream_slow = self.round.reader_wait < elapsed / 2 && rate < FAST_RATE;
        match self.stage {
            Stage::Single if is_upstream_slow => self.double(rate),
            Stage::Rising { previous_rate, .. } if rate >= previous_rate * MIN_GAIN => self.double(rate),
            // The first round also pays for new connections.
            Stage::Rising { previous_rate, is_second_try: false } => {
                self.stage = Stage::Rising { previous_rate, is_second_try: true };
            }
            Stage::Rising { .. } if self.streams > 2 => (self.stage, self.streams) = (Stage::Steady, self.streams / 2),
            Stage::Single | Stage::Rising { .. } | Stage::Steady => self.fall_back(),
        }
        self.begin_round(position, now);
    }

    fn double(&mut self, rate: f64) {
        if self.streams == MAX_STREAMS || (self.streams > 1 && self.range_bytes > RANGE_BYTES) {
            (self.stage, self.streams) = (Stage::Steady, MAX_STREAMS);
        } else {
            (self.stage, self.streams) =
                (Stage::Rising { previous_rate: rate, is_second_try: false }, self.streams * 2);
        }
    }

    /// Returns to one stream: briefly if more streams have helped, and otherwise for longer than before.
    pub(super) fn fall_back(&mut self) {
        let has_helped = self.streams > 2 || matches!(self.stage, Stage::Steady);
        self.single_bytes =
            if has_helped { RANGE_BYTES } else { (self.single_bytes * SINGLE_GROWTH).min(MAX_SINGLE_BYTES) };
        (self.stage, self.streams) = (Stage::Single, 1);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the streams of each round, if they together get `rate(streams)` megabytes per second and the reader
    /// takes `reader_share` of the time.
    fn rounds(count: usize, reader_share: f64, mut rate: impl FnMut(u64) -> f64) -> Vec<u64> {
        let (mut now, mut position) = (Instant::now(), 0);
        let mut pace = Pace::new(position, u64::MAX, now);
        let round = |_| {
            let (streams, end) = (pace.streams(), pace.round_end());
            let took = Duration::from_secs_f64((end - position) as f64 / rate(streams) / 1e6);
            (now, position) = (now + took, end);
            pace.advance(position, took.mul_f64(reader_share), now);
            streams
        };
        (0..count).map(round).collect()
    }

    #[test]
    fn streams_are_added_only_while_they_raise_the_rate() {
        let limited = |link: f64| move |streams| link.min(25.0 * streams as f64);
        assert_eq!(rounds(8, 0.0, limited(1000.0)), [1, 2, 4, 8, 16, 16, 1, 2]);
        assert_eq!(rounds(8, 0.0, limited(100.0)), [1, 2, 4, 8, 8, 4, 1, 2]);
        assert_eq!(rounds(7, 0.0, limited(25.0)), [1, 2, 2, 1, 2, 2, 1]);
    }

    #[test]
    fn a_fast_stream_and_a_slow_reader_keep_one_stream() {
        assert_eq!(rounds(4, 0.0, |streams| 500.0 * streams as f64), [1; 4]);
        assert_eq!(rounds(4, 0.9, |streams| 25.0 * streams as f64), [1; 4]);
    }

    #[test]
    fn a_slow_start_of_new_connections_does_not_end_the_rise() {
        let mut rates = [25.0, 20.0, 50.0, 100.0, 200.0].into_iter();
        assert_eq!(rounds(5, 0.0, |_| rates.next().unwrap()), [1, 2, 2, 4, 8]);
    }

    #[test]
    fn useless_tries_become_rare() {
        let mut pace = Pace::new(0, u64::MAX, Instant::now());
        let lengths = [(); 4].map(|()| {
            pace.fall_back();
            pace.round_end() >> 20
        });
        assert_eq!(lengths, [64, 512, 4096, 4096]);
    }
}
