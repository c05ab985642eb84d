use std::{
    fs, io,
    num::NonZeroU64,
    os::unix::fs::{DirBuilderExt, FileExt, MetadataExt, OpenOptionsExt, PermissionsExt},
    path::{Path, PathBuf},
    sync::Arc,
};

use flotilla_base::Timestamp;
use rustix::io::{Errno, ReadWriteFlags};

#[cfg(any(test, feature = "test-support"))]
mod memory;

#[cfg(any(test, feature = "test-support"))]
pub use memory::{Fault, MemoryDisk};

/// The file system operations that the node's storage uses. They do blocking I/O, so call them only inside
/// [`crate::Blocking`] or while the node starts.
pub trait Disk: Send + Sync + 'static {
    /// Opens an existing file for reading and writing.
    fn open(&self, path: &Path) -> io::Result<Arc<dyn File>>;
    /// Opens an existing file read-only, which also works without write permission.
    fn open_to_read(&self, path: &Path) -> io::Result<Arc<dyn File>> {
        self.open(path)
    }
    /// Creates or truncates a file. Its name is durable only after [`Disk::sync_dir`] on its folder.
    fn create(&self, path: &Path) -> io::Result<Arc<dyn File>>;
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()>;
    fn remove(&self, path: &Path) -> io::Result<()>;
    /// Like [`Disk::create`], but only the owner can read the file, and it must not exist yet.
    fn create_private(&self, path: &Path) -> io::Result<Arc<dyn File>>;
    /// Creates a folder and any missing parents, durably. Does nothing if the folder exists.
    fn create_dir(&self, path: &Path) -> io::Result<()>;
    /// Like [`Disk::create_dir`], but only the owner can access the new folders.
    fn create_private_dir(&self, path: &Path) -> io::Result<()>;
    fn stat(&self, path: &Path) -> io::Result<Stat>;
    /// Sets a file's modification time. The change is not synced, so a power loss may undo it.
    fn set_modified(&self, path: &Path, at: Timestamp) -> io::Result<()>;
    /// Returns the paths of the regular files in the folder `path`, in no particular order.
    fn list(&self, path: &Path) -> io::Result<Vec<PathBuf>>;
    /// Syncs the folder `path`, so that its entries survive a power loss.
    fn sync_dir(&self, path: &Path) -> io::Result<()>;
    /// Returns the total and free space of the file system that contains `path`.
    fn usage(&self, path: &Path) -> io::Result<DiskUsage>;
}

#[expect(clippy::len_without_is_empty, reason = "len is a fallible disk query, not the size of a collection")]
pub trait File: Send + Sync {
    /// Reads at most `into.len()` bytes, and returns their number. Returns 0 at the end of the file.
    fn read_at(&self, offset: u64, into: &mut [u8]) -> io::Result<usize>;
    /// Like [`File::read_at`], but returns `None` instead of waiting for the device if the bytes are not in the page
    /// cache.
    fn read_cached(&self, offset: u64, into: &mut [u8]) -> io::Result<Option<usize>>;
    /// Drops a byte range from the page cache, if possible, so that the next read of it goes to the device.
    fn uncache(&self, _offset: u64, _len: u64) {}
    /// Returns whether a read fails if the stored bytes have changed, so that the caller needs no checksum.
    fn verifies_reads(&self) -> bool {
        false
    }
    /// Writes all of `bytes`.
    fn write_at(&self, offset: u64, bytes: &[u8]) -> io::Result<()>;
    fn set_len(&self, len: u64) -> io::Result<()>;
    fn len(&self) -> io::Result<u64>;
    /// Makes the file's data and length survive a power loss (`fdatasync`).
    fn sync(&self) -> io::Result<()>;
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DiskUsage {
    pub total_bytes: u64,
    /// Bytes available to an unprivileged process.
    pub free_bytes: u64,
    pub free_inodes: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Stat {
    pub len_bytes: u64,
    /// Permission bits.
    pub mode: u32,
    /// The modification time: that of the last write, or the one set by [`Disk::set_modified`].
    pub modified: Timestamp,
}

#[derive(Clone, Copy, Debug)]
pub struct RealDisk;

/// Creates the missing folders of `path` from the top down, and syncs the parent of each so that it survives a power
/// loss.
fn create_dirs(path: &Path, mode: u32) -> io::Result<()> {
    match fs::metadata(path) {
        Ok(found) if found.is_dir() => return Ok(()),
        Ok(_) => return Err(io::ErrorKind::NotADirectory.into()),
        Err(error) if error.kind() == io::ErrorKind::NotFound => {}
        Err(error) => return Err(error),
    }
    let parent = match path.parent() {
        Some(parent) if parent.as_os_str().is_empty() => Path::new("."),
        Some(parent) => parent,
        None => return Ok(()),
    };
    create_dirs(parent, mode)?;
    match fs::DirBuilder::new().mode(mode).create(path) {
        Err(error) if error.kind() != io::ErrorKind::AlreadyExists => Err(error),
        _ => fs::File::open(parent)?.sync_all(),
    }
}

impl Disk for RealDisk {
    fn open(&self, path: &Path) -> io::Result<Arc<dyn File>> {
        Ok(Arc::new(fs::File::options().read(true).write(true).open(path)?))
    }

    fn open_to_read(&self, path: &Path) -> io::Result<Arc<dyn File>> {
        Ok(Arc::new(fs::File::open(path)?))
    }

    fn create(&self, path: &Path) -> io::Result<Arc<dyn File>> {
        Ok(Arc::new(fs::File::options().read(true).write(true).create(true).truncate(true).open(path)?))
    }

    fn create_private(&self, path: &Path) -> io::Result<Arc<dyn File>> {
        Ok(Arc::new(fs::File::options().read(true).write(true).create_new(true).mode(0o600).open(path)?))
    }

    #[expect(clippy::disallowed_methods, reason = "this is the wrapper around the file system")]
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        fs::rename(from, to)
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        fs::remove_file(path)
    }

    fn create_dir(&self, path: &Path) -> io::Result<()> {
        create_dirs(path, 0o777)
    }

    fn create_private_dir(&self, path: &Path) -> io::Result<()> {
        create_dirs(path, 0o700)
    }

    fn stat(&self, path: &Path) -> io::Result<Stat> {
        let found = fs::metadata(path)?;
        let modified_ms = found.mtime().saturating_mul(1000).saturating_add(found.mtime_nsec() / 1_000_000);
        // A time before 1970 reads as zero. Flotilla never writes such a time.
        let modified = Timestamp(u64::try_from(modified_ms).unwrap_or(0));
        Ok(Stat { len_bytes: found.len(), mode: found.permissions().mode() & 0o7777, modified })
    }

    fn set_modified(&self, path: &Path, at: Timestamp) -> io::Result<()> {
        let seconds = i64::try_from(at.0 / 1000).unwrap_or(i64::MAX);
        // The value is always below 10⁹, so the cast is lossless.
        let nanos = (at.0 % 1000 * 1_000_000) as _;
        let unchanged = rustix::fs::Timespec { tv_sec: 0, tv_nsec: rustix::fs::UTIME_OMIT };
        let times = rustix::fs::Timestamps {
            last_access: unchanged,
            last_modification: rustix::fs::Timespec { tv_sec: seconds, tv_nsec: nanos },
        };
        Ok(rustix::fs::utimensat(rustix::fs::CWD, path, &times, rustix::fs::AtFlags::empty())?)
    }

    fn list(&self, path: &Path) -> io::Result<Vec<PathBuf>> {
        let mut files = Vec::new();
        for entry in fs::read_dir(path)? {
            let entry = entry?;
            if entry.file_type()?.is_file() {
                files.push(entry.path());
            }
        }
        Ok(files)
    }

    fn sync_dir(&self, path: &Path) -> io::Result<()> {
        fs::File::open(path)?.sync_all()
    }

    fn usage(&self, path: &Path) -> io::Result<DiskUsage> {
        let stat = rustix::fs::statvfs(path)?;
        Ok(DiskUsage {
            total_bytes: stat.f_blocks.saturating_mul(stat.f_frsize),
            free_bytes: stat.f_bavail.saturating_mul(stat.f_frsize),
            free_inodes: stat.f_favail,
        })
    }
}

impl File for fs::File {
    fn read_at(&self, offset: u64, into: &mut [u8]) -> io::Result<usize> {
        FileExt::read_at(self, into, offset)
    }

    fn read_cached(&self, offset: u64, into: &mut [u8]) -> io::Result<Option<usize>> {
        let mut into = [io::IoSliceMut::new(into)];
        match rustix::io::preadv2(self, &mut into, offset, ReadWriteFlags::NOWAIT) {
            Ok(read) => Ok(Some(read)),
            // The bytes are not in the page cache, or the file system does not support non-blocking reads.
            Err(Errno::AGAIN | Errno::OPNOTSUPP | Errno::NOSYS) => Ok(None),
            Err(error) => Err(error.into()),
        }
    }

    fn uncache(&self, offset: u64, len: u64) {
        // This is only a hint. If the file system ignores it, reads are served from the cache.
        let _ = rustix::fs::fadvise(self, offset, NonZeroU64::new(len), rustix::fs::Advice::DontNeed);
    }

    fn write_at(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        FileExt::write_all_at(self, bytes, offset)
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        Self::set_len(self, len)
    }

    fn len(&self) -> io::Result<u64> {
        Ok(self.metadata()?.len())
    }

    fn sync(&self) -> io::Result<()> {
        self.sync_data()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn private_files_and_folders_are_closed_to_others() {
        let dir = tempfile::tempdir().unwrap();
        let folder = dir.path().join("a/b");
        RealDisk.create_private_dir(&folder).unwrap();
        RealDisk.create_private(&folder.join("x")).unwrap();
        assert_eq!(RealDisk.stat(&folder).unwrap().mode & 0o77, 0);
        assert_eq!(RealDisk.stat(&folder.join("x")).unwrap().mode, 0o600);
        let again = RealDisk.create_private(&folder.join("x"));
        assert_eq!(
            again.err().unwrap().kind(),
            io::ErrorKind::AlreadyExists,
            "a file that others opened is not reused"
        );
    }

    #[test]
    fn the_modification_time_can_be_set_and_writes_update_it() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("x");
        let file = RealDisk.create(&path).unwrap();
        let at = Timestamp(1_700_000_000_123);
        RealDisk.set_modified(&path, at).unwrap();
        assert_eq!(RealDisk.stat(&path).unwrap().modified, at);
        file.write_at(0, b"x").unwrap();
        assert!(RealDisk.stat(&path).unwrap().modified > at);
        assert!(RealDisk.set_modified(&dir.path().join("none"), at).is_err());
    }

    #[test]
    fn a_cached_read_gives_the_bytes_or_says_that_it_would_wait() {
        let dir = tempfile::tempdir().unwrap();
        let file = RealDisk.create(&dir.path().join("x")).unwrap();
        file.write_at(0, b"hello").unwrap();
        let mut into = [0; 8];
        if let Some(read) = file.read_cached(1, &mut into).unwrap() {
            assert_eq!(&into[..read], b"ello");
        }
    }
}
