//! Hashes a blob in 1 MiB *pieces*, and encodes the file that lists the hashes. That file is called the *journal* while
//! the blob is partial, and the *outboard* once it is complete.
//!
//! Each piece is hashed as a BLAKE3 subtree, so the piece hashes merge into the BLAKE3 hash of the entire blob, its
//! *root*.
//!
//! File format: `FLOTPCS`, a version byte, the blob's length, the root (zero until the blob is complete), then the
//! piece hashes.

use std::sync::Arc;

use blake3::{
    Hasher,
    hazmat::{HasherExt, Mode, merge_subtrees_non_root, merge_subtrees_root},
};
use bytes::Bytes;
use flotilla_base::ByteLen;

/// Blobs are hashed and verified in pieces of this size. A piece is small enough to hold in memory, yet large enough
/// that the hashes add only 1/32768 to a blob's size.
pub const PIECE_BYTES: u64 = 1 << 20;

pub(in crate::blob) type Hash = [u8; 32];

const MAGIC: [u8; 8] = *b"FLOTPCS\x01";
pub(in crate::blob) const HEADER_BYTES: usize = 48;
pub(in crate::blob) const HASH_BYTES: usize = 32;
const NO_ROOT: Hash = [0; 32];

pub(in crate::blob) fn count(len: u64) -> u64 {
    len.div_ceil(PIECE_BYTES)
}

/// Returns the end of the piece that contains `offset`, in a blob of `len` bytes.
pub(in crate::blob) fn end_of(offset: u64, len: u64) -> u64 {
    len.min((offset / PIECE_BYTES + 1).saturating_mul(PIECE_BYTES))
}

pub(in crate::blob) fn header(len: u64, root: Option<&Hash>) -> [u8; HEADER_BYTES] {
    let mut header = [0; HEADER_BYTES];
    header[..8].copy_from_slice(&MAGIC);
    header[8..16].copy_from_slice(&len.to_le_bytes());
    header[16..].copy_from_slice(root.unwrap_or(&NO_ROOT));
    header
}

/// Hashes consecutive pieces incrementally.
pub(in crate::blob) struct PieceHasher {
    hasher: Hasher,
    offset: u64,
    len: u64,
}

impl PieceHasher {
    /// Creates a hasher for a blob of `len` bytes, starting with the piece that begins at `offset`.
    pub(in crate::blob) fn new(offset: u64, len: u64) -> Self {
        let mut hasher = Hasher::new();
        // Set the offset only if there are bytes left to hash. BLAKE3 requires an aligned offset, and the end of the
        // blob may not be aligned.
        if offset < len {
            hasher.set_input_offset(offset);
        }
        Self { hasher, offset, len }
    }

    /// Hashes `bytes`, which must not cross a piece boundary. Returns the piece's hash if they complete it.
    pub(in crate::blob) fn update(&mut self, bytes: &[u8]) -> Option<Hash> {
        let end = end_of(self.offset, self.len);
        self.hasher.update(bytes);
        self.offset += bytes.len() as u64;
        if self.offset < end {
            return None;
        }
        let hash =
            if self.len <= PIECE_BYTES { *self.hasher.finalize().as_bytes() } else { self.hasher.finalize_non_root() };
        *self = Self::new(self.offset, self.len);
        Some(hash)
    }

    /// Returns the offset of the first byte that has not been hashed.
    pub(in crate::blob) fn offset(&self) -> u64 {
        self.offset
    }

    /// Hashes the entire piece at `offset` of a blob of `len` bytes.
    pub(in crate::blob) fn hash_piece(offset: u64, len: u64, piece: &[u8]) -> Option<Hash> {
        Self::new(offset, len).update(piece)
    }
}

/// Merges piece hashes into the BLAKE3 hash of the entire blob.
pub(in crate::blob) fn root(hashes: &[Hash]) -> Hash {
    match hashes {
        [] => *blake3::hash(b"").as_bytes(),
        [one] => *one,
        _ => {
            let (left, right) = split(hashes);
            *merge_subtrees_root(&subtree(left), &subtree(right), Mode::Hash).as_bytes()
        }
    }
}

/// Merges the hashes of adjacent subtrees of one size into the hash of their parent. `hashes` must not be empty.
pub(super) fn subtree(hashes: &[Hash]) -> Hash {
    match hashes {
        [one] => *one,
        _ => {
            let (left, right) = split(hashes);
            merge_subtrees_non_root(&subtree(left), &subtree(right), Mode::Hash)
        }
    }
}

/// Splits as BLAKE3 does. The size of the left part is the largest power of two below the total: 6 pieces become 4
/// and 2, and 8 become 4 and 4.
fn split(hashes: &[Hash]) -> (&[Hash], &[Hash]) {
    hashes.split_at(hashes.len().next_power_of_two() / 2)
}

/// Parses the file of piece hashes of a partial blob (its journal), and returns the hashes written so far. Returns
/// `None` if `content` is not such a file for a blob of `len` bytes.
pub(in crate::blob) fn parse_journal(content: &[u8], len: u64) -> Option<Vec<Hash>> {
    let (head, rest) = content.split_at_checked(HEADER_BYTES)?;
    if head[..16] != header(len, None)[..16] {
        return None;
    }
    let (hashes, _) = rest.as_chunks::<HASH_BYTES>();
    Some(hashes.iter().copied().take(usize::try_from(count(len)).ok()?).collect())
}

/// Parses the file of piece hashes of a complete blob (its outboard). Returns `None` if the file is damaged.
pub(in crate::blob) fn parse_outboard(content: &[u8], len: u64) -> Option<Vec<Hash>> {
    let hashes = parse_journal(content, len)?;
    let has_all_hashes = hashes.len() as u64 == count(len);
    (has_all_hashes && content[..HEADER_BYTES] == header(len, Some(&root(&hashes)))).then_some(hashes)
}

/// Encodes the *outboard* of a complete blob: the file that holds the hash of each piece.
pub(in crate::blob) fn outboard(len: u64, hashes: &[Hash]) -> Vec<u8> {
    [header(len, Some(&root(hashes))).as_slice(), hashes.as_flattened()].concat()
}

/// Returns whether `piece` matches the entry of `hashes` for `offset`, in a blob of `len` bytes.
pub(in crate::blob) fn matches(hashes: &[Hash], offset: u64, len: u64, piece: &[u8]) -> bool {
    let expected = usize::try_from(offset / PIECE_BYTES).ok().and_then(|number| hashes.get(number));
    expected.is_some() && PieceHasher::hash_piece(offset, len, piece).as_ref() == expected
}

/// Bytes to be written to a blob. If they were already verified, they carry the piece hashes, so that the writer need
/// not hash them again.
#[derive(Clone, Debug)]
pub struct BlobChunk {
    pub(super) bytes: Bytes,
    /// The number of a piece, and the hashes from that piece on. Set only if `bytes` has matched one of them.
    pub(super) hashes: Option<(usize, Arc<[Hash]>)>,
}

impl BlobChunk {
    pub fn bytes(&self) -> &Bytes {
        &self.bytes
    }

    /// Splits off and returns the first `len` bytes.
    pub(in crate::blob) fn split_to(&mut self, len: usize) -> Self {
        Self { bytes: self.bytes.split_to(len), hashes: self.hashes.clone() }
    }

    /// Returns the verified hash of the piece that contains blob offset `offset`, or `None` if the caller has to
    /// compute it.
    pub(in crate::blob) fn hash_at(&self, offset: u64) -> Option<Hash> {
        let (first, hashes) = self.hashes.as_ref()?;
        hashes.get(usize::try_from(offset / PIECE_BYTES).ok()?.checked_sub(*first)?).copied()
    }
}

impl From<Bytes> for BlobChunk {
    fn from(bytes: Bytes) -> Self {
        Self { bytes, hashes: None }
    }
}

impl From<BlobChunk> for Bytes {
    fn from(part: BlobChunk) -> Self {
        part.bytes
    }
}

/// Verifies a blob that another node is sending, using the hash of each 1 MiB piece. The bytes of a piece are held back
/// until the whole piece has arrived and matched its hash.
///
/// If the stream starts in the middle of a piece, that first piece cannot be verified here. Only the final check of the
/// blob's digest covers it.
pub struct PieceVerifier {
    pub(in crate::blob) hashes: Arc<[Hash]>,
    hasher: Option<PieceHasher>,
    offset: u64,
    len: u64,
    unverified: Vec<Bytes>,
}

/// The error for a piece that does not match its hash.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("a piece does not match its hash")]
pub struct PieceMismatch;

impl PieceVerifier {
    /// Creates a verifier for a blob of `len` bytes, whose stream starts at offset `from`. Returns `None` unless
    /// `hashes` has exactly one hash for each piece of the blob.
    pub fn new(len: ByteLen, from: u64, hashes: Vec<Hash>) -> Option<Self> {
        let len = len.0;
        (hashes.len() as u64 == count(len)).then(|| {
            let hasher = from.is_multiple_of(PIECE_BYTES).then(|| PieceHasher::new(from, len));
            Self { hashes: hashes.into(), hasher, offset: from, len, unverified: Vec::new() }
        })
    }

    /// Like [`PieceVerifier::new`], but starts at the beginning of the piece that contains offset `at`, so that every
    /// byte is verified.
    pub fn from_piece_containing(len: ByteLen, at: u64, hashes: Vec<Hash>) -> Option<Self> {
        Self::new(len, at - at % PIECE_BYTES, hashes)
    }

    /// Returns the blob offset of the next expected byte.
    pub fn offset(&self) -> u64 {
        self.offset
    }

    /// Returns the BLAKE3 hash of the entire blob, computed from the piece hashes.
    pub fn root(&self) -> Hash {
        root(&self.hashes)
    }

    /// Consumes the next bytes of the stream, and appends the chunks of each verified piece to `out`.
    ///
    /// # Errors
    /// [`PieceMismatch`] if a piece does not match its hash, or the bytes extend past the end of the blob.
    pub fn feed(&mut self, mut bytes: Bytes, out: &mut impl Extend<BlobChunk>) -> Result<(), PieceMismatch> {
        while !bytes.is_empty() {
            let room = end_of(self.offset, self.len).saturating_sub(self.offset);
            if room == 0 {
                return Err(PieceMismatch);
            }
            let part = bytes.split_to(bytes.len().min(usize::try_from(room).unwrap_or(usize::MAX)));
            let at = usize::try_from(self.offset / PIECE_BYTES).map_err(|_| PieceMismatch)?;
            self.offset += part.len() as u64;
            let Some(hasher) = &mut self.hasher else {
                if part.len() as u64 == room {
                    self.hasher = Some(PieceHasher::new(self.offset, self.len));
                }
                out.extend([BlobChunk::from(part)]);
                continue;
            };
            let hash = hasher.update(&part);
            self.unverified.push(part);
            if let Some(hash) = hash {
                if self.hashes.get(at) != Some(&hash) {
                    return Err(PieceMismatch);
                }
                let hashes = Some((0, self.hashes.clone()));
                out.extend(self.unverified.drain(..).map(|bytes| BlobChunk { bytes, hashes: hashes.clone() }));
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn piece_hashes_merge_to_the_blake3_hash_of_the_blob() {
        const P: usize = PIECE_BYTES as usize;
        for len in [0, 1, P - 1, P, P + 1, 2 * P, 3 * P - 7, 4 * P, 5 * P + 1023, 7 * P] {
            let bytes: Vec<u8> = (0..len).map(|n| (n / 31) as u8).collect();
            let mut hasher = PieceHasher::new(0, len as u64);
            let mut hashes = Vec::new();
            for piece in bytes.chunks(P) {
                for part in piece.chunks(100_000) {
                    hashes.extend(hasher.update(part));
                }
            }
            assert_eq!(hashes.len() as u64, count(len as u64), "{len}");
            assert_eq!(root(&hashes), *blake3::hash(&bytes).as_bytes(), "{len}");
            let outboard = outboard(len as u64, &hashes);
            assert_eq!(parse_outboard(&outboard, len as u64), Some(hashes.clone()));
            for damage in (0..outboard.len()).step_by(7) {
                let mut damaged = outboard.clone();
                damaged[damage] ^= 1;
                assert_eq!(parse_outboard(&damaged, len as u64), None, "byte {damage}");
            }
            let journal = [header(len as u64, None).as_slice(), hashes.as_flattened()].concat();
            assert_eq!(parse_outboard(&journal, len as u64), None, "an unsealed journal is no outboard");
        }
    }

    #[test]
    fn only_complete_and_correct_pieces_pass_verification() {
        const P: usize = PIECE_BYTES as usize;
        let len = 2 * P + 100;
        let bytes: Bytes = (0..len).map(|n| (n / 31) as u8).collect::<Vec<u8>>().into();
        let hashes: Vec<Hash> = bytes
            .chunks(P)
            .enumerate()
            .filter_map(|(n, piece)| PieceHasher::hash_piece((n * P) as u64, len as u64, piece))
            .collect();
        let check = |from| PieceVerifier::new(ByteLen(len as u64), from, hashes.clone()).unwrap();
        let all = |out: &[BlobChunk]| out.iter().map(|part| part.bytes().clone()).collect::<Vec<_>>().concat();
        for from in [0, 5, P, P + 1, len] {
            let (mut check, mut out) = (check(from as u64), Vec::new());
            for part in bytes.slice(from..).chunks(300_000) {
                check.feed(Bytes::copy_from_slice(part), &mut out).unwrap();
            }
            assert_eq!(all(&out), bytes[from..], "{from}");
            assert_eq!(check.feed(Bytes::from("x"), &mut out), Err(PieceMismatch));
        }
        let mut wrong = bytes.to_vec();
        wrong[P + 7] ^= 1;
        let (mut check, mut out) = (check(0), Vec::new());
        assert_eq!(check.feed(wrong.into(), &mut out), Err(PieceMismatch));
        assert_eq!(all(&out), bytes[..P]);
        assert!(PieceVerifier::new(ByteLen(len as u64), 0, hashes[1..].to_vec()).is_none());
    }
}
