//! A disk that does not store the bytes of blobs, so that thousands of nodes fit in memory. Every blob of a crowd is a
//! prefix of one shared pattern. The disk checks each write against that pattern, and keeps only the file's length.

use std::{
    io,
    path::{Path, PathBuf},
    sync::Arc,
};

use bytes::Bytes;
use flotilla_base::Timestamp;
use flotilla_runtime::{Disk, DiskUsage, File, MemoryDisk, Stat};

pub(super) struct PatternDisk {
    pub disk: MemoryDisk,
    pub pattern: Pattern,
}

/// The content of every blob. It repeats after `period` bytes.
#[derive(Clone)]
pub(super) struct Pattern {
    pub bytes: Bytes,
    pub period: usize,
}

impl Pattern {
    pub(super) fn slice(&self, offset: u64, len: usize) -> Bytes {
        let start = offset as usize % self.period;
        self.bytes.slice(start..start + len)
    }

    /// Returns whether `bytes` are those of a blob at `offset`.
    pub(super) fn matches(&self, offset: u64, bytes: &[u8]) -> bool {
        let expected = &self.bytes[offset as usize % self.period..];
        expected.as_ptr() == bytes.as_ptr() || expected.starts_with(bytes)
    }
}

/// A blob's data file. The underlying file holds only the length.
struct PatternFile {
    file: Arc<dyn File>,
    pattern: Pattern,
}

fn is_blob(path: &Path) -> bool {
    path.extension().is_none() && path.file_name().is_some_and(|name| name.to_string_lossy().starts_with("sha256-"))
}

impl PatternDisk {
    fn wrap(&self, path: &Path, file: Arc<dyn File>) -> Arc<dyn File> {
        if is_blob(path) { Arc::new(PatternFile { file, pattern: self.pattern.clone() }) } else { file }
    }
}

impl Disk for PatternDisk {
    fn open(&self, path: &Path) -> io::Result<Arc<dyn File>> {
        Ok(self.wrap(path, self.disk.open(path)?))
    }

    fn create(&self, path: &Path) -> io::Result<Arc<dyn File>> {
        Ok(self.wrap(path, self.disk.create(path)?))
    }

    fn stat(&self, path: &Path) -> io::Result<Stat> {
        let stat = self.disk.stat(path)?;
        Ok(if is_blob(path) { Stat { len_bytes: self.open(path)?.len()?, ..stat } } else { stat })
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.disk.rename(from, to)
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        self.disk.remove(path)
    }

    fn create_private(&self, path: &Path) -> io::Result<Arc<dyn File>> {
        self.disk.create_private(path)
    }

    fn create_dir(&self, path: &Path) -> io::Result<()> {
        self.disk.create_dir(path)
    }

    fn create_private_dir(&self, path: &Path) -> io::Result<()> {
        self.disk.create_private_dir(path)
    }

    fn set_modified(&self, path: &Path, at: Timestamp) -> io::Result<()> {
        self.disk.set_modified(path, at)
    }

    fn list(&self, path: &Path) -> io::Result<Vec<PathBuf>> {
        self.disk.list(path)
    }

    fn sync_dir(&self, path: &Path) -> io::Result<()> {
        self.disk.sync_dir(path)
    }

    fn usage(&self, path: &Path) -> io::Result<DiskUsage> {
        self.disk.usage(path)
    }
}

impl File for PatternFile {
    fn read_at(&self, offset: u64, into: &mut [u8]) -> io::Result<usize> {
        let len = (self.len()?.saturating_sub(offset) as usize).min(into.len());
        into[..len].copy_from_slice(&self.pattern.slice(offset, len));
        Ok(len)
    }

    fn read_cached(&self, offset: u64, into: &mut [u8]) -> io::Result<Option<usize>> {
        self.read_at(offset, into).map(Some)
    }

    fn write_at(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        assert!(self.pattern.matches(offset, bytes), "a node wrote wrong bytes at offset {offset}");
        self.set_len(self.len()?.max(offset + bytes.len() as u64))
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.file.write_at(0, &len.to_le_bytes())
    }

    fn len(&self) -> io::Result<u64> {
        let mut len = [0; 8];
        self.file.read_at(0, &mut len)?;
        Ok(u64::from_le_bytes(len))
    }

    fn sync(&self) -> io::Result<()> {
        self.file.sync()
    }
}
