//! A short summary of the committed log that outlasts compaction: the first entries of each leader, and its last one.
//! Two logs that have forked differ at these entries, because a leader never continues its term after a restart.
//!
//! Invariant: every point is an entry that this node has applied. Points may be missing, which only hides a fork until
//! the state hashes are compared.

use std::{
    collections::VecDeque,
    path::{Path, PathBuf},
    sync::Arc,
};

use flotilla_base::{ByteLen, LogIndex, causes, codec};
use flotilla_runtime::{Disk, read_file, write_file};
use openraft::EntryPayload;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use crate::types::{Entry, LogId};

const FORMAT: u8 = 1;
const LIMIT: ByteLen = ByteLen::kib(64);
/// Number of points kept, which covers about a hundred leaders.
const MAX_POINTS: usize = 1024;
/// Number of entries of each leader that are kept with their content's hash. A rolled-back node may win the same term a
/// second time, and its entries then have the ids of those that it forgot.
const FIRST_ENTRIES: usize = 8;
/// Number of kept points that are sent to another node.
const SENT_POINTS: usize = FIRST_ENTRIES + 2;

/// One entry of a log.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct HistoryPoint {
    pub id: LogId,
    /// The start of the hash of the entry's commands, if known.
    content: Option<[u8; 8]>,
}

impl HistoryPoint {
    pub(crate) fn of(entry: &Entry) -> Self {
        let commands: &[u8] = match &entry.payload {
            EntryPayload::Normal(proposal) => &proposal.0,
            EntryPayload::Blank | EntryPayload::Membership(_) => &[],
        };
        Self { id: entry.log_id, content: blake3::hash(commands).as_bytes().first_chunk().copied() }
    }

    pub(crate) fn at(id: LogId) -> Self {
        Self { id, content: None }
    }

    /// Returns whether no log can hold both entries. Within a log, a later entry never has an earlier leader.
    fn contradicts(&self, other: &Self) -> bool {
        if self.id.index == other.id.index {
            return self.id != other.id || self.content.zip(other.content).is_some_and(|(own, other)| own != other);
        }
        (self.id.index < other.id.index) != (self.id < other.id)
    }
}

/// A copy of a history, with which a backup can tell whether the cluster's log continues that of an earlier one.
#[derive(Default, Serialize, Deserialize)]
pub struct LogSummary {
    points: Vec<HistoryPoint>,
    /// The last entry that the latest promotion has kept. The points of a node that joined later begin after it.
    pub last_before_promotion: Option<LogIndex>,
}

impl LogSummary {
    /// Returns an empty summary, which contradicts no other, if the bytes cannot be read.
    pub fn decode(bytes: &[u8]) -> Self {
        codec::decode_version(FORMAT, LIMIT, bytes).unwrap_or_default()
    }

    pub fn encode(&self) -> Vec<u8> {
        codec::encode(FORMAT, self).unwrap_or_default()
    }

    /// Keeps the newest points, which suffice for a comparison with a later, whole summary.
    #[must_use]
    pub fn newest(&self) -> Self {
        Self { points: self.points[self.points.len().saturating_sub(SENT_POINTS + 1)..].to_vec(), ..*self }
    }

    /// Returns whether the two logs have forked.
    pub fn contradicts(&self, other: &Self) -> bool {
        self.points.iter().any(|own| other.points.iter().any(|other| own.contradicts(other)))
    }
}

/// The history of this node's log. Clones share the same data.
#[derive(Clone)]
pub(crate) struct LogHistory {
    disk: Arc<dyn Disk>,
    path: PathBuf,
    points: Arc<Mutex<Points>>,
}

struct Points {
    kept: VecDeque<HistoryPoint>,
    last_applied: Option<HistoryPoint>,
    is_unsaved: bool,
}

impl LogHistory {
    /// Loads the history of the log in `log_dir`, or begins one if the file cannot be read. Does blocking I/O.
    pub(crate) fn open(disk: Arc<dyn Disk>, log_dir: &Path, applied: Option<LogId>) -> Self {
        let path = log_dir.join("history");
        let bytes = read_file(&*disk, &path, LIMIT.0).ok().flatten();
        let kept = bytes.and_then(|bytes| codec::decode_version(FORMAT, LIMIT, &bytes).ok()).unwrap_or_default();
        let points = Points { kept, last_applied: applied.map(HistoryPoint::at), is_unsaved: false };
        Self { disk, path, points: Arc::new(points.into()) }
    }

    /// Records committed entries, in the order of the log.
    pub(crate) fn record(&self, entries: &[Entry]) {
        let mut points = self.points.lock();
        for entry in entries {
            let of_same_leader = |point: &&HistoryPoint| point.id.leader_id == entry.log_id.leader_id;
            if points.kept.iter().rev().take_while(of_same_leader).count() < FIRST_ENTRIES {
                let previous = points.last_applied;
                previous.into_iter().chain([HistoryPoint::of(entry)]).for_each(|point| points.keep(point));
            }
            points.last_applied = Some(HistoryPoint::at(entry.log_id));
        }
    }

    /// Records that a snapshot has replaced the log up to `end`.
    pub(crate) fn record_snapshot(&self, end: LogId) {
        let mut points = self.points.lock();
        points.keep(HistoryPoint::at(end));
        points.last_applied = Some(HistoryPoint::at(end));
    }

    /// Returns the newest points, oldest first.
    pub(crate) fn newest(&self) -> Vec<HistoryPoint> {
        let points = self.points.lock();
        let kept = points.kept.iter().skip(points.kept.len().saturating_sub(SENT_POINTS)).copied();
        kept.chain(points.last_applied.filter(|last| points.is_new(last))).collect()
    }

    pub(crate) fn summary(&self, last_before_promotion: Option<LogIndex>) -> LogSummary {
        let points = self.points.lock();
        let last = points.last_applied.filter(|last| points.is_new(last));
        LogSummary { points: points.kept.iter().copied().chain(last).collect(), last_before_promotion }
    }

    /// Returns whether a log with the entries `others` cannot have this history.
    pub(crate) fn contradicts(&self, others: &[HistoryPoint]) -> bool {
        let points = self.points.lock();
        points.kept.iter().chain(&points.last_applied).any(|own| others.iter().any(|other| own.contradicts(other)))
    }

    /// Returns whether a leader that sends `entries` after `prev` lacks an entry that this node has applied.
    pub(crate) fn contradicts_append(&self, prev: Option<LogId>, entries: &[Entry]) -> bool {
        let applied = self.points.lock().last_applied.map(|last| last.id.index);
        let overlap = entries.iter().take_while(|entry| Some(entry.log_id.index) <= applied).map(HistoryPoint::of);
        self.contradicts(&prev.map(HistoryPoint::at).into_iter().chain(overlap).collect::<Vec<_>>())
    }

    pub(crate) fn is_unsaved(&self) -> bool {
        self.points.lock().is_unsaved
    }

    /// Writes the history to disk. After a failure, the next new point leads to another attempt. Does blocking I/O.
    pub(crate) fn save(&self) {
        let encoded = {
            let mut points = self.points.lock();
            points.is_unsaved = false;
            codec::encode(FORMAT, &points.kept).map_err(|error| causes(&error))
        };
        let write = |bytes: Vec<u8>| write_file(&*self.disk, &self.path, &bytes).map_err(|error| causes(&error));
        if let Err(error) = encoded.and_then(write) {
            tracing::warn!(error, "failed to save the history of the log");
        }
    }
}

impl Points {
    fn is_new(&self, point: &HistoryPoint) -> bool {
        self.kept.back().is_none_or(|newest| newest.id.index < point.id.index)
    }

    fn keep(&mut self, point: HistoryPoint) {
        // After a crash, entries are applied a second time.
        if self.is_new(&point) {
            self.kept.push_back(point);
            self.is_unsaved = true;
        }
        if self.kept.len() > MAX_POINTS {
            self.kept.pop_front();
        }
    }
}
