//! Verifies a piece in *blocks*, so that bytes from an untrusted sender can be forwarded before the whole piece has
//! arrived.
//!
//! A block is a BLAKE3 subtree of its piece. Its *path* is the hashes of the subtrees beside it, from the top down. The
//! sender can supply those, so only the piece's hash must come from a trusted source.

use std::sync::Arc;

use blake3::{
    Hasher,
    hazmat::{HasherExt, Mode, merge_subtrees_non_root, merge_subtrees_root},
};
use bytes::Bytes;
use flotilla_base::{ByteLen, ByteRange};

use super::pieces::{self, BlobChunk, HASH_BYTES, Hash, PIECE_BYTES, PieceMismatch};

/// The size of a *unit*, the subtree whose hashes a node sends. Every block consists of whole units.
pub const UNIT_BYTES: u64 = 16 << 10;

/// One piece of a blob that is longer than a unit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Piece {
    pub number: usize,
    pub range: ByteRange,
    is_whole_blob: bool,
}

impl Piece {
    /// Returns the piece that contains `offset`, in a blob of `len` bytes.
    pub fn containing(offset: u64, len: ByteLen) -> Self {
        let range = ByteRange { start: offset - offset % PIECE_BYTES, end: pieces::end_of(offset, len.0) };
        Self { number: (offset / PIECE_BYTES) as usize, range, is_whole_blob: len.0 <= PIECE_BYTES }
    }

    /// Returns the size of the list of this piece's unit hashes.
    pub fn unit_hashes_len(&self) -> usize {
        self.range.len().div_ceil(UNIT_BYTES) as usize * HASH_BYTES
    }

    /// Returns the list of unit hashes for this piece's `content`.
    pub fn hash_units(&self, content: &[Bytes]) -> Bytes {
        let (mut list, mut offset) = (Vec::with_capacity(self.unit_hashes_len()), self.range.start);
        let mut hasher = unit_hasher(offset);
        for mut rest in content.iter().map(|chunk| &chunk[..]) {
            while !rest.is_empty() {
                let (part, after) = rest.split_at(rest.len().min((UNIT_BYTES - offset % UNIT_BYTES) as usize));
                hasher.update(part);
                (offset, rest) = (offset + part.len() as u64, after);
                if offset.is_multiple_of(UNIT_BYTES) || offset == self.range.end {
                    list.extend(hasher.finalize_non_root());
                    hasher = unit_hasher(offset.next_multiple_of(UNIT_BYTES));
                }
            }
        }
        list.into()
    }

    /// Returns this piece's hash.
    ///
    /// # Panics
    /// If `unit_hashes` is empty.
    pub fn hash(&self, unit_hashes: &[u8]) -> Hash {
        let (units, _) = unit_hashes.as_chunks::<HASH_BYTES>();
        if self.is_whole_blob { pieces::root(units) } else { pieces::subtree(units) }
    }

    /// Returns the subtrees beside `block`, from the top down.
    fn beside(&self, block: ByteRange) -> Vec<ByteRange> {
        let (mut own, mut beside) = (self.range, Vec::new());
        while own != block && own.len() > UNIT_BYTES {
            let middle = own.start + own.len().next_power_of_two() / 2;
            let mut halves = [ByteRange { end: middle, ..own }, ByteRange { start: middle, ..own }];
            halves.rotate_left(usize::from(block.start >= middle));
            own = halves[0];
            beside.push(halves[1]);
        }
        beside
    }

    /// Returns the path of `block`.
    ///
    /// # Panics
    /// If `unit_hashes` is shorter than [`Piece::unit_hashes_len`].
    pub fn path(&self, unit_hashes: &[u8], block: ByteRange) -> Vec<Hash> {
        let (units, _) = unit_hashes.as_chunks::<HASH_BYTES>();
        let unit = |offset: u64| (offset - self.range.start).div_ceil(UNIT_BYTES) as usize;
        self.beside(block).iter().map(|tree| pieces::subtree(&units[unit(tree.start)..unit(tree.end)])).collect()
    }

    /// Verifies the `bytes` of `block`, which must be a subtree of this piece and less than the whole blob.
    ///
    /// # Errors
    /// Fails unless the bytes and their `path` merge into the piece's `hash`.
    pub fn verify(
        &self,
        hash: Hash,
        block: ByteRange,
        bytes: Bytes,
        path: &[Hash],
    ) -> Result<BlobChunk, PieceMismatch> {
        let beside = self.beside(block);
        if bytes.len() as u64 != block.len() || path.len() != beside.len() {
            return Err(PieceMismatch);
        }
        let mut merged = unit_hasher(block.start).update(&bytes).finalize_non_root();
        for (depth, (tree, other)) in beside.iter().zip(path).enumerate().rev() {
            let (left, right) = if tree.start < block.start { (other, &merged) } else { (&merged, other) };
            merged = match depth == 0 && self.is_whole_blob {
                true => merge_subtrees_root(left, right, Mode::Hash).into(),
                false => merge_subtrees_non_root(left, right, Mode::Hash),
            };
        }
        (merged == hash)
            .then(|| BlobChunk { bytes, hashes: Some((self.number, Arc::new([hash]))) })
            .ok_or(PieceMismatch)
    }
}

fn unit_hasher(offset: u64) -> Hasher {
    let mut hasher = Hasher::new();
    hasher.set_input_offset(offset);
    hasher
}

#[cfg(test)]
mod tests {
    use super::{super::pieces::PieceHasher, *};

    #[test]
    fn blocks_match_their_piece_and_a_changed_byte_does_not() {
        let unit = UNIT_BYTES;
        for len in [2 * unit + 1, 3 * unit, PIECE_BYTES, PIECE_BYTES + 1, PIECE_BYTES + 5 * unit + 7, 2 * PIECE_BYTES] {
            let blob: Bytes = (0..len).map(|at| (at % 251) as u8).collect();
            for start in (0..len).step_by(PIECE_BYTES as usize) {
                let piece = Piece::containing(start, ByteLen(len));
                let content = blob.slice(start as usize..piece.range.end as usize);
                let hash = PieceHasher::hash_piece(start, len, &content).unwrap();
                let list = piece.hash_units(&[content.slice(..1), content.slice(1..)]);
                assert_eq!(piece.hash(&list), hash);
                for at in (start..piece.range.end).step_by(2 * unit as usize) {
                    let block = ByteRange { start: at, end: len.min(at + 2 * unit) };
                    let (bytes, path) = (blob.slice(at as usize..block.end as usize), piece.path(&list, block));
                    assert_eq!(piece.verify(hash, block, bytes.clone(), &path).unwrap().hash_at(at), Some(hash));

                    let mut wrong = bytes.to_vec();
                    wrong[0] ^= 1;
                    for wrong in [wrong.into(), bytes.slice(1..), blob.clone()] {
                        assert!(piece.verify(hash, block, wrong, &path).is_err(), "{len}");
                    }
                    assert!(piece.verify(hash, block, bytes, &[&path[..], &[hash]].concat()).is_err(), "{len}");
                }
            }
        }
    }
}
