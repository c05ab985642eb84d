use std::{
    borrow::Borrow,
    collections::{BTreeMap, HashMap},
    hash::Hash,
    time::Duration,
};

use parking_lot::Mutex;
use tokio::time::Instant;

/// A bounded cache in which each entry has its own time to live. When the cache is full, the entry that expires first
/// is evicted.
///
/// Invariant: `order` contains exactly the expiry keys of the entries in `values`.
pub struct TtlCache<K, V> {
    capacity: usize,
    inner: Mutex<Inner<K, V>>,
}

struct Inner<K, V> {
    values: HashMap<K, (V, Expiry)>,
    order: BTreeMap<Expiry, K>,
    next: u64,
}

/// An entry's expiry time, with a sequence number that makes it unique.
type Expiry = (Instant, u64);

impl<K: Eq + Hash + Clone, V: Clone> TtlCache<K, V> {
    pub fn new(capacity: usize) -> Self {
        let inner = Inner { values: HashMap::new(), order: BTreeMap::new(), next: 0 };
        Self { capacity: capacity.max(1), inner: Mutex::new(inner) }
    }

    pub fn get<Q: Eq + Hash + ?Sized>(&self, key: &Q) -> Option<V>
    where
        K: Borrow<Q>,
    {
        let now = Instant::now();
        self.inner.lock().values.get(key).filter(|(_, (expiry, _))| *expiry > now).map(|(value, _)| value.clone())
    }

    /// Stores `value` for `lifetime`, replacing any earlier value of `key`.
    pub fn put(&self, key: K, value: V, lifetime: Duration) {
        let now = Instant::now();
        let mut inner = self.inner.lock();
        inner.remove(&key);
        while let Some((&expiry, _)) = inner.order.first_key_value()
            && (expiry.0 <= now || inner.values.len() >= self.capacity)
        {
            inner.drop_at(expiry);
        }
        let expiry = (now + lifetime, inner.next);
        inner.next += 1;
        inner.order.insert(expiry, key.clone());
        inner.values.insert(key, (value, expiry));
    }

    pub fn remove<Q: Eq + Hash + ?Sized>(&self, key: &Q)
    where
        K: Borrow<Q>,
    {
        self.inner.lock().remove(key);
    }

    /// Returns the number of entries, including expired ones that have not been removed yet.
    pub fn len(&self) -> usize {
        self.inner.lock().values.len()
    }

    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }
}

impl<K: Eq + Hash + Clone, V> Inner<K, V> {
    fn remove<Q: Eq + Hash + ?Sized>(&mut self, key: &Q)
    where
        K: Borrow<Q>,
    {
        if let Some((_, expiry)) = self.values.remove(key) {
            self.order.remove(&expiry);
        }
    }

    fn drop_at(&mut self, expiry: Expiry) {
        if let Some(key) = self.order.remove(&expiry) {
            self.values.remove(&key);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_value_expires_after_its_ttl() {
        let recent = TtlCache::new(8);
        recent.put("a", 1, Duration::from_secs(5));
        recent.put("b", 2, Duration::from_secs(50));
        assert_eq!(recent.get("a"), Some(1));
        tokio::time::advance(Duration::from_secs(5)).await;
        assert_eq!((recent.get("a"), recent.get("b")), (None, Some(2)));
        recent.put("b", 3, Duration::from_secs(1));
        tokio::time::advance(Duration::from_secs(1)).await;
        assert_eq!(recent.get("b"), None, "a new value must expire by its own lifetime");
        recent.remove("b");
        assert!(recent.is_empty(), "expired and removed entries must free their room");
    }

    #[tokio::test(start_paused = true)]
    async fn a_full_cache_evicts_the_entry_that_expires_first() {
        let recent = TtlCache::new(2);
        recent.put(1, (), Duration::from_secs(30));
        recent.put(2, (), Duration::from_secs(10));
        recent.put(3, (), Duration::from_secs(20));
        assert_eq!(recent.len(), 2);
        assert_eq!((recent.get(&1), recent.get(&2), recent.get(&3)), (Some(()), None, Some(())));
    }
}
