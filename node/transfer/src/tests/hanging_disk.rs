//! A disk in memory that can hang.

use std::{
    io,
    path::{Path, PathBuf},
    sync::{Arc, Condvar, Mutex},
};

use flotilla_base::Timestamp;
use flotilla_runtime::{Disk, DiskUsage, File, MemoryDisk, Stat};

#[derive(Clone, Default)]
pub(super) struct HangingDisk {
    memory: MemoryDisk,
    is_hung: Gate,
    holds_reads: Gate,
}

/// Makes threads wait while it is closed.
#[derive(Clone, Default)]
struct Gate(Arc<(Mutex<bool>, Condvar)>);

/// The disk hangs until this value is dropped.
pub(super) struct Hang(Gate);

struct HeldFile {
    file: Arc<dyn File>,
    holds_reads: Gate,
}

/// The bytes at the start of each file that [`HangingDisk::hold_reads`] leaves readable.
pub(super) const READABLE_BYTES: usize = 2 << 20;

impl Gate {
    fn close(&self) -> Hang {
        *self.0.0.lock().unwrap() = true;
        Hang(self.clone())
    }

    fn pass(&self) {
        drop(self.0.1.wait_while(self.0.0.lock().unwrap(), |is_closed| *is_closed).unwrap());
    }
}

impl HangingDisk {
    /// Makes opening a file wait, unless it is opened only to be read. A frozen file system behaves like that.
    pub(super) fn hang(&self) -> Hang {
        self.is_hung.close()
    }

    /// Makes reads beyond [`READABLE_BYTES`] wait, so that a pass over a blob lasts as long as the test wants.
    pub(super) fn hold_reads(&self) -> Hang {
        self.holds_reads.close()
    }

    fn wrap(&self, file: Arc<dyn File>) -> Arc<dyn File> {
        Arc::new(HeldFile { file, holds_reads: self.holds_reads.clone() })
    }

    fn when_working(&self) -> &MemoryDisk {
        self.is_hung.pass();
        &self.memory
    }
}

impl Drop for Hang {
    fn drop(&mut self) {
        let (is_closed, changed) = &*self.0.0;
        *is_closed.lock().unwrap() = false;
        changed.notify_all();
    }
}

impl Disk for HangingDisk {
    fn open(&self, path: &Path) -> io::Result<Arc<dyn File>> {
        Ok(self.wrap(self.when_working().open(path)?))
    }

    fn open_to_read(&self, path: &Path) -> io::Result<Arc<dyn File>> {
        Ok(self.wrap(self.memory.open(path)?))
    }

    fn create(&self, path: &Path) -> io::Result<Arc<dyn File>> {
        Ok(self.wrap(self.when_working().create(path)?))
    }

    fn create_private(&self, path: &Path) -> io::Result<Arc<dyn File>> {
        self.when_working().create_private(path)
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.memory.rename(from, to)
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        self.memory.remove(path)
    }

    fn create_dir(&self, path: &Path) -> io::Result<()> {
        self.memory.create_dir(path)
    }

    fn create_private_dir(&self, path: &Path) -> io::Result<()> {
        self.memory.create_private_dir(path)
    }

    fn stat(&self, path: &Path) -> io::Result<Stat> {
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
        self.memory.usage(path)
    }
}

impl File for HeldFile {
    fn read_at(&self, offset: u64, into: &mut [u8]) -> io::Result<usize> {
        if offset >= READABLE_BYTES as u64 {
            self.holds_reads.pass();
        }
        self.file.read_at(offset, into)
    }

    fn read_cached(&self, offset: u64, into: &mut [u8]) -> io::Result<Option<usize>> {
        self.file.read_cached(offset, into)
    }

    fn write_at(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        self.file.write_at(offset, bytes)
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.file.set_len(len)
    }

    fn len(&self) -> io::Result<u64> {
        self.file.len()
    }

    fn sync(&self) -> io::Result<()> {
        self.file.sync()
    }
}
