//! One segment file of the Raft log: a header followed by records. All integers are little-endian.
//!
//! The header holds `FLOTLOG`, a version byte, the first log index, and a checksum of those fields.
//!
//! Each record holds, in order:
//! 1. A marker.
//! 2. The payload's length.
//! 3. The log index.
//! 4. The file offset of the first record in its batch. A batch is the records of one append.
//! 5. A checksum of the fields above and the payload.
//! 6. The payload.

use std::{
    io,
    path::{Path, PathBuf},
    sync::Arc,
};

use bytes::Bytes;
use flotilla_base::LogIndex;
use flotilla_runtime::{Disk, File};

use super::{LogError, MAX_ENTRY_BYTES, io_error};

pub(super) const EXTENSION: &str = "seg";

const MAGIC: [u8; 8] = *b"FLOTLOG\x01";
const HEADER_BYTES: usize = 24;
/// The bytes that start every record. When searching for intact records after a damaged one, only offsets with this
/// marker need to be tried.
const RECORD_MARKER: [u8; 4] = *b"\xf1\x07fl";
const RECORD_HEADER_BYTES: usize = 32;
/// Maximum size of a segment file that is read. Segments are closed at a few MiB, so a larger file indicates damage.
const READ_LIMIT_BYTES: u64 = 256 << 20;

pub(super) struct Segment {
    path: PathBuf,
    file: Arc<dyn File>,
    first: LogIndex,
    /// The file offset of each record. The list stays small, because a segment's size is limited.
    offsets: Vec<u64>,
    len_bytes: u64,
}

/// A decoded record, with the position of its payload in the input.
struct Record {
    index: u64,
    batch: u64,
    payload: std::ops::Range<usize>,
}

fn checksum(parts: &[&[u8]]) -> [u8; 8] {
    let mut hasher = blake3::Hasher::new();
    for part in parts {
        hasher.update(part);
    }
    *hasher.finalize().as_bytes().first_chunk().expect("a hash has 32 bytes")
}

fn header(first: LogIndex) -> [u8; HEADER_BYTES] {
    let mut header = [0; HEADER_BYTES];
    header[..8].copy_from_slice(&MAGIC);
    header[8..16].copy_from_slice(&first.0.to_le_bytes());
    let sum = checksum(&[&header[..16]]);
    header[16..].copy_from_slice(&sum);
    header
}

fn encode(out: &mut Vec<u8>, index: LogIndex, batch: u64, payload: &[u8]) {
    let start = out.len();
    out.extend_from_slice(&RECORD_MARKER);
    out.extend_from_slice(&(payload.len() as u32).to_le_bytes());
    out.extend_from_slice(&index.0.to_le_bytes());
    out.extend_from_slice(&batch.to_le_bytes());
    let sum = checksum(&[&out[start..], payload]);
    out.extend_from_slice(&sum);
    out.extend_from_slice(payload);
}

/// Decodes the record at `offset`. Returns `None` if it is incomplete or damaged.
fn decode(bytes: &[u8], offset: usize) -> Option<Record> {
    let (head, rest) = bytes.get(offset..)?.split_at_checked(RECORD_HEADER_BYTES)?;
    let (fields, sum) = head.split_at_checked(RECORD_HEADER_BYTES - 8)?;
    let fields = fields.strip_prefix(&RECORD_MARKER)?;
    let (len, fields) = fields.split_first_chunk::<4>()?;
    let (index, batch) = fields.split_first_chunk::<8>()?;
    let len = usize::try_from(u32::from_le_bytes(*len)).ok().filter(|len| *len <= MAX_ENTRY_BYTES)?;
    let payload = rest.get(..len)?;
    if checksum(&[&head[..RECORD_HEADER_BYTES - 8], payload]) != sum {
        return None;
    }
    let start = offset + RECORD_HEADER_BYTES;
    Some(Record {
        index: u64::from_le_bytes(*index),
        batch: u64::from_le_bytes(batch.try_into().ok()?),
        payload: start..start + len,
    })
}

fn read_all(file: &dyn File, offset: u64, len: usize) -> io::Result<Vec<u8>> {
    let mut bytes = vec![0; len];
    let mut filled = 0;
    while filled < len {
        match file.read_at(offset + filled as u64, &mut bytes[filled..])? {
            0 => break,
            read => filled += read,
        }
    }
    bytes.truncate(filled);
    Ok(bytes)
}

/// The valid records found in a segment file.
struct Scan {
    /// The file offset of each record.
    offsets: Vec<u64>,
    /// The file offset at which the last batch (the records of one append) begins.
    batch: usize,
    /// The file offset at which the last valid record ends. Any bytes after it are from an append that a crash
    /// interrupted.
    end: usize,
}

/// Validates every record after the header. `last` says whether this is the log's last segment. Only that segment may
/// end with an append that a crash left half-written.
fn scan(path: &Path, bytes: &[u8], first: LogIndex, last: bool) -> Result<Scan, LogError> {
    let corrupt = |offset: usize, reason| LogError::Corrupt { path: path.to_owned(), offset: offset as u64, reason };
    let mut scan = Scan { offsets: Vec::new(), batch: HEADER_BYTES, end: HEADER_BYTES };
    while scan.end < bytes.len() {
        let Some(record) = decode(bytes, scan.end) else { break };
        if record.index != first.0.saturating_add(scan.offsets.len() as u64) {
            return Err(corrupt(scan.end, "index out of order"));
        }
        scan.offsets.push(scan.end as u64);
        scan.batch = usize::try_from(record.batch).map_or(scan.end, |batch| batch.min(scan.end));
        scan.end = record.payload.end;
    }
    if scan.end < bytes.len() && (!last || has_later_batch(bytes, scan.end)) {
        return Err(corrupt(scan.end, "record does not match its checksum"));
    }
    Ok(scan)
}

/// Reads all entries of a segment, loading the entire file into memory. A half-written entry that a crash left at the
/// end is skipped. The file is not modified.
pub(super) fn entries(
    disk: &dyn Disk,
    path: &Path,
    first: LogIndex,
    last: bool,
) -> Result<Vec<(LogIndex, Bytes)>, LogError> {
    let file = disk.open_to_read(path).map_err(io_error("open", path))?;
    let len = file.len().map_err(io_error("measure", path))?;
    let corrupt = |reason| LogError::Corrupt { path: path.to_owned(), offset: 0, reason };
    let len = usize::try_from(len).ok().filter(|_| len <= READ_LIMIT_BYTES);
    let bytes = read_all(&*file, 0, len.ok_or_else(|| corrupt("file is too large to be a segment"))?);
    let bytes = Bytes::from(bytes.map_err(io_error("read", path))?);
    if bytes.get(..HEADER_BYTES) != Some(&header(first)) {
        // A bad header is harmless if this is the last segment and nothing follows the header. A crash then interrupted
        // the file's creation, before any entry was written. Treat such a segment as empty.
        return if last && bytes.len() <= HEADER_BYTES { Ok(Vec::new()) } else { Err(corrupt("bad header")) };
    }
    let Scan { offsets, end, .. } = scan(path, &bytes, first, last)?;
    let ends = offsets.iter().skip(1).copied().chain([end as u64]);
    let payloads =
        offsets.iter().zip(ends).map(|(start, end)| bytes.slice(*start as usize + RECORD_HEADER_BYTES..end as usize));
    Ok(payloads.enumerate().map(|(n, payload)| (LogIndex(first.0.saturating_add(n as u64)), payload)).collect())
}

/// Parses a segment's first index from its file name.
pub(super) fn parse_first_index(path: &Path) -> Result<LogIndex, LogError> {
    let name = path.file_stem().and_then(|name| name.to_str());
    let index = name.and_then(|name| name.parse().ok());
    index.map(LogIndex).ok_or_else(|| LogError::Corrupt {
        path: path.to_owned(),
        offset: 0,
        reason: "invalid segment file name",
    })
}

impl Segment {
    /// Creates an empty segment. Its header and file name are durable on return.
    pub(super) fn create(disk: &dyn Disk, dir: &Path, first: LogIndex) -> Result<Self, LogError> {
        let path = dir.join(format!("{:020}.{EXTENSION}", first.0));
        let file = disk.create(&path).map_err(io_error("create", &path))?;
        file.write_at(0, &header(first)).map_err(io_error("write", &path))?;
        file.sync().map_err(io_error("sync", &path))?;
        disk.sync_dir(dir).map_err(io_error("sync", dir))?;
        Ok(Self { path, file, first, offsets: Vec::new(), len_bytes: HEADER_BYTES as u64 })
    }

    /// Opens a segment and validates its records.
    ///
    /// The `last` segment is also recovered from a crash:
    /// - A half-written append is truncated.
    /// - The last complete append, which may never have been synced, is made durable.
    /// - If the segment's creation was interrupted, the file is removed and `None` is returned.
    pub(super) fn open(disk: &dyn Disk, path: &Path, first: LogIndex, last: bool) -> Result<Option<Self>, LogError> {
        let file = disk.open(path).map_err(io_error("open", path))?;
        let len = file.len().map_err(io_error("measure", path))?;
        let corrupt =
            |offset: usize, reason| LogError::Corrupt { path: path.to_owned(), offset: offset as u64, reason };
        let bytes = usize::try_from(len).map_err(|_| corrupt(0, "file is too large to load into memory"))?;
        let bytes = read_all(&*file, 0, bytes).map_err(io_error("read", path))?;
        if bytes.get(..HEADER_BYTES) != Some(&header(first)) {
            // If the last segment has at most a partial header, its creation was interrupted. Removing it loses no
            // entry, because records are written only after the header is synced.
            if last && bytes.len() <= HEADER_BYTES {
                disk.remove(path).map_err(io_error("remove", path))?;
                return Ok(None);
            }
            return Err(corrupt(0, "bad header"));
        }
        let Scan { offsets, batch, end: offset } = scan(path, &bytes, first, last)?;
        if offset < bytes.len() {
            tracing::info!(path = %path.display(), offset, bytes = bytes.len() - offset, "discarded a torn append at the end of the log");
            // Truncate before the next append, so that remains of the torn records cannot end up after new records.
            file.set_len(offset as u64).map_err(io_error("cut", path))?;
        }
        if last {
            // The last batch may not be on disk yet, because its sync may have failed or never started. Syncing again
            // is not enough: after a failed sync, the kernel reports success without writing anything. So write the
            // bytes again first.
            let last_batch = bytes.get(batch..offset).unwrap_or_default();
            file.write_at(batch as u64, last_batch).map_err(io_error("write", path))?;
            file.sync().map_err(io_error("sync", path))?;
        }
        Ok(Some(Self { path: path.to_owned(), file, first, offsets, len_bytes: offset as u64 }))
    }

    pub(super) fn append(&mut self, entries: &[(LogIndex, Bytes)]) -> Result<(), LogError> {
        let mut bytes = Vec::new();
        let mut offsets = Vec::with_capacity(entries.len());
        for (index, payload) in entries {
            offsets.push(self.len_bytes + bytes.len() as u64);
            encode(&mut bytes, *index, self.len_bytes, payload);
        }
        self.file.write_at(self.len_bytes, &bytes).map_err(io_error("write", &self.path))?;
        self.file.sync().map_err(io_error("sync", &self.path))?;
        self.offsets.extend(offsets);
        self.len_bytes += bytes.len() as u64;
        Ok(())
    }

    pub(super) fn truncate(&mut self, from: LogIndex) -> Result<(), LogError> {
        let keep = usize::try_from(from.0.saturating_sub(self.first.0)).unwrap_or(usize::MAX);
        let Some(&len_bytes) = self.offsets.get(keep) else { return Ok(()) };
        self.file.set_len(len_bytes).map_err(io_error("cut", &self.path))?;
        self.file.sync().map_err(io_error("sync", &self.path))?;
        self.offsets.truncate(keep);
        self.len_bytes = len_bytes;
        Ok(())
    }

    /// Reads the entries `from..to` of this segment that fit into `limit_bytes`. With `at_least_one`, the first entry
    /// is returned even if it exceeds the limit.
    pub(super) fn read(
        &self,
        from: LogIndex,
        to: LogIndex,
        limit_bytes: u64,
        at_least_one: bool,
    ) -> Result<Vec<(LogIndex, Bytes)>, LogError> {
        let place = |index: LogIndex| usize::try_from(index.0.saturating_sub(self.first.0)).unwrap_or(usize::MAX);
        let wanted = self.offsets.get(place(from)..place(to).min(self.offsets.len())).unwrap_or_default();
        let Some(&start) = wanted.first() else { return Ok(Vec::new()) };
        let mut end = start;
        let mut left_bytes = limit_bytes;
        for (n, offset) in wanted.iter().enumerate() {
            let record_end = self.offsets.get(place(from) + n + 1).copied().unwrap_or(self.len_bytes);
            let payload_bytes = (record_end - offset).saturating_sub(RECORD_HEADER_BYTES as u64);
            if payload_bytes > left_bytes && !(at_least_one && n == 0) {
                break;
            }
            left_bytes = left_bytes.saturating_sub(payload_bytes);
            end = record_end;
        }
        let bytes = read_all(&*self.file, start, (end - start) as usize).map_err(io_error("read", &self.path))?;
        let bytes = Bytes::from(bytes);
        let mut entries = Vec::new();
        for (n, &offset) in wanted.iter().enumerate().take_while(|(_, offset)| **offset < end) {
            let index = from.0.saturating_add(n as u64);
            let record = decode(&bytes, (offset - start) as usize).filter(|record| record.index == index);
            let record = record.ok_or_else(|| LogError::Corrupt {
                path: self.path.clone(),
                offset,
                reason: "record does not match its checksum",
            })?;
            entries.push((LogIndex(index), bytes.slice(record.payload)));
        }
        Ok(entries)
    }

    pub(super) fn path(&self) -> &Path {
        &self.path
    }

    pub(super) fn first(&self) -> LogIndex {
        self.first
    }

    /// Returns the index after this segment's last entry.
    pub(super) fn next(&self) -> LogIndex {
        LogIndex(self.first.0.saturating_add(self.offsets.len() as u64))
    }

    pub(super) fn is_empty(&self) -> bool {
        self.offsets.is_empty()
    }

    pub(super) fn len_bytes(&self) -> u64 {
        self.len_bytes
    }
}

/// Returns whether a later append has written a valid record after the damage at `offset`.
///
/// This tells real corruption from a write that a crash interrupted. An append starts only after the previous one was
/// synced. So if a later append exists, the damaged data was once complete and acknowledged.
fn has_later_batch(bytes: &[u8], offset: usize) -> bool {
    let Some(rest) = bytes.get(offset..) else { return false };
    let marks = rest.windows(RECORD_MARKER.len()).enumerate().filter(|(_, window)| *window == RECORD_MARKER);
    let mut records = marks.filter_map(|(n, _)| decode(bytes, offset + n));
    records.any(|record| record.batch > offset as u64)
}
