//! Reads a copy or an object to its end, and checks it: a plain one against its digest, and an encrypted one against
//! the hash at its end.

use flotilla_oci::Digest;
use flotilla_storage::{BlobStore, Checksum, Decryptor};

use super::{BackupError, encrypted::EncryptedContent, storage::Content};

/// The result of [`open_and_check`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    Intact,
    /// The file matches its hash, but no available key opens it.
    Locked,
    Damaged,
}

/// Returns whether a file is intact. Calls `on_read` with the number of bytes of each part.
pub(super) async fn check(
    mut content: Content,
    digest: &Digest,
    is_encrypted: bool,
    mut on_read: impl FnMut(usize),
) -> Result<bool, BackupError> {
    if is_encrypted {
        let mut content = EncryptedContent::new(content);
        while let Some(part) = content.chunk().await? {
            on_read(part.len());
        }
        return Ok(content.is_intact());
    }
    let mut sum = Checksum::of(digest);
    while let Some(part) = content.chunk().await? {
        sum.update(&part);
        on_read(part.len());
    }
    Ok(sum.matches())
}

/// Decrypts the file of a blob of `len` bytes with the keys of `store`, and checks the blob's digest too.
pub(super) async fn open_and_check(
    content: Content,
    digest: &Digest,
    len: u64,
    store: &BlobStore,
    mut on_read: impl FnMut(usize),
) -> Result<Verdict, BackupError> {
    let (mut content, mut header) = (EncryptedContent::new(content), Vec::new());
    let (mut decryptor, mut sum) = (None, Checksum::of(digest));
    while let Some(mut part) = content.chunk().await? {
        on_read(part.len());
        if header.len() < Decryptor::HEADER_BYTES {
            header.extend_from_slice(&part.split_to(part.len().min(Decryptor::HEADER_BYTES - header.len())));
            if header.len() == Decryptor::HEADER_BYTES {
                let Ok(opened) = store.decryptor(header.clone(), 0, len) else { return Ok(Verdict::Damaged) };
                decryptor = opened;
            }
        }
        if let Some(decryptor) = &mut decryptor {
            let Ok(plain) = decryptor.update(&part) else { return Ok(Verdict::Damaged) };
            sum.update(&plain);
        }
    }
    Ok(match decryptor {
        None if content.is_intact() => Verdict::Locked,
        Some(_) if content.is_intact() && sum.matches() => Verdict::Intact,
        _ => Verdict::Damaged,
    })
}
