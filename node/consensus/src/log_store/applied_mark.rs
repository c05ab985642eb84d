//! A file next to the log that records the last entry this node has applied.
//!
//! The state store loses its latest writes in a crash. The entries are still in the log, but without a leader the node
//! cannot tell which of them are committed. This file tells it, so it can apply them again at startup and never serves
//! an older state than before.

use std::{io, path::Path, sync::Arc};

use flotilla_base::{ByteLen, codec};
use flotilla_runtime::{Disk, File};

use crate::types::LogId;

const FORMAT: u8 = 1;
/// The file holds a BLAKE3 checksum, the length of the record, and the record. It is smaller than a disk's sector, so it can
/// be overwritten in place.
const FILE_BYTES: usize = 96;

/// The open file that records the last applied entry. All methods do blocking I/O.
pub(crate) struct AppliedMark(Arc<dyn File>);

impl AppliedMark {
    /// Opens or creates the file. It is in the log's folder, so that both are moved away together when the node rejoins
    /// under a new id.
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

    /// Returns the id of the last applied entry, or `None` if the file is empty or damaged. `None` is not fatal: the
    /// node then learns from a leader which entries to apply.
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
