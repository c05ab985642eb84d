//! Stores the Raft vote and log for openraft, in a `storage::SegmentLog`.
//!
//! Invariant: every method syncs its writes before it returns. Changes therefore reach the disk in the order in which
//! openraft made them.
//!
//! A failed write halts the node, because the log's contents are then unknown until the log is reopened.
//!
//! This crate uses `storage` directly, because an injected log would be a trait with one implementation. Tests replace
//! the disk below the log, and the key-value store below the state.

pub(crate) mod applied_mark;
pub(crate) mod entry_cache;

use std::{
    fmt::Debug,
    io,
    ops::{Bound, RangeBounds},
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
};

use bytes::Bytes;
use flotilla_base::{
    ByteLen, LogIndex,
    codec::{self, CodecError},
};
use flotilla_runtime::{Blocking, Disk};
use flotilla_storage::{LogError, SegmentLog, SegmentLogConfig, Slot};
use openraft::{
    LogState, OptionalSend, RaftLogReader,
    storage::{IOFlushed, RaftLogStorage},
};
use parking_lot::{Mutex, MutexGuard};
use serde::{Serialize, de::DeserializeOwned};
use tokio::sync::watch;

use crate::{
    StartError,
    disk_watch::watched,
    halt::Halt,
    log_store::entry_cache::EntryCache,
    types::{Entry, LogId, TypeConfig, Vote},
};

const FORMAT: u8 = 1;
/// Maximum size of a log record. It fits the largest batch of commands plus its header. Records of Raft membership are
/// far smaller, even with a hundred nodes.
const RECORD_LIMIT: ByteLen = ByteLen::kib(96);
/// Maximum bytes of log entries in one message to a follower. It is small, so that a slow link can carry it in time.
const MAX_APPEND_BYTES: u64 = 128 << 10;
/// The committed index is saved once per this many log entries. Saving it for every entry would cost an extra disk sync
/// each time. In between, progress is recorded only in the `applied_mark` file, which is cheaper to write.
const SAVE_COMMITTED_INTERVAL: u64 = 256;
/// A delay skips at most this many compactions, and lets the log grow by at most this many further bytes.
const MAX_SKIPPED_COMPACTIONS: u64 = 16;
const MAX_DELAY_BYTES: u64 = 1 << 30;

/// The Raft log. Clones share the same log: openraft reads through one clone while it writes through another.
#[derive(Clone)]
pub(crate) struct LogStore(Arc<LogStoreInner>);

struct LogStoreInner {
    blocking: Blocking,
    halt: Halt,
    /// The last log id of the newest snapshot on disk. Entries up to it may be purged.
    snapshot_end: watch::Receiver<Option<LogId>>,
    // To avoid deadlocks, lock `segments` before `recent`. Code that does disk I/O while it holds `segments` must run
    // on the blocking pool.
    segments: Mutex<Segments>,
    recent: Mutex<EntryCache>,
    /// The vote and the last log id on disk. Async code reads them here, because a hung disk keeps `segments` locked.
    position: Mutex<(Option<Vote>, Option<LogId>)>,
    /// The last entry known to be committed, and the index at which that was last saved.
    committed: Mutex<(Option<LogId>, u64)>,
    len_bytes: AtomicU64,
    /// Number of bytes appended since the last compaction began.
    bytes_since_compaction: AtomicU64,
    is_compaction_delayed: AtomicBool,
}

struct Segments {
    log: SegmentLog,
    last: Option<LogId>,
    purged: Option<LogId>,
    vote: Option<Vote>,
}

#[derive(Debug, thiserror::Error)]
enum LogFailure {
    #[error("a log operation failed")]
    Log(#[from] LogError),
    #[error("failed to encode or decode a log record")]
    Record(#[from] CodecError),
    #[error("the log was not purged up to entry {}: no snapshot covers the earlier entries", .0.index)]
    NoSnapshot(LogId),
}

fn encode<T: Serialize>(value: &T) -> Result<Bytes, CodecError> {
    codec::encode(FORMAT, value).map(Bytes::from)
}

/// Decodes a log entry, or a value that is stored next to the log, such as the vote.
pub(crate) fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, CodecError> {
    codec::decode_version(FORMAT, RECORD_LIMIT, bytes)
}

impl LogStore {
    /// Opens or creates the log in `dir`. Does blocking I/O.
    pub(crate) fn open(
        disk: Arc<dyn Disk>,
        blocking: Blocking,
        dir: &Path,
        config: SegmentLogConfig,
        halt: Halt,
        snapshot_end: watch::Receiver<Option<LogId>>,
    ) -> Result<Self, StartError> {
        let log = SegmentLog::open(disk, dir, config)?;
        let slot = |slot| -> Result<Option<LogId>, StartError> {
            log.slot(slot).map(|bytes| decode(&bytes)).transpose().map_err(StartError::LogRecord)
        };
        let (purged, committed) = (slot(Slot::Purged)?, slot(Slot::Committed)?);
        let last = match log.last() {
            Some(last) if purged.is_none_or(|purged| purged.index < last.0) => {
                let entries = log.read(last, LogIndex(last.0.saturating_add(1)), u64::MAX)?;
                let entry = entries.first().map(|(_, bytes)| decode::<Entry>(bytes)).transpose();
                entry.map_err(StartError::LogRecord)?.map(|entry| entry.log_id)
            }
            _ => purged,
        };
        // Ignore a saved committed index that lies beyond the end of the log.
        let committed = committed.filter(|committed| Some(*committed) <= last);
        let len_bytes = log.len_bytes();
        let committed_saved = committed.map_or(0, |id| id.index);
        let vote = log.slot(Slot::Vote).map(|bytes| decode(&bytes)).transpose().map_err(StartError::LogRecord)?;
        Ok(Self(Arc::new(LogStoreInner {
            blocking,
            halt,
            snapshot_end,
            segments: Mutex::new(Segments { log, last, purged, vote }),
            position: Mutex::new((vote, last)),
            committed: Mutex::new((committed, committed_saved)),
            recent: Mutex::default(),
            len_bytes: len_bytes.into(),
            is_compaction_delayed: AtomicBool::new(false),
            bytes_since_compaction: len_bytes.into(),
        })))
    }

    /// Creates an empty log that continues after the entry `end`, as if all entries up to `end` had been purged. A
    /// snapshot must cover those entries. The folder `dir` must be empty. Does blocking I/O.
    pub(crate) fn create_purged(disk: Arc<dyn Disk>, dir: &Path, end: LogId, vote: &Vote) -> Result<(), StartError> {
        let mut log = SegmentLog::open(disk, dir, SegmentLogConfig::default())?;
        log.save(Slot::Vote, &encode(vote).map_err(StartError::LogRecord)?)?;
        log.purge(LogIndex(end.index), &encode(&end).map_err(StartError::LogRecord)?)?;
        Ok(())
    }

    pub(crate) fn last(&self) -> Option<LogId> {
        self.0.position.lock().1
    }

    pub(crate) fn purged(&self) -> Option<LogId> {
        self.0.segments().purged
    }

    /// Returns the vote that is stored on disk.
    pub(crate) fn vote(&self) -> Option<Vote> {
        self.0.position.lock().0
    }

    /// Marks all entries up to `id` as committed, because a snapshot contains them or this node has applied them.
    pub(crate) fn raise_committed(&self, id: LogId) {
        if Some(id) <= self.last() {
            let (committed, _) = &mut *self.0.committed.lock();
            *committed = Some(id).max(*committed);
        }
    }

    /// Writes a vote and appends entries directly, bypassing Raft. Blocks until they are synced. Call this only before
    /// Raft starts.
    ///
    /// `applied` is the last entry that was applied to the state. If the node stopped right after installing a
    /// snapshot, the log may not reach that entry. Appending would then leave a gap, so the log's old entries are
    /// discarded first.
    pub(crate) fn force_append(
        &self,
        applied: Option<LogId>,
        vote: &Vote,
        entries: &[Entry],
    ) -> Result<(), StartError> {
        let mut segments = self.0.segments();
        if let Some(applied) = applied.filter(|applied| Some(*applied) > segments.last) {
            segments.log.purge(LogIndex(applied.index), &encode(&applied).map_err(StartError::LogRecord)?)?;
            segments.purged = Some(applied);
        }
        segments.log.save(Slot::Vote, &encode(vote).map_err(StartError::LogRecord)?)?;
        let records = entries.iter().map(|entry| Ok((LogIndex(entry.log_id.index), encode(entry)?)));
        let records = records.collect::<Result<Vec<_>, CodecError>>().map_err(StartError::LogRecord)?;
        segments.log.append(&records)?;
        segments.last = entries.last().map(|entry| entry.log_id).or(segments.last);
        segments.vote = Some(*vote);
        self.0.publish(&segments);
        Ok(())
    }

    pub(crate) fn len_bytes(&self) -> u64 {
        self.0.len_bytes.load(Ordering::Relaxed)
    }

    /// Begins or ends a delay of compaction. A member that installs a snapshot needs the entries after it. If they
    /// were purged meanwhile, it would get one snapshot after the other for as long as the cluster is busy.
    pub(crate) fn delay_compaction(&self, is_delayed: bool) {
        self.0.is_compaction_delayed.store(is_delayed, Ordering::Relaxed);
    }

    /// Makes the next compaction due, however little log has been written.
    pub(crate) fn request_compaction(&self) {
        self.0.bytes_since_compaction.store(u64::MAX / 2, Ordering::Relaxed);
    }

    /// Returns whether at least `bytes` of log have been written since the last compaction. If so, restarts the count.
    pub(crate) fn compaction_due(&self, bytes: u64) -> bool {
        let skipped = if self.0.is_compaction_delayed.load(Ordering::Relaxed) { MAX_SKIPPED_COMPACTIONS } else { 0 };
        let bytes = bytes.saturating_add(bytes.saturating_mul(skipped).min(MAX_DELAY_BYTES));
        let due = self.0.bytes_since_compaction.load(Ordering::Relaxed) >= bytes.max(1);
        if due {
            self.0.bytes_since_compaction.store(0, Ordering::Relaxed);
        }
        due
    }

    /// Runs `work` on the log, on the blocking pool. A failure halts the node.
    async fn with_segments<T: Send + 'static>(
        &self,
        work: impl FnOnce(&LogStoreInner, &mut Segments) -> Result<T, LogFailure> + Send + 'static,
    ) -> io::Result<T> {
        let inner = self.0.clone();
        let done = watched(self.0.blocking, &self.0.halt, move || {
            let mut segments = inner.segments();
            let done = work(&inner, &mut segments);
            inner.publish(&segments);
            done
        });
        done.await.inspect_err(|failure| self.0.halt.set(failure)).map_err(io::Error::other)
    }

    async fn read(&self, from: u64, end: u64, limit_bytes: u64) -> io::Result<Vec<Entry>> {
        if from >= end {
            return Ok(Vec::new());
        }
        // Try the cache first. Most reads are for new entries, which the state machine and each follower need right
        // after they were written.
        if let Some(entries) = self.0.recent().range(from, end, limit_bytes) {
            return Ok(entries);
        }
        self.with_segments(move |_, segments| {
            let from = from.max(segments.purged.map_or(0, |purged| purged.index.saturating_add(1)));
            let end = end.min(segments.last.map_or(0, |last| last.index.saturating_add(1)));
            if from >= end {
                return Ok(Vec::new());
            }
            let records = segments.log.read(LogIndex(from), LogIndex(end), limit_bytes)?;
            records.iter().map(|(_, bytes)| Ok(decode(bytes)?)).collect()
        })
        .await
    }
}

impl LogStoreInner {
    fn publish(&self, segments: &Segments) {
        self.len_bytes.store(segments.log.len_bytes(), Ordering::Relaxed);
        *self.position.lock() = (segments.vote, segments.last);
    }

    fn segments(&self) -> MutexGuard<'_, Segments> {
        self.segments.lock()
    }

    fn recent(&self) -> MutexGuard<'_, EntryCache> {
        self.recent.lock()
    }
}

impl RaftLogReader<TypeConfig> for LogStore {
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: RB,
    ) -> io::Result<Vec<Entry>> {
        let from = match range.start_bound() {
            Bound::Included(from) => *from,
            Bound::Excluded(before) => before.saturating_add(1),
            Bound::Unbounded => 0,
        };
        let end = match range.end_bound() {
            Bound::Included(last) => last.saturating_add(1),
            Bound::Excluded(end) => *end,
            Bound::Unbounded => u64::MAX,
        };
        self.read(from, end, u64::MAX).await
    }

    async fn read_vote(&mut self) -> io::Result<Option<Vote>> {
        Ok(self.vote())
    }

    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> io::Result<Vec<Entry>> {
        self.read(start, end, MAX_APPEND_BYTES).await
    }
}

impl RaftLogStorage<TypeConfig> for LogStore {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> io::Result<LogState<TypeConfig>> {
        let segments = self.0.segments();
        Ok(LogState { last_purged_log_id: segments.purged, last_log_id: segments.last })
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> io::Result<()> {
        let vote = *vote;
        self.with_segments(move |_, segments| {
            segments.log.save(Slot::Vote, &encode(&vote)?)?;
            segments.vote = Some(vote);
            Ok(())
        })
        .await
    }

    async fn save_committed(&mut self, committed: Option<LogId>) -> io::Result<()> {
        let Some(id) = committed else { return Ok(()) };
        {
            let (committed, saved) = &mut *self.0.committed.lock();
            *committed = Some(id);
            if id.index < saved.saturating_add(SAVE_COMMITTED_INTERVAL) {
                return Ok(());
            }
            *saved = id.index;
        }
        self.with_segments(move |_, segments| Ok(segments.log.save(Slot::Committed, &encode(&id)?)?)).await
    }

    async fn read_committed(&mut self) -> io::Result<Option<LogId>> {
        Ok(self.0.committed.lock().0)
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<TypeConfig>) -> io::Result<()>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let mut entries: Vec<Entry> = entries.into_iter().collect();
        self.with_segments(move |inner, segments| {
            // Skip entries that a snapshot has already replaced.
            entries.retain(|entry| segments.purged.is_none_or(|purged| entry.log_id.index > purged.index));
            let records = entries
                .iter()
                .map(|entry| Ok((LogIndex(entry.log_id.index), encode(entry)?)))
                .collect::<Result<Vec<_>, CodecError>>()?;
            segments.log.append(&records)?;
            segments.last = entries.last().map(|entry| entry.log_id).or(segments.last);
            let mut recent = inner.recent();
            for (entry, (_, record)) in entries.into_iter().zip(&records) {
                inner.bytes_since_compaction.fetch_add(record.len() as u64, Ordering::Relaxed);
                recent.push(entry, record.len());
            }
            Ok(())
        })
        .await?;
        callback.io_completed(Ok(()));
        Ok(())
    }

    async fn truncate_after(&mut self, last_kept: Option<LogId>) -> io::Result<()> {
        self.with_segments(move |inner, segments| {
            inner.recent().clear();
            segments.log.truncate(LogIndex(last_kept.map_or(0, |id| id.index.saturating_add(1))))?;
            segments.last = match segments.log.last() {
                Some(last) => {
                    let left = segments.log.read(last, LogIndex(last.0.saturating_add(1)), u64::MAX)?;
                    left.first().map(|(_, bytes)| decode::<Entry>(bytes)).transpose()?.map(|entry| entry.log_id)
                }
                None => None,
            };
            segments.last = segments.last.max(segments.purged);
            Ok(())
        })
        .await
    }

    async fn purge(&mut self, log_id: LogId) -> io::Result<()> {
        // Never purge entries before the snapshot that replaces them is on disk.
        let mut snapshot_end = self.0.snapshot_end.clone();
        tokio::select! {
            biased;
            end = snapshot_end.wait_for(|end| *end >= Some(log_id)) => {
                end.map(drop).map_err(|_| io::Error::other(LogFailure::NoSnapshot(log_id)))?;
            }
            () = self.0.halt.wait() => return Err(io::Error::other(LogFailure::NoSnapshot(log_id))),
        }
        self.with_segments(move |inner, segments| {
            inner.recent().purge(log_id.index);
            segments.log.purge(LogIndex(log_id.index), &encode(&log_id)?)?;
            segments.purged = segments.purged.max(Some(log_id));
            segments.last = segments.last.max(segments.purged);
            Ok(())
        })
        .await
    }
}
