//! The blobs of encrypted repositories in a backup. The client encrypts them itself, with the public keys in the
//! backup's state, so neither a backup nor a restore needs a private key.
//!
//! Such a file has the format of the blob store, followed by the BLAKE3 hash of all bytes before. That lets it be
//! verified without a key. Its name has a *tag* that stands for its keys, because backups in one folder may need the
//! same blob under different keys.

use std::{collections::HashMap, fs, io, os::unix::fs::FileExt, sync::Arc};

use flotilla_oci::Digest;
use flotilla_registry::{
    Settings,
    document::Documents,
    kms::{KeyManager, KmsKey, PublicKey},
};
use flotilla_runtime::File;
use flotilla_state::{BlobRecord, KeyShare, Protection};
use flotilla_storage::EncryptedFile;
use parking_lot::Mutex;

const HASH_BYTES: u64 = 32;
const READ_BYTES: u64 = 1 << 20;

/// The rows of a backup's state that decide how its blobs are encrypted.
#[derive(Default)]
pub(super) struct BackupKeys {
    pub(super) documents: Documents,
    pub(super) settings: Settings,
    pub(super) shares: HashMap<Digest, Vec<KeyShare>>,
}

/// The form in which a backup holds a blob.
#[derive(Clone, Debug, Default)]
pub(super) struct StoredForm {
    /// Empty for a plain blob.
    pub(super) recipients: Vec<PublicKey>,
    /// The part of the file's name that stands for its keys. Empty for a plain blob.
    pub(super) tag: String,
    /// Whether only built-in keys open the blob, so that a restore needs the cluster's keys.
    pub(super) needs_cluster_keys: bool,
}

impl BackupKeys {
    /// Returns how a blob is stored, or `None` if only deleted keys protect it.
    pub(super) fn form(&self, digest: &Digest, record: &BlobRecord) -> Option<StoredForm> {
        let shares = self.shares.get(digest).map_or(&[][..], Vec::as_slice);
        let keys = match Protection::of(Some(record), shares, &self.documents, &self.settings) {
            Protection::Plain => return Some(StoredForm::default()),
            Protection::Keys(keys) => keys,
            Protection::Erased => return None,
        };
        // Backups share files. Every backup that knows a key knows its first version, so a rotation needs no new copy.
        let mut first = Vec::from_iter(keys.iter().filter_map(|key| key.versions.first()).map(|it| it.public_key));
        let recipients = first.clone();
        first.sort_unstable();
        let is_external = |key: &&KmsKey| key.manager == KeyManager::External;
        Some(StoredForm {
            recipients,
            tag: blake3::hash(first.as_flattened()).to_hex()[..16].to_owned(),
            needs_cluster_keys: !keys.iter().any(is_external),
        })
    }
}

impl StoredForm {
    pub(super) fn is_encrypted(&self) -> bool {
        !self.recipients.is_empty()
    }
}

/// Returns the length of the blob in an encrypted file of `file_len` bytes.
pub(super) fn blob_len(file_len: u64) -> u64 {
    EncryptedFile::plain_len(file_len.saturating_sub(HASH_BYTES))
}

/// An append-only file that hashes its bytes as they are written, so that they need not be read again.
pub(super) struct HashedFile {
    file: Arc<dyn File>,
    hasher: Mutex<blake3::Hasher>,
}

impl HashedFile {
    /// Wraps the empty `file`.
    pub(super) fn new(file: Arc<dyn File>) -> Self {
        Self { file, hasher: Mutex::default() }
    }

    /// Appends the hash to the finished file.
    pub(super) fn append_hash(&self) -> io::Result<()> {
        let hasher = self.hasher.lock();
        self.file.write_at(hasher.count(), hasher.finalize().as_bytes())
    }
}

impl File for HashedFile {
    fn read_at(&self, offset: u64, into: &mut [u8]) -> io::Result<usize> {
        self.file.read_at(offset, into)
    }

    fn read_cached(&self, offset: u64, into: &mut [u8]) -> io::Result<Option<usize>> {
        self.file.read_cached(offset, into)
    }

    fn uncache(&self, offset: u64, len: u64) {
        self.file.uncache(offset, len);
    }

    fn write_at(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        let mut hasher = self.hasher.lock();
        if offset != hasher.count() {
            return Err(io::Error::other("a hashed file can only be appended to"));
        }
        self.file.write_at(offset, bytes)?;
        hasher.update(bytes);
        Ok(())
    }

    fn set_len(&self, _: u64) -> io::Result<()> {
        Err(io::Error::other("a hashed file cannot be cut"))
    }

    fn len(&self) -> io::Result<u64> {
        self.file.len()
    }

    fn sync(&self) -> io::Result<()> {
        self.file.sync()
    }
}

/// Returns whether a file matches its hash. Copies it without the hash to `copy`, if that is given.
pub(super) fn verify(file: &fs::File, copy: Option<&dyn File>) -> io::Result<bool> {
    verify_parts(file, |offset, part| copy.map_or(Ok(()), |copy| copy.write_at(offset, part)))
}

/// Returns whether a file matches its hash. Passes each part before the hash to `each`, with its offset.
pub(super) fn verify_parts(file: &fs::File, mut each: impl FnMut(u64, &[u8]) -> io::Result<()>) -> io::Result<bool> {
    let Some(len) = file.metadata()?.len().checked_sub(HASH_BYTES) else { return Ok(false) };
    let (mut hasher, mut buffer) = (blake3::Hasher::new(), vec![0; READ_BYTES.min(len) as usize]);
    for offset in (0..len).step_by(READ_BYTES as usize) {
        let part = &mut buffer[..(len - offset).min(READ_BYTES) as usize];
        file.read_exact_at(part, offset)?;
        each(offset, part)?;
        hasher.update(part);
    }
    let mut expected = [0; HASH_BYTES as usize];
    file.read_exact_at(&mut expected, len)?;
    Ok(hasher.finalize() == expected)
}
