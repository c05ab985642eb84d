//! Limits the failed sign-ins of each client.

use std::{net::IpAddr, time::Duration};

use flotilla_runtime::TtlCache;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::audit::client_network;

/// The time in which failures are counted. It starts with the first of them.
const WINDOW: Duration = Duration::from_secs(5 * 60);
/// Maximum number of clients that are tracked. Beyond it the oldest window ends early, so that a crowd of addresses
/// cannot lock others out.
const MAX_CLIENTS: usize = 16_384;

pub(crate) struct AttemptLimiter {
    /// The end of each client's window, and the attempts in it. The lock makes reading and updating an entry one step.
    windows: Mutex<TtlCache<Option<IpAddr>, (Instant, u32)>>,
    max_failures: u32,
}

/// An attempt that counts as failed unless it is given back.
pub(crate) struct Attempt {
    client: Option<IpAddr>,
    window_end: Instant,
}

impl AttemptLimiter {
    pub fn new(max_failures: u32) -> Self {
        Self { windows: Mutex::new(TtlCache::new(MAX_CLIENTS)), max_failures }
    }

    /// Counts an attempt before it is checked, so that parallel attempts count too. Returns how long to wait if the
    /// client has none left.
    pub fn begin(&self, source: Option<IpAddr>) -> Result<Attempt, Duration> {
        let (client, now) = (source.map(client_network), Instant::now());
        let windows = self.windows.lock();
        let (window_end, attempts) = windows.get(&client).unwrap_or((now + WINDOW, 0));
        if attempts >= self.max_failures {
            return Err(window_end - now);
        }
        windows.put(client, (window_end, attempts + 1), window_end - now);
        Ok(Attempt { client, window_end })
    }

    pub(crate) fn give_back(&self, Attempt { client, window_end }: Attempt) {
        let windows = self.windows.lock();
        match windows.get(&client).filter(|(end, _)| *end == window_end) {
            Some((_, 0 | 1)) => windows.remove(&client),
            Some((_, attempts)) => windows.put(client, (window_end, attempts - 1), window_end - Instant::now()),
            None => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_network_has_ten_failures_in_five_minutes_and_a_success_erases_none() {
        let limiter = AttemptLimiter::new(10);
        let begin = |address: &str| limiter.begin(Some(address.parse().unwrap()));
        let mut open: Vec<_> = (1..=10).map(|n| begin(&format!("2001:db8::{n}")).unwrap()).collect();
        tokio::time::advance(Duration::from_secs(60)).await;
        assert_eq!(begin("2001:db8::ffff").err(), Some(Duration::from_secs(240)));
        assert!(begin("2001:db8:0:1::1").is_ok() && begin("10.0.0.1").is_ok());
        limiter.give_back(open.pop().unwrap());
        assert!(begin("2001:db8::1").is_ok() && begin("2001:db8::1").is_err());
        tokio::time::advance(Duration::from_secs(240)).await;
        assert!((0..10).all(|_| begin("2001:db8::1").is_ok()));
        limiter.give_back(open.pop().unwrap());
        assert!(begin("2001:db8::1").is_err(), "an attempt from the last window must not be refunded to this one");
    }
}
