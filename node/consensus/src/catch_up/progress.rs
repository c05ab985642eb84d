//! Measures how far a node has come with getting the cluster's state.

use std::{fmt, io, sync::Arc, time::Duration};

use flotilla_base::{ByteLen, count};
use flotilla_runtime::File;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use crate::types::SnapshotFile;

pub(super) const LOG_INTERVAL: Duration = Duration::from_secs(10);

/// The progress of a node that catches up. Of two values for one snapshot, the later one is greater.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum CatchUpProgress {
    Receiving { done: u64, len: u64 },
    Installing { done: u64, len: u64 },
    Replaying { entries_left: u64 },
}

impl CatchUpProgress {
    pub(super) fn log(self) {
        tracing::info!("catching up with the cluster: {self}");
    }
}

impl fmt::Display for CatchUpProgress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (verb, done, len) = match *self {
            Self::Receiving { done, len } => ("receiving", done, len),
            Self::Installing { done, len } => ("installing", done, len),
            Self::Replaying { entries_left } => {
                return write!(f, "replaying the log, {} left", count(entries_left, "entry"));
            }
        };
        // An install reads the file a second time to copy it, which is brief.
        write!(f, "{verb} the state, {} % of {}", (done.saturating_mul(100) / len.max(1)).min(99), ByteLen(len))
    }
}

/// The file of an arriving snapshot. It counts and logs the bytes that are written, and then those that are installed.
pub(crate) struct IncomingSnapshot {
    file: Arc<dyn File>,
    len: u64,
    progress: Mutex<CatchUpProgress>,
    next_log: Mutex<Instant>,
}

impl IncomingSnapshot {
    pub(crate) fn new(SnapshotFile(file): SnapshotFile, ByteLen(len): ByteLen) -> Arc<Self> {
        let progress = CatchUpProgress::Receiving { done: 0, len }.into();
        Arc::new(Self { file, len, progress, next_log: Instant::now().into() })
    }

    pub(crate) fn for_receiving(self: &Arc<Self>) -> SnapshotFile {
        SnapshotFile(self.clone())
    }

    pub(crate) fn for_installing(self: Arc<Self>) -> SnapshotFile {
        *self.progress.lock() = CatchUpProgress::Installing { done: 0, len: self.len };
        SnapshotFile(self)
    }

    pub(super) fn progress(&self) -> CatchUpProgress {
        *self.progress.lock()
    }

    fn count(&self, written: usize, read: usize) {
        match &mut *self.progress.lock() {
            CatchUpProgress::Receiving { done, .. } => *done += written as u64,
            CatchUpProgress::Installing { done, .. } => *done += read as u64,
            CatchUpProgress::Replaying { .. } => {}
        }
        let mut next_log = self.next_log.lock();
        if *next_log <= Instant::now() {
            *next_log = Instant::now() + LOG_INTERVAL;
            self.progress().log();
        }
    }
}

impl File for IncomingSnapshot {
    fn read_at(&self, offset: u64, into: &mut [u8]) -> io::Result<usize> {
        self.file.read_at(offset, into).inspect(|read| self.count(0, *read))
    }

    fn read_cached(&self, _: u64, _: &mut [u8]) -> io::Result<Option<usize>> {
        Ok(None)
    }

    fn write_at(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        self.file.write_at(offset, bytes).inspect(|()| self.count(bytes.len(), 0))
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.file.set_len(len)
    }

    fn len(&self) -> io::Result<u64> {
        self.file.len()
    }

    fn sync(&self) -> io::Result<()> {
        self.file.sync()
    }
}
