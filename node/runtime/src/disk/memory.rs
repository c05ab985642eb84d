//! An in-memory disk for durability tests, which can inject faults and simulate a power loss.
//!
//! It guarantees no more than POSIX does. A write is durable only after its file is synced, and a name only after its
//! folder is synced. Any subset of the unsynced changes may survive a crash. Only a rename is atomic.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    path::{Path, PathBuf},
    sync::Arc,
};

use flotilla_base::Timestamp;
use parking_lot::{Mutex, MutexGuard};

use super::{Disk, DiskUsage, File, Stat};
use crate::Entropy;

/// The size of a simulated disk sector. If power fails during a write, each sector is written either completely or not
/// at all.
const SECTOR_BYTES: usize = 512;

/// A [`Disk`] held in memory. Clones share one disk.
#[derive(Clone, Default)]
pub struct MemoryDisk(Arc<Mutex<State>>);

/// A simulated disk failure. It says which of the next calls that modify the disk will fail.
#[derive(Clone, Copy, Debug)]
pub struct Fault {
    /// The number of the call that fails, starting at 1.
    pub step: u64,
    /// Whether all later calls fail too, as after a power loss.
    pub is_permanent: bool,
    pub kind: io::ErrorKind,
}

impl Fault {
    /// Returns a fault that fails every mutating call from `step` onwards.
    pub fn cut(step: u64) -> Self {
        Self { step, is_permanent: true, kind: io::ErrorKind::Other }
    }

    /// Returns a fault that fails only the call number `step`.
    pub fn once(step: u64, kind: io::ErrorKind) -> Self {
        Self { step, is_permanent: false, kind }
    }
}

#[derive(Default)]
struct State {
    dirs: BTreeSet<PathBuf>,
    names: BTreeMap<PathBuf, usize>,
    durable_names: BTreeMap<PathBuf, usize>,
    /// The directory changes that have not been synced yet.
    unsynced_changes: Vec<NameChange>,
    /// All files, indexed by inode number. Entries are never removed, because an unlinked file may still be open.
    files: Vec<Inode>,
    steps: u64,
    fault: Option<Fault>,
    free_bytes: Option<u64>,
}

#[derive(Clone)]
enum NameChange {
    Link(PathBuf, usize),
    Unlink(PathBuf),
    Rename(PathBuf, PathBuf, usize),
}

#[derive(Default)]
struct Inode {
    data: Vec<u8>,
    /// The number of bytes at the start of `data` that have not changed since the last sync.
    unchanged: usize,
    /// The synced content after the unchanged bytes. A file that only grows therefore needs no second copy.
    overwritten: Vec<u8>,
    pending: Vec<Write>,
    mode: u32,
    /// The modification time. It survives a simulated crash, although code must not rely on that.
    modified: Timestamp,
}

#[derive(Clone)]
enum Write {
    At(usize, Vec<u8>),
    Len(usize),
}

struct Handle {
    disk: MemoryDisk,
    inode: usize,
}

impl MemoryDisk {
    /// Sets the fault, or clears it with `None`, and resets the call counter.
    pub fn fail(&self, fault: Option<Fault>) {
        let mut state = self.lock();
        state.steps = 0;
        state.fault = fault;
    }

    /// Returns the number of mutating calls since the last [`MemoryDisk::fail`].
    pub fn steps(&self) -> u64 {
        self.lock().steps
    }

    /// Sets the free space that [`Disk::usage`] reports. Writes do not reduce it.
    pub fn set_free(&self, bytes: u64) {
        self.lock().free_bytes = Some(bytes);
    }

    /// Compares a file with `expected` without copying it. Returns `None` if the file does not exist.
    pub fn file_equals(&self, path: &Path, expected: &[u8]) -> Option<bool> {
        let state = self.lock();
        state.names.get(path).map(|inode| state.files[*inode].data == expected)
    }

    /// Flips the bits of one byte, both in the content that reads see and in the content that survives a crash.
    ///
    /// # Panics
    /// Panics if the file or the offset does not exist.
    pub fn corrupt(&self, path: &Path, offset: usize) {
        let mut state = self.lock();
        let inode = *state.names.get(path).expect("a test names a file that exists");
        let file = &mut state.files[inode];
        file.data[offset] ^= 0xff;
        if let Some(byte) = offset.checked_sub(file.unchanged).and_then(|at| file.overwritten.get_mut(at)) {
            *byte ^= 0xff;
        }
    }

    /// Returns a copy of the disk as it would be after a power loss, with no fault set. Without a seed, all unsynced
    /// changes are lost. With a seed, a random subset survives, and writes are torn at sector boundaries.
    #[must_use]
    pub fn crash(&self, seed: Option<u64>) -> Self {
        let state = self.lock();
        let rng = seed.map(|seed| Entropy::Seeded(Arc::new(seed.into())));
        let survives = || rng.as_ref().is_some_and(|rng| rng.u64() % 2 == 0);
        let mut names = state.durable_names.clone();
        for change in &state.unsynced_changes {
            if survives() {
                apply(&mut names, change);
            }
        }
        let mut files = Vec::with_capacity(state.files.len());
        for file in &state.files {
            let mut data = [&file.data[..file.unchanged], &file.overwritten[..]].concat();
            for write in &file.pending {
                match write {
                    Write::Len(len) if survives() => data.resize(*len, 0),
                    Write::Len(_) => {}
                    Write::At(offset, bytes) => {
                        for (n, sector) in bytes.chunks(SECTOR_BYTES).enumerate() {
                            if survives() {
                                put(&mut data, offset + n * SECTOR_BYTES, sector);
                            }
                        }
                    }
                }
            }
            let Inode { mode, modified, .. } = *file;
            files.push(Inode { unchanged: data.len(), data, mode, modified, ..Inode::default() });
        }
        Self(Arc::new(Mutex::new(State {
            dirs: state.dirs.clone(),
            durable_names: names.clone(),
            names,
            files,
            ..State::default()
        })))
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.0.lock()
    }

    fn make(&self, path: &Path, mode: u32, exclusive: bool) -> io::Result<Arc<dyn File>> {
        let mut state = self.lock();
        state.step()?;
        state.check_parent_exists(path)?;
        let inode = match state.names.get(path) {
            Some(_) if exclusive => return Err(io::ErrorKind::AlreadyExists.into()),
            Some(&inode) => {
                state.files[inode].write(Write::Len(0));
                inode
            }
            None => {
                let inode = state.files.len();
                state.files.push(Inode { mode, ..Inode::default() });
                state.change_name(NameChange::Link(path.to_owned(), inode));
                inode
            }
        };
        Ok(Arc::new(Handle { disk: self.clone(), inode }))
    }
}

fn apply(names: &mut BTreeMap<PathBuf, usize>, change: &NameChange) {
    match change {
        NameChange::Link(path, inode) => {
            names.insert(path.clone(), *inode);
        }
        NameChange::Unlink(path) => {
            names.remove(path);
        }
        NameChange::Rename(from, to, inode) => {
            names.remove(from);
            names.insert(to.clone(), *inode);
        }
    }
}

fn put(data: &mut Vec<u8>, offset: usize, bytes: &[u8]) {
    if data.len() < offset {
        data.resize(offset, 0);
    }
    let (inside, beyond) = bytes.split_at(bytes.len().min(data.len() - offset));
    data[offset..offset + inside.len()].copy_from_slice(inside);
    data.extend_from_slice(beyond);
}

impl State {
    /// Counts a call that changes the disk. Fails if the injected fault is due at this call.
    fn step(&mut self) -> io::Result<()> {
        self.steps += 1;
        match self.fault {
            Some(fault) if self.steps == fault.step || (fault.is_permanent && self.steps > fault.step) => {
                Err(io::Error::new(fault.kind, "injected fault"))
            }
            _ => Ok(()),
        }
    }

    fn change_name(&mut self, change: NameChange) {
        apply(&mut self.names, &change);
        self.unsynced_changes.push(change);
    }

    fn check_parent_exists(&self, path: &Path) -> io::Result<()> {
        match path.parent() {
            Some(folder) if self.dirs.contains(folder) => Ok(()),
            _ => Err(io::ErrorKind::NotFound.into()),
        }
    }

    fn inode_of(&self, path: &Path) -> io::Result<usize> {
        self.names.get(path).copied().ok_or_else(|| io::ErrorKind::NotFound.into())
    }
}

impl Inode {
    fn write(&mut self, write: Write) {
        let (Write::At(start, _) | Write::Len(start)) = write;
        if start < self.unchanged {
            self.overwritten = [&self.data[start..self.unchanged], &self.overwritten[..]].concat();
            self.unchanged = start;
        }
        match &write {
            Write::At(offset, bytes) => put(&mut self.data, *offset, bytes),
            Write::Len(len) => self.data.resize(*len, 0),
        }
        self.pending.push(write);
    }
}

impl Disk for MemoryDisk {
    fn open(&self, path: &Path) -> io::Result<Arc<dyn File>> {
        let inode = self.lock().inode_of(path)?;
        Ok(Arc::new(Handle { disk: self.clone(), inode }))
    }

    fn create(&self, path: &Path) -> io::Result<Arc<dyn File>> {
        self.make(path, 0o644, false)
    }

    fn create_private(&self, path: &Path) -> io::Result<Arc<dyn File>> {
        self.make(path, 0o600, true)
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        let mut state = self.lock();
        state.step()?;
        state.check_parent_exists(to)?;
        let inode = state.inode_of(from)?;
        state.change_name(NameChange::Rename(from.to_owned(), to.to_owned(), inode));
        Ok(())
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        let mut state = self.lock();
        state.step()?;
        state.inode_of(path)?;
        state.change_name(NameChange::Unlink(path.to_owned()));
        Ok(())
    }

    fn create_dir(&self, path: &Path) -> io::Result<()> {
        let mut state = self.lock();
        state.step()?;
        state.dirs.extend(path.ancestors().map(Path::to_owned));
        Ok(())
    }

    fn create_private_dir(&self, path: &Path) -> io::Result<()> {
        self.create_dir(path)
    }

    fn stat(&self, path: &Path) -> io::Result<Stat> {
        let state = self.lock();
        if state.dirs.contains(path) {
            return Ok(Stat { len_bytes: 0, mode: 0o700, modified: Timestamp::default() });
        }
        let file = &state.files[state.inode_of(path)?];
        Ok(Stat { len_bytes: file.data.len() as u64, mode: file.mode, modified: file.modified })
    }

    fn set_modified(&self, path: &Path, at: Timestamp) -> io::Result<()> {
        let mut state = self.lock();
        state.step()?;
        let inode = state.inode_of(path)?;
        state.files[inode].modified = at;
        Ok(())
    }

    fn list(&self, path: &Path) -> io::Result<Vec<PathBuf>> {
        let state = self.lock();
        if !state.dirs.contains(path) {
            return Err(io::ErrorKind::NotFound.into());
        }
        Ok(state.names.keys().filter(|name| name.parent() == Some(path)).cloned().collect())
    }

    fn sync_dir(&self, path: &Path) -> io::Result<()> {
        let mut state = self.lock();
        state.step()?;
        let within = |name: &Path| name.parent() == Some(path);
        let changes = std::mem::take(&mut state.unsynced_changes);
        for change in changes {
            let synced = match &change {
                NameChange::Link(name, _) | NameChange::Unlink(name) => within(name),
                // As on a journaling file system, syncing either folder makes both sides of a rename durable.
                NameChange::Rename(from, to, _) => within(from) || within(to),
            };
            if synced {
                apply(&mut state.durable_names, &change);
            } else {
                state.unsynced_changes.push(change);
            }
        }
        Ok(())
    }

    fn usage(&self, _: &Path) -> io::Result<DiskUsage> {
        let free_bytes = self.lock().free_bytes.unwrap_or(1 << 40);
        Ok(DiskUsage { total_bytes: 1 << 41, free_bytes, free_inodes: 1 << 20 })
    }
}

impl File for Handle {
    fn read_at(&self, offset: u64, into: &mut [u8]) -> io::Result<usize> {
        let state = self.disk.lock();
        let offset = usize::try_from(offset).map_err(io::Error::other)?;
        let rest = state.files[self.inode].data.get(offset..).unwrap_or_default();
        let read = rest.len().min(into.len());
        into[..read].copy_from_slice(&rest[..read]);
        Ok(read)
    }

    fn read_cached(&self, offset: u64, into: &mut [u8]) -> io::Result<Option<usize>> {
        self.read_at(offset, into).map(Some)
    }

    fn write_at(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        let mut state = self.disk.lock();
        let outcome = state.step();
        // A failed write may still have written some of its bytes.
        let part = if outcome.is_ok() { bytes } else { &bytes[..bytes.len() / 2] };
        let offset = usize::try_from(offset).map_err(io::Error::other)?;
        state.files[self.inode].write(Write::At(offset, part.to_vec()));
        outcome
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        let mut state = self.disk.lock();
        state.step()?;
        let len = usize::try_from(len).map_err(io::Error::other)?;
        state.files[self.inode].write(Write::Len(len));
        Ok(())
    }

    fn len(&self) -> io::Result<u64> {
        Ok(self.disk.lock().files[self.inode].data.len() as u64)
    }

    fn sync(&self) -> io::Result<()> {
        let mut state = self.disk.lock();
        state.step()?;
        let file = &mut state.files[self.inode];
        file.pending.clear();
        file.unchanged = file.data.len();
        file.overwritten = Vec::new();
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn disk_with_folder() -> MemoryDisk {
        let disk = MemoryDisk::default();
        disk.create_dir(Path::new("/d")).unwrap();
        disk
    }

    #[test]
    fn a_crash_loses_unsynced_data_and_directory_changes() {
        let disk = disk_with_folder();
        let file = disk.create(Path::new("/d/x")).unwrap();
        file.write_at(0, b"synced").unwrap();
        file.sync().unwrap();
        assert!(disk.crash(None).open(Path::new("/d/x")).is_err(), "the name was not synced");
        disk.sync_dir(Path::new("/d")).unwrap();
        file.write_at(6, b" and not").unwrap();
        let after = disk.crash(None);
        assert_eq!(after.stat(Path::new("/d/x")).unwrap().len_bytes, 6);
        disk.remove(Path::new("/d/x")).unwrap();
        assert!(disk.crash(None).open(Path::new("/d/x")).is_ok(), "an unsynced removal is undone");
    }

    #[test]
    fn a_crash_undoes_unsynced_overwrites_and_truncations_but_no_corruption() {
        let (disk, path) = (disk_with_folder(), Path::new("/d/x"));
        let file = disk.create(path).unwrap();
        disk.sync_dir(Path::new("/d")).unwrap();
        file.write_at(0, &[1, 2, 3, 4, 5]).unwrap();
        file.sync().unwrap();
        file.write_at(4, &[6, 7]).unwrap();
        file.set_len(2).unwrap();
        file.write_at(3, &[8]).unwrap();
        disk.corrupt(path, 0);
        disk.corrupt(path, 3);
        assert_eq!(disk.crash(None).file_equals(path, &[!1, 2, 3, !4, 5]), Some(true));
        file.sync().unwrap();
        assert_eq!(disk.crash(None).file_equals(path, &[!1, 2, 0, !8]), Some(true));
    }

    #[test]
    fn a_seeded_crash_keeps_some_unsynced_sectors() {
        let disk = disk_with_folder();
        let file = disk.create(Path::new("/d/x")).unwrap();
        disk.sync_dir(Path::new("/d")).unwrap();
        file.write_at(0, &[1; 64 * SECTOR_BYTES]).unwrap();
        let after = disk.crash(Some(1));
        let survives = after.lock().files[0].data.iter().filter(|byte| **byte == 1).count();
        assert!(survives > 0 && survives < 64 * SECTOR_BYTES, "{survives}");
    }

    #[test]
    fn a_one_off_fault_fails_one_step_and_a_cut_fails_all_later_ones() {
        let disk = disk_with_folder();
        disk.fail(Some(Fault::once(2, io::ErrorKind::StorageFull)));
        let file = disk.create(Path::new("/d/x")).unwrap();
        assert_eq!(file.write_at(0, b"x").unwrap_err().kind(), io::ErrorKind::StorageFull);
        file.write_at(0, b"x").unwrap();
        disk.fail(Some(Fault::cut(1)));
        assert!(file.sync().is_err() && file.sync().is_err());
    }
}
