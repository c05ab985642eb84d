//! Gives the agents this node's link. Copies that no client waits for would halve the rate of all agents, so
//! they only trickle meanwhile.

use std::{sync::Arc, time::Duration};

use parking_lot::Mutex;
use tokio::time::{Instant, sleep_until};

use super::Reader;
use crate::fill::urgency::{FillCount, MAX_DEFERRAL, Urgency};

/// The rate of a background copy while this node feeds an agent, in bytes per second.
const TRICKLE_RATE: u64 = 16 << 10;
/// The shortest and the longest pause between two chunks of such a copy.
const PAUSE_SECONDS: (u64, u64) = (1, 16);
/// How long a fill that has become urgent waits for a chunk, before it asks for a better rank. It is below the pause.
pub(crate) const TRICKLE_TIMEOUT: Duration = Duration::from_millis(250);
/// The longest time for which one copy trickles, so that it also finishes on a node that always feeds agents.
const MAX_TRICKLE_TIME: Duration = Duration::from_secs(300);
/// How long a young copy keeps trickling after this node has last worked for an agent. In a mere gap between two feeds,
/// it would put 16 MiB into QUIC's buffer, and those would compete with the next feeds.
const LINGER: Duration = Duration::from_secs(5);

/// This node's work for agents. Clones share it.
#[derive(Clone, Default)]
pub(crate) struct Feeds {
    pub running: FillCount,
    active_at: Arc<Mutex<Option<Instant>>>,
}

impl Feeds {
    /// Records that an agent gets blocks or hashes now.
    pub(crate) fn record_activity(&self) {
        *self.active_at.lock() = Some(Instant::now());
    }
}

impl Reader {
    /// Records that a client waits for this node's copy after all, although it was opened for an agent.
    pub fn hurry(&self) {
        self.follow.as_ref().inspect(|follow| follow.fill().raise_urgency(Urgency::Client));
    }
}

/// Paces one background copy.
pub(crate) struct Trickle {
    feeds: Feeds,
    next_chunk: Instant,
    began: Instant,
}

impl Trickle {
    pub(crate) fn new(feeds: Feeds) -> Self {
        Self { feeds, next_chunk: Instant::now(), began: Instant::now() }
    }

    /// Waits until the next chunk may be sent. Cancel safe.
    pub(crate) async fn wait(&self) {
        tokio::select! {
            biased;
            () = self.wait_for_free_link() => {}
            () = sleep_until(self.next_chunk.min(self.began + MAX_TRICKLE_TIME)) => {}
        }
    }

    async fn wait_for_free_link(&self) {
        loop {
            self.feeds.running.wait_until_any(false).await;
            let free_at = self.feeds.active_at.lock().map(|at| (at + LINGER).min(self.began + MAX_DEFERRAL));
            let Some(free_at) = free_at.filter(|at| *at > Instant::now()) else { return };
            sleep_until(free_at).await;
        }
    }

    pub(crate) fn record(&mut self, bytes: usize) {
        let seconds = (bytes as u64 / TRICKLE_RATE).clamp(PAUSE_SECONDS.0, PAUSE_SECONDS.1);
        self.next_chunk = Instant::now() + Duration::from_secs(seconds);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_a_young_copy_trickles_between_feeds() {
        for (age, was_active, is_feeding, pause) in [
            (0, false, false, 0),
            (0, true, false, 5),
            (30, true, false, 0),
            (30, true, true, 16),
            (300, true, true, 0),
        ] {
            let mut trickle = Trickle::new(Feeds::default());
            tokio::time::advance(Duration::from_secs(age)).await;
            let (_feed, start) = (is_feeding.then(|| trickle.feeds.running.add()), Instant::now());
            if was_active {
                trickle.feeds.record_activity();
            }
            trickle.record(1 << 20);
            trickle.wait().await;
            assert_eq!(start.elapsed().as_secs(), pause, "{:?}", (age, was_active, is_feeding));
        }
    }
}
