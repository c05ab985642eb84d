//! A *pack* holds all rows of one range of keys as one value of sled, under the range's end. sled spends memory on each
//! of its keys, so it cannot have one for each row.
//!
//! A pack is a sequence of pairs, compressed with LZ4. The first pair is the range's start and the number of the flush
//! that wrote the pack. Each further pair is a row's full key and its cell (see `values`).
//!
//! Larger packs would need fewer pages, but sled exceeds its cache by about 8,000 pages, whatever their size. LZ4 is
//! chosen for its speed, because a pull unpacks several packs.

use std::io;

use bytes::{Buf, Bytes};
use lz4_flex::block::{compress_prepend_size, decompress_size_prepended};
use sled::IVec;

use super::damage;

/// The size of the rows in a full pack. A cold read loads up to 16 packs, and a change rewrites a whole one.
pub(super) const FULL_BYTES: usize = 1536;
/// The first byte of a length that needs four more.
const LONG: u8 = u8::MAX;

pub(super) type Pair = (Bytes, Bytes);

#[derive(Clone)]
pub(super) struct Pack {
    pub(super) start: Bytes,
    /// The first key after the range, or `None` for the last pack.
    pub(super) end: Option<Bytes>,
    pub(super) flush: u64,
    pub(super) rows: Pairs,
    pub(super) encoded: IVec,
}

impl Pack {
    pub(super) fn decode(end: Option<&[u8]>, encoded: IVec) -> io::Result<Self> {
        let malformed = || damage("a pack of rows is malformed");
        let mut rows = Pairs(decompress_size_prepended(&encoded).map_err(|_| malformed())?.into());
        let (start, mut flush) = rows.next().ok_or_else(malformed)?;
        let flush = flush.try_get_u64_le().map_err(|_| malformed())?;
        Ok(Self { start, end: end.map(Bytes::copy_from_slice), flush, rows, encoded })
    }

    pub(super) fn ends_after(&self, key: &[u8]) -> bool {
        self.end.as_deref().is_none_or(|end| key < end)
    }
}

/// Divides the sorted `rows` of a range evenly among as few packs as hold them. Returns each pack with its end.
pub(super) fn encode(start: &[u8], end: Option<&[u8]>, flush: u64, rows: &[Pair]) -> Vec<(Option<Vec<u8>>, IVec)> {
    let total = bytes_of(rows);
    let share = total / total.div_ceil(FULL_BYTES).max(1);
    let (mut packs, mut plain, mut filled) = (Vec::new(), Vec::with_capacity(2 * FULL_BYTES), 0);
    put_pair(&mut plain, start, &flush.to_le_bytes());
    for (at, (key, cell)) in rows.iter().enumerate() {
        put_pair(&mut plain, key, cell);
        filled += key.len() + cell.len();
        if let Some((next, _)) = rows.get(at + 1).filter(|_| filled > share) {
            // The shortest key between the two rows keeps sled's index small.
            let border = &next[..=key.iter().zip(next).take_while(|(a, b)| a == b).count()];
            packs.push((Some(border.to_vec()), compress_prepend_size(&plain).into()));
            plain.clear();
            filled = 0;
            put_pair(&mut plain, border, &flush.to_le_bytes());
        }
    }
    packs.push((end.map(Vec::from), compress_prepend_size(&plain).into()));
    packs
}

pub(super) fn bytes_of(rows: &[Pair]) -> usize {
    rows.iter().map(|(key, cell)| key.len() + cell.len()).sum()
}

pub(super) fn put_pair(out: &mut Vec<u8>, key: &[u8], value: &[u8]) {
    for part in [key, value] {
        match u8::try_from(part.len()) {
            Ok(len) if len < LONG => out.push(len),
            _ => out.extend([LONG].into_iter().chain((part.len() as u32).to_le_bytes())),
        }
        out.extend_from_slice(part);
    }
}

/// Reads the pairs that [`put_pair`] has written. A checksum must have vouched for the bytes.
#[derive(Clone)]
pub(super) struct Pairs(pub(super) Bytes);

impl Pairs {
    /// Skips the pairs whose keys are below `key`.
    pub(super) fn seek(&mut self, key: &[u8]) {
        let mut rest = &self.0[..];
        while let Some((_, _, after)) = split_pair(rest).filter(|(found, ..)| *found < key) {
            rest = after;
        }
        self.0.advance(self.0.len() - rest.len());
    }
}

impl Iterator for Pairs {
    type Item = Pair;

    fn next(&mut self) -> Option<Pair> {
        let (key, value, rest) = split_pair(&self.0)?;
        let pair = (self.0.slice_ref(key), self.0.slice_ref(value));
        self.0.advance(self.0.len() - rest.len());
        Some(pair)
    }
}

fn split_pair(bytes: &[u8]) -> Option<(&[u8], &[u8], &[u8])> {
    let (key, rest) = split_part(bytes)?;
    split_part(rest).map(|(value, rest)| (key, value, rest))
}

fn split_part(mut bytes: &[u8]) -> Option<(&[u8], &[u8])> {
    let len = match bytes.try_get_u8().ok()? {
        LONG => bytes.try_get_u32_le().ok()? as usize,
        len => len.into(),
    };
    bytes.split_at_checked(len)
}
