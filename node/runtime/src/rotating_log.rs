//! A line-oriented log file with rotation and a size limit.
//!
//! Lines are appended to `NAME`. When that file is full, it is renamed to the next number: first `NAME.1`, then
//! `NAME.2`, and so on. A rotated file is never renumbered. The oldest files are deleted when the total size exceeds
//! the limit.
//!
//! Only the owner can read the files. Appended lines survive a process crash. They survive a power loss only after
//! [`RotatingLog::sync`]. [`RotatingLog::open`] removes an incomplete last line.

mod file;

use std::{
    collections::VecDeque,
    io,
    path::{Path, PathBuf},
    sync::Arc,
};

use flotilla_base::{ByteLen, Timestamp};

pub use self::file::LogFile;
use crate::{Disk, File, durable::folder_of};

/// Bytes read per disk access.
const CHUNK_BYTES: usize = 256 << 10;
/// Maximum length of a line. No real line is this long, so longer data without a newline is skipped.
const MAX_LINE_BYTES: usize = 1 << 20;
/// Maximum number of rotated files, however small they are.
const MAX_ROTATED_FILES: usize = 1_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RotationLimits {
    /// Maximum size of one file. A longer line gets a file of its own.
    pub file: ByteLen,
    /// Maximum size of all files together. The active file is never deleted, whatever its size.
    pub total: ByteLen,
}

/// The writer of a rotating log. Its methods do blocking I/O, so call them only inside [`crate::Blocking`].
pub struct RotatingLog {
    disk: Arc<dyn Disk>,
    path: PathBuf,
    limits: RotationLimits,
    /// The file that lines are appended to. `None` until the first line is written to it.
    active: Option<Arc<dyn File>>,
    len_bytes: u64,
    /// The number and length of each rotated file, oldest first.
    rotated: VecDeque<(u64, u64)>,
}

/// A snapshot of a rotating log's files, which can be read while more lines are appended.
pub struct RotatingLogSnapshot {
    disk: Arc<dyn Disk>,
    active: Option<(Arc<dyn File>, u64)>,
    path: PathBuf,
    /// The paths of the rotated files, newest first.
    rotated: Vec<PathBuf>,
}

impl RotatingLog {
    /// Opens the log for appending, and creates its folder if necessary.
    ///
    /// # Errors
    /// Fails on a disk error.
    pub fn open(disk: Arc<dyn Disk>, path: &Path, limits: RotationLimits) -> io::Result<Self> {
        let name = path.file_name().and_then(|name| name.to_str());
        let name = name.ok_or_else(|| io::Error::new(io::ErrorKind::InvalidInput, "the path has no file name"))?;
        let folder = folder_of(path);
        disk.create_private_dir(folder)?;
        let mut rotated: Vec<(u64, u64)> = Vec::new();
        for found in disk.list(folder)? {
            let number = found.file_name().and_then(|found| found.to_str()?.strip_prefix(name)?.strip_prefix('.'));
            if let Some(number) = number.and_then(|number| number.parse().ok()) {
                rotated.push((number, disk.stat(&found)?.len_bytes));
            }
        }
        rotated.sort_unstable();
        let active = match disk.open(path) {
            Ok(file) => Some(file),
            Err(error) if error.kind() == io::ErrorKind::NotFound => None,
            Err(error) => return Err(error),
        };
        let mut len_bytes = 0;
        if let Some(file) = &active {
            let (found, complete_len) = (file.len()?, end_of_lines(&**file)?);
            if complete_len < found {
                file.set_len(complete_len)?;
            }
            len_bytes = complete_len;
        }
        Ok(Self { disk, path: path.to_owned(), limits, active, len_bytes, rotated: rotated.into() })
    }

    /// Appends `text`, which must consist of newline-terminated lines. Either all of it is appended or none.
    ///
    /// # Errors
    /// Fails on a disk error.
    pub fn append(&mut self, text: &[u8]) -> io::Result<()> {
        if self.len_bytes > 0 && self.len_bytes.saturating_add(text.len() as u64) > self.limits.file.0 {
            self.rotate()?;
        }
        let file = match &self.active {
            Some(file) => file.clone(),
            None => {
                let file = self.disk.create_private(&self.path)?;
                self.disk.sync_dir(folder_of(&self.path))?;
                self.active.insert(file).clone()
            }
        };
        if let Err(error) = file.write_at(self.len_bytes, text) {
            // Remove any partly written text. A failure to do so is ignored: the next append overwrites that text,
            // unless the process exits first.
            let _ = file.set_len(self.len_bytes);
            return Err(error);
        }
        self.len_bytes += text.len() as u64;
        Ok(())
    }

    /// Rotates the active file unless it is empty, and deletes the oldest files that exceed the limits.
    ///
    /// # Errors
    /// Fails on a disk error.
    pub fn rotate(&mut self) -> io::Result<()> {
        let Some(file) = self.active.as_ref().filter(|_| self.len_bytes > 0) else { return Ok(()) };
        file.sync()?;
        let number = self.rotated.back().map_or(1, |(last, _)| last.saturating_add(1));
        self.disk.rename(&self.path, &numbered(&self.path, number))?;
        self.rotated.push_back((number, self.len_bytes));
        (self.active, self.len_bytes) = (None, 0);
        // Leave room for the next active file to grow to its limit.
        let mut total = self.rotated.iter().map(|(_, len)| len).sum::<u64>().saturating_add(self.limits.file.0);
        while total > self.limits.total.0 || self.rotated.len() > MAX_ROTATED_FILES {
            let Some((oldest, len)) = self.rotated.pop_front() else { break };
            total = total.saturating_sub(len);
            match self.disk.remove(&numbered(&self.path, oldest)) {
                Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
                _ => {}
            }
        }
        Ok(())
    }

    /// Makes all appended lines survive a power loss.
    ///
    /// # Errors
    /// Fails on a disk error.
    pub fn sync(&self) -> io::Result<()> {
        self.active.as_ref().map_or(Ok(()), |file| file.sync())
    }

    /// Returns the newest line, without its newline.
    ///
    /// # Errors
    /// Fails on a disk error.
    pub fn last(&self) -> io::Result<Option<Vec<u8>>> {
        let (file, len) = match (&self.active, self.rotated.back()) {
            (Some(file), _) if self.len_bytes > 0 => (file.clone(), self.len_bytes),
            (_, Some((number, len))) => (self.disk.open(&numbered(&self.path, *number))?, *len),
            _ => return Ok(None),
        };
        let from = len.saturating_sub(MAX_LINE_BYTES as u64);
        let text = read(&*file, from, len)?;
        let text = text.strip_suffix(b"\n").unwrap_or(&text);
        Ok(text.rsplit(|byte| *byte == b'\n').next().map(<[u8]>::to_vec))
    }

    pub fn snapshot(&self) -> RotatingLogSnapshot {
        RotatingLogSnapshot {
            disk: self.disk.clone(),
            active: self.active.clone().map(|file| (file, self.len_bytes)),
            path: self.path.clone(),
            rotated: self.rotated.iter().rev().map(|(number, _)| numbered(&self.path, *number)).collect(),
        }
    }
}

impl RotatingLogSnapshot {
    /// Calls `visit` for each line. Files are read from the newest to the oldest, and each file from its start. Before
    /// each file, `wants` is called with the file's modification time; reading stops if it returns `false`.
    ///
    /// # Errors
    /// Fails on a disk error.
    pub fn for_each_line(
        &self,
        mut wants: impl FnMut(Timestamp) -> bool,
        mut visit: impl FnMut(&[u8]),
    ) -> io::Result<()> {
        if let Some((file, len)) = &self.active {
            // `stat` fails if a rotation has renamed the file since this snapshot was taken. That happened only
            // recently, so treat the file as newer than any other.
            let modified = self.disk.stat(&self.path).map_or(Timestamp(u64::MAX), |found| found.modified);
            if !wants(modified) {
                return Ok(());
            }
            each_line(&**file, *len, &mut visit)?;
        }
        for path in &self.rotated {
            let (found, file) = match self.disk.stat(path).and_then(|found| Ok((found, self.disk.open(path)?))) {
                Ok(opened) => opened,
                // The file was deleted by a rotation after the snapshot, and so were all older files.
                Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
                Err(error) => return Err(error),
            };
            if !wants(found.modified) {
                return Ok(());
            }
            each_line(&*file, found.len_bytes, &mut visit)?;
        }
        Ok(())
    }
}

fn numbered(path: &Path, number: u64) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push(format!(".{number}"));
    name.into()
}

fn read(file: &dyn File, from: u64, to: u64) -> io::Result<Vec<u8>> {
    let mut text = vec![0; usize::try_from(to.saturating_sub(from)).map_err(io::Error::other)?];
    let mut filled = 0;
    while filled < text.len() {
        match file.read_at(from + filled as u64, &mut text[filled..])? {
            0 => break,
            read => filled += read,
        }
    }
    text.truncate(filled);
    Ok(text)
}

/// Returns the offset just after the last complete line.
fn end_of_lines(file: &dyn File) -> io::Result<u64> {
    let mut to = file.len()?;
    while to > 0 {
        let from = to.saturating_sub(CHUNK_BYTES as u64);
        let text = read(file, from, to)?;
        if let Some(at) = text.iter().rposition(|byte| *byte == b'\n') {
            return Ok(from + at as u64 + 1);
        }
        to = from;
    }
    Ok(0)
}

fn each_line(file: &dyn File, len: u64, visit: &mut impl FnMut(&[u8])) -> io::Result<()> {
    let (mut at, mut rest) = (0, Vec::new());
    while at < len {
        let text = read(file, at, len.min(at + CHUNK_BYTES as u64))?;
        if text.is_empty() {
            break;
        }
        at += text.len() as u64;
        rest.extend_from_slice(&text);
        let complete_len = rest.iter().rposition(|byte| *byte == b'\n').map_or(0, |last| last + 1);
        rest[..complete_len].split(|byte| *byte == b'\n').filter(|line| !line.is_empty()).for_each(&mut *visit);
        rest.drain(..complete_len);
        if rest.len() > MAX_LINE_BYTES {
            rest.clear();
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Fault, MemoryDisk, RealDisk};

    const LIMITS: RotationLimits = RotationLimits { file: ByteLen(20), total: ByteLen(60) };

    fn all(lines: &RotatingLog) -> Vec<String> {
        let mut found = Vec::new();
        lines.snapshot().for_each_line(|_| true, |line| found.push(String::from_utf8(line.to_vec()).unwrap())).unwrap();
        found
    }

    #[test]
    fn rotated_files_keep_their_numbers_and_the_oldest_are_deleted() {
        let disk: Arc<dyn Disk> = Arc::new(MemoryDisk::default());
        let path = Path::new("/d/log");
        let mut lines = RotatingLog::open(disk.clone(), path, LIMITS).unwrap();
        assert_eq!((lines.last().unwrap(), all(&lines).len()), (None, 0));
        for n in 10..17 {
            lines.append(format!("line {n}..\n").as_bytes()).unwrap();
        }
        // Two lines fill a file.
        assert_eq!(all(&lines), ["line 16..", "line 14..", "line 15..", "line 12..", "line 13.."]);
        let names: Vec<_> = disk.list(Path::new("/d")).unwrap();
        assert!(names.len() == 3 && names.contains(&"/d/log.3".into()), "{names:?}");
        let before = lines.snapshot();
        lines.rotate().unwrap();
        lines.rotate().unwrap();
        assert_eq!(lines.last().unwrap().unwrap(), b"line 16..");
        drop(lines);
        let mut lines = RotatingLog::open(disk.clone(), path, LIMITS).unwrap();
        assert_eq!(
            lines.last().unwrap().unwrap(),
            b"line 16..",
            "an empty file must yield the last line of the previous file"
        );
        lines.append(b"line 17..\n").unwrap();
        assert_eq!(all(&lines), ["line 17..", "line 16..", "line 14..", "line 15.."]);
        let mut seen = 0;
        before.for_each_line(|_| true, |_| seen += 1).unwrap();
        assert_eq!(seen, 3, "a snapshot must show only its own lines whose files still exist");
        lines.append(&[b"x".repeat(100), b"\n".to_vec()].concat()).unwrap();
        assert_eq!(lines.last().unwrap().unwrap().len(), 100, "a long line has a file of its own");
    }

    #[test]
    fn partial_lines_are_removed_on_open_and_after_a_failed_write() {
        let disk = MemoryDisk::default();
        let (shared, path): (Arc<dyn Disk>, _) = (Arc::new(disk.clone()), Path::new("/d/log"));
        let limits = RotationLimits { file: ByteLen::mib(1), total: ByteLen::mib(8) };
        let mut lines = RotatingLog::open(shared.clone(), path, limits).unwrap();
        lines.append(b"one\n").unwrap();
        disk.fail(Some(Fault::once(1, io::ErrorKind::StorageFull)));
        assert!(lines.append(b"two\n").is_err());
        lines.append(b"three\n").unwrap();
        assert_eq!(all(&lines), ["one", "three"]);
        let file = shared.open(path).unwrap();
        file.write_at(file.len().unwrap(), b"fou").unwrap();
        let mut lines = RotatingLog::open(shared, path, limits).unwrap();
        lines.append(b"five\n").unwrap();
        assert_eq!(all(&lines), ["one", "three", "five"]);
    }

    #[test]
    fn log_files_are_readable_only_by_their_owner() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("logs/a.jsonl");
        let mut lines = RotatingLog::open(Arc::new(RealDisk), &path, LIMITS).unwrap();
        for _ in 0..3 {
            lines.append(b"0123456789\n").unwrap();
        }
        for (name, mode) in [("logs", 0o700), ("logs/a.jsonl", 0o600), ("logs/a.jsonl.1", 0o600)] {
            assert_eq!(RealDisk.stat(&dir.path().join(name)).unwrap().mode & 0o777, mode, "{name}");
        }
    }
}
