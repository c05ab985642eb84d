//! Computes the delay or loss of a datagram on one direction of a link. The time and the random generator are
//! arguments, so the code is deterministic.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use parking_lot::Mutex;

use crate::rng::Rng;

/// The properties of one direction between two nodes.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Link {
    /// The one-way delay of each datagram.
    pub delay: Duration,
    /// The maximum extra delay, uniformly distributed. Datagrams keep their order, as they usually do on the internet.
    pub jitter: Duration,
    /// The rate limit. `None` means unlimited.
    pub bytes_per_second: Option<u64>,
    /// The fraction of datagrams that are lost, from 0 to 1.
    pub loss: f64,
    /// The queue size of a rate-limited link. Datagrams that do not fit are dropped, as in a router.
    pub queue_bytes: u64,
}

impl Link {
    /// A link without delay, loss or rate limit.
    pub const PERFECT: Self = Self {
        delay: Duration::ZERO,
        jitter: Duration::ZERO,
        bytes_per_second: None,
        loss: 0.0,
        queue_bytes: 256 << 10,
    };

    pub const fn delayed(delay: Duration) -> Self {
        Self { delay, ..Self::PERFECT }
    }

    #[must_use]
    pub const fn jitter(self, jitter: Duration) -> Self {
        Self { jitter, ..self }
    }

    #[must_use]
    pub const fn loss(self, loss: f64) -> Self {
        Self { loss, ..self }
    }

    #[must_use]
    pub const fn bits_per_second(self, bits: u64) -> Self {
        Self { bytes_per_second: Some(bits / 8), ..self }
    }
}

/// The datagram counters of one direction.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counts {
    /// Datagrams that were forwarded or are scheduled to be.
    pub passed: u64,
    pub passed_bytes: u64,
    pub lost: u64,
    /// Datagrams that were dropped because the queue was full.
    pub dropped: u64,
    pub cut: u64,
}

/// The time at which a rate-limited link will have sent its last queued datagram. Directions that share this value
/// share the rate and the queue.
pub(super) type FreeAt = Arc<Mutex<Option<Instant>>>;

/// The runtime state of one direction of a [`Link`].
#[derive(Clone, Debug)]
pub(super) struct Direction {
    pub link: Link,
    pub is_cut: bool,
    pub counts: Counts,
    free_at: FreeAt,
    /// The arrival time of the latest datagram. The next one must not arrive earlier.
    last_due: Option<Instant>,
}

impl Default for Direction {
    fn default() -> Self {
        Self {
            link: Link::PERFECT,
            is_cut: false,
            counts: Counts::default(),
            free_at: FreeAt::default(),
            last_due: None,
        }
    }
}

impl Direction {
    /// Replaces the link's properties and its rate limiter.
    pub(super) fn configure(&mut self, link: Link, free_at: FreeAt) {
        (self.link, self.free_at) = (link, free_at);
    }

    /// Returns the time at which to forward a datagram that arrives at `now`, or `None` to drop it.
    pub(super) fn admit(&mut self, len_bytes: usize, now: Instant, rng: &mut Rng) -> Option<Instant> {
        if self.is_cut {
            self.counts.cut += 1;
            return None;
        }
        if self.link.loss > 0.0 && rng.chance(self.link.loss) {
            self.counts.lost += 1;
            return None;
        }
        let mut due = now;
        if let Some(rate) = self.link.bytes_per_second {
            // This lock is never contended, because the caller holds the shaper's lock.
            let mut free_at = self.free_at.lock();
            let start = free_at.map_or(now, |free_at| free_at.max(now));
            let waiting_bytes = start.saturating_duration_since(now).as_secs_f64() * rate as f64;
            if waiting_bytes > self.link.queue_bytes as f64 {
                self.counts.dropped += 1;
                return None;
            }
            due = start + Duration::from_secs_f64(len_bytes as f64 / rate as f64);
            *free_at = Some(due);
        }
        due += self.link.delay;
        if !self.link.jitter.is_zero() {
            due += self.link.jitter.mul_f64(rng.fraction());
        }
        due = self.last_due.map_or(due, |last| last.max(due));
        self.last_due = Some(due);
        self.counts.passed += 1;
        self.counts.passed_bytes += len_bytes as u64;
        Some(due)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LEN_BYTES: usize = 1000;

    fn direction(link: Link) -> Direction {
        Direction { link, ..Direction::default() }
    }

    #[test]
    fn a_rate_spaces_datagrams_and_bounds_the_queue() {
        let mut direction = direction(Link { queue_bytes: 10_000, ..Link::PERFECT.bits_per_second(8_000_000) });
        let (now, mut rng) = (Instant::now(), Rng::new(1));
        let due: Vec<_> = (0..20).filter_map(|_| direction.admit(LEN_BYTES, now, &mut rng)).collect();
        // One datagram is being sent and ten are queued.
        assert_eq!((due.len(), direction.counts.dropped), (11, 9));
        for (i, due) in due.iter().enumerate() {
            let wanted = Duration::from_millis(1 + i as u64);
            assert!((*due - now).abs_diff(wanted) < Duration::from_micros(5), "{i}");
        }
        assert!(
            direction.admit(LEN_BYTES, now + Duration::from_millis(2), &mut rng).is_some(),
            "the queue must have room again after it has sent"
        );
    }

    #[test]
    fn directions_of_a_shared_link_share_its_rate() {
        let mut one = direction(Link::PERFECT.bits_per_second(8_000_000));
        let mut other = Direction { free_at: Arc::clone(&one.free_at), ..direction(one.link) };
        let (now, mut rng) = (Instant::now(), Rng::new(1));
        for (i, direction) in [&mut one, &mut other].into_iter().enumerate() {
            let due = direction.admit(LEN_BYTES, now, &mut rng).unwrap();
            let wanted = Duration::from_millis(1 + i as u64);
            assert!((due - now).abs_diff(wanted) < Duration::from_micros(5), "{i}");
        }
    }

    #[test]
    fn jitter_keeps_the_order() {
        let mut direction = direction(Link::delayed(Duration::from_millis(10)).jitter(Duration::from_millis(50)));
        let (now, mut rng) = (Instant::now(), Rng::new(2));
        let due: Vec<_> = (0..200).map(|_| direction.admit(1, now, &mut rng).unwrap()).collect();
        assert!(due.is_sorted());
        assert!(due.iter().all(|due| (10..=60).contains(&(*due - now).as_millis())));
        assert!(due[0] < due[199]);
    }

    #[test]
    fn loss_matches_the_configured_rate_and_is_reproducible() {
        let outcomes = |seed| {
            let mut direction = direction(Link::PERFECT.loss(0.2));
            let (now, mut rng) = (Instant::now(), Rng::new(seed));
            (0..10_000).map(|_| direction.admit(1, now, &mut rng).is_some()).collect::<Vec<_>>()
        };
        let lost = outcomes(3).iter().filter(|passed| !**passed).count();
        assert!((1800..2200).contains(&lost), "{lost}");
        assert_eq!(outcomes(3), outcomes(3));
        assert_ne!(outcomes(3), outcomes(4));
    }

    #[test]
    fn nothing_passes_a_cut() {
        let mut direction = Direction { is_cut: true, ..Direction::default() };
        assert_eq!(direction.admit(1, Instant::now(), &mut Rng::new(5)), None);
        assert_eq!(direction.counts, Counts { cut: 1, ..Counts::default() });
    }
}
