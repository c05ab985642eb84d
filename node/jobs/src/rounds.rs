use std::{sync::Arc, time::Duration};

use flotilla_runtime::{Drain, Host};

use crate::Govern;

/// A timer for cluster-wide jobs. It ticks only while this node is the leader and its clock is correct.
pub(crate) struct Rounds {
    group: Arc<dyn Govern>,
    drain: Drain,
    every: Duration,
}

impl Rounds {
    pub(crate) fn new(host: &Host, group: Arc<dyn Govern>, every: Duration) -> Self {
        Self { group, drain: host.tasks.drain(), every }
    }

    /// Waits for the next tick. Returns `false` when the node stops. Cancel safe.
    pub(crate) async fn next(&self) -> bool {
        loop {
            tokio::select! {
                () = self.drain.begun() => return false,
                () = tokio::time::sleep(self.every) => {}
            }
            if self.group.leads() && !self.group.is_clock_wrong() {
                return true;
            }
        }
    }

    /// Waits until the node stops. Cancel safe.
    pub(crate) async fn ended(&self) {
        self.drain.begun().await;
    }
}
