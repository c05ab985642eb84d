use std::{
    collections::HashMap,
    hash::Hash,
    sync::{Arc, Weak},
};

use flotilla_upstream::{Priority, SharedPriority};
use parking_lot::Mutex;
use tokio::sync::watch;

/// Tracks the priority of upstream fetches that several requests share. Each fetch runs at the highest priority of the
/// requests that have joined it.
pub(super) struct PriorityTable<K: Eq + Hash>(Table<K>);

type Table<K> = Arc<Mutex<HashMap<K, Weak<WorkPriority<K>>>>>;

/// The priority of a task that several requests share, such as one fetch from an upstream. The task and each waiting
/// request hold a reference to it.
pub(super) struct WorkPriority<K: Eq + Hash> {
    priority: watch::Sender<Priority>,
    key: K,
    table: Table<K>,
}

impl<K: Eq + Hash> Default for PriorityTable<K> {
    fn default() -> Self {
        Self(Table::default())
    }
}

impl<K: Eq + Hash + Clone> PriorityTable<K> {
    /// Registers a request that waits for the work on `key`. The work runs at the highest priority of all registered
    /// requests.
    ///
    /// Call this before starting or joining the work, so that no request's priority is missed.
    pub(super) fn join(&self, key: &K, priority: Priority) -> Arc<WorkPriority<K>> {
        let mut table = self.0.lock();
        if let Some(shared) = table.get(key).and_then(Weak::upgrade) {
            shared.priority.send_if_modified(|highest| {
                let rises = priority > *highest;
                *highest = priority.max(*highest);
                rises
            });
            return shared;
        }
        let shared =
            Arc::new(WorkPriority { priority: watch::Sender::new(priority), key: key.clone(), table: self.0.clone() });
        table.insert(key.clone(), Arc::downgrade(&shared));
        shared
    }
}

impl<K: Eq + Hash> WorkPriority<K> {
    /// Returns the priority to pass to upstream requests. It follows any later increase of `self`.
    pub(super) fn for_upstream(&self) -> SharedPriority {
        SharedPriority::following(&self.priority)
    }

    /// Calls `raised` with the current priority, and again after each increase. Never returns. Cancel safe.
    pub(super) async fn watch_increases(&self, raised: impl Fn(Priority)) {
        let mut priority = self.priority.subscribe();
        loop {
            raised(*priority.borrow_and_update());
            if priority.changed().await.is_err() {
                // This cannot happen, because `self` owns the sender.
                std::future::pending::<()>().await;
            }
        }
    }
}

impl<K: Eq + Hash> Drop for WorkPriority<K> {
    fn drop(&mut self) {
        let mut table = self.table.lock();
        // Remove the entry only if it is unused. Newer work may already have stored its own entry under the same key.
        if table.get(&self.key).is_some_and(|shared| shared.strong_count() == 0) {
            table.remove(&self.key);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn the_highest_priority_of_the_waiters_applies_until_all_have_left() {
        let priorities = PriorityTable::default();
        let first = priorities.join(&"a", Priority::Anonymous);
        let shared_priority = first.for_upstream();
        assert_eq!(shared_priority.priority(), Priority::Anonymous);
        let second = priorities.join(&"a", Priority::Authenticated);
        assert_eq!(shared_priority.priority(), Priority::Authenticated);
        drop(second);
        assert_eq!(
            priorities.join(&"a", Priority::Anonymous).for_upstream().priority(),
            Priority::Authenticated,
            "the work must keep its raised priority while any request waits"
        );
        drop(first);
        assert!(priorities.0.lock().is_empty());
        assert_eq!(priorities.join(&"a", Priority::Anonymous).for_upstream().priority(), Priority::Anonymous);
    }
}
