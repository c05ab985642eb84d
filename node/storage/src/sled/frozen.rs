//! Copy-on-write snapshots of the store, called *frozen views*. Creating a view copies nothing. Instead, the first
//! write to a key saves the key's old value (its *before-image*) in the view. A read uses the before-image if there is
//! one, and otherwise the live sled tree.

use std::{
    collections::{BTreeMap, btree_map::Entry},
    sync::Arc,
};

use bytes::Bytes;
use flotilla_base::store::{Batch, Page, Row, Rows, StoreError, Table};
use parking_lot::{Mutex, MutexGuard};
use sled::Db;

use super::{Inner, rows};

/// The old values that one snapshot of the store needs. Before a write changes a key, it saves the key's old value
/// here, so that the snapshot can still read it. A saved `None` means that the key did not exist.
#[derive(Default)]
pub(super) struct BeforeImages(Mutex<State>);

#[derive(Default)]
struct State {
    rows: BTreeMap<(Table, Vec<u8>), Option<Bytes>>,
    bytes: usize,
    /// Whether `rows` grew too large and was discarded. Reads from this snapshot then fail, because they need the old
    /// values that `rows` held.
    overflowed: bool,
}

/// Approximate memory per saved row in addition to its key and value: the map's node and two allocations.
const IMAGE_OVERHEAD_BYTES: usize = 128;

impl BeforeImages {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.0.lock()
    }

    /// Saves the current values of the keys that `batch` is about to change, so that the snapshot can still read them.
    /// The caller must hold the store's write lock.
    pub(super) fn save_old_values(&self, db: &Db, batch: &Batch, budget_bytes: usize) -> Result<(), StoreError> {
        let mut state = self.lock();
        for (table, key) in batch.0.keys() {
            if state.overflowed {
                break;
            }
            let Entry::Vacant(free) = state.rows.entry((*table, key.clone())) else { continue };
            let old = rows::get(db, *table, key)?;
            let cost = key.len() + old.as_ref().map_or(0, Bytes::len) + IMAGE_OVERHEAD_BYTES;
            free.insert(old);
            state.bytes += cost;
            if state.bytes > budget_bytes {
                *state = State { overflowed: true, ..State::default() };
            }
        }
        Ok(())
    }
}

/// A read-only view of the store as it was when the view was created.
pub(super) struct FrozenView {
    pub(super) inner: Arc<Inner>,
    pub(super) images: Arc<BeforeImages>,
}

impl FrozenView {
    /// Locks the old values of the rows that have changed since this snapshot was taken. Fails if they took too much
    /// memory and were discarded. The caller must hold the store's read lock (`self.inner.read()`).
    fn images(&self) -> Result<MutexGuard<'_, State>, StoreError> {
        let state = self.images.lock();
        if state.overflowed { Err(StoreError::FrozenTooLong) } else { Ok(state) }
    }
}

impl Rows for FrozenView {
    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        let _guard = self.inner.read();
        if let Some(image) = self.images()?.rows.get(&(table, key.to_vec())) {
            return Ok(image.clone());
        }
        rows::get(&self.inner.db, table, key)
    }

    fn page(&self, table: Table, from: &[u8], limit: usize) -> Result<Vec<Row>, StoreError> {
        let _guard = self.inner.read();
        let state = self.images()?;
        let images = state.rows.range((table, from.to_vec())..).take_while(|((of, _), _)| *of == table);
        let mut images = images.map(|((_, key), value)| (key, value)).peekable();
        let mut tree = rows::walk(&self.inner.db, table, from).peekable();
        let mut page = Page::new(limit);
        while !page.is_full() {
            // Merge the live rows with `images`, the old values of rows that changed after this view was frozen. Both
            // are sorted by key. If both have the same key, the old value wins.
            let image_first = match (images.peek(), tree.peek()) {
                (Some((image, _)), Some(Ok((row, _)))) if image.as_slice() == row.as_ref() => {
                    tree.next();
                    true
                }
                (Some((image, _)), Some(Ok((row, _)))) => image.as_slice() < row.as_ref(),
                (_, Some(_)) => false,
                (Some(_), None) => true,
                (None, None) => break,
            };
            if image_first {
                if let Some((key, Some(value))) = images.next() {
                    page.push(Bytes::copy_from_slice(key), value.clone());
                }
            } else if let Some(row) = tree.next() {
                let (key, head) = row?;
                let value = rows::value(&self.inner.db, table, &key, &head)?;
                page.push(key, value);
            }
        }
        Ok(page.into_rows())
    }
}
