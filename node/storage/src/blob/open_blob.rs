//! The in-memory state of an open blob, which is either being written or complete. Each reader holds a *pin* on it,
//! which prevents its removal.

use std::sync::{
    Arc, OnceLock,
    atomic::{AtomicU32, AtomicU64, AtomicUsize, Ordering},
};

use flotilla_oci::Digest;
use flotilla_runtime::File;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::watch;

use super::{
    StorageError,
    integrity::{block_checksums::BlockSums, pieces::Hash},
    read::tail::Tail,
};

#[derive(Clone, Debug)]
pub(super) enum Phase {
    /// The blob is being written, and readers may read its first `readable` bytes. That is less than `written` in the
    /// last piece, which is held back until the whole blob has matched its digest.
    Growing {
        readable: u64,
        written: u64,
    },
    Complete,
    /// The blob has failed, and its readers receive this error.
    Failed(StorageError),
}

pub(super) struct OpenBlob {
    pub(super) digest: Digest,
    pub(super) len: u64,
    /// The data file. The descriptor stays valid when the file is renamed on completion.
    pub(super) file: Arc<dyn File>,
    pub(super) phase: watch::Sender<Phase>,
    /// The most recently written bytes, cached while the blob has a writer.
    pub(super) tail: Tail,
    /// The piece hashes. They are set before the phase becomes `Complete`.
    pub(super) pieces: OnceLock<Vec<Hash>>,
    /// The hashes of the pieces that have been written so far, while the blob is growing.
    pub(super) written_pieces: Mutex<Vec<Hash>>,
    sums: Mutex<BlockSums>,
    /// Lets others wait until the blob's files are no longer being written. The channel closes when the writer and its
    /// background workers have all ended. `None` if the blob was already complete when it was opened.
    pub(super) writer_released: Option<watch::Receiver<()>>,
    /// Number of [`Pin`]s, which keep the blob from being removed.
    ///
    /// To add a pin, lock the table of open blobs or clone an existing pin. Otherwise the blob could be removed at the
    /// same moment.
    pins: AtomicUsize,
    /// Says how recently this blob was looked up, so that the least recently used idle blob can be closed first. The
    /// value comes from a counter that every lookup of any blob increments.
    pub(super) last_lookup: AtomicU64,
    /// When the blob was last used, in seconds, or 0 if not known yet. The LRU index has the same value. It is
    /// duplicated here so that readers need not lock the index.
    pub(super) used_s: AtomicU32,
}

impl OpenBlob {
    pub(super) fn growing(digest: Digest, len: u64, file: Arc<dyn File>, writer_released: watch::Receiver<()>) -> Self {
        let phase = Phase::Growing { readable: 0, written: 0 };
        Self::new(digest, len, file, phase, OnceLock::new(), Some(writer_released))
    }

    pub(super) fn complete(digest: Digest, len: u64, file: Arc<dyn File>, pieces: Vec<Hash>) -> Self {
        Self::new(digest, len, file, Phase::Complete, OnceLock::from(pieces), None)
    }

    fn new(
        digest: Digest,
        len: u64,
        file: Arc<dyn File>,
        phase: Phase,
        pieces: OnceLock<Vec<Hash>>,
        writer_released: Option<watch::Receiver<()>>,
    ) -> Self {
        let (pins, last_lookup, used_s) = (AtomicUsize::new(0), AtomicU64::new(0), AtomicU32::new(0));
        let (phase, tail) = (watch::Sender::new(phase), Tail::default());
        Self {
            digest,
            len,
            file,
            phase,
            tail,
            pieces,
            written_pieces: Mutex::default(),
            sums: Mutex::default(),
            writer_released,
            pins,
            last_lookup,
            used_s,
        }
    }

    pub(super) fn sums(&self) -> MutexGuard<'_, BlockSums> {
        self.sums.lock()
    }

    pub(super) fn is_pinned(&self) -> bool {
        self.pins.load(Ordering::Acquire) > 0
    }

    pub(super) fn is_complete(&self) -> bool {
        matches!(*self.phase.borrow(), Phase::Complete)
    }

    pub(super) fn failure(&self) -> Option<StorageError> {
        match &*self.phase.borrow() {
            Phase::Failed(error) => Some(error.clone()),
            Phase::Growing { .. } | Phase::Complete => None,
        }
    }

    /// Returns how many bytes from the start can be read now.
    pub(super) fn readable(&self) -> u64 {
        match *self.phase.borrow() {
            Phase::Growing { readable, .. } => readable,
            Phase::Complete => self.len,
            Phase::Failed(_) => 0,
        }
    }

    /// Records that the file has `total` bytes, of which the first `released` may be read.
    pub(super) fn set_progress(&self, total: u64, released: u64) {
        self.phase.send_if_modified(|phase| match phase {
            Phase::Growing { readable, written } if *readable < released || *written < total => {
                (*readable, *written) = (released.max(*readable), total.max(*written));
                true
            }
            _ => false,
        });
    }

    /// Fails all readers with `error`. If the blob has already failed, keeps the first error and returns `false`.
    pub(super) fn fail(&self, error: StorageError) -> bool {
        self.phase.send_if_modified(|phase| {
            let first = !matches!(phase, Phase::Failed(_));
            if first {
                *phase = Phase::Failed(error);
            }
            first
        })
    }
}

/// Prevents a blob from being removed and its file from being closed.
pub(super) struct Pin(Arc<OpenBlob>);

impl Pin {
    /// Pins `blob`. The caller must make sure that the blob is not removed during this call, by locking the table of
    /// open blobs or by already having a pin.
    pub(super) fn new(blob: &Arc<OpenBlob>) -> Self {
        blob.pins.fetch_add(1, Ordering::Relaxed);
        Self(blob.clone())
    }

    pub(super) fn blob(&self) -> &Arc<OpenBlob> {
        &self.0
    }
}

impl Clone for Pin {
    fn clone(&self) -> Self {
        Self::new(&self.0)
    }
}

impl Drop for Pin {
    fn drop(&mut self) {
        self.0.pins.fetch_sub(1, Ordering::Release);
    }
}
