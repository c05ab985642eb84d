//! Divides a blob into *blocks*, the parts that agents verify and exchange.

use std::ops::Range;

use flotilla_base::{ByteLen, ByteRange};
use flotilla_storage::{PIECE_BYTES, Piece};
use serde::{Deserialize, Serialize};

/// Every agent holds a block up for at least its own time, so a blob needs many. Every block also costs messages.
const WANTED_BLOCKS: u64 = 512;
const MIN_BLOCK_BYTES: u64 = 32 << 10;
pub const MAX_BLOCK_BYTES: u64 = 256 << 10;
/// Number of stripes. A block belongs to the stripe that is its number's remainder.
pub const STRIPES: u32 = u64::BITS;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Blocks {
    pub len: ByteLen,
    pub block_bytes: u64,
}

impl Blocks {
    pub fn of(len: ByteLen) -> Self {
        Self { len, block_bytes: (len.0 / WANTED_BLOCKS).clamp(MIN_BLOCK_BYTES, MAX_BLOCK_BYTES).next_power_of_two() }
    }

    pub fn count(&self) -> u32 {
        self.len.0.div_ceil(self.block_bytes) as u32
    }

    pub fn per_piece(&self) -> u32 {
        (PIECE_BYTES / self.block_bytes) as u32
    }

    pub fn range(&self, block: u32) -> ByteRange {
        let start = u64::from(block) * self.block_bytes;
        ByteRange { start, end: self.len.0.min(start + self.block_bytes) }
    }

    pub fn piece(&self, block: u32) -> Piece {
        Piece::containing(self.range(block).start, self.len)
    }

    pub fn covering(&self, range: ByteRange) -> Range<u32> {
        (range.start / self.block_bytes) as u32..range.end.div_ceil(self.block_bytes) as u32
    }
}

/// The blocks that an agent wants from a node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Selection {
    pub span: Range<u32>,
    /// The wanted stripes as bits, for each run of [`STRIPES`] blocks from the one in which the span starts. The last
    /// entry also holds for all later runs.
    pub stripes: Vec<u64>,
}

impl Selection {
    pub fn contains(&self, block: u32) -> bool {
        let run = || self.stripes.get((block / STRIPES - self.span.start / STRIPES) as usize).or(self.stripes.last());
        self.span.contains(&block) && run().is_some_and(|bits| bits >> (block % STRIPES) & 1 == 1)
    }

    pub fn into_blocks(self) -> impl Iterator<Item = u32> {
        self.span.clone().filter(move |block| self.contains(*block))
    }
}
