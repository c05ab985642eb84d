//! Collects records that no request waits for, such as pull times, so that they are proposed in periodic batches.

use std::{borrow::Borrow, collections::HashMap, hash::Hash, time::Duration};

use flotilla_runtime::Drain;
use parking_lot::Mutex;

/// A map that holds at most `CAPACITY` keys. When it is full, it ignores new keys, but existing keys can still be
/// updated.
pub struct Batch<K, V, const CAPACITY: usize>(Mutex<HashMap<K, V>>);

impl<K, V, const CAPACITY: usize> Default for Batch<K, V, CAPACITY> {
    fn default() -> Self {
        Self(Mutex::default())
    }
}

impl<K: Eq + Hash, V, const CAPACITY: usize> Batch<K, V, CAPACITY> {
    /// Sets the value for `key`. Does nothing if the key is new and the batch is full.
    pub fn put(&self, key: K, value: V) {
        let mut entries = self.0.lock();
        if entries.len() < CAPACITY || entries.contains_key(&key) {
            entries.insert(key, value);
        }
    }

    /// If `key` is present, calls `update` on its value, without allocating.
    ///
    /// Otherwise inserts the value that `create` returns. Nothing is inserted if the batch is full or `create` returns
    /// `None`.
    pub fn update_or_insert<Q>(&self, key: &Q, update: impl FnOnce(&mut V), create: impl FnOnce() -> Option<V>)
    where
        K: Borrow<Q>,
        Q: Eq + Hash + ToOwned<Owned = K> + ?Sized,
    {
        let mut entries = self.0.lock();
        if let Some(value) = entries.get_mut(key) {
            update(value);
        } else if entries.len() < CAPACITY
            && let Some(value) = create()
        {
            entries.insert(key.to_owned(), value);
        }
    }

    /// Returns taken entries to the batch, as far as they fit. A key that was set meanwhile keeps its newer value.
    pub fn put_back(&self, taken: impl IntoIterator<Item = (K, V)>) {
        for (key, value) in taken {
            let mut entries = self.0.lock();
            if entries.len() < CAPACITY {
                entries.entry(key).or_insert(value);
            }
        }
    }

    /// Removes and returns all entries.
    pub fn take(&self) -> HashMap<K, V> {
        std::mem::take(&mut *self.0.lock())
    }
}

/// Calls `flush` repeatedly, pausing for `interval` before each call. When the node begins to shut down, calls it one
/// last time without finishing the pause.
pub async fn flush_periodically<F: Future<Output = ()>>(drain: Drain, interval: Duration, flush: impl Fn() -> F) {
    while !drain.is_begun() {
        tokio::select! {
            () = drain.begun() => {}
            () = tokio::time::sleep(interval) => {}
        }
        flush().await;
    }
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;

    use flotilla_runtime::Tasks;
    use tokio::time::{Instant, sleep};

    use super::*;

    #[test]
    fn a_full_batch_updates_its_keys_and_drops_new_ones() {
        let batch = Batch::<String, u32, 2>::default();
        batch.update_or_insert("declined", |_| {}, || None);
        batch.put("a".into(), 1);
        batch.update_or_insert("b", |_| {}, || Some(2));

        batch.put("c".into(), 3);
        batch.update_or_insert("d", |_| {}, || Some(4));
        batch.put("a".into(), 10);
        batch.update_or_insert("b", |value| *value *= 10, || None);
        assert_eq!(batch.take(), HashMap::from([("a".into(), 10), ("b".into(), 20)]));

        batch.put("c".into(), 3);
        assert_eq!(batch.take(), HashMap::from([("c".into(), 3)]));
    }

    #[tokio::test(start_paused = true)]
    async fn flushes_after_each_interval_and_when_the_node_stops() {
        let (tasks, start, flushed_at) = (Tasks::default(), Instant::now(), RefCell::new(Vec::new()));
        let flush = || async { flushed_at.borrow_mut().push(start.elapsed().as_secs()) };
        let stop = async {
            sleep(Duration::from_secs(150)).await;
            tasks.begin_drain();
        };
        tokio::join!(flush_periodically(tasks.drain(), Duration::from_secs(60), flush), stop);
        assert_eq!(flushed_at.into_inner(), [60, 120, 150]);
    }
}
