use std::{sync::Arc, time::Duration};

use parking_lot::Mutex;
use tokio::time::Instant;

/// The time of the last contact with another node. Clones share the same value.
///
/// Its main use is in fields named `leader_contact`. On a follower, they record when the leader was last heard. On the
/// leader, they record when a majority last confirmed its leadership.
#[derive(Clone)]
pub(crate) struct LastContact {
    created: Instant,
    last: Arc<Mutex<Option<Instant>>>,
}

impl LastContact {
    pub(crate) fn now() -> Self {
        Self { created: Instant::now(), last: Arc::default() }
    }

    pub(crate) fn record(&self) {
        *self.last.lock() = Some(Instant::now());
    }

    /// Returns the time since the last contact, or since the start if there was none.
    pub(crate) fn elapsed(&self) -> Duration {
        self.last.lock().unwrap_or(self.created).elapsed()
    }

    pub(crate) fn has_happened(&self) -> bool {
        self.last.lock().is_some()
    }
}
