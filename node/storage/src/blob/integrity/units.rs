//! Verifies a piece in *units* of 16 KiB, so that bytes from an untrusted sender can be forwarded before the whole
//! piece has arrived.
//!
//! Each unit is hashed as a BLAKE3 subtree, so the unit hashes merge into the piece's hash. The sender can therefore
//! supply them, and only the piece's hash must come from a trusted source.

use std::sync::Arc;

use blake3::{Hasher, hazmat::HasherExt};
use bytes::Bytes;
use flotilla_base::{ByteLen, ByteRange};

use super::pieces::{self, BlobChunk, HASH_BYTES, Hash, PIECE_BYTES, PieceMismatch};

/// The size of a unit. A smaller one would not fill BLAKE3's widest vector instructions, or a TLS record.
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

    /// Returns a verifier for this piece's units.
    ///
    /// # Errors
    /// Fails unless the list `unit_hashes` merges into the piece's `hash`.
    pub fn verifier(self, hash: Hash, unit_hashes: Bytes) -> Result<UnitVerifier, PieceMismatch> {
        let (units, _) = unit_hashes.as_chunks::<HASH_BYTES>();
        let merged = || if self.is_whole_blob { pieces::root(units) } else { pieces::subtree(units) };
        if units.is_empty() || unit_hashes.len() != self.unit_hashes_len() || merged() != hash {
            return Err(PieceMismatch);
        }
        Ok(UnitVerifier { piece: self, hash: Arc::new([hash]), unit_hashes })
    }
}

fn unit_hasher(offset: u64) -> Hasher {
    let mut hasher = Hasher::new();
    hasher.set_input_offset(offset);
    hasher
}

/// Verifies the units of one piece.
pub struct UnitVerifier {
    piece: Piece,
    hash: Arc<[Hash]>,
    unit_hashes: Bytes,
}

impl UnitVerifier {
    /// Verifies `bytes`, which must be whole units from the blob's `offset` on.
    ///
    /// # Errors
    /// Fails if a unit does not match its hash, or lies outside the piece.
    pub fn verify(&self, offset: u64, bytes: Bytes) -> Result<BlobChunk, PieceMismatch> {
        let within = offset.checked_sub(self.piece.range.start).filter(|within| within.is_multiple_of(UNIT_BYTES));
        let first = (within.ok_or(PieceMismatch)? / UNIT_BYTES) as usize;
        let (expected, _) = self.unit_hashes.as_chunks::<HASH_BYTES>();
        for (number, unit) in bytes.chunks(UNIT_BYTES as usize).enumerate() {
            let hash = unit_hasher(offset + number as u64 * UNIT_BYTES).update(unit).finalize_non_root();
            if expected.get(first + number) != Some(&hash) {
                return Err(PieceMismatch);
            }
        }
        Ok(BlobChunk { bytes, hashes: Some((self.piece.number, self.hash.clone())) })
    }
}

#[cfg(test)]
mod tests {
    use super::{super::pieces::PieceHasher, *};

    #[test]
    fn units_match_their_piece_and_a_changed_byte_does_not() {
        let unit = UNIT_BYTES;
        for len in [unit + 1, 3 * unit, PIECE_BYTES, PIECE_BYTES + 1, PIECE_BYTES + 5 * unit + 7, 2 * PIECE_BYTES] {
            let blob: Bytes = (0..len).map(|at| (at % 251) as u8).collect();
            for start in (0..len).step_by(PIECE_BYTES as usize) {
                let piece = Piece::containing(start, ByteLen(len));
                let content = blob.slice(start as usize..piece.range.end as usize);
                let hash = PieceHasher::hash_piece(start, len, &content).unwrap();
                let list = piece.hash_units(&[content.slice(..1), content.slice(1..)]);
                let verifier = piece.verifier(hash, list.clone()).unwrap();
                assert_eq!(verifier.verify(start, content.clone()).unwrap().hash_at(start), Some(hash));

                let mut wrong = content.to_vec();
                *wrong.last_mut().unwrap() ^= 1;
                let wrong = Bytes::from(wrong);
                assert!(piece.verifier(hash, piece.hash_units(std::slice::from_ref(&wrong))).is_err(), "{len}");
                assert!(verifier.verify(start, wrong).is_err(), "{len}");
                assert!(piece.verifier(hash, list.slice(HASH_BYTES..)).is_err(), "{len}");
            }
        }
    }
}
