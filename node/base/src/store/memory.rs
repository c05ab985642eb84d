//! A store in memory, for tests and the simulator.

use std::{collections::BTreeMap, sync::Arc};

use bytes::Bytes;
use parking_lot::{RwLock, RwLockReadGuard, RwLockWriteGuard};

use super::{Batch, Page, Row, Rows, Store, StoreError, Table};

/// An in-memory [`Store`]. Clones share the same rows.
#[derive(Clone, Debug, Default)]
pub struct InMemoryStore(Arc<RwLock<Map>>);

type Map = BTreeMap<(Table, Vec<u8>), Bytes>;

impl InMemoryStore {
    fn read(&self) -> RwLockReadGuard<'_, Map> {
        self.0.read()
    }

    fn lock(&self) -> RwLockWriteGuard<'_, Map> {
        self.0.write()
    }
}

impl Rows for InMemoryStore {
    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        Ok(self.read().get(&(table, key.to_vec())).cloned())
    }

    fn page(&self, table: Table, from: &[u8], limit: usize) -> Result<Vec<Row>, StoreError> {
        let map = self.read();
        let mut page = Page::new(limit);
        for ((_, key), value) in map.range((table, from.to_vec())..).take_while(|((t, _), _)| *t == table) {
            if page.is_full() {
                break;
            }
            page.push(Bytes::copy_from_slice(key), value.clone());
        }
        Ok(page.into_rows())
    }
}

impl Store for InMemoryStore {
    fn write(&self, batch: Batch) -> Result<(), StoreError> {
        let mut map = self.lock();
        for (key, value) in batch.0 {
            match value {
                Some(value) => map.insert(key, value),
                None => map.remove(&key),
            };
        }
        Ok(())
    }

    fn make_durable(&self) -> Result<(), StoreError> {
        Ok(())
    }

    fn freeze(&self) -> Result<Box<dyn Rows>, StoreError> {
        Ok(Box::new(Self(Arc::new(RwLock::new(self.read().clone())))))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::check_contract;

    #[test]
    fn the_in_memory_store_satisfies_the_contract() {
        check_contract(&InMemoryStore::default()).unwrap();
    }
}
