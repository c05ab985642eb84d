//! Reads single files of a rotating log from either end, for readers that know the order of its lines.

use std::{borrow::Cow, io, ops::ControlFlow, path::PathBuf, sync::Arc};

use super::{MAX_LINE_BYTES, RotatingLogSnapshot, read};
use crate::{Disk, File};

/// Bytes read by the first disk access. It is small, because many readers want only a few lines.
const FIRST_CHUNK_BYTES: u64 = 4 << 10;

/// One file of a snapshot. A file that a rotation has deleted since has no lines.
pub struct LogFile(Source);

enum Source {
    Active(Arc<dyn File>, u64),
    Rotated(Arc<dyn Disk>, PathBuf),
}

impl RotatingLogSnapshot {
    /// Returns the files, newest first.
    pub fn files(&self) -> impl Iterator<Item = LogFile> {
        let active = self.active.iter().map(|(file, len)| Source::Active(file.clone(), *len));
        active.chain(self.rotated.iter().map(|path| Source::Rotated(self.disk.clone(), path.clone()))).map(LogFile)
    }

    /// Returns whether the log has deleted its first file.
    pub fn has_deleted(&self) -> bool {
        self.rotated.last().is_some_and(|oldest| *oldest != super::numbered(&self.path, 1))
    }
}

impl LogFile {
    /// Returns the first line without its newline, or `None` if there is none within the first 4 KiB.
    ///
    /// # Errors
    /// Fails on a disk error.
    pub fn first_line(&self) -> io::Result<Option<Vec<u8>>> {
        let Some((file, len)) = self.open()? else { return Ok(None) };
        let text = read(&*file, 0, len.min(FIRST_CHUNK_BYTES))?;
        Ok(text.iter().position(|byte| *byte == b'\n').map(|end| text[..end].to_vec()))
    }

    /// Calls `visit` for each line, from the last to the first, until it breaks. Invalid UTF-8 is replaced.
    ///
    /// # Errors
    /// Fails on a disk error.
    pub fn for_each_line_backwards(&self, visit: &mut dyn FnMut(&str) -> ControlFlow<()>) -> io::Result<()> {
        let Some((file, mut to)) = self.open()? else { return Ok(()) };
        let (mut chunk_bytes, mut rest) = (FIRST_CHUNK_BYTES, Vec::new());
        while to > 0 {
            let from = to.saturating_sub(chunk_bytes);
            let mut text = read(&*file, from, to)?;
            text.append(&mut rest);
            // The text before the first newline may be the end of a line that begins in an earlier chunk.
            let start = if from == 0 { 0 } else { text.iter().position(|byte| *byte == b'\n').unwrap_or(text.len()) };
            // The strict check is much faster, and only a damaged file fails it.
            let lines =
                str::from_utf8(&text[start..]).map_or_else(|_| String::from_utf8_lossy(&text[start..]), Cow::from);
            if lines.rsplit('\n').filter(|line| !line.is_empty()).try_for_each(&mut *visit).is_break() {
                return Ok(());
            }
            text.truncate(if start > MAX_LINE_BYTES { 0 } else { start });
            (rest, to, chunk_bytes) = (text, from, (chunk_bytes * 4).min(super::CHUNK_BYTES as u64));
        }
        Ok(())
    }

    fn open(&self) -> io::Result<Option<(Arc<dyn File>, u64)>> {
        match &self.0 {
            Source::Active(file, len) => Ok(Some((file.clone(), *len))),
            Source::Rotated(disk, path) => match disk.open_to_read(path) {
                Ok(file) => Ok(Some((file.clone(), file.len()?))),
                Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
                Err(error) => Err(error),
            },
        }
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use flotilla_base::ByteLen;

    use super::*;
    use crate::{MemoryDisk, RotatingLog, RotationLimits};

    fn backwards(file: &LogFile, limit: usize) -> Vec<String> {
        let mut lines = Vec::new();
        file.for_each_line_backwards(&mut |line| {
            lines.push(line.to_owned());
            if lines.len() < limit { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
        })
        .unwrap();
        lines
    }

    #[test]
    fn files_are_read_from_either_end_across_chunks() {
        let limits = RotationLimits { file: ByteLen::mib(1), total: ByteLen::mib(2) };
        let mut log = RotatingLog::open(Arc::new(MemoryDisk::default()), Path::new("/d/log"), limits).unwrap();
        let lines: Vec<String> = (0..400).map(|n| format!("{n}{}", "é".repeat(n * 7 % 2500))).collect();
        log.append(format!("{}\n", lines.join("\n")).as_bytes()).unwrap();
        log.rotate().unwrap();
        log.append(b"a\n\xff\nb\n").unwrap();
        let snapshot = log.snapshot();
        let files: Vec<_> = snapshot.files().collect();
        assert_eq!(backwards(&files[0], 9), ["b", "\u{fffd}", "a"]);
        assert!(backwards(&files[1], 999).into_iter().eq(lines.iter().rev().cloned()));
        assert_eq!(backwards(&files[1], 1), lines[399..]);
        assert_eq!((files[1].first_line().unwrap(), snapshot.has_deleted()), (Some(b"0".to_vec()), false));

        log.append(&b"c\n".repeat(400_000)).unwrap();
        log.rotate().unwrap();
        assert!(log.snapshot().has_deleted() && backwards(&files[1], 9).is_empty());
    }
}
