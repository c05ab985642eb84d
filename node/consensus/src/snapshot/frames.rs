use std::{
    io,
    ops::Range,
    path::{Path, PathBuf},
    sync::Arc,
};

use bytes::Bytes;
use flotilla_base::{
    ByteLen, LogIndex, codec,
    store::{Batch, Rows, Store, StoreError, Table},
};
use flotilla_runtime::{Disk, File};
use flotilla_state::{BOOKKEEPING, StateHash, Tables};
use serde::{Deserialize, Serialize};

use crate::{SnapshotError, types::SnapshotMeta};

const FORMAT: u8 = 1;
/// The first byte of a frame whose rest is a frame of `FORMAT`, compressed with zstd.
const COMPRESSED_FORMAT: u8 = 2;
/// The target size of the rows in one frame. A frame may exceed it by one row, and still stays far below `FRAME_LIMIT`.
const FRAME_BYTES: usize = 1 << 20;
const FRAME_LIMIT: ByteLen = ByteLen::mib(8);
/// Number of rows read from the store at once. It is kept below the store's maximum, because some rows are large.
const PAGE_ROWS: usize = 256;
/// The number of bytes between two syncs. One sync of a whole large file would delay the log's syncs.
const SYNC_BYTES: u64 = 8 << 20;
const HASH_BYTES: u64 = 32;

#[derive(Serialize, Deserialize)]
enum Frame {
    Head(#[serde(with = "super::named_meta")] SnapshotMeta),
    Rows(Vec<(u8, Bytes, Bytes)>),
    End { rows: u64 },
}

/// Writes all of `rows` to a new file at `path` and syncs it. The caller must sync the folder.
pub(super) fn dump(
    disk: &dyn Disk,
    path: &Path,
    meta: &SnapshotMeta,
    rows: &dyn Rows,
) -> Result<Arc<dyn File>, SnapshotError> {
    let io = |operation| move |source| SnapshotError::Io { operation, path: path.to_owned(), source };
    let file = disk.create(path).map_err(io("create"))?;
    let mut out = FrameWriter { file: &*file, path, offset: 0, hash: blake3::Hasher::new(), compresses: false };
    out.frame(&Frame::Head(meta.clone()))?;
    out.compresses = Tables::of(rows).meta()?.compresses_snapshots();
    let mut state_hash = StateHash::default();
    let mut count = 0u64;
    let mut gathered = Vec::new();
    let mut gathered_bytes = 0;
    for table in 0..=u8::MAX {
        let mut from = Vec::new();
        loop {
            let page = rows.page(Table(table), &from, PAGE_ROWS)?;
            let Some((last, _)) = page.last() else { break };
            from = last.to_vec();
            from.push(0);
            for (key, value) in page {
                if Table(table) != BOOKKEEPING {
                    state_hash.replace(Table(table), &key, None, Some(&value));
                }
                count += 1;
                gathered_bytes += key.len() + value.len();
                gathered.push((table, key, value));
                if gathered_bytes >= FRAME_BYTES {
                    out.frame(&Frame::Rows(std::mem::take(&mut gathered)))?;
                    gathered_bytes = 0;
                }
            }
        }
    }
    // This file may replace the only other copy of the state.
    if meta.last_log_id.is_some() && state_hash != Tables::of(rows).hash()? {
        let source = io::Error::new(io::ErrorKind::InvalidData, "its stored hash does not match its rows");
        return Err(StoreError::Io { operation: "read the state", source }.into());
    }
    out.frame(&Frame::Rows(gathered))?;
    out.frame(&Frame::End { rows: count })?;
    let hash = out.hash.finalize();
    file.write_at(out.offset, hash.as_bytes()).map_err(io("write"))?;
    file.sync().map_err(io("sync"))?;
    Ok(file)
}

struct FrameWriter<'a> {
    file: &'a dyn File,
    path: &'a Path,
    offset: u64,
    hash: blake3::Hasher,
    compresses: bool,
}

impl FrameWriter<'_> {
    fn frame(&mut self, frame: &Frame) -> Result<(), SnapshotError> {
        let io = |source| SnapshotError::Io { operation: "write", path: self.path.to_owned(), source };
        let mut record = codec::encode(FORMAT, frame)?;
        if self.compresses {
            record = zstd::bulk::compress(&record, 1).map_err(io)?;
            record.insert(0, COMPRESSED_FORMAT);
        }
        let len = u32::try_from(record.len()).map_err(|_| SnapshotError::Damaged("a row is too long"))?;
        let mut bytes = Vec::with_capacity(record.len() + 4);
        bytes.extend_from_slice(&len.to_le_bytes());
        bytes.extend_from_slice(&record);
        self.hash.update(&bytes);
        self.file.write_at(self.offset, &bytes).map_err(io)?;
        self.offset += bytes.len() as u64;
        if self.offset % SYNC_BYTES < bytes.len() as u64 {
            self.file.sync().map_err(io)?;
        }
        Ok(())
    }
}

/// Loads all rows of a snapshot into the empty `store` and syncs it. After an error the store must be discarded.
pub(crate) fn load(file: &dyn File, store: &dyn Store) -> Result<SnapshotMeta, SnapshotError> {
    let mut rows = StateRows::over(file)?;
    while let Some(page) = rows.page()? {
        let mut batch = Batch::default();
        for (table, key, value) in page {
            batch.put(table, key, value);
        }
        store.write(batch)?;
    }
    store.make_durable()?;
    Ok(rows.meta)
}

/// A row of the state: table, key and value.
pub type TableRow = (Table, Bytes, Bytes);

/// Reads the rows of a snapshot or exported state in order, with one frame in memory at a time. All methods do blocking
/// I/O.
pub struct StateRows<'a> {
    /// The frame reader, or `None` after the last frame or an error.
    frames: Option<FrameReader<'a>>,
    meta: SnapshotMeta,
    count: u64,
    /// The number of pages that are still wanted, unless all are.
    pages_left: Option<usize>,
}

impl<'a> StateRows<'a> {
    /// Opens `file` and reads its header.
    ///
    /// # Errors
    /// Fails if the file does not start with a valid snapshot header.
    pub fn over(file: &'a dyn File) -> Result<Self, SnapshotError> {
        let mut frames = FrameReader::over(file)?;
        let meta = frames.read_header()?;
        Ok(Self { frames: Some(frames), meta, count: 0, pages_left: None })
    }

    /// Like [`StateRows::over`], but decodes only these pages. The checksum still covers the whole file.
    ///
    /// # Errors
    /// Fails if the file is damaged or cannot be read.
    pub fn over_pages(file: &'a dyn File, pages: Range<usize>) -> Result<Self, SnapshotError> {
        let mut frames = FrameReader::over(file)?;
        let meta = frames.read_header()?;
        for _ in 0..pages.start {
            frames.next_record()?;
        }
        Ok(Self { frames: Some(frames), meta, count: 0, pages_left: Some(pages.len()) })
    }

    /// Returns the index of the last log entry that the state includes.
    pub fn applied(&self) -> LogIndex {
        LogIndex(self.meta.last_log_id.map_or(0, |id| id.index))
    }

    /// Returns the next rows, ordered by table and key, or `None` at the end. The checksum is only verified at the end,
    /// so do not rely on any row before then.
    ///
    /// # Errors
    /// Fails if the snapshot is damaged or cannot be read. No more rows are returned after an error.
    pub fn page(&mut self) -> Result<Option<Vec<TableRow>>, SnapshotError> {
        let Some(mut frames) = self.frames.take() else { return Ok(None) };
        match &mut self.pages_left {
            Some(0) => return frames.verify_rest().map(|()| None),
            Some(left) => *left -= 1,
            None => {}
        }
        match frames.next()? {
            Frame::Rows(rows) => {
                self.count += rows.len() as u64;
                self.frames = Some(frames);
                Ok(Some(rows.into_iter().map(|(table, key, value)| (Table(table), key, value)).collect()))
            }
            Frame::End { rows } if rows == self.count => frames.finish().map(|()| None),
            Frame::End { .. } => Err(SnapshotError::Damaged("rows are missing")),
            Frame::Head(_) => Err(SnapshotError::Damaged("it has two headers")),
        }
    }
}

/// Reads only the snapshot's header.
pub(crate) fn read_header(file: &dyn File) -> Result<SnapshotMeta, SnapshotError> {
    FrameReader::over(file)?.read_header()
}

/// Verifies the file's checksum without decoding its frames. Does blocking I/O.
pub(crate) fn verify(file: &dyn File) -> Result<(), SnapshotError> {
    FrameReader::over(file)?.verify_rest()
}

struct FrameReader<'a> {
    file: &'a dyn File,
    offset: u64,
    /// The offset of the trailing hash.
    end: u64,
    hash: blake3::Hasher,
}

impl<'a> FrameReader<'a> {
    fn over(file: &'a dyn File) -> Result<Self, SnapshotError> {
        let end = file.len().map_err(read_error)?.checked_sub(HASH_BYTES);
        let end = end.ok_or(SnapshotError::Damaged("it is too short"))?;
        Ok(Self { file, offset: 0, end, hash: blake3::Hasher::new() })
    }

    fn bytes(&mut self, len: u64, limit: u64) -> Result<Vec<u8>, SnapshotError> {
        let end = self.offset.checked_add(len).filter(|end| *end <= limit && len <= FRAME_LIMIT.0);
        let end = end.ok_or(SnapshotError::Damaged("a frame is longer than the file"))?;
        // At most `FRAME_LIMIT`, which a `usize` holds.
        let mut bytes = vec![0; usize::try_from(len).unwrap_or(0)];
        let mut filled = 0;
        while let Some(rest) = bytes.get_mut(filled..).filter(|rest| !rest.is_empty()) {
            match self.file.read_at(self.offset + filled as u64, rest).map_err(read_error)? {
                0 => return Err(SnapshotError::Damaged("it is truncated")),
                read => filled += read,
            }
        }
        self.offset = end;
        Ok(bytes)
    }

    fn next_record(&mut self) -> Result<Vec<u8>, SnapshotError> {
        let read_header = self.bytes(4, self.end)?;
        self.hash.update(&read_header);
        let len = read_header.try_into().map_or(0, u32::from_le_bytes);
        let record = self.bytes(len.into(), self.end)?;
        self.hash.update(&record);
        Ok(record)
    }

    fn next(&mut self) -> Result<Frame, SnapshotError> {
        let mut record = self.next_record()?;
        if let [COMPRESSED_FORMAT, compressed @ ..] = &record[..] {
            let len = zstd::zstd_safe::get_frame_content_size(compressed).ok().flatten().unwrap_or(0);
            let plain = zstd::bulk::decompress(compressed, len.min(FRAME_LIMIT.0) as usize);
            record = plain.map_err(|_| SnapshotError::Damaged("a frame cannot be decompressed"))?;
        }
        Ok(codec::decode_version(FORMAT, FRAME_LIMIT, &record)?)
    }

    fn read_header(&mut self) -> Result<SnapshotMeta, SnapshotError> {
        match self.next()? {
            Frame::Head(meta) => Ok(meta),
            _ => Err(SnapshotError::Damaged("it has no header")),
        }
    }

    fn verify_rest(mut self) -> Result<(), SnapshotError> {
        while self.offset < self.end {
            let bytes = self.bytes((self.end - self.offset).min(FRAME_BYTES as u64), self.end)?;
            self.hash.update(&bytes);
        }
        self.finish()
    }

    fn finish(mut self) -> Result<(), SnapshotError> {
        let ends_here = self.offset == self.end;
        let found = self.bytes(HASH_BYTES, u64::MAX)?;
        if !ends_here || found != self.hash.finalize().as_bytes() {
            return Err(SnapshotError::Damaged("its checksum does not match"));
        }
        Ok(())
    }
}

pub(crate) fn write_error(operation: &'static str, source: io::Error) -> SnapshotError {
    SnapshotError::Io { operation, path: PathBuf::from("the snapshot"), source }
}

fn read_error(source: io::Error) -> SnapshotError {
    SnapshotError::Io { operation: "read", path: PathBuf::from("the snapshot"), source }
}
