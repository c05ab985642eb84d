//! What becomes of pulls while this node may have missed that something was taken away (`protocols.md` §3.1).

use std::{sync::atomic::Ordering, time::Duration};

use super::PullContext;
use crate::{IsolatedPulls, ServiceError};

/// When to ask an isolated node again that refuses pulls: its way back may take seconds or hours.
const RETRY: Duration = Duration::from_secs(10);
/// Between two looks at whether it is isolated, which it is after 10 s.
const LOOK: Duration = Duration::from_secs(1);

impl PullContext {
    /// No leader was heard for so long that what this node serves may be old.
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

    /// Until the node stops: sees to it that after a start, and when it was isolated, it has heard what it missed before it
    /// serves.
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
