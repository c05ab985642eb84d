//! CRC-32 checksums of the blocks of an open blob. They let every read be verified at a fraction of the cost of BLAKE3.
//!
//! The checksums are kept only in memory, so they do not affect the file format. They are computed while the blob is
//! written, or from a piece that has just matched its BLAKE3 hash.

use crc32fast::Hasher;

use super::pieces::PIECE_BYTES;
use crate::blob::read::buffers::SMALL_BYTES;

/// Number of bytes that one checksum covers.
///
/// It equals the smallest amount that a reader reads at once. A block can only be verified as a whole, so with larger
/// blocks, small reads would load the same block from disk several times.
const BLOCK_BYTES: u64 = SMALL_BYTES;

/// The known CRC-32 checksums of one blob's blocks, grouped by the 1 MiB piece that contains them.
#[derive(Clone, Default)]
pub(in crate::blob) struct BlockSums(Vec<PieceSums>);

#[derive(Clone, Default)]
pub(in crate::blob) struct PieceSums {
    /// One checksum per block. The last one may cover only part of its block.
    sums: Vec<u32>,
    /// Number of bytes that `sums` covers, from the start of the piece.
    len: u64,
    /// When the piece was last fully verified, in seconds since the store was opened. Full verification uses the
    /// piece's BLAKE3 hash or the blob's digest. The value is 0 while the blob is being written.
    hashed_s: u32,
}

/// The checksums with which to verify one read. Each checksum covers a whole block, so `start..end` is the requested
/// range widened to block boundaries.
pub(in crate::blob) struct ExpectedBlocks {
    pub(in crate::blob) start: u64,
    pub(in crate::blob) end: u64,
    sums: Vec<u32>,
}

impl PieceSums {
    /// Computes the block checksums of `piece`. The caller must have verified the piece against its BLAKE3 hash, and
    /// passes the time of that check as `now_s`.
    pub(in crate::blob) fn of(piece: &[u8], now_s: u32) -> Self {
        let mut sums = Self { hashed_s: now_s, ..Self::default() };
        sums.append(piece);
        sums
    }

    fn append(&mut self, mut bytes: &[u8]) {
        while !bytes.is_empty() {
            let filled = self.len % BLOCK_BYTES;
            let (block, rest) = bytes.split_at(bytes.len().min((BLOCK_BYTES - filled) as usize));
            let so_far = if filled > 0 { self.sums.pop() } else { None };
            let mut hasher = Hasher::new_with_initial(so_far.unwrap_or(0));
            hasher.update(block);
            self.sums.push(hasher.finalize());
            self.len += block.len() as u64;
            bytes = rest;
        }
    }
}

impl BlockSums {
    /// Adds the checksums of `bytes`, which were written at `offset`. `offset` must be where the previous call ended.
    pub(in crate::blob) fn append(&mut self, mut offset: u64, mut bytes: &[u8]) {
        while !bytes.is_empty() {
            let (part, rest) = bytes.split_at(bytes.len().min((PIECE_BYTES - offset % PIECE_BYTES) as usize));
            self.piece_mut(offset).append(part);
            offset += part.len() as u64;
            bytes = rest;
        }
    }

    pub(in crate::blob) fn set(&mut self, offset: u64, sums: PieceSums) {
        *self.piece_mut(offset) = sums;
    }

    /// Records that the blob matched its digest at `now_s`, so that all of its pieces count as verified at that time.
    pub(in crate::blob) fn mark_hashed(&mut self, now_s: u32) {
        self.0.iter_mut().for_each(|piece| piece.hashed_s = now_s);
    }

    /// Returns the checksums of the blocks that cover `from..upto`, which must lie within one piece. Returns `None` if
    /// they are unknown, or if the piece was last hashed before `hashed_since_s`.
    pub(in crate::blob) fn expected(&self, from: u64, upto: u64, hashed_since_s: u32) -> Option<ExpectedBlocks> {
        let piece = self.0.get((from / PIECE_BYTES) as usize).filter(|piece| piece.hashed_s >= hashed_since_s)?;
        let base = from - from % PIECE_BYTES;
        let (first, after) = ((from - base) / BLOCK_BYTES, (upto - base).div_ceil(BLOCK_BYTES));
        let sums = piece.sums.get(first as usize..after as usize)?.to_vec();
        let end = base + piece.len.min(after * BLOCK_BYTES);
        (end >= upto).then_some(ExpectedBlocks { start: base + first * BLOCK_BYTES, end, sums })
    }

    fn piece_mut(&mut self, offset: u64) -> &mut PieceSums {
        let number = (offset / PIECE_BYTES) as usize;
        if self.0.len() <= number {
            self.0.resize_with(number + 1, PieceSums::default);
        }
        &mut self.0[number]
    }
}

impl ExpectedBlocks {
    pub(in crate::blob) fn len(&self) -> usize {
        (self.end - self.start) as usize
    }

    pub(in crate::blob) fn matches(&self, bytes: &[u8]) -> bool {
        bytes.chunks(BLOCK_BYTES as usize).map(crc32fast::hash).eq(self.sums.iter().copied())
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(32))]

        #[test]
        fn a_changed_byte_in_a_read_is_detected_for_any_write_size(
            len in 1usize..2_200_000, write in 1_000usize..1_500_000, at: prop::sample::Index, span in 1u64..300_000,
        ) {
            let mut bytes = vec![0; len];
            blake3::Hasher::new().finalize_xof().fill(&mut bytes);
            let mut sums = BlockSums::default();
            for (number, part) in bytes.chunks(write).enumerate() {
                sums.append((number * write) as u64, part);
            }
            let from = at.index(len) as u64;
            let upto = (from + span).min(crate::blob::integrity::pieces::end_of(from, len as u64));
            let expected = sums.expected(from, upto, 0).unwrap();
            let blocks = expected.start as usize..expected.end as usize;
            prop_assert!(expected.start <= from && expected.matches(&bytes[blocks.clone()]));
            bytes[upto as usize - 1] ^= 1;
            prop_assert!(!expected.matches(&bytes[blocks]));
            prop_assert!(sums.expected(len as u64, len as u64 + 1, 0).is_none());
        }
    }
}
