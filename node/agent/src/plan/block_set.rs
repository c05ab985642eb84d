use std::{iter::successors, ops::Range};

/// A set of block numbers, with one bit for each up to the highest.
#[derive(Clone, Default)]
pub struct BlockSet(Vec<u64>);

impl BlockSet {
    fn word(&self, at: u32) -> u64 {
        self.0.get(at as usize).copied().unwrap_or_default()
    }

    pub fn contains(&self, block: u32) -> bool {
        self.word(block / 64) >> (block % 64) & 1 == 1
    }

    /// Adds or removes a block, and returns whether that is a change.
    pub fn set(&mut self, block: u32, is_member: bool) -> bool {
        let (at, changes) = (block as usize / 64, self.contains(block) != is_member);
        if changes {
            self.0.resize(self.0.len().max(at + 1), 0);
            self.0[at] ^= 1 << (block % 64);
        }
        changes
    }

    /// Returns the members `within` a range that `other` lacks, in order.
    pub fn without(&self, other: &Self, within: Range<u32>) -> impl Iterator<Item = u32> {
        let members = |at: u32| {
            let rests = successors(Some(self.word(at) & !other.word(at)), |bits| Some(bits & bits.wrapping_sub(1)));
            rests.take_while(|bits| *bits != 0).map(move |bits| at * 64 + bits.trailing_zeros())
        };
        (within.start / 64..within.end.div_ceil(64)).flat_map(members).filter(move |block| within.contains(block))
    }
}
