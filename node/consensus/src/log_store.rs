//! Stores the Raft vote and log for openraft, in a `storage::SegmentLog`.
//!
//! Invariant: every method syncs its writes before it returns. Changes therefore reach the disk in the order in which
//! openraft made them.
//!
//! A failed write halts the node, because the log's contents are then unknown until the log is reopened.

pub(crate) mod applied_mark;
pub(crate) mod entry_cache;

use std::{
    fmt::Debug,
    ops::{Bound, RangeBounds},
    path::Path,
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicU64, Ordering},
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
    storage::{LogFlushed, RaftLogStorage},
};
use serde::{Serialize, de::DeserializeOwned};
use tokio::sync::watch;

use crate::{
    StartError,
    halt::Halt,
    log_store::entry_cache::EntryCache,
    types::{Entry, LogId, StorageError, StorageIoError, TypeConfig, Vote},
};

const FORMAT: u8 = 1;
/// Maximum size of a log record. It fits the largest batch of commands plus its header. Records of Raft membership are
/// far smaller, even with a hundred nodes.
const RECORD_LIMIT: ByteLen = ByteLen::kib(96);
/// Maximum bytes of log entries in one message to a follower. It is small, because a heartbeat has to wait until the
/// previous message has been sent.
const MAX_APPEND_BYTES: u64 = 128 << 10;
/// The committed index is saved once per this many log entries. Saving it for every entry would cost an extra disk sync
/// each time. In between, progress is recorded only in the `applied_mark` file, which is cheaper to write.
const SAVE_COMMITTED_INTERVAL: u64 = 256;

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
    len_bytes: AtomicU64,
    /// Number of bytes appended since the last compaction began.
    bytes_since_compaction: AtomicU64,
}

struct Segments {
    log: SegmentLog,
    last: Option<LogId>,
    purged: Option<LogId>,
    committed: Option<LogId>,
    committed_saved: u64,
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
        Ok(Self(Arc::new(LogStoreInner {
            blocking,
            halt,
            snapshot_end,
            segments: Mutex::new(Segments { log, last, purged, committed, committed_saved }),
            recent: Mutex::default(),
            len_bytes: len_bytes.into(),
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
        self.0.segments().last
    }

    pub(crate) fn purged(&self) -> Option<LogId> {
        self.0.segments().purged
    }

    /// Returns the vote that is stored on disk.
    pub(crate) fn vote(&self) -> Result<Option<Vote>, CodecError> {
        self.0.segments().log.slot(Slot::Vote).map(|bytes| decode(&bytes)).transpose()
    }

    pub(crate) fn has_vote(&self) -> bool {
        self.0.segments().log.slot(Slot::Vote).is_some()
    }

    /// Marks all entries up to `id` as committed, because a snapshot contains them or this node has applied them.
    pub(crate) fn raise_committed(&self, id: LogId) {
        let mut segments = self.0.segments();
        if Some(id) <= segments.last && Some(id) > segments.committed {
            segments.committed = Some(id);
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
        self.0.len_bytes.store(segments.log.len_bytes(), Ordering::Relaxed);
        Ok(())
    }

    pub(crate) fn len_bytes(&self) -> u64 {
        self.0.len_bytes.load(Ordering::Relaxed)
    }

    /// Returns whether at least `bytes` of log have been written since the last compaction. If so, restarts the count.
    pub(crate) fn compaction_due(&self, bytes: u64) -> bool {
        let due = self.0.bytes_since_compaction.load(Ordering::Relaxed) >= bytes.max(1);
        if due {
            self.0.bytes_since_compaction.store(0, Ordering::Relaxed);
        }
        due
    }

    /// Runs `work` on the log, on the blocking pool. A failure halts the node.
    async fn with_segments<T: Send + 'static>(
        &self,
        error: fn(&LogFailure) -> StorageIoError,
        work: impl FnOnce(&LogStoreInner, &mut Segments) -> Result<T, LogFailure> + Send + 'static,
    ) -> Result<T, StorageError> {
        let inner = self.0.clone();
        let done = self.0.blocking.run(move || {
            let mut segments = inner.segments();
            let done = work(&inner, &mut segments);
            inner.len_bytes.store(segments.log.len_bytes(), Ordering::Relaxed);
            done
        });
        done.await.map_err(|failure| {
            self.0.halt.set(&failure);
            error(&failure).into()
        })
    }

    async fn read(&self, from: u64, end: u64, limit_bytes: u64) -> Result<Vec<Entry>, StorageError> {
        if from >= end {
            return Ok(Vec::new());
        }
        // Try the cache first. Most reads are for new entries, which the state machine and each follower need right
        // after they were written.
        if let Some(entries) = self.0.recent().range(from, end, limit_bytes) {
            return Ok(entries);
        }
        self.with_segments(
            |failure| StorageIoError::read_logs(failure),
            move |_, segments| {
                let from = from.max(segments.purged.map_or(0, |purged| purged.index.saturating_add(1)));
                let end = end.min(segments.last.map_or(0, |last| last.index.saturating_add(1)));
                if from >= end {
                    return Ok(Vec::new());
                }
                let records = segments.log.read(LogIndex(from), LogIndex(end), limit_bytes)?;
                records.iter().map(|(_, bytes)| Ok(decode(bytes)?)).collect()
            },
        )
        .await
    }
}

impl LogStoreInner {
    // Ignoring poisoning is safe: the log protects its own invariants and refuses further use after a failed write.
    fn segments(&self) -> MutexGuard<'_, Segments> {
        self.segments.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn recent(&self) -> MutexGuard<'_, EntryCache> {
        self.recent.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl RaftLogReader<TypeConfig> for LogStore {
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: RB,
    ) -> Result<Vec<Entry>, StorageError> {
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

    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> Result<Vec<Entry>, StorageError> {
        self.read(start, end, MAX_APPEND_BYTES).await
    }
}

impl RaftLogStorage<TypeConfig> for LogStore {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> Result<LogState<TypeConfig>, StorageError> {
        let segments = self.0.segments();
        Ok(LogState { last_purged_log_id: segments.purged, last_log_id: segments.last })
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> Result<(), StorageError> {
        let vote = *vote;
        self.with_segments(
            |failure| StorageIoError::write_vote(failure),
            move |_, segments| Ok(segments.log.save(Slot::Vote, &encode(&vote)?)?),
        )
        .await
    }

    async fn read_vote(&mut self) -> Result<Option<Vote>, StorageError> {
        self.with_segments(
            |failure| StorageIoError::read_vote(failure),
            |_, segments| Ok(segments.log.slot(Slot::Vote).map(|bytes| decode(&bytes)).transpose()?),
        )
        .await
    }

    async fn save_committed(&mut self, committed: Option<LogId>) -> Result<(), StorageError> {
        let Some(id) = committed else { return Ok(()) };
        {
            let mut segments = self.0.segments();
            segments.committed = Some(id);
            if id.index < segments.committed_saved.saturating_add(SAVE_COMMITTED_INTERVAL) {
                return Ok(());
            }
        }
        self.with_segments(
            |failure| StorageIoError::write_logs(failure),
            move |_, segments| {
                segments.log.save(Slot::Committed, &encode(&id)?)?;
                segments.committed_saved = id.index;
                Ok(())
            },
        )
        .await
    }

    async fn read_committed(&mut self) -> Result<Option<LogId>, StorageError> {
        Ok(self.0.segments().committed)
    }

    async fn append<I>(&mut self, entries: I, callback: LogFlushed<TypeConfig>) -> Result<(), StorageError>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let mut entries: Vec<Entry> = entries.into_iter().collect();
        self.with_segments(
            |failure| StorageIoError::write_logs(failure),
            move |inner, segments| {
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
            },
        )
        .await?;
        callback.log_io_completed(Ok(()));
        Ok(())
    }

    async fn truncate(&mut self, log_id: LogId) -> Result<(), StorageError> {
        self.with_segments(
            |failure| StorageIoError::write_logs(failure),
            move |inner, segments| {
                inner.recent().clear();
                segments.log.truncate(LogIndex(log_id.index))?;
                segments.last = match segments.log.last() {
                    Some(last) => {
                        let left = segments.log.read(last, LogIndex(last.0.saturating_add(1)), u64::MAX)?;
                        left.first().map(|(_, bytes)| decode::<Entry>(bytes)).transpose()?.map(|entry| entry.log_id)
                    }
                    None => None,
                };
                segments.last = segments.last.max(segments.purged);
                Ok(())
            },
        )
        .await
    }

    async fn purge(&mut self, log_id: LogId) -> Result<(), StorageError> {
        // openraft asks to purge these entries while it is still installing the snapshot that replaces them. Wait until
        // the snapshot is on disk. If the installation fails, the entries are still needed.
        let mut snapshot_end = self.0.snapshot_end.clone();
        tokio::select! {
            biased;
            end = snapshot_end.wait_for(|end| *end >= Some(log_id)) => {
                end.map(drop).map_err(|_| StorageIoError::write_logs(&LogFailure::NoSnapshot(log_id)))?;
            }
            () = self.0.halt.wait() => return Err(StorageIoError::write_logs(&LogFailure::NoSnapshot(log_id)).into()),
        }
        self.with_segments(
            |failure| StorageIoError::write_logs(failure),
            move |inner, segments| {
                inner.recent().purge(log_id.index);
                segments.log.purge(LogIndex(log_id.index), &encode(&log_id)?)?;
                segments.purged = segments.purged.max(Some(log_id));
                segments.last = segments.last.max(segments.purged);
                Ok(())
            },
        )
        .await
    }
}
