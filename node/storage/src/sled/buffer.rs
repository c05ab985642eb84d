//! Holds the writes that are not in the tree yet. A row that changes many times between two flushes is written once.

use std::{collections::BTreeMap, ops::Bound};

use bytes::Bytes;
use flotilla_base::store::Table;

/// The memory that a row needs beside its key and value: its place in the map, and two allocations.
const ROW_OVERHEAD_BYTES: usize = 128;

/// A row's full key, and its new value or `None` if the row is removed.
pub(super) type Change<'a> = (&'a [u8], Option<&'a Bytes>);

#[derive(Clone, Default)]
pub(super) struct Buffer {
    rows: BTreeMap<Vec<u8>, Option<Bytes>>,
    bytes: usize,
}

/// Returns the key by which the rows of all tables are sorted.
pub(super) fn full_key(table: Table, key: &[u8]) -> Vec<u8> {
    [&[table.0], key].concat()
}

impl Buffer {
    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(super) fn get(&self, key: &[u8]) -> Option<&Option<Bytes>> {
        self.rows.get(key)
    }

    pub(super) fn set(&mut self, key: Vec<u8>, value: Option<Bytes>) {
        let fixed = key.len() + ROW_OVERHEAD_BYTES;
        self.bytes += fixed + value.as_ref().map_or(0, Bytes::len);
        if let Some(old) = self.rows.insert(key, value) {
            self.bytes -= fixed + old.map_or(0, |old| old.len());
        }
    }

    /// Returns the changes from the key `from` on, in order.
    pub(super) fn changes<'a>(&'a self, from: &[u8]) -> impl Iterator<Item = Change<'a>> + use<'a> {
        let rows = self.rows.range::<[u8], _>((Bound::Included(from), Bound::Unbounded));
        rows.map(|(key, value)| (key.as_slice(), value.as_ref()))
    }
}
