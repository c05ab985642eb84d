//! Encrypts blobs on disk. See `docs/design/encryption.md`.
//!
//! An encrypted blob's data file ends in `.enc`. [`EncryptedFile`] presents it as a plain file, so the rest of the
//! store sees the same offsets, lengths and hashes as for any other blob.
//!
//! A file is *locked* while none of the keys that open it is available. Lookups treat a locked blob as absent, so that
//! a new copy can replace it. It is not damaged, keeps its place in the index, and can be read again once a key is
//! back.

mod convert;
mod file;
mod slots;
mod stream;

use std::{collections::BTreeSet, io, path::Path, sync::Arc};

pub use file::EncryptedFile;
use flotilla_base::{ByteLen, Secret};
use flotilla_oci::Digest;
use flotilla_registry::kms::PublicKey;
use flotilla_runtime::File;
pub use slots::public_key_of;
pub use stream::{Decryptor, Encryptor};

use super::{
    BlobStore, StorageError,
    integrity::pieces,
    layout::{self, Paths, io_error},
    store::Inner,
    write::resume::read_pieces,
};

/// Maximum number of digests queued for [`BlobStore::take_written`].
const MAX_WRITTEN: usize = 16_384;

/// Supplies the store with keys. No method may wait for the network.
pub trait BlobKeys: Send + Sync + 'static {
    /// Returns whether any blob may be encrypted.
    fn is_in_use(&self) -> bool;

    /// Returns the public keys for which a new copy of the blob is encrypted. Without any, it is stored plain.
    fn recipients(&self, digest: &Digest) -> Vec<PublicKey>;

    /// Returns whether a repository links the blob, and needs no key for it or has one that is available.
    fn is_in_open_repository(&self, digest: &Digest) -> bool;

    /// Returns the private key that belongs to `public_key`, or `None` if it is not available now.
    fn private_key(&self, public_key: &PublicKey) -> Option<Secret>;
}

impl BlobStore {
    /// Sets the source of keys. Call it once, before the store is used. Without it, nothing is encrypted.
    pub fn use_keys(&self, keys: Arc<dyn BlobKeys>) {
        let _already_set = self.0.keys.set(keys);
    }

    /// Returns the length and the BLAKE3 hash of a blob that is stored here, but locked. The hash is zero if it is
    /// unknown.
    pub async fn locked_copy(&self, digest: &Digest) -> Option<(ByteLen, [u8; 32])> {
        if !self.0.uses_encryption() {
            return None;
        }
        let (inner, digest) = (self.0.clone(), *digest);
        let examine = move || {
            let (disk, paths) = (&*inner.host.disk, inner.layout.complete(&digest));
            let len = paths.stat(disk).ok().filter(|_| !inner.is_hidden(&digest) && inner.is_locked(&paths))?.len_bytes;
            let outboard = read_pieces(disk, &paths).ok().flatten();
            let hashes = outboard.and_then(|content| pieces::parse_outboard(&content, len));
            Some((ByteLen(len), hashes.map(|hashes| pieces::root(&hashes)).unwrap_or_default()))
        };
        self.0.host.blocking.run(examine).await
    }

    /// Returns whether this node's copy is locked although the blob should be readable. That happens if a repository
    /// links a blob while the keys of its other repositories are not available.
    pub async fn needs_new_copy(&self, digest: &Digest) -> bool {
        self.locked_copy(digest).await.is_some()
            && self.0.keys.get().is_some_and(|keys| keys.is_in_open_repository(digest))
    }

    /// Returns whether the blob is stored here, and not encrypted.
    pub async fn is_plain(&self, digest: &Digest) -> bool {
        let (inner, digest) = (self.0.clone(), *digest);
        let examine = move || {
            let paths = inner.layout.complete(&digest);
            !paths.is_encrypted() && paths.stat(&*inner.host.disk).is_ok()
        };
        self.0.host.blocking.run(examine).await
    }

    /// Returns every key for which some file is encrypted. This reads the header of each encrypted file.
    ///
    /// # Errors
    /// Fails on a disk error.
    pub async fn keys_in_use(&self) -> Result<BTreeSet<PublicKey>, StorageError> {
        let layout = &self.0.layout;
        let shards = (0..=u8::MAX).map(|byte| layout.shard(&Digest::Sha256([byte; 32])));
        // The folders are read in the order in which files move through them, so that a moving file is not missed.
        let folders = [layout.uploads(), layout.partials(), layout.quarantine()].into_iter();
        let mut keys = BTreeSet::new();
        for folder in Vec::from_iter(folders.chain(shards).chain([layout.quarantine()])) {
            let inner = self.0.clone();
            keys.extend(self.0.host.blocking.run(move || inner.keys_in(&folder)).await?);
        }
        Ok(keys)
    }

    /// Closes the blobs that have no reader, so that their file keys leave memory, and frees the unused buffers.
    pub fn close_idle(&self) {
        self.0.table().close_idle();
        self.0.buffers.free_idle();
    }

    /// Returns the blobs that were completed since the last call while encryption was in use, or `None` if there were
    /// too many to remember. Their keys were chosen when writing began, and may be outdated.
    pub fn take_written(&self) -> Option<Vec<Digest>> {
        Some(std::mem::take(&mut *self.0.written())).filter(|written| written.len() < MAX_WRITTEN)
    }

    /// Waits until [`BlobStore::take_written`] has something to return. Only one task may wait. Cancel safe.
    pub async fn blob_written(&self) {
        self.0.blob_written.notified().await;
    }
}

impl Inner {
    pub(super) fn uses_encryption(&self) -> bool {
        self.keys.get().is_some_and(|keys| keys.is_in_use())
    }

    fn private_key(&self, public_key: &PublicKey) -> Option<Secret> {
        self.keys.get()?.private_key(public_key)
    }

    fn keys_in(&self, folder: &Path) -> Result<BTreeSet<PublicKey>, StorageError> {
        let (disk, mut keys) = (&*self.host.disk, BTreeSet::new());
        let files = match disk.list(folder) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
            files => files.map_err(io_error("list", folder))?,
        };
        for path in files.iter().filter(|path| layout::is_encrypted(path)) {
            match disk.open_to_read(path).and_then(|file| slots::Slots::read(&*file)) {
                Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::InvalidData) => {}
                slots => keys.extend(slots.map_err(io_error("read", path))?.recipients()),
            }
        }
        Ok(keys)
    }

    pub(super) fn recipients(&self, digest: &Digest) -> Vec<PublicKey> {
        self.keys.get().map(|keys| keys.recipients(digest)).unwrap_or_default()
    }

    pub(super) fn note_written(&self, digest: &Digest) {
        if self.uses_encryption() {
            let mut written = self.written();
            if written.len() < MAX_WRITTEN {
                written.push(*digest);
            }
            self.blob_written.notify_one();
        }
    }

    /// Creates a data file, which is encrypted if there are `recipients`.
    pub(super) fn create_data(&self, path: &Path, recipients: &[PublicKey]) -> io::Result<Arc<dyn File>> {
        let file = self.host.disk.create(path)?;
        if recipients.is_empty() {
            return Ok(file);
        }
        Ok(Arc::new(EncryptedFile::create(file, recipients, self.host.entropy.clone())?))
    }

    /// Returns the plain content of `file`, which was opened at `path`, or `None` if it is locked.
    pub(super) fn unlock(&self, path: &Path, file: Arc<dyn File>) -> io::Result<Option<Arc<dyn File>>> {
        if !layout::is_encrypted(path) {
            return Ok(Some(file));
        }
        Ok(self.open_encrypted(file)?.map(|file| Arc::new(file) as _))
    }

    /// Opens an upload in order to append to it. Returns `None` if it is locked.
    pub(super) fn open_to_append(&self, path: &Path) -> io::Result<Option<Arc<dyn File>>> {
        let file = self.host.disk.open(path)?;
        if !layout::is_encrypted(path) {
            return Ok(Some(file));
        }
        let Some(file) = self.open_encrypted(file)? else { return Ok(None) };
        file.drop_torn_frames()?;
        Ok(Some(Arc::new(file)))
    }

    fn open_encrypted(&self, file: Arc<dyn File>) -> io::Result<Option<EncryptedFile>> {
        EncryptedFile::open(file, &|public_key| self.private_key(public_key), self.host.entropy.clone())
    }

    pub(super) fn is_locked(&self, paths: &Paths) -> bool {
        let open = || self.open_encrypted(self.host.disk.open_to_read(&paths.data)?);
        paths.is_encrypted() && matches!(open(), Ok(None))
    }
}
