use std::{sync::Arc, time::Duration};

use flotilla_runtime::{Drain, Host};

use crate::RaftGroup;

/// A timer for cluster-wide jobs. It ticks only while this node is the leader and its clock is correct.
pub(crate) struct LeaderTicker {
    group: Arc<dyn RaftGroup>,
    drain: Drain,
    interval: Duration,
}

impl LeaderTicker {
    pub(crate) fn new(host: &Host, group: Arc<dyn RaftGroup>, interval: Duration) -> Self {
        Self { group, drain: host.tasks.drain(), interval }
    }

    /// Waits for the next tick. Returns `false` when the node stops. Cancel safe.
    pub(crate) async fn next(&self) -> bool {
        loop {
            tokio::select! {
                () = self.drain.begun() => return false,
                () = tokio::time::sleep(self.interval) => {}
            }
            if self.group.is_leader() && !self.group.is_clock_wrong() {
                return true;
            }
        }
    }

    /// Waits until the node stops. Cancel safe.
    pub(crate) async fn stopped(&self) {
        self.drain.begun().await;
    }
}
