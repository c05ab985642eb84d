//! The interface of the ordered key-value store that holds the replicated state. `storage::Sled` implements it on disk,
//! and `Memory` in tests and the simulator. One test suite, `check_contract`, checks both.

use std::collections::BTreeMap;

use bytes::Bytes;

use crate::ByteLen;

#[cfg(any(test, feature = "test-support"))]
mod contract;
#[cfg(any(test, feature = "test-support"))]
mod memory;

#[cfg(any(test, feature = "test-support"))]
pub use contract::check_contract;
#[cfg(any(test, feature = "test-support"))]
pub use memory::InMemoryStore;

/// A key space within one store. Each user of a store assigns its own table numbers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Table(pub u8);

pub type Row = (Bytes, Bytes);

/// Maximum number of rows that [`Rows::page`] returns. It bounds how long one read holds the lock of the on-disk store.
pub const PAGE_ROWS: usize = 1_000;
/// The total size of keys and values at which a page is full. It keeps large values from accumulating in memory while a
/// lock is held.
pub const PAGE_BYTES: usize = 1 << 20;

pub trait Rows: Send + Sync {
    /// Returns the value of `key` in `table`.
    ///
    /// # Errors
    /// [`StoreError`] if the disk fails or the row is damaged.
    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Bytes>, StoreError>;

    /// Returns one page of the rows of `table` with `key >= from`, in key order.
    ///
    /// A page has at most `limit` rows, and at most [`PAGE_ROWS`]. It also ends as soon as its size reaches
    /// [`PAGE_BYTES`]. So a short page may not be the last: only an empty page means that there are no more rows.
    ///
    /// Each page is a consistent read, but writes may happen between two pages.
    ///
    /// # Errors
    /// Same as [`Rows::get`].
    fn page(&self, table: Table, from: &[u8], limit: usize) -> Result<Vec<Row>, StoreError>;
}

pub trait Store: Rows + 'static {
    /// Applies `batch` atomically. On return the changes are readable, but not yet durable.
    ///
    /// # Errors
    /// [`StoreError`], in which case none of the batch is applied.
    fn write(&self, batch: Batch) -> Result<(), StoreError>;

    /// Makes all earlier writes survive a power loss.
    ///
    /// # Errors
    /// [`StoreError::Io`], in which case any write since the last successful call may be lost.
    fn make_durable(&self) -> Result<(), StoreError>;

    /// Returns a *frozen view*, which later writes do not change. The store keeps its old values on disk.
    ///
    /// # Errors
    /// Same as [`Rows::get`].
    fn freeze(&self) -> Result<Box<dyn Rows>, StoreError>;

    /// Returns the approximate size of the rows on disk, without garbage. Does no I/O.
    fn size(&self) -> ByteLen {
        ByteLen(0)
    }
}

/// A set of writes that are applied atomically. The last write of a key wins, and `None` removes the key.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Batch(pub BTreeMap<(Table, Vec<u8>), Option<Bytes>>);

impl Batch {
    pub fn put(&mut self, table: Table, key: impl Into<Vec<u8>>, value: impl Into<Bytes>) {
        self.0.insert((table, key.into()), Some(value.into()));
    }

    pub fn remove(&mut self, table: Table, key: impl Into<Vec<u8>>) {
        self.0.insert((table, key.into()), None);
    }
}

/// Collects the result of [`Rows::page`] and enforces its limits.
#[derive(Debug)]
pub struct Page {
    rows: Vec<Row>,
    limit: usize,
    bytes: usize,
}

impl Page {
    /// Creates an empty page that holds at most `limit` rows, within [`PAGE_ROWS`] and [`PAGE_BYTES`].
    pub fn new(limit: usize) -> Self {
        Self { rows: Vec::new(), limit: limit.min(PAGE_ROWS), bytes: 0 }
    }

    pub fn is_full(&self) -> bool {
        self.rows.len() >= self.limit || self.bytes >= PAGE_BYTES
    }

    /// Adds a row, unless the page is full.
    pub fn push(&mut self, key: Bytes, value: Bytes) {
        if !self.is_full() {
            self.bytes = self.bytes.saturating_add(key.len()).saturating_add(value.len());
            self.rows.push((key, value));
        }
    }

    pub fn into_rows(self) -> Vec<Row> {
        self.rows
    }
}

#[derive(Debug, thiserror::Error)]
pub enum StoreError {
    #[error("cannot {operation}")]
    Io { operation: &'static str, source: std::io::Error },
    #[error("corrupt row in table {}: {reason}", table.0)]
    Corrupt { table: Table, reason: String },
    /// The row was written by a newer release. This is not damage, so rebuilding the store does not help.
    #[error("a row in table {} has format {found}, this program knows {known}: start a newer one", table.0)]
    UnknownVersion { table: Table, found: u8, known: u8 },
}
