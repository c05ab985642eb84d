//! Ordered bytes: the contract that the replicated state and the blob index stand on. `storage::Sled` keeps it on disk,
//! `Memory` in tests and simulation; one contract suite (`check_contract`) judges both.

use std::collections::BTreeMap;

use bytes::Bytes;

#[cfg(any(test, feature = "test-support"))]
mod contract;
#[cfg(any(test, feature = "test-support"))]
mod memory;

#[cfg(any(test, feature = "test-support"))]
pub use contract::check_contract;
#[cfg(any(test, feature = "test-support"))]
pub use memory::Memory;

/// A key space within one store. Each owner of a store numbers its own.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Table(pub u8);

pub type Row = (Bytes, Bytes);

/// Most rows that one [`Rows::page`] returns: a reader of sled holds a lock for that long (`protocols.md` §2.4).
pub const PAGE_ROWS: usize = 1_000;
/// A page with keys and values of this length is full: values of megabytes must not add up in memory and under a lock.
pub const PAGE_BYTES: usize = 1 << 20;

pub trait Rows: Send + Sync {
    /// # Errors
    /// [`StoreError`] when the medium fails or a row is damaged.
    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Bytes>, StoreError>;

    /// Rows of `table` with `key >= from`, in key order, at most `limit`, never more than [`PAGE_ROWS`], and none behind
    /// the one that makes it [`PAGE_BYTES`] long: only an empty page tells that there is nothing more. One page is one
    /// consistent read; a walk over several pages carries the last key, and may see writes between pages.
    ///
    /// # Errors
    /// As [`Rows::get`].
    fn page(&self, table: Table, from: &[u8], limit: usize) -> Result<Vec<Row>, StoreError>;
}

pub trait Store: Rows + 'static {
    /// All of `batch` or nothing; readable on return, not yet durable.
    ///
    /// # Errors
    /// [`StoreError`]; then nothing of the batch is readable.
    fn write(&self, batch: Batch) -> Result<(), StoreError>;

    /// On return every earlier write survives loss of power.
    ///
    /// # Errors
    /// [`StoreError::Io`]: nothing written since the last success may be counted on.
    fn durable(&self) -> Result<(), StoreError>;

    /// A view that later writes do not change. Cheap to take, dear to keep: dropped soon.
    ///
    /// # Errors
    /// As [`Rows::get`]. Reading it fails with [`StoreError::FrozenTooLong`] when more before-images than the store's
    /// budget had to be kept for it: its reader then starts again.
    fn freeze(&self) -> Result<Box<dyn Rows>, StoreError>;
}

/// Writes that happen together. The last write of a key wins; `None` removes it.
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

/// What [`Rows::page`] returns, as it is gathered.
#[derive(Debug)]
pub struct Page {
    rows: Vec<Row>,
    limit: usize,
    bytes: usize,
}

impl Page {
    /// Of at most `limit` rows, and the bounds of every page.
    pub fn new(limit: usize) -> Self {
        Self { rows: Vec::new(), limit: limit.min(PAGE_ROWS), bytes: 0 }
    }

    pub fn is_full(&self) -> bool {
        self.rows.len() >= self.limit || self.bytes >= PAGE_BYTES
    }

    /// Nothing when it is full.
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
    /// Written by a newer program: not damage, and no other store can help.
    #[error("a row in table {} has format {found}, this program knows {known}: start a newer one", table.0)]
    UnknownVersion { table: Table, found: u8, known: u8 },
    #[error("frozen view is too old to be read")]
    FrozenTooLong,
}
