use std::time::Duration;

use tokio::{
    sync::watch,
    time::{Interval, MissedTickBehavior, interval},
};

/// Ticks at a fixed interval until the node stops. Missed ticks are not made up in a burst.
pub(crate) struct Ticker {
    ticks: Interval,
    stopping: watch::Receiver<bool>,
}

impl Ticker {
    /// Creates a ticker whose first tick is immediate.
    pub(crate) fn every(period: Duration, stopping: watch::Receiver<bool>) -> Self {
        let mut ticks = interval(period);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        Self { ticks, stopping }
    }

    /// Waits for the next tick. Returns `false` when the node stops. Cancel safe.
    pub(crate) async fn tick(&mut self) -> bool {
        tokio::select! {
            _ = self.stopping.wait_for(|stopping| *stopping) => false,
            _ = self.ticks.tick() => true,
        }
    }

    /// Waits until the node stops. Cancel safe.
    pub(crate) async fn stopped(&mut self) {
        // An error means that the sender was dropped, which also counts as stopping.
        let _ = self.stopping.wait_for(|stopping| *stopping).await;
    }
}
