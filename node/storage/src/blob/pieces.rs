//! Pieces of a blob and the file that lists their hashes: the journal of a partial, the outboard of a sealed blob.
//!
//! A piece is hashed as the BLAKE3 subtree that it is, so that the list merges to the BLAKE3 hash of the whole blob,
//! its root. The file: `FLOTPCS`, format byte, length of the blob, root (zero until it is sealed), then the hashes.

use std::sync::Arc;

use blake3::{
    Hasher,
    hazmat::{HasherExt, Mode, merge_subtrees_non_root, merge_subtrees_root},
};
use bytes::Bytes;
use flotilla_base::ByteLen;

/// What is verified at once. Large enough that the hashes are 1/32768 of the blob, small enough to hold in memory.
pub(super) const PIECE_BYTES: u64 = 1 << 20;

pub(super) type Hash = [u8; 32];

const MAGIC: [u8; 8] = *b"FLOTPCS\x01";
pub(super) const HEADER_BYTES: usize = 48;
pub(super) const HASH_BYTES: usize = 32;
const UNSEALED: Hash = [0; 32];

pub(super) fn count(len: u64) -> u64 {
    len.div_ceil(PIECE_BYTES)
}

/// Where the piece after the one at `offset` begins, or the blob ends.
pub(super) fn end_of(offset: u64, len: u64) -> u64 {
    len.min((offset / PIECE_BYTES + 1).saturating_mul(PIECE_BYTES))
}

pub(super) fn header(len: u64, root: Option<&Hash>) -> [u8; HEADER_BYTES] {
    let mut header = [0; HEADER_BYTES];
    header[..8].copy_from_slice(&MAGIC);
    header[8..16].copy_from_slice(&len.to_le_bytes());
    header[16..].copy_from_slice(root.unwrap_or(&UNSEALED));
    header
}

/// Hashes one piece after the other as their bytes come.
pub(super) struct PieceHasher {
    hasher: Hasher,
    offset: u64,
    len: u64,
}

impl PieceHasher {
    /// For a blob of `len` bytes, from the piece that begins at `offset` on.
    pub(super) fn new(offset: u64, len: u64) -> Self {
        let mut hasher = Hasher::new();
        // At the end of the blob, which need not be a place where BLAKE3 can begin, nothing will come.
        if offset < len {
            hasher.set_input_offset(offset);
        }
        Self { hasher, offset, len }
    }

    /// Takes bytes of one piece only; returns its hash when they end it.
    pub(super) fn update(&mut self, bytes: &[u8]) -> Option<Hash> {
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

    /// First byte that it has not taken.
    pub(super) fn offset(&self) -> u64 {
        self.offset
    }

    /// The piece at `offset` of a blob of `len` bytes at once.
    pub(super) fn whole(offset: u64, len: u64, piece: &[u8]) -> Option<Hash> {
        Self::new(offset, len).update(piece)
    }
}

/// The BLAKE3 hash of the blob whose pieces have `hashes`.
pub(super) fn root(hashes: &[Hash]) -> Hash {
    fn subtree(hashes: &[Hash]) -> Hash {
        match hashes {
            [one] => *one,
            _ => {
                let (left, right) = split(hashes);
                merge_subtrees_non_root(&subtree(left), &subtree(right), Mode::Hash)
            }
        }
    }
    // The left subtree is the largest power of two that leaves something to the right.
    fn split(hashes: &[Hash]) -> (&[Hash], &[Hash]) {
        hashes.split_at(hashes.len().next_power_of_two() / 2)
    }
    match hashes {
        [] => *blake3::hash(b"").as_bytes(),
        [one] => *one,
        _ => {
            let (left, right) = split(hashes);
            *merge_subtrees_root(&subtree(left), &subtree(right), Mode::Hash).as_bytes()
        }
    }
}

/// The hashes in a journal of a blob of `len` bytes: as many as are there; `None` when it is no such journal.
pub(super) fn parse_journal(content: &[u8], len: u64) -> Option<Vec<Hash>> {
    let (head, rest) = content.split_at_checked(HEADER_BYTES)?;
    if head[..16] != header(len, None)[..16] {
        return None;
    }
    let (hashes, _) = rest.as_chunks::<HASH_BYTES>();
    Some(hashes.iter().copied().take(usize::try_from(count(len)).ok()?).collect())
}

/// The hashes of a sealed blob; `None` when the outboard is damaged.
pub(super) fn parse_outboard(content: &[u8], len: u64) -> Option<Vec<Hash>> {
    let hashes = parse_journal(content, len)?;
    let whole = hashes.len() as u64 == count(len);
    (whole && content[..HEADER_BYTES] == header(len, Some(&root(&hashes)))).then_some(hashes)
}

/// Returns the content of the outboard of a sealed blob.
pub(super) fn outboard(len: u64, hashes: &[Hash]) -> Vec<u8> {
    [header(len, Some(&root(hashes))).as_slice(), hashes.as_flattened()].concat()
}

/// Returns whether `piece` is the one at `offset` of a blob of `len` bytes whose pieces have `hashes`.
pub(super) fn matches(hashes: &[Hash], offset: u64, len: u64, piece: &[u8]) -> bool {
    let expected = usize::try_from(offset / PIECE_BYTES).ok().and_then(|number| hashes.get(number));
    expected.is_some() && PieceHasher::whole(offset, len, piece).as_ref() == expected
}

/// Bytes on their way into a blob, and whether they were held against the hashes of its pieces: then nobody hashes them
/// again for the pieces' sake.
#[derive(Clone, Debug)]
pub struct Part {
    bytes: Bytes,
    /// Of all pieces, when these bytes are of one that was found right as a whole.
    hashes: Option<Arc<[Hash]>>,
}

impl Part {
    pub fn bytes(&self) -> &Bytes {
        &self.bytes
    }

    /// Takes the first `len` bytes off.
    pub(super) fn split_to(&mut self, len: usize) -> Self {
        Self { bytes: self.bytes.split_to(len), hashes: self.hashes.clone() }
    }

    /// Of the piece that the byte at `offset` of the blob belongs to; `None` when it has to be made.
    pub(super) fn hash_at(&self, offset: u64) -> Option<Hash> {
        self.hashes.as_ref()?.get(usize::try_from(offset / PIECE_BYTES).ok()?).copied()
    }
}

impl From<Bytes> for Part {
    fn from(bytes: Bytes) -> Self {
        Self { bytes, hashes: None }
    }
}

impl From<Part> for Bytes {
    fn from(part: Part) -> Self {
        part.bytes
    }
}

/// Holds bytes that come from elsewhere against the hashes of a blob's pieces. Nothing of a piece is let through before
/// all of it was found right; a first piece that is not whole passes unseen, for whoever checks the digest.
pub struct PieceCheck {
    hashes: Arc<[Hash]>,
    hasher: Option<PieceHasher>,
    offset: u64,
    len: u64,
    held: Vec<Bytes>,
}

/// A piece that is not what its hash says.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("a piece does not match its hash")]
pub struct WrongPiece;

impl PieceCheck {
    /// For what comes from byte `from` on of a blob of `len` bytes; `None` when the hashes cannot be its.
    pub fn new(len: ByteLen, from: u64, hashes: Vec<Hash>) -> Option<Self> {
        let len = len.0;
        (hashes.len() as u64 == count(len)).then(|| {
            let hasher = from.is_multiple_of(PIECE_BYTES).then(|| PieceHasher::new(from, len));
            Self { hashes: hashes.into(), hasher, offset: from, len, held: Vec::new() }
        })
    }

    /// As [`PieceCheck::new`], but from the start of the piece that holds the byte `at`, so that nothing passes unchecked.
    pub fn around(len: ByteLen, at: u64, hashes: Vec<Hash>) -> Option<Self> {
        Self::new(len, at - at % PIECE_BYTES, hashes)
    }

    /// Returns the position in the blob of the next byte that it expects.
    pub fn offset(&self) -> u64 {
        self.offset
    }

    /// BLAKE3 of the blob whose pieces these are.
    pub fn root(&self) -> Hash {
        root(&self.hashes)
    }

    /// Takes what came next; gives what is known to be right by now to `out`.
    ///
    /// # Errors
    /// [`WrongPiece`], also for bytes beyond the end.
    pub fn pass(&mut self, mut bytes: Bytes, out: &mut impl Extend<Part>) -> Result<(), WrongPiece> {
        while !bytes.is_empty() {
            let room = end_of(self.offset, self.len).saturating_sub(self.offset);
            if room == 0 {
                return Err(WrongPiece);
            }
            let part = bytes.split_to(bytes.len().min(usize::try_from(room).unwrap_or(usize::MAX)));
            let at = usize::try_from(self.offset / PIECE_BYTES).map_err(|_| WrongPiece)?;
            self.offset += part.len() as u64;
            let Some(hasher) = &mut self.hasher else {
                if part.len() as u64 == room {
                    self.hasher = Some(PieceHasher::new(self.offset, self.len));
                }
                out.extend([Part::from(part)]);
                continue;
            };
            let hash = hasher.update(&part);
            self.held.push(part);
            if let Some(hash) = hash {
                if self.hashes.get(at) != Some(&hash) {
                    return Err(WrongPiece);
                }
                let hashes = &self.hashes;
                out.extend(self.held.drain(..).map(|bytes| Part { bytes, hashes: Some(hashes.clone()) }));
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
    fn only_whole_right_pieces_pass_a_check() {
        const P: usize = PIECE_BYTES as usize;
        let len = 2 * P + 100;
        let bytes: Bytes = (0..len).map(|n| (n / 31) as u8).collect::<Vec<u8>>().into();
        let hashes: Vec<Hash> = bytes
            .chunks(P)
            .enumerate()
            .filter_map(|(n, piece)| PieceHasher::whole((n * P) as u64, len as u64, piece))
            .collect();
        let check = |from| PieceCheck::new(ByteLen(len as u64), from, hashes.clone()).unwrap();
        let all = |out: &[Part]| out.iter().map(|part| part.bytes().clone()).collect::<Vec<_>>().concat();
        for from in [0, 5, P, P + 1, len] {
            let (mut check, mut out) = (check(from as u64), Vec::new());
            for part in bytes.slice(from..).chunks(300_000) {
                check.pass(Bytes::copy_from_slice(part), &mut out).unwrap();
            }
            assert_eq!(all(&out), bytes[from..], "{from}");
            assert_eq!(check.pass(Bytes::from("x"), &mut out), Err(WrongPiece));
        }
        let mut wrong = bytes.to_vec();
        wrong[P + 7] ^= 1;
        let (mut check, mut out) = (check(0), Vec::new());
        assert_eq!(check.pass(wrong.into(), &mut out), Err(WrongPiece));
        assert_eq!(all(&out), bytes[..P]);
        assert!(PieceCheck::new(ByteLen(len as u64), 0, hashes[1..].to_vec()).is_none());
    }
}
