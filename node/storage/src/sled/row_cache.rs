//! Keeps recently read rows, and the absence of rows. Every pull reads the same few, and finding one in sled takes five
//! times as long.
//!
//! Invariant: rows are added under the store's read lock and forgotten under its write lock, so none is outdated.

use bytes::Bytes;
use flotilla_base::store::{StoreError, Table};
use parking_lot::Mutex;

/// A row has one possible slot, and replaces the row that is there. Keys that collide only cost a read.
const SLOTS: usize = 8192;
/// The most bytes of key and value that a slot holds.
const MAX_ROW_BYTES: usize = 4096;

pub(super) struct RowCache(Box<[Mutex<Option<CachedRow>>]>);

struct CachedRow {
    table: Table,
    key: Box<[u8]>,
    value: Option<Bytes>,
}

impl Default for RowCache {
    fn default() -> Self {
        Self((0..SLOTS).map(|_| Mutex::default()).collect())
    }
}

impl RowCache {
    pub(super) fn get_or_read(
        &self,
        table: Table,
        key: &[u8],
        read: impl FnOnce() -> Result<Option<Bytes>, StoreError>,
    ) -> Result<Option<Bytes>, StoreError> {
        let slot = &self.0[slot_of(table, key)];
        if let Some(row) = slot.lock().as_ref().filter(|row| row.table == table && *row.key == *key) {
            return Ok(row.value.clone());
        }
        let value = read()?;
        if key.len() + value.as_ref().map_or(0, Bytes::len) <= MAX_ROW_BYTES {
            *slot.lock() = Some(CachedRow { table, key: key.into(), value: value.clone() });
        }
        Ok(value)
    }

    pub(super) fn forget(&mut self, table: Table, key: &[u8]) {
        *self.0[slot_of(table, key)].get_mut() = None;
    }
}

fn slot_of(table: Table, key: &[u8]) -> usize {
    (crc32fast::hash(key) as usize).wrapping_add(table.0.into()) % SLOTS
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_row_is_read_again_only_after_it_was_forgotten() {
        let mut cache = RowCache::default();
        let get = |cache: &RowCache, table, key: &[u8], stored: Option<&'static str>| {
            cache.get_or_read(Table(table), key, || Ok(stored.map(Bytes::from))).unwrap()
        };
        assert_eq!(get(&cache, 1, b"a", None), None);
        assert_eq!(get(&cache, 1, b"a", Some("new")), None);
        assert_eq!(get(&cache, 2, b"a", Some("other")).unwrap(), "other");
        cache.forget(Table(1), b"a");
        assert_eq!(get(&cache, 1, b"a", Some("new")).unwrap(), "new");
        let same_slot = |key: &[u8; 4]| slot_of(Table(1), key) == slot_of(Table(1), b"a");
        let colliding = (0..u32::MAX).map(u32::to_le_bytes).find(same_slot).unwrap();
        assert_eq!(get(&cache, 1, &colliding, None), None);
    }
}
