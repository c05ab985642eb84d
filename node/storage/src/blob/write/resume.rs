//! Resumes writing a blob from the partial file that an earlier writer left behind.
//!
//! That writer saved a hash of each 1 MiB piece in a second file, the *journal*. The pieces are hashed again, and
//! everything from the first mismatch on is discarded.

use flotilla_oci::Digest;
use flotilla_runtime::{Disk, File, read_file};

use super::writer::{WriteGuard, held_back_from};
use crate::blob::{
    Checksum, StorageError,
    error::is_damage,
    integrity::{
        pieces,
        pieces::{HASH_BYTES, HEADER_BYTES, Hash, PIECE_BYTES, PieceHasher},
    },
    layout::{Paths, io_error},
};

/// The part at the start of a file that has been verified. It includes the hashes computed so far, so that a writer can
/// continue from there.
pub(in crate::blob) struct Prefix {
    pub(in crate::blob) bytes: u64,
    pub(in crate::blob) hashes: Vec<Hash>,
    pub(in crate::blob) hash: Checksum,
}

/// Size limit for reading the file that lists the hashes of a blob's pieces. It is enough for a blob of 16 TiB.
const JOURNAL_LIMIT_BYTES: u64 = 512 << 20;

/// Reads from `offset` until `into` is full or the file ends, and returns the number of bytes read.
pub(in crate::blob) fn read_at(file: &dyn File, offset: u64, into: &mut [u8]) -> std::io::Result<usize> {
    let mut filled = 0;
    while filled < into.len() {
        match file.read_at(offset + filled as u64, &mut into[filled..])? {
            0 => break,
            read => filled += read,
        }
    }
    Ok(filled)
}

/// Hashes `file` one piece at a time. Stops at the end of the file, or at the first piece whose hash differs from the
/// one in `expected`.
///
/// # Errors
/// Fails on a disk error.
pub(in crate::blob) fn hash_prefix(
    file: &dyn File,
    digest: &Digest,
    len: u64,
    expected: Option<&[Hash]>,
) -> std::io::Result<Prefix> {
    visit_prefix(file, digest, len, expected, |_, _| ())
}

/// Like [`hash_prefix`], but also passes each accepted piece and its offset to `visit`.
fn visit_prefix(
    file: &dyn File,
    digest: &Digest,
    len: u64,
    expected: Option<&[Hash]>,
    mut visit: impl FnMut(u64, &[u8]),
) -> std::io::Result<Prefix> {
    let hash = Checksum::of(digest);
    let mut prefix = Prefix { bytes: 0, hashes: Vec::new(), hash };
    let mut buffer = vec![0; PIECE_BYTES.min(len) as usize];
    while prefix.bytes < len {
        let piece = &mut buffer[..(pieces::end_of(prefix.bytes, len) - prefix.bytes) as usize];
        match read_at(file, prefix.bytes, piece) {
            Ok(read) if read == piece.len() => {}
            // `InvalidData` means that a frame of an encrypted file is damaged.
            Err(error) if error.kind() != std::io::ErrorKind::InvalidData => return Err(error),
            _ => break,
        }
        let Some(hash) = PieceHasher::hash_piece(prefix.bytes, len, piece) else { break };
        if expected.is_some_and(|expected| expected.get(prefix.hashes.len()) != Some(&hash)) {
            break;
        }
        prefix.hash.update(piece);
        prefix.hashes.push(hash);
        visit(prefix.bytes, piece);
        prefix.bytes += piece.len() as u64;
    }
    Ok(prefix)
}

/// Reads a blob's file of piece hashes. Returns `None` if the file is missing or unreadable because of damage, in which
/// case the caller recreates it.
///
/// # Errors
/// Fails on any other disk error.
pub(in crate::blob) fn read_pieces(disk: &dyn Disk, paths: &Paths) -> Result<Option<Vec<u8>>, StorageError> {
    match read_file(disk, &paths.pieces, JOURNAL_LIMIT_BYTES) {
        Err(error) if is_damage(&error) => {
            tracing::warn!(path = %paths.pieces.display(), %error, "failed to read the piece hashes of a blob");
            Ok(None)
        }
        read => read.map_err(io_error("read", &paths.pieces)),
    }
}

/// Keeps the intact beginning of a partial blob, and cuts its file and its journal at the first piece that does not
/// match its hash in `expected`. Readers get each piece as soon as it has matched.
///
/// # Errors
/// Fails on a disk error.
pub(super) fn recover_prefix(write_guard: &WriteGuard, expected: &[Hash]) -> Result<Prefix, StorageError> {
    let WriteGuard { blob, journal, paths, .. } = write_guard;
    let (data, len) = (&*blob.file, blob.len);
    let release = |offset, piece: &[u8]| {
        let end = offset + piece.len() as u64;
        blob.sums().append(offset, piece);
        blob.set_progress(end, end.min(held_back_from(len)));
    };
    let prefix =
        visit_prefix(data, &blob.digest, len, Some(expected), release).map_err(io_error("read", &paths.data))?;
    data.set_len(prefix.bytes).map_err(io_error("cut", &paths.data))?;
    let journal_bytes = HEADER_BYTES + prefix.hashes.len() * HASH_BYTES;
    let cut = journal.write_at(0, &pieces::header(len, None)).and_then(|()| journal.set_len(journal_bytes as u64));
    cut.map_err(io_error("cut", &paths.pieces))?;
    Ok(prefix)
}
