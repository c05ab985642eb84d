//! Keeps large values, such as manifests, compressed in a file that only grows. sled would copy them whenever a
//! neighbouring row changes.
//!
//! A row's *cell* is a tag byte, and then either the value itself or its offset and length in the file. There the value
//! is a zstd frame and the CRC-32 of that frame and the row's key.
//!
//! zstd is chosen because it halves a hexadecimal digest.

use std::{fs::File, io, os::unix::fs::FileExt, path::Path};

use bytes::{Buf, Bytes};
use parking_lot::Mutex;
use zstd::bulk::{Compressor, Decompressor};

use super::{buffer::Change, damage, database::open_file};

pub(super) const FILE: &str = "values";
const MAX_INLINE_BYTES: usize = 384;
const INLINE: u8 = 0;
const IN_FILE: u8 = 1;
/// The number of idle decompressors that are kept. Creating one takes longer than using it.
const MAX_IDLE: usize = 8;

/// A row's full key, and its new cell or `None` if the row is removed.
pub(super) type CellChange<'a> = (&'a [u8], Option<Bytes>);

pub(super) struct Values {
    file: File,
    idle: Mutex<Vec<Decompressor<'static>>>,
}

impl Values {
    pub(super) fn open(dir: &Path) -> io::Result<Self> {
        Ok(Self { file: open_file(&dir.join(FILE))?, idle: Mutex::default() })
    }

    pub(super) fn file_bytes(&self) -> io::Result<u64> {
        Ok(self.file.metadata()?.len())
    }

    /// Turns values into cells. The large values are on disk afterwards. Only one caller may run this at a time.
    pub(super) fn store<'a>(&self, changes: &mut dyn Iterator<Item = Change<'a>>) -> io::Result<Vec<CellChange<'a>>> {
        let (start, mut compressor, mut added) = (self.file_bytes()?, Compressor::new(1)?, Vec::new());
        let mut cell_of = |key: &[u8], value: &[u8]| -> io::Result<Bytes> {
            if value.len() <= MAX_INLINE_BYTES {
                return Ok([&[INLINE], value].concat().into());
            }
            let (offset, frame) = (start + added.len() as u64, compressor.compress(value)?);
            added.extend_from_slice(&frame);
            added.extend(checksum(key, &frame));
            let len = u32::try_from(frame.len() + 4).map_err(io::Error::other)?;
            Ok([[IN_FILE].as_slice(), &offset.to_le_bytes(), &len.to_le_bytes()].concat().into())
        };
        let cells = changes.map(|(key, value)| Ok((key, value.map(|value| cell_of(key, value)).transpose()?)));
        let cells = cells.collect::<io::Result<_>>()?;
        if !added.is_empty() {
            self.file.write_all_at(&added, start)?;
            self.file.sync_data()?;
        }
        Ok(cells)
    }

    /// Returns the value of a row's cell. It shares no memory with the cell, so that it keeps no pack alive.
    pub(super) fn load(&self, key: &[u8], cell: &[u8]) -> io::Result<Bytes> {
        if let [INLINE, value @ ..] = cell {
            return Ok(Bytes::copy_from_slice(value));
        }
        let damaged = || damage("a large value is damaged");
        let (offset, len) = place(cell).ok_or_else(damaged)?;
        let mut stored = vec![0; len as usize];
        let read = self.file.read_exact_at(&mut stored, offset);
        read.map_err(|error| if error.kind() == io::ErrorKind::UnexpectedEof { damaged() } else { error })?;
        let checked = stored.split_last_chunk().filter(|(frame, sum)| **sum == checksum(key, frame));
        let (frame, _) = checked.ok_or_else(damaged)?;
        let len = zstd::zstd_safe::get_frame_content_size(frame).ok().flatten().ok_or_else(damaged)?;

        let idle = self.idle.lock().pop();
        let mut decompressor = idle.unwrap_or_default();
        let value = decompressor.decompress(frame, len as usize)?;
        let mut idle = self.idle.lock();
        if idle.len() < MAX_IDLE {
            idle.push(decompressor);
        }
        Ok(value.into())
    }
}

/// Returns how many bytes of the file a cell refers to.
pub(super) fn bytes_in_file(cell: &[u8]) -> u64 {
    place(cell).map_or(0, |(_, len)| len.into())
}

fn place(cell: &[u8]) -> Option<(u64, u32)> {
    let mut place = cell.strip_prefix(&[IN_FILE])?;
    Some((place.try_get_u64_le().ok()?, place.try_get_u32_le().ok()?))
}

fn checksum(key: &[u8], frame: &[u8]) -> [u8; 4] {
    let mut sum = crc32fast::Hasher::new();
    sum.update(frame);
    sum.update(key);
    sum.finalize().to_le_bytes()
}
