//! Gives the agents this node's link. Copies that no client waits for would halve the rate of all agents, so
//! they only trickle meanwhile.

use std::time::Duration;

use tokio::time::{Instant, sleep_until};

use super::Reader;
use crate::fill::urgency::{FillCount, Urgency};

/// The rate of a background copy while this node feeds an agent, in bytes per second.
const TRICKLE_RATE: u64 = 16 << 10;
/// The shortest and the longest pause between two chunks of such a copy.
const PAUSE_SECONDS: (u64, u64) = (1, 16);
/// How long a fill that has become urgent waits for a chunk, before it asks for a better rank. It is below the pause.
pub(crate) const TRICKLE_TIMEOUT: Duration = Duration::from_millis(250);
/// The longest time for which one copy trickles, so that it also finishes on a node that always feeds agents.
const MAX_TRICKLE_TIME: Duration = Duration::from_secs(300);

impl Reader {
    /// Records that a client waits for this node's copy after all, although it was opened for an agent.
    pub fn hurry(&self) {
        self.follow.as_ref().inspect(|follow| follow.fill().raise_urgency(Urgency::Client));
    }
}

/// Paces one background copy.
pub(crate) struct Trickle {
    feeds: FillCount,
    next_chunk: Instant,
    ends: Instant,
}

impl Trickle {
    pub(crate) fn new(feeds: FillCount) -> Self {
        Self { feeds, next_chunk: Instant::now(), ends: Instant::now() + MAX_TRICKLE_TIME }
    }

    /// Waits until the next chunk may be sent. Cancel safe.
    pub(crate) async fn wait(&self) {
        tokio::select! {
            biased;
            () = self.feeds.wait_until_any(false) => {}
            () = sleep_until(self.next_chunk.min(self.ends)) => {}
        }
    }

    pub(crate) fn record(&mut self, bytes: usize) {
        let seconds = (bytes as u64 / TRICKLE_RATE).clamp(PAUSE_SECONDS.0, PAUSE_SECONDS.1);
        self.next_chunk = Instant::now() + Duration::from_secs(seconds);
    }
}
