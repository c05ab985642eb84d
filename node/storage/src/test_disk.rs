//! A wrapper around [`MemoryDisk`] that adds more kinds of faults for tests.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    path::{Path, PathBuf},
    sync::{Arc, Mutex},
};

use flotilla_base::Timestamp;
use flotilla_runtime::{Disk, DiskUsage, File, MemoryDisk, Stat};

#[derive(Clone, Default)]
pub(crate) struct TestDisk {
    pub(crate) memory: MemoryDisk,
    state: Arc<Mutex<State>>,
}

#[derive(Default)]
struct State {
    /// Files whose last sync failed and that have not been written since. As on Linux, their pages no longer count as
    /// dirty, so another sync succeeds without writing anything.
    failed_syncs: BTreeSet<PathBuf>,
    /// The error number with which reads of each of these files fail.
    unreadable: BTreeMap<PathBuf, i32>,
    immovable: BTreeSet<PathBuf>,
    failing_stats: BTreeSet<PathBuf>,
    /// Files whose next read returns a wrong byte.
    garbled: BTreeSet<PathBuf>,
    size_bytes: Option<u64>,
    inodes: Option<u64>,
    read_bytes: u64,
    unsynced_bytes: BTreeMap<PathBuf, u64>,
    largest_sync_bytes: u64,
}

struct TestFile {
    file: Arc<dyn File>,
    path: PathBuf,
    state: Arc<Mutex<State>>,
}

impl TestDisk {
    /// Makes reads of `path` fail with `errno`.
    pub(crate) fn make_unreadable(&self, path: &Path, errno: i32) {
        self.state.lock().unwrap().unreadable.insert(path.to_owned(), errno);
    }

    /// Makes renaming or removing `path` fail.
    pub(crate) fn make_immovable(&self, path: &Path) {
        self.state.lock().unwrap().immovable.insert(path.to_owned());
    }

    pub(crate) fn fail_stat(&self, path: &Path) {
        self.state.lock().unwrap().failing_stats.insert(path.to_owned());
    }

    pub(crate) fn garble_next_read(&self, path: &Path) {
        self.state.lock().unwrap().garbled.insert(path.to_owned());
    }

    /// Returns the number of bytes read since the last call.
    pub(crate) fn take_read_bytes(&self) -> u64 {
        std::mem::take(&mut self.state.lock().unwrap().read_bytes)
    }

    /// Returns the most bytes that one sync has had to write.
    pub(crate) fn largest_sync_bytes(&self) -> u64 {
        self.state.lock().unwrap().largest_sync_bytes
    }

    /// Clears all faults and limits that were set on this wrapper.
    pub(crate) fn heal(&self) {
        *self.state.lock().unwrap() = State::default();
    }

    /// Sets the number of free inodes. Deleting a complete blob frees two more.
    pub(crate) fn set_inodes(&self, free: u64) {
        let held = self.complete_blob_files().len() as u64;
        self.state.lock().unwrap().inodes = Some(free + held);
    }

    fn complete_blob_files(&self) -> Vec<PathBuf> {
        let shards = (0..=u8::MAX).map(|shard| Path::new("/blobs/sealed").join(format!("{shard:02x}")));
        shards.flat_map(|shard| self.memory.list(&shard).unwrap_or_default()).collect()
    }

    /// Sets the size of the file system. Only complete blobs, partial files and uploads count as used space.
    pub(crate) fn set_size(&self, bytes: u64) {
        self.state.lock().unwrap().size_bytes = Some(bytes);
    }

    fn wrap(&self, path: &Path, file: Arc<dyn File>) -> Arc<dyn File> {
        Arc::new(TestFile { file, path: path.to_owned(), state: self.state.clone() })
    }

    fn check_movable(&self, path: &Path) -> io::Result<()> {
        match self.state.lock().unwrap().immovable.contains(path) {
            true => Err(io::ErrorKind::PermissionDenied.into()),
            false => Ok(()),
        }
    }
}

impl Disk for TestDisk {
    fn open(&self, path: &Path) -> io::Result<Arc<dyn File>> {
        Ok(self.wrap(path, self.memory.open(path)?))
    }

    fn create(&self, path: &Path) -> io::Result<Arc<dyn File>> {
        let file = self.memory.create(path)?;
        self.state.lock().unwrap().unreadable.remove(path);
        Ok(self.wrap(path, file))
    }

    fn create_private(&self, path: &Path) -> io::Result<Arc<dyn File>> {
        Ok(self.wrap(path, self.memory.create_private(path)?))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.check_movable(from)?;
        self.memory.rename(from, to)?;
        self.state.lock().unwrap().unreadable.remove(to);
        Ok(())
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        self.check_movable(path)?;
        self.memory.remove(path)
    }

    fn create_dir(&self, path: &Path) -> io::Result<()> {
        self.memory.create_dir(path)
    }

    fn create_private_dir(&self, path: &Path) -> io::Result<()> {
        self.memory.create_private_dir(path)
    }

    fn stat(&self, path: &Path) -> io::Result<Stat> {
        if self.state.lock().unwrap().failing_stats.contains(path) {
            return Err(rustix::io::Errno::IO.into());
        }
        self.memory.stat(path)
    }

    fn set_modified(&self, path: &Path, at: Timestamp) -> io::Result<()> {
        self.memory.set_modified(path, at)
    }

    fn list(&self, path: &Path) -> io::Result<Vec<PathBuf>> {
        self.memory.list(path)
    }

    fn sync_dir(&self, path: &Path) -> io::Result<()> {
        self.memory.sync_dir(path)
    }

    fn usage(&self, path: &Path) -> io::Result<DiskUsage> {
        let mut usage = self.memory.usage(path)?;
        if let Some(size_bytes) = self.state.lock().unwrap().size_bytes {
            let partials = self.memory.list(&path.join("partial")).unwrap_or_default();
            let uploads = self.memory.list(&path.join("uploads")).unwrap_or_default();
            let data = partials
                .into_iter()
                .chain(uploads)
                .chain(self.complete_blob_files())
                .filter(|path| path.extension().is_none());
            let held: u64 = data.map(|path| self.memory.stat(&path).unwrap().len_bytes).sum();
            usage.free_bytes = size_bytes.saturating_sub(held);
        }
        if let Some(inodes) = self.state.lock().unwrap().inodes {
            usage.free_inodes = inodes.saturating_sub(self.complete_blob_files().len() as u64);
        }
        Ok(usage)
    }
}

impl TestFile {
    fn check_readable(&self) -> io::Result<()> {
        match self.state.lock().unwrap().unreadable.get(&self.path) {
            Some(errno) => Err(io::Error::from_raw_os_error(*errno)),
            None => Ok(()),
        }
    }
}

impl File for TestFile {
    fn read_at(&self, offset: u64, into: &mut [u8]) -> io::Result<usize> {
        self.check_readable()?;
        let read = self.file.read_at(offset, into)?;
        self.state.lock().unwrap().read_bytes += read as u64;
        if read > 0 && self.state.lock().unwrap().garbled.remove(&self.path) {
            into[0] ^= 1;
        }
        Ok(read)
    }

    fn read_cached(&self, offset: u64, into: &mut [u8]) -> io::Result<Option<usize>> {
        self.check_readable()?;
        self.file.read_cached(offset, into)
    }

    fn write_at(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        let mut state = self.state.lock().unwrap();
        state.failed_syncs.remove(&self.path);
        *state.unsynced_bytes.entry(self.path.clone()).or_default() += bytes.len() as u64;
        self.file.write_at(offset, bytes)
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.file.set_len(len)
    }

    fn len(&self) -> io::Result<u64> {
        self.file.len()
    }

    fn sync(&self) -> io::Result<()> {
        let mut state = self.state.lock().unwrap();
        if state.failed_syncs.contains(&self.path) {
            return Ok(());
        }
        let unsynced_bytes = state.unsynced_bytes.remove(&self.path).unwrap_or_default();
        state.largest_sync_bytes = state.largest_sync_bytes.max(unsynced_bytes);
        let outcome = self.file.sync();
        if outcome.is_err() {
            state.failed_syncs.insert(self.path.clone());
        }
        outcome
    }
}
