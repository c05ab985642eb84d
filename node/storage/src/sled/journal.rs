//! Makes a flush atomic. Its writes to sled are synced to a file first, and repeated from there after a crash. One of
//! sled's own batches would stop all readers until it is done.
//!
//! The file is empty, or has pairs of key and value and then their BLAKE3 hash. An empty value removes its key.

use std::{fs::File, io, os::unix::fs::FileExt, path::Path};

use bytes::Bytes;

use super::{database::open_file, pack::Pairs};

pub(super) struct Journal(File);

impl Journal {
    pub(super) fn open(dir: &Path) -> io::Result<Self> {
        open_file(&dir.join("journal")).map(Self)
    }

    /// Syncs `writes` to the journal, which must be empty.
    pub(super) fn record(&self, writes: &Pairs) -> io::Result<()> {
        self.0.write_all_at(&writes.0, 0)?;
        self.0.write_all_at(blake3::hash(&writes.0).as_bytes(), writes.0.len() as u64)?;
        self.0.sync_data()
    }

    /// Returns the writes of an interrupted flush. If the journal is incomplete, none of them has reached sled.
    pub(super) fn unfinished(&self) -> io::Result<Option<Pairs>> {
        let mut bytes = vec![0; self.0.metadata()?.len() as usize];
        self.0.read_exact_at(&mut bytes, 0)?;
        let bytes = Bytes::from(bytes);
        let whole = bytes.split_last_chunk::<32>().filter(|(writes, hash)| blake3::hash(writes) == **hash);
        // The killed process may not have synced the journal.
        whole.map(|(writes, _)| self.0.sync_data().map(|()| Pairs(bytes.slice_ref(writes)))).transpose()
    }

    /// Empties the journal. This needs no sync, because repeating the last flush changes nothing.
    pub(super) fn clear(&self) -> io::Result<()> {
        self.0.set_len(0)
    }
}
