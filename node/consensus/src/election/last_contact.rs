use std::{
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use tokio::time::Instant;

/// The time of the last contact with another node. Clones share the same value.
///
/// Its main use is in fields named `leader_contact`. On a follower, they record when the leader was last heard. On the
/// leader, they record when a majority last confirmed its leadership.
#[derive(Clone)]
pub(crate) struct LastContact(Arc<Mutex<Instant>>);

impl LastContact {
    pub(crate) fn now() -> Self {
        Self(Arc::new(Mutex::new(Instant::now())))
    }

    pub(crate) fn record(&self) {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner) = Instant::now();
    }

    pub(crate) fn elapsed(&self) -> Duration {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).elapsed()
    }
}
