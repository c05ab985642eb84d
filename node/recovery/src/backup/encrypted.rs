//! The blobs of encrypted repositories in a backup. The client encrypts them itself, with the public keys in the
//! backup's state, so neither a backup nor a restore needs a private key.
//!
//! Such a file has the format of the blob store, followed by the BLAKE3 hash of all bytes before. That lets it be
//! verified without a key. Its name has a *tag* that stands for its keys, because backups in one folder may need the
//! same blob under different keys.

use std::{collections::BTreeMap, io, sync::Arc};

use bytes::Bytes;
use flotilla_oci::Digest;
use flotilla_registry::{
    Settings,
    document::Documents,
    kms::{KeyId, KeyManager, KmsKey, PublicKey},
};
use flotilla_runtime::{Entropy, File};
use flotilla_state::{BlobRecord, KeyShare, Protection};
use flotilla_storage::{EncryptedFile, Encryptor};
use parking_lot::Mutex;

use super::{BackupError, storage::Content};

const HASH_BYTES: u64 = 32;

/// The rows of a backup's state that decide how its blobs are encrypted.
#[derive(Default)]
pub(super) struct BackupKeys {
    pub(super) documents: Documents,
    pub(super) settings: Settings,
    pub(super) shares: Shares,
}

/// The key shares of all blobs. Most blobs have the same shares as many others, so each distinct list is stored once.
#[derive(Default)]
pub(super) struct Shares {
    /// The fingerprint of each blob, with the position of its list. Sorted.
    blobs: Vec<([u8; 16], usize)>,
    lists: Vec<Vec<KeyShare>>,
}

#[derive(Default)]
pub(super) struct SharesBuilder {
    shares: Shares,
    positions: BTreeMap<Vec<(KeyId, u64, u64)>, usize>,
}

fn fingerprint(digest: &Digest) -> [u8; 16] {
    blake3::hash(&digest.key()).as_bytes().first_chunk().copied().unwrap_or_default()
}

impl SharesBuilder {
    pub(super) fn add(&mut self, digest: &Digest, list: Vec<KeyShare>) {
        let Shares { blobs, lists } = &mut self.shares;
        let key = list.iter().map(|&KeyShare { key, links, references }| (key, links, references)).collect();
        let position = *self.positions.entry(key).or_insert(lists.len());
        if position == lists.len() {
            lists.push(list);
        }
        blobs.push((fingerprint(digest), position));
    }

    pub(super) fn finish(mut self) -> Shares {
        self.shares.blobs.sort_unstable();
        self.shares
    }
}

impl Shares {
    fn of(&self, digest: &Digest) -> &[KeyShare] {
        let found = self.blobs.binary_search_by_key(&fingerprint(digest), |(blob, _)| *blob);
        found.map_or(&[], |at| &self.lists[self.blobs[at].1])
    }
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
        let protection = Protection::of(Some(record), self.shares.of(digest), &self.documents, &self.settings);
        let keys = match &protection {
            Protection::Plain => return Some(StoredForm::default()),
            Protection::Keys(keys) => keys,
            Protection::Erased => return None,
        };
        let is_external = |key: &&KmsKey| key.manager == KeyManager::External;
        Some(StoredForm {
            recipients: protection.lasting_recipients(),
            tag: format!("{:016x}", protection.tag()?),
            needs_cluster_keys: !keys.iter().any(is_external),
        })
    }
}

impl StoredForm {
    pub(super) fn is_encrypted(&self) -> bool {
        !self.recipients.is_empty()
    }

    /// Returns the length of the blob in a file of this form.
    pub(super) fn blob_len(&self, file_len: u64) -> u64 {
        if self.is_encrypted() { blob_len(file_len) } else { file_len }
    }

    /// Returns the length of a blob's file in this form.
    pub(super) fn file_len(&self, blob_len: u64) -> u64 {
        if self.is_encrypted() { file_len(blob_len) } else { blob_len }
    }
}

/// Returns the length of the encrypted file of a blob of `blob_len` bytes.
pub(super) fn file_len(blob_len: u64) -> u64 {
    EncryptedFile::stored_len(blob_len) + HASH_BYTES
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

/// Converts a blob's bytes, in order, into those of its file.
pub(super) struct Encoder {
    /// `None` for a plain blob.
    encryptor: Option<Encryptor>,
    /// The bytes that precede the first frame, until they are returned.
    header: Vec<u8>,
    hasher: blake3::Hasher,
}

impl Encoder {
    pub(super) fn new(form: &StoredForm) -> io::Result<Self> {
        let encrypted = form.is_encrypted().then(|| Encryptor::new(&form.recipients, Entropy::System));
        let (encryptor, header) = encrypted.transpose()?.unzip();
        Ok(Self { encryptor, header: header.unwrap_or_default(), hasher: blake3::Hasher::new() })
    }

    pub(super) fn update(&mut self, plain: Vec<u8>, is_last: bool) -> io::Result<Bytes> {
        let Some(encryptor) = &mut self.encryptor else { return Ok(plain.into()) };
        let mut stored = encryptor.update(&plain, is_last)?;
        stored.splice(..0, self.header.drain(..));
        self.hasher.update(&stored);
        if is_last {
            stored.extend_from_slice(self.hasher.finalize().as_bytes());
        }
        Ok(stored.into())
    }
}

/// Reads an encrypted file without the hash at its end.
pub(super) struct EncryptedContent {
    content: Content,
    hasher: blake3::Hasher,
    /// The bytes after those that are hashed.
    rest: Vec<u8>,
}

impl EncryptedContent {
    pub(super) fn new(content: Content) -> Self {
        Self { content, hasher: blake3::Hasher::new(), rest: Vec::new() }
    }

    /// Returns the next bytes, or `None` at the end.
    pub(super) async fn chunk(&mut self) -> Result<Option<Bytes>, BackupError> {
        while self.rest.len() as u64 <= HASH_BYTES
            && let Some(mut part) = self.content.chunk().await?
        {
            let left = self.content.len.saturating_sub(HASH_BYTES) - self.hasher.count();
            self.rest.extend_from_slice(&part.split_off(left.min(part.len() as u64) as usize));
            if !part.is_empty() {
                self.hasher.update(&part);
                return Ok(Some(part));
            }
        }
        Ok(None)
    }

    /// Returns whether the file, which was read to its end, matches its hash.
    pub(super) fn is_intact(&self) -> bool {
        self.hasher.finalize() == self.rest[..]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_blob_keeps_its_shares_and_equal_lists_are_stored_once() {
        let list = |n: u8| vec![KeyShare { key: KeyId((n % 2).into()), links: 1, references: (n % 3).into() }];
        let mut builder = SharesBuilder::default();
        (0..200).for_each(|n| builder.add(&Digest::Sha256([n; 32]), list(n)));
        let shares = builder.finish();
        assert!((0..200).all(|n| shares.of(&Digest::Sha256([n; 32])) == list(n)));
        assert!(shares.of(&Digest::Sha256([200; 32])).is_empty());
        assert_eq!(shares.lists.len(), 6);
    }
}
