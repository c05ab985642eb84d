use std::{
    collections::VecDeque,
    path::{Path, PathBuf},
    sync::Arc,
};

use bytes::Bytes;
use flotilla_base::LogIndex;
use flotilla_runtime::Disk;

use super::{LogError, Slot, segment, segments_in, slots::Slots};

/// Reads a log that is no longer written, one segment at a time. Its methods do blocking I/O.
///
/// Unlike [`super::SegmentLog::open`], it never changes the files. It skips half-written and purged entries instead of
/// removing them.
pub struct LogReader {
    disk: Arc<dyn Disk>,
    slots: Slots,
    segments: VecDeque<(LogIndex, PathBuf)>,
}

impl LogReader {
    /// Opens the log in `dir` for reading.
    ///
    /// # Errors
    /// Any [`LogError`], such as `Io` if the folder does not exist.
    pub fn open(disk: Arc<dyn Disk>, dir: &Path) -> Result<Self, LogError> {
        let slots = Slots::open(&*disk, dir)?;
        let mut segments = VecDeque::from(segments_in(&*disk, dir)?);
        // Skip segments whose entries have all been purged. A crash can leave such files behind, and there may be a gap
        // between them and the rest of the log.
        if let Some(purge_point) = slots.purged_upto() {
            while segments.get(1).is_some_and(|(next, _)| next.0 <= purge_point.0.saturating_add(1)) {
                segments.pop_front();
            }
        }
        Ok(Self { disk, slots, segments })
    }

    pub fn slot(&self, slot: Slot) -> Option<Bytes> {
        self.slots.value(slot)
    }

    /// Returns the entries of the next segment file, which is loaded into memory as a whole. The list may be empty.
    /// Returns `None` after the last segment.
    ///
    /// # Errors
    /// Fails if the file cannot be read. [`LogError::Corrupt`] means that the file is damaged and acknowledged entries
    /// are missing.
    pub fn read(&mut self) -> Result<Option<Vec<(LogIndex, Bytes)>>, LogError> {
        let Some((first, path)) = self.segments.pop_front() else { return Ok(None) };
        let next = self.segments.front().map(|(next, _)| *next);
        let mut entries = segment::entries(&*self.disk, &path, first, next.is_none())?;
        let end = LogIndex(first.0.saturating_add(entries.len() as u64));
        if next.is_some_and(|next| next != end) {
            return Err(LogError::Corrupt {
                path,
                offset: 0,
                reason: "the next segment is not contiguous with this one",
            });
        }
        if let Some(purge_point) = self.slots.purged_upto() {
            entries.retain(|(index, _)| *index > purge_point);
        }
        Ok(Some(entries))
    }
}

#[cfg(test)]
mod tests {
    use flotilla_runtime::MemoryDisk;

    use super::*;
    use crate::{SegmentLog, SegmentLogConfig};

    const DIR: &str = "/raft";

    fn entries(range: std::ops::Range<u64>) -> Vec<(LogIndex, Bytes)> {
        range.map(|index| (LogIndex(index), Bytes::from(format!("entry {index}")))).collect()
    }

    /// Writes a log that spans several segment files, in batches of three entries.
    fn written() -> (MemoryDisk, SegmentLog) {
        let disk = MemoryDisk::default();
        let config = SegmentLogConfig { segment_bytes: 200 };
        let mut log = SegmentLog::open(Arc::new(disk.clone()), Path::new(DIR), config).unwrap();
        for start in (1..40).step_by(3) {
            log.append(&entries(start..start + 3)).unwrap();
        }
        (disk, log)
    }

    fn files(disk: &MemoryDisk) -> Vec<PathBuf> {
        segments_in(disk, Path::new(DIR)).unwrap().into_iter().map(|(_, path)| path).collect()
    }

    fn read(disk: &MemoryDisk) -> Result<Vec<(LogIndex, Bytes)>, LogError> {
        let steps = disk.steps();
        let mut reader = LogReader::open(Arc::new(disk.clone()), Path::new(DIR))?;
        let mut all = Vec::new();
        while let Some(entries) = reader.read()? {
            all.extend(entries);
        }
        assert_eq!(disk.steps(), steps, "the reader must not write to the disk");
        Ok(all)
    }

    #[test]
    fn the_reader_returns_the_entries_of_the_log() {
        let (disk, mut log) = written();
        assert!(files(&disk).len() > 3);
        assert_eq!(read(&disk).unwrap(), entries(1..40));
        log.truncate(LogIndex(30)).unwrap();
        log.purge(LogIndex(11), b"at 11").unwrap();
        assert_eq!(read(&disk).unwrap(), entries(12..30));
        let reader = LogReader::open(Arc::new(disk.clone()), Path::new(DIR)).unwrap();
        assert_eq!(reader.slot(Slot::Purged).unwrap(), "at 11");
        log.purge(LogIndex(100), b"at 100").unwrap();
        assert_eq!(read(&disk).unwrap(), []);
        assert!(LogReader::open(Arc::new(disk), Path::new("/none")).is_err());
    }

    #[test]
    fn a_torn_append_is_skipped_and_damage_is_reported_with_its_path() {
        let (disk, _log) = written();
        let files = files(&disk);
        let torn = disk.crash(None);
        let last = files.last().unwrap();
        let len = usize::try_from(torn.stat(last).unwrap().len_bytes).unwrap();
        torn.corrupt(last, len - 1);
        assert_eq!(read(&torn).unwrap(), entries(1..39));
        for file in &files[..files.len() - 1] {
            let damaged = disk.crash(None);
            damaged.corrupt(file, 100);
            let error = read(&damaged).unwrap_err();
            assert!(matches!(&error, LogError::Corrupt { path, .. } if path == file), "{error}");
        }
    }
}
