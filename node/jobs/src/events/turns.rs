//! Spaces the deliveries to an API destination, whose rate limit all rules share.

use std::{collections::BTreeMap, time::Duration};

use parking_lot::Mutex;
use tokio::time::Instant;

/// The next free turn of each busy destination, by its ARN.
#[derive(Default)]
pub(super) struct Turns(Mutex<BTreeMap<String, Instant>>);

impl Turns {
    /// Reserves a turn, and returns its time.
    pub(super) fn take(&self, destination: &str, per_second: u32, now: Instant) -> Instant {
        let mut turns = self.0.lock();
        turns.retain(|_, next| *next > now);
        let next = turns.entry(destination.to_owned()).or_insert(now);
        std::mem::replace(next, *next + Duration::from_secs(1) / per_second.max(1))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_destination_gets_its_rate_and_saves_nothing_up() {
        let (turns, start) = (Turns::default(), Instant::now());
        let take = |to, at_ms| (turns.take(to, 4, start + Duration::from_millis(at_ms)) - start).as_millis();
        assert_eq!([take("a", 0), take("a", 0), take("b", 0), take("a", 100)], [0, 250, 0, 500]);
        assert_eq!([take("a", 9_000), take("a", 9_000)], [9_000, 9_250]);
    }
}
