//! A line-oriented log file with rotation and a size limit. Lines are appended to `NAME`. When that is full it is
//! renamed to `NAME.1`, the next time to `NAME.2`, and so on, so rotated files keep their numbers. The oldest files are
//! deleted when the total size exceeds the limit.
//!
//! Only the owner can read the files. Appended lines survive a process crash, and survive a power loss after
//! [`RotatingLog::sync`]. [`RotatingLog::open`] removes an incomplete last line.

use std::{
    collections::VecDeque,
    io,
    path::{Path, PathBuf},
    sync::Arc,
};

use flotilla_base::{ByteLen, Timestamp};

use crate::{Disk, File};

/// Bytes read per disk access.
const CHUNK_BYTES: usize = 256 << 10;
/// Maximum length of a line. No real line is this long, so longer data without a newline is skipped.
const LINE_MAX_BYTES: usize = 1 << 20;
/// Maximum number of rotated files, however small they are.
const FILES_MAX: usize = 1_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LineLimits {
    /// Maximum size of one file. A longer line gets a file of its own.
    pub file: ByteLen,
    /// Maximum size of all files together. The active file is never deleted, whatever its size.
    pub total: ByteLen,
}

/// The writer of a rotating log. Its methods block, so call them only inside [`crate::Blocking`].
pub struct Lines {
    disk: Arc<dyn Disk>,
    path: PathBuf,
    limits: LineLimits,
    /// The file that lines are appended to. `None` until the first line is written to it.
    growing: Option<Arc<dyn File>>,
    len_bytes: u64,
    /// The number and length of each rotated file, oldest first.
    full: VecDeque<(u64, u64)>,
}

/// A snapshot of a rotating log's files, which can be read while more lines are appended.
pub struct LinesRead {
    disk: Arc<dyn Disk>,
    growing: Option<(Arc<dyn File>, u64)>,
    path: PathBuf,
    /// The paths of the rotated files, newest first.
    full: Vec<PathBuf>,
}

impl Lines {
    /// Opens the log for appending, and creates its folder if necessary.
    ///
    /// # Errors
    /// Fails on a disk error.
    pub fn open(disk: Arc<dyn Disk>, path: &Path, limits: LineLimits) -> io::Result<Self> {
        let name = path.file_name().and_then(|name| name.to_str());
        let name = name.ok_or_else(|| io::Error::new(io::ErrorKind::InvalidInput, "the path has no file name"))?;
        let folder = folder_of(path);
        disk.create_private_dir(folder)?;
        let mut full: Vec<(u64, u64)> = Vec::new();
        for found in disk.list(folder)? {
            let number = found.file_name().and_then(|found| found.to_str()?.strip_prefix(name)?.strip_prefix('.'));
            if let Some(number) = number.and_then(|number| number.parse().ok()) {
                full.push((number, disk.stat(&found)?.len_bytes));
            }
        }
        full.sort_unstable();
        let growing = match disk.open(path) {
            Ok(file) => Some(file),
            Err(error) if error.kind() == io::ErrorKind::NotFound => None,
            Err(error) => return Err(error),
        };
        let mut len_bytes = 0;
        if let Some(file) = &growing {
            let (found, whole) = (file.len()?, end_of_lines(&**file)?);
            if whole < found {
                file.set_len(whole)?;
            }
            len_bytes = whole;
        }
        Ok(Self { disk, path: path.to_owned(), limits, growing, len_bytes, full: full.into() })
    }

    /// Appends `text`, which must consist of newline-terminated lines. Either all of it is appended or none.
    ///
    /// # Errors
    /// Fails on a disk error.
    pub fn append(&mut self, text: &[u8]) -> io::Result<()> {
        if self.len_bytes > 0 && self.len_bytes.saturating_add(text.len() as u64) > self.limits.file.0 {
            self.turn()?;
        }
        let file = match &self.growing {
            Some(file) => file.clone(),
            None => {
                let file = self.disk.create_private(&self.path)?;
                self.disk.sync_dir(folder_of(&self.path))?;
                self.growing.insert(file).clone()
            }
        };
        if let Err(error) = file.write_at(self.len_bytes, text) {
            // If truncating fails too, the next append overwrites the partial text, unless the process exits first.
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
    pub fn turn(&mut self) -> io::Result<()> {
        let Some(file) = self.growing.as_ref().filter(|_| self.len_bytes > 0) else { return Ok(()) };
        file.sync()?;
        let number = self.full.back().map_or(1, |(last, _)| last.saturating_add(1));
        self.disk.rename(&self.path, &numbered(&self.path, number))?;
        self.full.push_back((number, self.len_bytes));
        (self.growing, self.len_bytes) = (None, 0);
        // Leave room for the next active file to grow to its limit.
        let mut total = self.full.iter().map(|(_, len)| len).sum::<u64>().saturating_add(self.limits.file.0);
        while total > self.limits.total.0 || self.full.len() > FILES_MAX {
            let Some((oldest, len)) = self.full.pop_front() else { break };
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
        self.growing.as_ref().map_or(Ok(()), |file| file.sync())
    }

    /// Returns the newest line, without its newline.
    ///
    /// # Errors
    /// Fails on a disk error.
    pub fn last(&self) -> io::Result<Option<Vec<u8>>> {
        let (file, len) = match (&self.growing, self.full.back()) {
            (Some(file), _) if self.len_bytes > 0 => (file.clone(), self.len_bytes),
            (_, Some((number, len))) => (self.disk.open(&numbered(&self.path, *number))?, *len),
            _ => return Ok(None),
        };
        let from = len.saturating_sub(LINE_MAX_BYTES as u64);
        let text = read(&*file, from, len)?;
        let text = text.strip_suffix(b"\n").unwrap_or(&text);
        Ok(text.rsplit(|byte| *byte == b'\n').next().map(<[u8]>::to_vec))
    }

    pub fn to_read(&self) -> LinesRead {
        LinesRead {
            disk: self.disk.clone(),
            growing: self.growing.clone().map(|file| (file, self.len_bytes)),
            path: self.path.clone(),
            full: self.full.iter().rev().map(|(number, _)| numbered(&self.path, *number)).collect(),
        }
    }
}

impl LinesRead {
    /// Calls `visit` for each line, newest file first, reading each file from its start. Before each file, calls
    /// `wants` with its modification time, and stops if that returns `false`.
    ///
    /// # Errors
    /// Fails on a disk error.
    pub fn each(&self, mut wants: impl FnMut(Timestamp) -> bool, mut each: impl FnMut(&[u8])) -> io::Result<()> {
        if let Some((file, len)) = &self.growing {
            // The file may have been rotated since the snapshot. If its path is missing, treat the file as recent.
            let modified = self.disk.stat(&self.path).map_or(Timestamp(u64::MAX), |found| found.modified);
            if !wants(modified) {
                return Ok(());
            }
            each_line(&**file, *len, &mut each)?;
        }
        for path in &self.full {
            let (found, file) = match self.disk.stat(path).and_then(|found| Ok((found, self.disk.open(path)?))) {
                Ok(opened) => opened,
                // The file was deleted by a rotation after the snapshot, and so were all older files.
                Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
                Err(error) => return Err(error),
            };
            if !wants(found.modified) {
                return Ok(());
            }
            each_line(&*file, found.len_bytes, &mut each)?;
        }
        Ok(())
    }
}

fn folder_of(path: &Path) -> &Path {
    path.parent().filter(|folder| !folder.as_os_str().is_empty()).unwrap_or(Path::new("."))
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

fn each_line(file: &dyn File, len: u64, each: &mut impl FnMut(&[u8])) -> io::Result<()> {
    let (mut at, mut rest) = (0, Vec::new());
    while at < len {
        let text = read(file, at, len.min(at + CHUNK_BYTES as u64))?;
        if text.is_empty() {
            break;
        }
        at += text.len() as u64;
        rest.extend_from_slice(&text);
        let whole = rest.iter().rposition(|byte| *byte == b'\n').map_or(0, |last| last + 1);
        rest[..whole].split(|byte| *byte == b'\n').filter(|line| !line.is_empty()).for_each(&mut *each);
        rest.drain(..whole);
        if rest.len() > LINE_MAX_BYTES {
            rest.clear();
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Fault, MemoryDisk, RealDisk};

    const LIMITS: LineLimits = LineLimits { file: ByteLen(20), total: ByteLen(60) };

    fn all(lines: &Lines) -> Vec<String> {
        let mut found = Vec::new();
        lines.to_read().each(|_| true, |line| found.push(String::from_utf8(line.to_vec()).unwrap())).unwrap();
        found
    }

    #[test]
    fn full_files_keep_their_numbers_and_the_oldest_make_room() {
        let disk: Arc<dyn Disk> = Arc::new(MemoryDisk::default());
        let path = Path::new("/d/log");
        let mut lines = Lines::open(disk.clone(), path, LIMITS).unwrap();
        assert_eq!((lines.last().unwrap(), all(&lines).len()), (None, 0));
        for n in 10..17 {
            lines.append(format!("line {n}..\n").as_bytes()).unwrap();
        }
        // Two lines fill a file.
        assert_eq!(all(&lines), ["line 16..", "line 14..", "line 15..", "line 12..", "line 13.."]);
        let names: Vec<_> = disk.list(Path::new("/d")).unwrap();
        assert!(names.len() == 3 && names.contains(&"/d/log.3".into()), "{names:?}");
        let before = lines.to_read();
        lines.turn().unwrap();
        lines.turn().unwrap();
        assert_eq!(lines.last().unwrap().unwrap(), b"line 16..");
        drop(lines);
        let mut lines = Lines::open(disk.clone(), path, LIMITS).unwrap();
        assert_eq!(lines.last().unwrap().unwrap(), b"line 16..", "of the file before");
        lines.append(b"line 17..\n").unwrap();
        assert_eq!(all(&lines), ["line 17..", "line 16..", "line 14..", "line 15.."]);
        let mut seen = 0;
        before.each(|_| true, |_| seen += 1).unwrap();
        assert_eq!(seen, 3, "what was there then, and is still there");
        lines.append(&[b"x".repeat(100), b"\n".to_vec()].concat()).unwrap();
        assert_eq!(lines.last().unwrap().unwrap().len(), 100, "a long line has a file of its own");
    }

    #[test]
    fn a_part_of_a_line_is_cut_off_and_a_failed_write_leaves_none() {
        let disk = MemoryDisk::default();
        let (shared, path): (Arc<dyn Disk>, _) = (Arc::new(disk.clone()), Path::new("/d/log"));
        let limits = LineLimits { file: ByteLen::mib(1), total: ByteLen::mib(8) };
        let mut lines = Lines::open(shared.clone(), path, limits).unwrap();
        lines.append(b"one\n").unwrap();
        disk.fail(Some(Fault::once(1, io::ErrorKind::StorageFull)));
        assert!(lines.append(b"two\n").is_err());
        lines.append(b"three\n").unwrap();
        assert_eq!(all(&lines), ["one", "three"]);
        let file = shared.open(path).unwrap();
        file.write_at(file.len().unwrap(), b"fou").unwrap();
        let mut lines = Lines::open(shared, path, limits).unwrap();
        lines.append(b"five\n").unwrap();
        assert_eq!(all(&lines), ["one", "three", "five"]);
    }

    #[test]
    fn nobody_but_the_owner_reads_them() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("logs/a.jsonl");
        let mut lines = Lines::open(Arc::new(RealDisk), &path, LIMITS).unwrap();
        for _ in 0..3 {
            lines.append(b"0123456789\n").unwrap();
        }
        for (name, mode) in [("logs", 0o700), ("logs/a.jsonl", 0o600), ("logs/a.jsonl.1", 0o600)] {
            assert_eq!(RealDisk.stat(&dir.path().join(name)).unwrap().mode & 0o777, mode, "{name}");
        }
    }
}
