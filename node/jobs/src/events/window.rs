//! Decides which event to send to a webhook next. It does no I/O: the caller passes in the time and the result of each
//! delivery.
//!
//! An event is *done* once it was delivered or given up. Invariants:
//! - An event is sent only after all earlier events of the same repository are done.
//! - [`Window::position`] never moves past an event that is not done.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use flotilla_registry::event::Event;
use flotilla_runtime::Backoff;
use tokio::time::Instant;

/// Maximum number of undelivered events in memory. With several in memory, an event that is being retried does not hold
/// up the events of other repositories.
const MAX_WAITING: usize = 64;

const RETRY: Backoff = Backoff { first: Duration::from_secs(1), max: Duration::from_secs(60) };

pub(super) struct Window {
    waiting: BTreeMap<u64, Waiting>,
    /// The number of the first event that has not been read yet.
    next: u64,
}

struct Waiting {
    event: Event,
    /// Number of failed delivery attempts.
    failures: u32,
    state: State,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum State {
    DueAt(Instant),
    InFlight,
}

impl Window {
    /// Creates a window that starts at `position`, the first event that the receiver does not have.
    pub(super) fn new(position: u64) -> Self {
        Self { waiting: BTreeMap::new(), next: position }
    }

    pub(super) fn next(&self) -> u64 {
        self.next
    }

    /// Returns how many more events fit into the window.
    pub(super) fn room(&self) -> usize {
        MAX_WAITING.saturating_sub(self.waiting.len())
    }

    /// Adds an event that has to be delivered.
    pub(super) fn push(&mut self, number: u64, event: Event, now: Instant) {
        self.next = self.next.max(number.saturating_add(1));
        self.waiting.insert(number, Waiting { event, failures: 0, state: State::DueAt(now) });
    }

    /// Advances the read position to event `number`. Call it only if none of the skipped events has to be delivered.
    pub(super) fn skip_to(&mut self, number: u64) {
        self.next = self.next.max(number);
    }

    /// Returns the next event that is due, and marks it as in flight.
    pub(super) fn start(&mut self, now: Instant) -> Option<(u64, Event)> {
        let number = self.heads().find(|(_, state)| matches!(state, State::DueAt(at) if *at <= now))?.0;
        let waiting = self.waiting.get_mut(&number)?;
        waiting.state = State::InFlight;
        Some((number, waiting.event.clone()))
    }

    /// Returns the earliest time at which [`Window::start`] will return an event.
    ///
    /// Returns `None` if no delivery is scheduled. Any remaining events are then being delivered, or are queued behind
    /// one that is.
    pub(super) fn starts_at(&self) -> Option<Instant> {
        let times = self.heads().filter_map(|(_, state)| if let State::DueAt(at) = state { Some(at) } else { None });
        times.min()
    }

    /// Removes an event that was delivered or given up.
    pub(super) fn done(&mut self, number: u64) {
        self.waiting.remove(&number);
    }

    pub(super) fn failed(&mut self, number: u64, now: Instant) {
        if let Some(waiting) = self.waiting.get_mut(&number) {
            let wait = RETRY.delay(waiting.failures);
            waiting.failures = waiting.failures.saturating_add(1);
            waiting.state = State::DueAt(now + wait);
        }
    }

    /// Returns the number of the first event that still has to be delivered. All earlier events were delivered, skipped
    /// or given up.
    pub(super) fn position(&self) -> u64 {
        self.waiting.keys().next().copied().unwrap_or(self.next)
    }

    /// Returns the first waiting event of each repository.
    fn heads(&self) -> impl Iterator<Item = (u64, State)> {
        let mut places = BTreeSet::new();
        let heads = self.waiting.iter().filter(move |(_, waiting)| places.insert(waiting.event.what.ordering_key()));
        heads.map(|(number, waiting)| (*number, waiting.state))
    }
}

#[cfg(test)]
mod tests {
    use flotilla_base::Timestamp;
    use flotilla_registry::event::EventKind;

    use super::*;

    fn of(place: &str) -> Event {
        let what = EventKind::Block { what: place.into(), reason: String::new(), lifted: false };
        Event { at: Timestamp(0), what }
    }

    fn started(window: &mut Window, now: Instant) -> Vec<u64> {
        std::iter::from_fn(|| window.start(now)).map(|(number, _)| number).collect()
    }

    #[tokio::test(start_paused = true)]
    async fn events_are_sequential_within_a_repository_and_concurrent_across_repositories() {
        let now = Instant::now();
        let mut window = Window::new(10);
        for (number, place) in [(10, "a"), (11, "a"), (13, "b"), (14, "a"), (15, "b")] {
            window.push(number, of(place), now);
        }
        assert_eq!((started(&mut window, now), window.starts_at()), (vec![10, 13], None));
        window.done(13);
        assert_eq!((started(&mut window, now), window.position()), (vec![15], 10));
        window.done(15);
        window.failed(10, now);
        assert_eq!((started(&mut window, now), window.starts_at()), (vec![], Some(now + RETRY.first)));
        let now = now + RETRY.first;
        assert_eq!(started(&mut window, now), [10]);
        window.done(10);
        assert_eq!((started(&mut window, now), window.position()), (vec![11], 11));
        window.done(11);
        assert_eq!(started(&mut window, now), [14]);
        window.skip_to(20);
        assert_eq!(window.position(), 14);
        window.done(14);
        assert_eq!((window.position(), window.room()), (20, MAX_WAITING));
    }

    #[tokio::test(start_paused = true)]
    async fn retries_back_off_exponentially_up_to_a_minute() {
        let mut now = Instant::now();
        let mut window = Window::new(0);
        window.push(0, of("a"), now);
        let mut waits = Vec::new();
        for _ in 0..40 {
            assert_eq!(started(&mut window, now), [0]);
            window.failed(0, now);
            let at = window.starts_at().unwrap();
            waits.push((at - now).as_secs());
            now = at;
        }
        assert_eq!(waits[..8], [1, 2, 4, 8, 16, 32, 60, 60]);
        assert_eq!(waits[39], 60);
    }
}
