//! Optionally refuses pulls while this node is isolated, and may therefore have missed a deletion or a revoked
//! permission.

use std::{sync::atomic::Ordering, time::Duration};

use super::PullContext;
use crate::{IsolatedPulls, ServiceError};

/// The retry delay suggested to clients of an isolated node. The isolation may last seconds or hours.
const RETRY: Duration = Duration::from_secs(10);
/// How often to check for isolation. A node counts as isolated after 10 s without a leader.
const LOOK: Duration = Duration::from_secs(1);

impl PullContext {
    /// Returns whether this node has been without a leader for so long that its state may be stale.
    pub(in crate::pull) fn is_isolated(&self) -> bool {
        self.proposer.is_isolated()
    }

    pub(in crate::pull) fn check_isolated(&self) -> Result<(), ServiceError> {
        match self.config.isolated_pulls {
            IsolatedPulls::Refuse if self.is_isolated() => Err(ServiceError::Unavailable { retry_after: RETRY }),
            IsolatedPulls::Refuse if !self.is_current.load(Ordering::Relaxed) => {
                Err(ServiceError::Unavailable { retry_after: LOOK })
            }
            _ => Ok(()),
        }
    }

    /// Maintains `is_caught_up` until the node stops. After a start or a period of isolation, the flag is set only once
    /// a read barrier has succeeded.
    pub(in crate::pull) async fn keep_current(&self) {
        let drain = self.host.tasks.drain();
        while !drain.is_begun() {
            let was_current = self.is_current.load(Ordering::Relaxed);
            let is_current = !self.is_isolated() && (was_current || self.proposer.barrier().await.is_ok());
            self.is_current.store(is_current, Ordering::Relaxed);
            tokio::select! {
                () = drain.begun() => {}
                () = tokio::time::sleep(LOOK) => {}
            }
        }
    }
}
