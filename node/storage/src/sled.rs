//! Implements `base::store` on sled 0.34. Use it only for state that can be rebuilt.
//!
//! A write goes into a `buffer` in memory. A thread *flushes* that buffer into the `tree`, which keeps its rows in sled
//! as `pack`s, and its large `values` in a file. A crash therefore loses the last writes, but never part of one.
//! `docs/design/storage.md` gives the reasons.
//!
//! Lock order: the flusher, then the live rows.

mod buffer;
mod database;
mod flusher;
mod folders;
mod journal;
mod layers;
mod pack;
mod row_cache;
mod tree;
mod unpacked;
mod values;

use std::{
    io,
    path::Path,
    sync::{
        Arc, OnceLock, Weak,
        mpsc::{self, SyncSender},
    },
    thread::{self, JoinHandle},
};

use bytes::Bytes;
pub use database::lock_with_retry;
use flotilla_base::{
    ByteLen,
    store::{Batch, Row, Rows, Store, StoreError, Table},
};
use flusher::Flusher;
use layers::{FrozenView, Layers};
use parking_lot::{Mutex, RwLock};
use row_cache::RowCache;

/// The size of the buffer at which a flush begins. Writes wait for the flush once the buffer is three times as large.
const FLUSH_BYTES: usize = 4 << 20;

/// The key-value store on disk. Its methods block, so call them only where disk I/O is allowed.
pub struct Sled {
    inner: Arc<Inner>,
    /// The flushing thread, and the channel that wakes it. The thread ends when the channel closes.
    thread: Option<(SyncSender<()>, JoinHandle<()>)>,
}

struct Inner {
    live: RwLock<Live>,
    flusher: Mutex<Flusher>,
    /// The first failed flush, or the first damage that a read has found. All later writes fail with it.
    failure: OnceLock<(io::ErrorKind, String)>,
}

struct Live {
    layers: Layers,
    cache: RowCache,
    /// For each frozen view of the current tree, the number of the last flush that it includes.
    views: Vec<Weak<u64>>,
}

impl Sled {
    /// Opens or creates the store in `dir`. A store with the layout of release 0.3.0 is converted first.
    ///
    /// # Errors
    /// [`StoreError`] if the store cannot be opened. A damaged store is never repaired by dropping rows.
    pub fn open(dir: &Path) -> Result<Self, StoreError> {
        let tree = folders::open_tree(dir).map_err(io_error("open the store"))?;
        let live = Live { layers: Layers::over(tree), cache: RowCache::default(), views: Vec::new() };
        let inner = Arc::new(Inner { live: live.into(), flusher: Flusher::new(dir).into(), failure: OnceLock::new() });
        let ((wake, woken), shared) = (mpsc::sync_channel(1), inner.clone());
        let thread = thread::Builder::new().name("state-flusher".into()).spawn(move || flusher::run(&shared, &woken));
        Ok(Self { inner, thread: Some((wake, thread.map_err(io_error("start the store's thread"))?)) })
    }

    /// Returns a hash that changes if the store in `dir` loses a file or the end of its values. Opening the store would
    /// not reveal either, so compare the hash with the one from its last [`Store::make_durable`].
    ///
    /// # Errors
    /// Fails on a disk error, and if `dir` has no store in the current layout.
    pub fn fingerprint(dir: &Path) -> io::Result<[u8; 32]> {
        folders::fingerprint(dir)
    }
}

impl Drop for Sled {
    fn drop(&mut self) {
        if let Some((wake, thread)) = self.thread.take() {
            drop(wake);
            let _ = thread.join();
        }
    }
}

impl Inner {
    fn fail(&self, error: &io::Error) {
        if self.failure.set((error.kind(), error.to_string())).is_ok() {
            tracing::error!(%error, "the state store has failed, and takes no more changes");
        }
    }

    fn check(&self) -> io::Result<()> {
        self.failure.get().map_or(Ok(()), |(kind, reason)| Err(io::Error::new(*kind, reason.clone())))
    }

    fn buffered_bytes(&self) -> usize {
        self.live.read().layers.buffer.bytes()
    }

    /// Reports damage to the writer as well, because only the writer can have the store rebuilt.
    fn note_damage(&self, error: &io::Error) {
        if error.kind() == io::ErrorKind::InvalidData {
            self.fail(error);
        }
    }

    fn read_error(&self, error: io::Error) -> StoreError {
        self.note_damage(&error);
        io_error("read the store")(error)
    }
}

impl Rows for Sled {
    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        let live = self.inner.live.read();
        live.cache.get_or_read(table, key, || live.layers.get(table, key).map_err(|error| self.inner.read_error(error)))
    }

    fn page(&self, table: Table, from: &[u8], limit: usize) -> Result<Vec<Row>, StoreError> {
        let found = self.inner.live.read().layers.scan(table, from, limit);
        found.and_then(layers::Found::load).map_err(|error| self.inner.read_error(error))
    }
}

impl Store for Sled {
    fn write(&self, batch: Batch) -> Result<(), StoreError> {
        let ready = match self.inner.buffered_bytes() >= 3 * FLUSH_BYTES {
            true => self.inner.flusher.lock().flush_above(&self.inner, FLUSH_BYTES),
            false => self.inner.check(),
        };
        ready.map_err(io_error("write to the store"))?;
        let mut live = self.inner.live.write();
        for ((table, key), value) in batch.0 {
            live.cache.forget(table, &key);
            live.layers.buffer.set(buffer::full_key(table, &key), value);
        }
        if let Some((wake, _)) = self.thread.as_ref().filter(|_| live.layers.buffer.bytes() > FLUSH_BYTES) {
            let _ = wake.try_send(());
        }
        Ok(())
    }

    fn make_durable(&self) -> Result<(), StoreError> {
        self.inner.flusher.lock().flush_above(&self.inner, 0).map_err(io_error("sync the store"))
    }

    fn freeze(&self) -> Result<Box<dyn Rows>, StoreError> {
        let mut live = self.inner.live.write();
        let flush = Arc::new(live.layers.flush);
        live.views.push(Arc::downgrade(&flush));
        Ok(Box::new(FrozenView { layers: live.layers.clone(), _flush: flush }))
    }

    fn size(&self) -> ByteLen {
        let totals = self.inner.live.read().layers.tree.totals();
        ByteLen(totals.pack_bytes + totals.value_bytes)
    }
}

fn io_error(operation: &'static str) -> impl Fn(io::Error) -> StoreError {
    move |source| StoreError::Io { operation, source }
}

fn damage(reason: &'static str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, reason)
}

#[cfg(test)]
mod tests;
