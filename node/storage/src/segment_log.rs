//! Stores Raft's vote and log in segment files. Losing a vote or an acknowledged entry would endanger the entire
//! cluster, so no third-party storage engine is involved.
//!
//! The folder holds one `<first index>.seg` file per segment (see `segment`), and the files `vote`, `purged` and
//! `committed` (see `slots`). This module does not interpret the entries. The node locks the folder against a second
//! process at startup.
//!
//! Invariants, and how they are maintained:
//! - A change survives a power loss once `append`, `truncate` or `save` has returned. Each append ends with one
//!   `fdatasync`. A new segment's header and name are synced before its first record is written.
//! - The log has no holes, even after a crash between two deletions. `purge` deletes segments oldest first, and
//!   `truncate` newest first.
//! - Purged entries never come back. The file `purged` says where the log now begins, and is synced before any segment
//!   is deleted. Older entries that survive a crash are therefore ignored.
//! - Acknowledged data is not dropped silently. If the last append is damaged, opening the log discards it, because a
//!   crash may have interrupted it. If an earlier append is damaged, opening fails, because that append had already
//!   been synced.
//! - After a failed write or sync, the log refuses writes until it is reopened. The kernel may have dropped the
//!   unwritten data and forgotten the error.
//! - Everything in a newly opened log is on the disk. After a failed sync, the last append may exist only in the page
//!   cache, so opening the log writes and syncs that append again.

mod reader;
mod segment;
mod slots;

use std::{
    collections::VecDeque,
    io,
    path::{Path, PathBuf},
    sync::Arc,
};

use bytes::Bytes;
use flotilla_base::LogIndex;
use flotilla_runtime::Disk;
pub use reader::LogReader;
use segment::Segment;
use slots::Slots;

/// Maximum size of a log entry. This is only a sanity check: real entries have at most 64 KiB.
const MAX_ENTRY_BYTES: usize = 16 << 20;

#[derive(Clone, Copy, Debug)]
pub struct SegmentLogConfig {
    /// The size at which a segment is closed and a new one is started. Purging frees only entire segments.
    pub segment_bytes: u64,
}

impl Default for SegmentLogConfig {
    fn default() -> Self {
        Self { segment_bytes: 8 << 20 }
    }
}

/// Names a small durable value that is stored beside the log and replaced atomically.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Slot {
    Vote,
    Purged,
    Committed,
}

#[derive(Debug, thiserror::Error)]
pub enum LogError {
    #[error("cannot {operation} {}", path.display())]
    Io { operation: &'static str, path: PathBuf, source: io::Error },
    #[error("{} is damaged at byte {offset}: {reason}", path.display())]
    Corrupt { path: PathBuf, offset: u64, reason: &'static str },
    /// An earlier write failed. The state on disk is unknown until the log is reopened.
    #[error("the log refuses writes because an earlier write failed")]
    Poisoned,
    #[error("cannot append entry {found:?}: expected {expected:?}")]
    Gap { expected: LogIndex, found: LogIndex },
    #[error("entry {index:?} of {len} bytes is too long")]
    TooLong { index: LogIndex, len: usize },
}

fn io_error(operation: &'static str, path: &Path) -> impl FnOnce(io::Error) -> LogError + use<> {
    let path = path.to_owned();
    move |source| LogError::Io { operation, path, source }
}

/// Lists the segment files in log order, each with the first index from its name.
fn segments_in(disk: &dyn Disk, dir: &Path) -> Result<Vec<(LogIndex, PathBuf)>, LogError> {
    let mut paths = disk.list(dir).map_err(io_error("list", dir))?;
    paths.retain(|path| path.extension().is_some_and(|extension| extension == segment::EXTENSION));
    // The names are zero-padded, so sorting by name sorts by index.
    paths.sort();
    paths.into_iter().map(|path| Ok((segment::parse_first_index(&path)?, path))).collect()
}

/// The writable Raft log. Its methods block, so its single owner must call them where disk I/O is allowed.
pub struct SegmentLog {
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    config: SegmentLogConfig,
    slots: Slots,
    /// The segments, contiguous and in order. Only the last one can be empty, which happens after a failed append.
    segments: VecDeque<Segment>,
    poisoned: bool,
}

impl SegmentLog {
    /// Opens or creates the log in `dir`. Discards an append that a crash left incomplete.
    ///
    /// # Errors
    /// [`LogError::Corrupt`] if acknowledged data is damaged.
    pub fn open(disk: Arc<dyn Disk>, dir: &Path, config: SegmentLogConfig) -> Result<Self, LogError> {
        disk.create_dir(dir).map_err(io_error("create", dir))?;
        let slots = Slots::open(&*disk, dir)?;
        let purge_point = slots.purged_upto();
        let found = segments_in(&*disk, dir)?;
        let mut segments = VecDeque::new();
        let mut obsolete = Vec::new();
        for (at, (first, path)) in found.iter().enumerate() {
            let next = found.get(at + 1).map(|(first, _)| *first);
            // Skip a segment whose entries were all purged. It still exists only because a crash interrupted the purge.
            // The purge may already have deleted the following segment, and that gap must not be mistaken for
            // corruption.
            if next.zip(purge_point).is_some_and(|(next, purge_point)| next.0 <= purge_point.0.saturating_add(1)) {
                obsolete.push(path);
                continue;
            }
            let Some(segment) = Segment::open(&*disk, path, *first, next.is_none())? else { continue };
            if next.is_some_and(|next| next != segment.next()) {
                let reason = "the next segment is not contiguous with this one";
                return Err(LogError::Corrupt { path: path.clone(), offset: segment.len_bytes(), reason });
            }
            // Delete a segment without usable entries, even if it is the last one. There are two cases:
            // - It is empty, because its first append was interrupted.
            // - All its entries are purged, because a snapshot reaches past the end of the log.
            if segment.is_empty()
                || purge_point.is_some_and(|purge_point| segment.next().0 <= purge_point.0.saturating_add(1))
            {
                obsolete.push(path);
                continue;
            }
            segments.push_back(segment);
        }
        for path in &obsolete {
            disk.remove(path).map_err(io_error("remove", path))?;
        }
        disk.sync_dir(dir).map_err(io_error("sync", dir))?;
        Ok(Self { disk, dir: dir.to_owned(), config, slots, segments, poisoned: false })
    }

    /// Appends entries, whose indexes must be contiguous and follow the last entry. They are durable on return.
    ///
    /// # Errors
    /// [`LogError::Gap`] and [`LogError::TooLong`] leave the log unchanged. After any other error, the log refuses
    /// writes until it is reopened.
    pub fn append(&mut self, entries: &[(LogIndex, Bytes)]) -> Result<(), LogError> {
        let Some((start, _)) = entries.first() else { return Ok(()) };
        self.writable()?;
        let mut expected = self.next().unwrap_or(*start);
        for (index, payload) in entries {
            if *index != expected {
                return Err(LogError::Gap { expected, found: *index });
            }
            if payload.len() > MAX_ENTRY_BYTES {
                return Err(LogError::TooLong { index: *index, len: payload.len() });
            }
            expected = LogIndex(index.0.saturating_add(1));
        }
        let outcome = self.write(*start, entries);
        self.poison(outcome)
    }

    fn write(&mut self, start: LogIndex, entries: &[(LogIndex, Bytes)]) -> Result<(), LogError> {
        let roll = self.segments.back().is_none_or(|last| last.len_bytes() >= self.config.segment_bytes);
        if roll {
            self.segments.push_back(Segment::create(&*self.disk, &self.dir, start)?);
        }
        let last = self.segments.back_mut().expect("a segment was pushed when there was none");
        last.append(entries)
    }

    /// Removes the entries from index `from` onwards. The removal is durable on return.
    ///
    /// # Errors
    /// After any error, the log refuses writes until it is reopened.
    pub fn truncate(&mut self, from: LogIndex) -> Result<(), LogError> {
        self.writable()?;
        let outcome = self.truncate_segments(from);
        self.poison(outcome)
    }

    fn truncate_segments(&mut self, from: LogIndex) -> Result<(), LogError> {
        while let Some(last) = self.segments.pop_back_if(|last| last.first() >= from) {
            self.delete(&last)?;
            // Sync after each deletion. If the disk reordered the deletions, a crash could leave a hole.
            self.sync_dir()?;
        }
        match self.segments.back_mut() {
            Some(last) => last.truncate(from),
            None => Ok(()),
        }
    }

    /// Discards all entries with an index of `upto` or lower. The index may be past the end of the log, as when a
    /// snapshot replaces the entire log.
    ///
    /// `purged` is saved unchanged in [`Slot::Purged`]. The caller uses it to remember the id of the last discarded
    /// entry.
    ///
    /// # Errors
    /// Fails on a disk error. The log then refuses writes until it is reopened.
    pub fn purge(&mut self, upto: LogIndex, purged: &[u8]) -> Result<(), LogError> {
        self.writable()?;
        let outcome = self.purge_segments(upto, purged);
        self.poison(outcome)
    }

    fn purge_segments(&mut self, upto: LogIndex, purged: &[u8]) -> Result<(), LogError> {
        // If an earlier call purged beyond `upto`, keep that higher index. The entries up to it may already be deleted.
        let upto = self.slots.purged_upto().map_or(upto, |purge_point| purge_point.max(upto));
        self.slots.save_purged(&*self.disk, upto, purged)?;
        let mut deleted = false;
        while let Some(first) = self.segments.pop_front_if(|first| first.next().0 <= upto.0.saturating_add(1)) {
            self.delete(&first)?;
            deleted = true;
        }
        if deleted { self.sync_dir() } else { Ok(()) }
    }

    /// Returns the entries in `from..to_exclusive` that fit into `limit_bytes`. The first entry is returned even if it
    /// exceeds the limit.
    ///
    /// # Errors
    /// [`LogError::Corrupt`] if an entry does not match its checksum.
    pub fn read(
        &self,
        from: LogIndex,
        to_exclusive: LogIndex,
        limit_bytes: u64,
    ) -> Result<Vec<(LogIndex, Bytes)>, LogError> {
        let Some((first, last)) = self.first().zip(self.last()) else { return Ok(Vec::new()) };
        let (mut from, to) = (from.max(first), to_exclusive.min(LogIndex(last.0.saturating_add(1))));
        let mut entries = Vec::new();
        let mut budget_bytes = limit_bytes;
        for segment in &self.segments {
            if segment.next() <= from {
                continue;
            }
            if from >= to {
                break;
            }
            let end = to.min(segment.next());
            let read = segment.read(from, end, budget_bytes, entries.is_empty())?;
            let read_bytes: u64 = read.iter().map(|(_, payload)| payload.len() as u64).sum();
            let reached_end = read.last().is_some_and(|(index, _)| index.0.saturating_add(1) == end.0);
            entries.extend(read);
            if !reached_end {
                break;
            }
            budget_bytes = budget_bytes.saturating_sub(read_bytes);
            from = end;
        }
        Ok(entries)
    }

    /// Durably replaces one of the small values that are stored beside the log, such as the vote.
    ///
    /// This never deletes entries, even if `slot` is [`Slot::Purged`]. Use [`SegmentLog::purge`] for that.
    ///
    /// # Errors
    /// Fails on a disk error. The log then refuses writes until it is reopened.
    pub fn save(&mut self, slot: Slot, value: &[u8]) -> Result<(), LogError> {
        self.writable()?;
        let outcome = self.slots.save(&*self.disk, slot, value);
        self.poison(outcome)
    }

    pub fn slot(&self, slot: Slot) -> Option<Bytes> {
        self.slots.value(slot)
    }

    pub fn first(&self) -> Option<LogIndex> {
        let first = self.segments.iter().find(|segment| !segment.is_empty())?.first();
        Some(self.slots.purged_upto().map_or(first, |purge_point| first.max(LogIndex(purge_point.0.saturating_add(1)))))
    }

    pub fn last(&self) -> Option<LogIndex> {
        let next = self.segments.iter().rev().find(|segment| !segment.is_empty())?.next();
        Some(LogIndex(next.0.saturating_sub(1)))
    }

    /// Returns the total size of the log's segment files. The size shrinks when old entries are purged after a
    /// snapshot.
    pub fn len_bytes(&self) -> u64 {
        self.segments.iter().map(Segment::len_bytes).sum()
    }

    /// Returns the index that the next entry must have, or `None` if the log is new and accepts any index.
    fn next(&self) -> Option<LogIndex> {
        let after_purge_point =
            || self.slots.purged_upto().map(|purge_point| LogIndex(purge_point.0.saturating_add(1)));
        self.segments.back().map(Segment::next).or_else(after_purge_point)
    }

    fn writable(&self) -> Result<(), LogError> {
        if self.poisoned { Err(LogError::Poisoned) } else { Ok(()) }
    }

    fn poison(&mut self, outcome: Result<(), LogError>) -> Result<(), LogError> {
        self.poisoned |= outcome.is_err();
        outcome
    }

    fn delete(&self, segment: &Segment) -> Result<(), LogError> {
        self.disk.remove(segment.path()).map_err(io_error("remove", segment.path()))
    }

    fn sync_dir(&self) -> Result<(), LogError> {
        self.disk.sync_dir(&self.dir).map_err(io_error("sync", &self.dir))
    }
}

#[cfg(test)]
mod tests;
