//! Reads rows from the buffer, the buffer that is being flushed, and the tree. The first that knows a key wins.

use std::{io, sync::Arc};

use bytes::Bytes;
use flotilla_base::store::{PAGE_ROWS, Page, Row, Rows, StoreError, Table};

use super::{
    buffer::{Buffer, full_key},
    io_error,
    tree::Tree,
};

#[derive(Clone)]
pub(super) struct Layers {
    pub(super) buffer: Buffer,
    pub(super) flushing: Arc<Buffer>,
    pub(super) tree: Arc<Tree>,
    /// The number of the last flush that has begun.
    pub(super) flush: u64,
}

/// The rows of a page, whose large values can be loaded without a lock.
pub(super) struct Found {
    tree: Arc<Tree>,
    rows: Vec<(Bytes, Content)>,
}

enum Content {
    Value(Bytes),
    Cell(Bytes),
}

impl Layers {
    pub(super) fn over(tree: Tree) -> Self {
        Self { buffer: Buffer::default(), flushing: Arc::default(), flush: tree.totals().flushes, tree: Arc::new(tree) }
    }

    pub(super) fn get(&self, table: Table, key: &[u8]) -> io::Result<Option<Bytes>> {
        let key = full_key(table, key);
        match self.buffer.get(&key).or_else(|| self.flushing.get(&key)) {
            Some(value) => Ok(value.clone()),
            None => self.tree.get(&key, self.flush),
        }
    }

    pub(super) fn scan(&self, table: Table, from: &[u8], limit: usize) -> io::Result<Found> {
        let from = full_key(table, from);
        let mut buffers = [&self.buffer, &self.flushing].map(|buffer| buffer.changes(&from).peekable());
        let mut cursor = self.tree.rows(&from, self.flush)?;
        let (mut stored, mut rows) = (cursor.next()?, Vec::new());
        while rows.len() < limit.min(PAGE_ROWS) {
            // Of equal keys, `min_by_key` returns the first, which is the newer one.
            let change = buffers.iter_mut().filter_map(|changes| changes.peek().copied()).min_by_key(|(key, _)| *key);
            let change = change.filter(|(key, _)| key[0] == table.0);
            let is_next = |key: &[u8]| key[0] == table.0 && change.is_none_or(|(changed, _)| key <= changed);
            if let Some((key, cell)) = stored.take_if(|(key, _)| is_next(key)) {
                if change.is_none_or(|(changed, _)| *key != *changed) {
                    rows.push((key, Content::Cell(cell)));
                }
                stored = cursor.next()?;
            } else if let Some((key, value)) = change {
                for changes in &mut buffers {
                    changes.next_if(|(changed, _)| *changed == key);
                }
                rows.extend(value.map(|value| (Bytes::copy_from_slice(key), Content::Value(value.clone()))));
            } else {
                break;
            }
        }
        Ok(Found { tree: self.tree.clone(), rows })
    }
}

impl Found {
    pub(super) fn load(self) -> io::Result<Vec<Row>> {
        let mut page = Page::new(PAGE_ROWS);
        for (key, content) in self.rows {
            let value = match content {
                _ if page.is_full() => break,
                Content::Value(value) => value,
                Content::Cell(cell) => self.tree.values.load(&key, &cell)?,
            };
            page.push(key.slice(1..), value);
        }
        Ok(page.into_rows())
    }
}

/// The rows as they were at one moment. The view has its own copy of the buffer, and later flushes save the packs that
/// they replace, so it lasts through any number of changes.
pub(super) struct FrozenView {
    pub(super) layers: Layers,
    /// Flushes save packs for as long as this exists.
    pub(super) _flush: Arc<u64>,
}

impl Rows for FrozenView {
    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        self.layers.get(table, key).map_err(io_error("read the store"))
    }

    fn page(&self, table: Table, from: &[u8], limit: usize) -> Result<Vec<Row>, StoreError> {
        self.layers.scan(table, from, limit).and_then(Found::load).map_err(io_error("read the store"))
    }
}
