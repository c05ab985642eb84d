//! Finds the changes that were lost in disaster recovery, by reading a node's old Raft log.
//!
//! The node was cut off, and another node took over the cluster in a forced promotion. The old log may therefore
//! contain entries that the cluster never got.

use std::{path::Path, sync::Arc, vec};

use bytes::Bytes;
use flotilla_base::{LogIndex, codec::CodecError};
use flotilla_runtime::Disk;
use flotilla_state::{CommandBatch, Promotion};
use flotilla_storage::{LogError, LogReader, Slot};
use openraft::EntryPayload;

use crate::{
    log_store::decode,
    types::{Entry, LogId, Proposal, log_id},
};

#[derive(Debug, thiserror::Error)]
pub enum FormerLogError {
    #[error(transparent)]
    Log(#[from] LogError),
    #[error("entry {} cannot be read: if a newer flotilla wrote the log, run that one", .index.0)]
    Entry { index: LogIndex, source: CodecError },
    #[error("the start position of the log cannot be read")]
    Purged(#[source] CodecError),
}

/// Iterates over the command batches of an old Raft log, in log order. A node keeps such a log when it starts a new one
/// to rejoin the cluster.
///
/// A command in the log did not necessarily take effect. It may have been refused, and the last ones may never have
/// been committed.
///
/// Reading does not modify the folder, and holds one log segment in memory at a time. All methods do blocking I/O.
pub struct FormerLog {
    reader: LogReader,
    entries: vec::IntoIter<(LogIndex, Bytes)>,
    /// The last entry that this old log shares with the cluster's log. The iterator yields only the later entries,
    /// which the cluster discarded in a disaster recovery. If this is `None`, it yields all entries.
    last_common: Option<LogId>,
    purged: Option<LogId>,
}

impl FormerLog {
    /// Opens the old Raft log in `dir`. If `promotion` is given, the iterator yields only the entries that the cluster
    /// discarded in that forced promotion. Otherwise it yields all entries.
    ///
    /// # Errors
    /// Fails if the log or its start position cannot be read.
    pub fn open(disk: Arc<dyn Disk>, dir: &Path, promotion: Option<&Promotion>) -> Result<Self, FormerLogError> {
        let reader = LogReader::open(disk, dir)?;
        let purged = reader.slot(Slot::Purged).map(|bytes| decode(&bytes)).transpose();
        let purged = purged.map_err(FormerLogError::Purged)?;
        Ok(Self { reader, entries: Vec::new().into_iter(), last_common: promotion.map(last_log_id_of), purged })
    }

    /// Returns `Some` if this log no longer contains all the changes that the disaster recovery discarded. Raft
    /// regularly purges old entries, which may have included some of those changes. The value is the index of the last
    /// purged entry.
    pub fn missing_up_to(&self) -> Option<LogIndex> {
        let purged = self.purged.filter(|purged| self.last_common.is_some_and(|last_common| *purged > last_common))?;
        Some(LogIndex(purged.index))
    }

    fn batch(&self, bytes: &[u8]) -> Result<Option<CommandBatch>, CodecError> {
        let entry: Entry = decode(bytes)?;
        match entry.payload {
            EntryPayload::Normal(Proposal(batch)) if Some(entry.log_id) > self.last_common => {
                CommandBatch::decode(&batch).map(Some)
            }
            _ => Ok(None),
        }
    }
}

/// Returns the id of the last log entry that survived `promotion`, a forced takeover of the cluster. Entries with a
/// higher id were lost in the takeover.
///
/// An index alone would not identify those entries. An earlier leader may have left an uncommitted entry with a higher
/// index, which the takeover is not to blame for. That entry has a lower id, because ids compare by term and leader
/// first.
fn last_log_id_of(promotion: &Promotion) -> LogId {
    let (term, leader) = promotion.last_made;
    log_id(term, leader, promotion.last.0)
}

impl Iterator for FormerLog {
    type Item = Result<(LogIndex, CommandBatch), FormerLogError>;

    /// Returns the next batch. Do not continue after an error.
    fn next(&mut self) -> Option<Self::Item> {
        loop {
            let Some((index, bytes)) = self.entries.next() else {
                match self.reader.read() {
                    Ok(Some(entries)) => self.entries = entries.into_iter(),
                    Ok(None) => return None,
                    Err(error) => return Some(Err(error.into())),
                }
                continue;
            };
            match self.batch(&bytes) {
                Ok(None) => {}
                Ok(Some(batch)) => return Some(Ok((index, batch))),
                Err(source) => return Some(Err(FormerLogError::Entry { index, source })),
            }
        }
    }
}
