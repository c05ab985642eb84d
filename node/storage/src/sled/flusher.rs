//! Flushes the buffer, and *compacts* the tree while it is in use.
//!
//! sled's log and the file of values never shrink. So once they hold mostly garbage, the rows are copied into a new
//! tree, in steps between the flushes. A flush also writes to the copy if it changes a row that is already there.

use std::{
    io,
    path::{Path, PathBuf},
    sync::{
        Arc,
        mpsc::{Receiver, RecvTimeoutError},
    },
    time::{Duration, Instant},
};

use super::{FLUSH_BYTES, Inner, buffer::Buffer, database::catching_panic, folders::Folder, tree::Tree};

/// The longest time for which a write stays in the buffer.
const FLUSH_INTERVAL: Duration = Duration::from_secs(10);
/// The pause between two steps of a compaction.
const STEP_PAUSE: Duration = Duration::from_millis(50);
/// The shortest time between the beginnings of two compactions.
const COMPACTION_INTERVAL: Duration = Duration::from_secs(600);
/// The amount of garbage that any tree may hold.
const TOLERATED_BYTES: u64 = 64 << 20;

pub(super) struct Flusher {
    dir: PathBuf,
    flushed_at: Instant,
    compacted_at: Option<Instant>,
    compaction: Option<Compaction>,
}

struct Compaction {
    copy: Tree,
    /// The copy has all rows below this key.
    next: Vec<u8>,
}

/// Runs the store's thread, until the sender of `woken` is dropped or a flush fails.
pub(super) fn run(store: &Inner, woken: &Receiver<()>) {
    let mut pause = FLUSH_INTERVAL;
    loop {
        let is_closed = woken.recv_timeout(pause) == Err(RecvTimeoutError::Disconnected);
        let mut flusher = store.flusher.lock();
        let is_due = is_closed || flusher.flushed_at.elapsed() >= FLUSH_INTERVAL;
        if flusher.flush_above(store, if is_due { 0 } else { FLUSH_BYTES }).is_err() || is_closed {
            return;
        }
        pause = if flusher.compact(store, TOLERATED_BYTES) { STEP_PAUSE } else { FLUSH_INTERVAL };
    }
}

impl Flusher {
    pub(super) fn new(dir: &Path) -> Self {
        Self { dir: dir.to_owned(), flushed_at: Instant::now(), compacted_at: None, compaction: None }
    }

    /// Flushes the buffer if it has more than `bytes`. After an error the rows stay readable, but no write succeeds.
    pub(super) fn flush_above(&mut self, store: &Inner, bytes: usize) -> io::Result<()> {
        store.check()?;
        if store.buffered_bytes() <= bytes {
            return Ok(());
        }
        let mut live = store.live.write();
        let buffer = Arc::new(std::mem::take(&mut live.layers.buffer));
        live.layers.flushing = buffer.clone();
        live.layers.flush += 1;
        live.views.retain(|view| view.strong_count() > 0);
        let views: Vec<u64> = live.views.iter().filter_map(|view| Some(*view.upgrade()?)).collect();
        let tree = live.layers.tree.clone();
        drop(live);

        catching_panic(|| tree.flush(&mut buffer.changes(&[]), &views)).inspect_err(|error| store.fail(error))?;
        store.live.write().layers.flushing = Arc::default();
        self.flushed_at = Instant::now();
        if let Some(Compaction { copy, next }) = &self.compaction {
            let mut copied = buffer.changes(&[]).take_while(|(key, _)| *key < next.as_slice());
            catching_panic(|| copy.flush(&mut copied, &[])).unwrap_or_else(|error| self.give_up(&error));
        }
        Ok(())
    }

    /// Does one step of a compaction, if one is due or running. Returns whether another step must follow.
    pub(super) fn compact(&mut self, store: &Inner, tolerated_bytes: u64) -> bool {
        let tree = store.live.read().layers.tree.clone();
        let step = catching_panic(|| match self.compaction.take() {
            None => self.begin(&tree, tolerated_bytes),
            Some(mut compaction) => match compaction.copy_rows(&tree).inspect_err(|error| store.note_damage(error))? {
                true => Ok(Some(compaction)),
                false => switch(store, &tree, compaction.copy).map(|()| None),
            },
        });
        match step {
            Ok(compaction) => self.compaction = compaction,
            Err(error) => self.give_up(&error),
        }
        self.compaction.is_some()
    }

    fn begin(&mut self, tree: &Tree, tolerated_bytes: u64) -> io::Result<Option<Compaction>> {
        // sled's log is about three times as large as its content, even in a new copy.
        let needed = 3 * tree.totals().pack_bytes + tree.totals().value_bytes;
        let is_resting = self.compacted_at.is_some_and(|at| at.elapsed() < COMPACTION_INTERVAL);
        if is_resting || tree.disk_bytes()? <= needed + needed / 2 + tolerated_bytes {
            return Ok(None);
        }
        self.compacted_at = Some(Instant::now());
        // A full disk would stop the Raft log as well.
        let disk = rustix::fs::statvfs(&self.dir)?;
        if disk.f_bavail.saturating_mul(disk.f_frsize) < 2 * needed + tolerated_bytes {
            return Err(io::Error::new(io::ErrorKind::StorageFull, "the disk has no room for a copy of the state"));
        }
        Ok(Some(Compaction { copy: Tree::create(Folder::next_in(&self.dir)?)?, next: Vec::new() }))
    }

    fn give_up(&mut self, error: &io::Error) {
        self.compaction = None;
        tracing::warn!(%error, retry_after = ?COMPACTION_INTERVAL, "failed to compact the state store");
    }
}

impl Compaction {
    /// Copies the next rows, and returns whether more may follow.
    fn copy_rows(&mut self, tree: &Tree) -> io::Result<bool> {
        let (mut rows, mut buffer) = (tree.rows(&self.next, u64::MAX)?, Buffer::default());
        while buffer.bytes() < FLUSH_BYTES
            && let Some((key, cell)) = rows.next()?
        {
            buffer.set(key.to_vec(), Some(tree.values.load(&key, &cell)?));
            self.next = [&key[..], &[0]].concat();
        }
        self.copy.flush(&mut buffer.changes(&[]), &[])?;
        Ok(buffer.bytes() >= FLUSH_BYTES)
    }
}

/// Replaces `old` by its complete copy. Frozen views keep the old tree, which no longer changes.
fn switch(store: &Inner, old: &Tree, copy: Tree) -> io::Result<()> {
    let (before, after) = (old.disk_bytes()?, copy.disk_bytes()?);
    // If this fails, the next start may open either tree, so neither may get further writes.
    copy.folder.complete().inspect_err(|error| store.fail(error))?;
    old.folder.discard();
    let mut live = store.live.write();
    (live.layers.flush, live.layers.tree) = (copy.totals().flushes, Arc::new(copy));
    live.views.clear();
    drop(live);
    tracing::info!(before, after, "compacted the state store");
    Ok(())
}
