//! Replaces small files atomically: write a temporary file, sync it, rename it, and sync the folder. A crash at any
//! point leaves the old file or the new one, and possibly a `.tmp` file that the next write replaces.

use std::{io, path::Path, sync::Arc};

use crate::{Disk, File};

/// Atomically replaces the file at `path`. The new content is durable on return.
///
/// # Errors
/// Fails on a disk error. The old file is then either untouched, or replaced but possibly not durably.
pub fn write_file(disk: &dyn Disk, path: &Path, content: &[u8]) -> io::Result<()> {
    replace(disk, path, content, |temp| disk.create(temp))
}

/// Like [`write_file`], but the file is never readable by anyone except its owner.
///
/// # Errors
/// Same as [`write_file`].
pub fn write_private_file(disk: &dyn Disk, path: &Path, content: &[u8]) -> io::Result<()> {
    replace(disk, path, content, |temp| {
        // Do not reuse a temporary file left by a crash, because another user may have it open.
        match disk.remove(temp) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => {}
        }
        disk.create_private(temp)
    })
}

fn replace(
    disk: &dyn Disk,
    path: &Path,
    content: &[u8],
    create: impl FnOnce(&Path) -> io::Result<Arc<dyn File>>,
) -> io::Result<()> {
    let mut temp = path.as_os_str().to_owned();
    temp.push(".tmp");
    let temp = Path::new(&temp);
    let file = create(temp)?;
    file.write_at(0, content)?;
    // Sync before renaming, so that the name never refers to bytes that a power loss could lose.
    file.sync()?;
    disk.rename(temp, path)?;
    disk.sync_dir(folder_of(path))
}

/// Returns the folder that holds `path`. For a bare file name, that is the working directory.
pub(crate) fn folder_of(path: &Path) -> &Path {
    path.parent().filter(|folder| !folder.as_os_str().is_empty()).unwrap_or(Path::new("."))
}

/// Reads an entire file, or returns `None` if it does not exist.
///
/// # Errors
/// Fails on a disk error, and with `InvalidData` if the file is longer than `limit_bytes`.
pub fn read_file(disk: &dyn Disk, path: &Path, limit_bytes: u64) -> io::Result<Option<Vec<u8>>> {
    let file = match disk.open_to_read(path) {
        Ok(file) => file,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(error),
    };
    let len = file.len()?;
    if len > limit_bytes {
        return Err(io::Error::new(io::ErrorKind::InvalidData, format!("{len} bytes, at most {limit_bytes} expected")));
    }
    let mut content = vec![0; usize::try_from(len).map_err(io::Error::other)?];
    let mut filled = 0;
    while filled < content.len() {
        match file.read_at(filled as u64, &mut content[filled..])? {
            0 => break,
            read => filled += read,
        }
    }
    content.truncate(filled);
    Ok(Some(content))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Fault, MemoryDisk, RealDisk};

    #[test]
    fn a_crash_leaves_the_old_or_new_file_and_never_loses_an_acknowledged_write() {
        let path = Path::new("/d/x");
        for seed in 0..20 {
            for step in 1.. {
                let disk = MemoryDisk::default();
                disk.create_dir(Path::new("/d")).unwrap();
                write_file(&disk, path, b"old content").unwrap();
                disk.fail(Some(Fault::cut(step)));
                let outcome = write_file(&disk, path, b"new");
                let after = disk.crash(Some(seed));
                let found = read_file(&after, path, 100).unwrap().unwrap();
                if outcome.is_ok() {
                    assert_eq!(found, b"new", "an acknowledged write must survive a crash");
                    break;
                }
                assert!(found == b"old content" || found == b"new", "step {step}: {found:?}");
            }
        }
    }

    #[test]
    fn a_file_is_replaced_completely_and_a_missing_one_reads_as_none() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("x");
        assert_eq!(read_file(&RealDisk, &path, 10).unwrap(), None);
        write_file(&RealDisk, &path, b"one and more").unwrap();
        write_file(&RealDisk, &path, b"two").unwrap();
        assert_eq!(read_file(&RealDisk, &path, 10).unwrap().unwrap(), b"two");
        assert!(read_file(&RealDisk, &path, 2).is_err());
    }
}
