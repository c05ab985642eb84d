use std::cmp::Ordering;

use serde::{Deserialize, Serialize};
use tokio::sync::watch;

/// The *priority* of a request to an upstream: which share of the upstream's concurrency slots the request may use. It
/// follows from who waits for the answer. From lowest to highest: `Background`, `Anonymous`, `Revalidation`,
/// `Authenticated`.
///
/// Work that several callers wait for has the highest of their priorities, as a [`SharedPriority`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Priority {
    /// A cache miss of an anonymous caller. Uses at most half of an upstream's concurrency slots.
    Anonymous,
    /// A check whether a cached tag has changed upstream, whoever the caller is. These checks use at most half of the
    /// upstream's concurrency slots. That limit is counted separately from the one for `Anonymous`.
    Revalidation,
    /// A cache miss of a signed-in caller, or the node's own work.
    #[default]
    Authenticated,
    /// A prefetch that no client waits for. This is the lowest priority, although it is declared last.
    ///
    /// Do not reorder the variants, because nodes send each other a priority as its position in this enum. Nodes below
    /// level 6 do not understand this variant.
    Background,
}

impl Ord for Priority {
    fn cmp(&self, other: &Self) -> Ordering {
        let rank = |priority: Self| (priority != Self::Background, priority as u8);
        rank(*self).cmp(&rank(*other))
    }
}

impl PartialOrd for Priority {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

/// The priority of work that several callers wait for. It rises when a caller with a higher one joins. Otherwise that
/// caller could wait longer than if it did the work alone.
#[derive(Clone, Debug)]
pub struct SharedPriority(watch::Receiver<Priority>);

impl SharedPriority {
    /// Creates a priority that always has the channel's latest value. Once the sender is dropped, it no longer changes.
    pub fn following(priority: &watch::Sender<Priority>) -> Self {
        Self(priority.subscribe())
    }

    pub fn priority(&self) -> Priority {
        *self.0.borrow()
    }

    /// Returns the current priority and marks it as seen, so that [`Self::changed`] waits for the next one.
    pub(crate) fn get_and_mark_seen(&mut self) -> Priority {
        *self.0.borrow_and_update()
    }

    /// Waits until the priority changes. Never returns once the sender is dropped. Cancel safe.
    pub(crate) async fn changed(&mut self) {
        if self.0.changed().await.is_err() {
            std::future::pending::<()>().await;
        }
    }
}

impl From<Priority> for SharedPriority {
    fn from(priority: Priority) -> Self {
        Self(watch::channel(priority).1)
    }
}
