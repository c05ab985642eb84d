//! Refuses pulls while this node is cut off from the leader, if the configuration asks for that. Such a node may have
//! missed a deletion or a revoked permission.

use std::{sync::atomic::Ordering, time::Duration};

use super::PullContext;
use crate::{IsolatedPulls, ServiceError};

/// The retry delay suggested to clients of an isolated node. The isolation may last seconds or hours.
const RETRY_AFTER: Duration = Duration::from_secs(10);
/// How often to check for isolation. A node counts as isolated after 10 s without a leader.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

impl PullContext {
    /// Returns whether this node has been without a leader for so long that its state may be stale.
    pub(in crate::pull) fn is_isolated(&self) -> bool {
        self.proposer.is_isolated()
    }

    pub(in crate::pull) fn check_isolated(&self) -> Result<(), ServiceError> {
        match self.config.isolated_pulls {
            IsolatedPulls::Refuse if self.is_isolated() => Err(ServiceError::Unavailable { retry_after: RETRY_AFTER }),
            IsolatedPulls::Refuse if !self.is_caught_up.load(Ordering::Relaxed) => {
                Err(ServiceError::Unavailable { retry_after: CHECK_INTERVAL })
            }
            _ => Ok(()),
        }
    }

    /// Maintains the `is_caught_up` flag until the node stops.
    ///
    /// The flag is false at startup, and is cleared whenever the node is cut off from the leader. It is set once this
    /// node has applied all changes that the cluster has acknowledged.
    pub(in crate::pull) async fn track_catch_up(&self) {
        let drain = self.host.tasks.drain();
        while !drain.is_begun() {
            let was_caught_up = self.is_caught_up.load(Ordering::Relaxed);
            let is_caught_up = !self.is_isolated() && (was_caught_up || self.proposer.barrier().await.is_ok());
            self.is_caught_up.store(is_caught_up, Ordering::Relaxed);
            tokio::select! {
                () = drain.begun() => {}
                () = tokio::time::sleep(CHECK_INTERVAL) => {}
            }
        }
    }
}
