//! A file that records the last Raft log entry that this node has applied. It keeps the node from serving an older
//! state after a crash.
//!
//! A crash loses the latest writes to the state. The node can redo them from its log, but may apply only committed
//! entries. If there is no leader, nobody can tell it which entries those are. This file, which lies next to the log,
//! gives the answer: an entry that was applied once must be committed.

use std::{io, path::Path, sync::Arc};

use flotilla_base::{ByteLen, codec};
use flotilla_runtime::{Disk, File};

use crate::types::LogId;

const FORMAT: u8 = 1;
/// The size of the file. It holds a BLAKE3 checksum, the record's length and the record. The file fits into one disk
/// sector, so it is safe to overwrite it in place.
const FILE_BYTES: usize = 96;

/// The open file that records the last applied entry. All methods do blocking I/O.
pub(crate) struct AppliedMark(Arc<dyn File>);

impl AppliedMark {
    /// Opens or creates the file in `log_dir`, the folder of the Raft log.
    ///
    /// The file is kept there because it is valid only for that log. When a node rejoins the cluster under a new id, it
    /// moves the whole folder aside and starts a new log.
    pub(crate) fn open(disk: &dyn Disk, log_dir: &Path) -> io::Result<Self> {
        let path = log_dir.join("applied");
        match disk.open(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                let file = disk.create(&path)?;
                disk.sync_dir(log_dir)?;
                Ok(Self(file))
            }
            opened => opened.map(Self),
        }
    }

    /// Returns the id of the last applied entry, or `None` if the file is empty or damaged. The node can start without
    /// this id. It then has to wait for a leader to say which entries are committed.
    pub(crate) fn read(&self) -> Option<LogId> {
        let mut content = [0; FILE_BYTES];
        self.0.read_at(0, &mut content).ok()?;
        let (sum, rest) = content.split_first_chunk::<32>()?;
        let (len, rest) = rest.split_first()?;
        let record = rest.get(..usize::from(*len)).filter(|record| blake3::hash(record) == *sum)?;
        codec::decode_version(FORMAT, ByteLen(FILE_BYTES as u64), record).ok()
    }

    /// Records that `id` is committed. The record survives a process crash, and with `sync` also a power loss.
    pub(crate) fn write(&self, id: LogId, sync: bool) -> io::Result<()> {
        let record = codec::encode(FORMAT, &id).map_err(io::Error::other)?;
        let len = u8::try_from(record.len()).map_err(io::Error::other)?;
        let mut content = [blake3::hash(&record).as_bytes().as_slice(), &[len], &record].concat();
        content.resize(FILE_BYTES, 0);
        self.0.write_at(0, &content)?;
        if sync { self.0.sync() } else { Ok(()) }
    }
}
