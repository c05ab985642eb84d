//! Lets the state recognise the retry of a call whose reply was lost.

use std::sync::{
    Arc,
    atomic::{AtomicBool, Ordering},
};

use flotilla_state::IdempotencyKey;

/// The idempotency key of one call, shared by all copies of its caller.
///
/// It covers one change alone. The state would take a second change with the same key for a retry of the first, and
/// report success without applying it.
#[derive(Clone, Debug)]
pub struct RetryKey {
    key: IdempotencyKey,
    is_taken: Arc<AtomicBool>,
}

impl RetryKey {
    pub fn new(key: IdempotencyKey) -> Self {
        Self { key, is_taken: Arc::default() }
    }

    pub fn key(&self) -> &IdempotencyKey {
        &self.key
    }

    /// Returns whether the key was still free for a change.
    pub(crate) fn take(&self) -> bool {
        !self.is_taken.swap(true, Ordering::Relaxed)
    }

    /// Frees the key after a failure, so that the call can try its change again.
    pub(crate) fn give_back(&self) {
        self.is_taken.store(false, Ordering::Relaxed);
    }
}
