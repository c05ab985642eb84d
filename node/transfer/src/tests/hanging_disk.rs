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
    is_hung: Arc<(Mutex<bool>, Condvar)>,
}

/// The disk hangs until this value is dropped.
pub(super) struct Hang(HangingDisk);

impl HangingDisk {
    /// Makes opening a file wait, unless it is opened only to be read. A frozen file system behaves like that.
    pub(super) fn hang(&self) -> Hang {
        *self.is_hung.0.lock().unwrap() = true;
        Hang(self.clone())
    }

    fn when_working(&self) -> &MemoryDisk {
        drop(self.is_hung.1.wait_while(self.is_hung.0.lock().unwrap(), |is_hung| *is_hung).unwrap());
        &self.memory
    }
}

impl Drop for Hang {
    fn drop(&mut self) {
        *self.0.is_hung.0.lock().unwrap() = false;
        self.0.is_hung.1.notify_all();
    }
}

impl Disk for HangingDisk {
    fn open(&self, path: &Path) -> io::Result<Arc<dyn File>> {
        self.when_working().open(path)
    }

    fn open_to_read(&self, path: &Path) -> io::Result<Arc<dyn File>> {
        self.memory.open(path)
    }

    fn create(&self, path: &Path) -> io::Result<Arc<dyn File>> {
        self.when_working().create(path)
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
