use std::{
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use tokio::time::Instant;

/// The time of the last contact with another node. For the leader contact, this is when this node last heard from its
/// leader, or was last confirmed as leader itself. Clones share the same value.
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
