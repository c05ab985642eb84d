//! What somebody asks who takes copies here for others' sake, or removes them: what is here, and is there room that nobody
//! misses.

use flotilla_base::ByteLen;
use flotilla_oci::Digest;

use super::{BlobStore, Found, StorageError, store::Inner};

impl BlobStore {
    /// Sealed blobs in the places from `from` on (0 is the first), at most `most`, and where the next page begins; `None` at
    /// the end. In no order: what is sealed during a walk may be missed, what stays is seen once. Reads no disk.
    pub fn sealed_page(&self, from: usize, most: usize) -> (Vec<Digest>, Option<usize>) {
        let (held, next) = self.0.uses().page(from, most);
        (held.into_iter().map(|held| held.digest).collect(), next)
    }

    /// As [`BlobStore::sealed_page`], with their lengths.
    pub fn sizes_page(&self, from: usize, most: usize) -> (Vec<(Digest, ByteLen)>, Option<usize>) {
        let (held, next) = self.0.uses().page(from, most);
        (held.into_iter().map(|held| (held.digest, ByteLen(held.len))).collect(), next)
    }

    /// Returns the length with which a sealed blob was counted; `None` if it is not here or not counted yet. Reads no disk.
    pub fn counted_len(&self, digest: &Digest) -> Option<ByteLen> {
        self.0.uses().held(digest).map(|held| ByteLen(held.len))
    }

    /// How much of a blob is here: all of it, or what has come of one that grows. Reads no disk.
    pub fn arrived(&self, digest: &Digest) -> ByteLen {
        if let Some(held) = self.0.uses().held(digest) {
            return ByteLen(held.len);
        }
        let table = self.0.table();
        ByteLen(table.get(digest).map_or(0, |blob| blob.readable()))
    }

    /// Whether the blob lies here whole; opens nothing when it does, and counts no use.
    ///
    /// # Errors
    /// As [`BlobStore::look`].
    pub async fn is_sealed(&self, digest: &Digest) -> Result<bool, StorageError> {
        let is_hidden = {
            let table = self.0.table();
            table.leaving.contains(digest) || table.bad.contains_key(digest)
        };
        if !is_hidden && self.0.uses().class(digest).is_some() {
            return Ok(true);
        }
        Ok(matches!(self.look(digest).await?, Found::Sealed(_)))
    }

    /// The length of each one's file, where it lies here sealed and is neither about to go nor known to be damaged. Asks the file
    /// system, but opens nothing and counts no use; a file that cannot be looked at is not there.
    pub async fn sealed_lens(&self, digests: Vec<Digest>) -> Vec<Option<ByteLen>> {
        let inner = self.0.clone();
        let len_of = move |digest: &Digest| {
            let stat = inner.host.disk.stat(&inner.layout.sealed(digest).data).ok()?;
            let table = inner.table();
            (!table.leaving.contains(digest) && !table.bad.contains_key(digest)).then_some(ByteLen(stat.len_bytes))
        };
        self.0.host.blocking.run(move || digests.iter().map(len_of).collect()).await
    }

    /// Its length when the blob lies here whole; it is young from now on, so that it is not collected before somebody who
    /// counts on it has said so.
    ///
    /// # Errors
    /// [`StorageError::Busy`]: it is about to go, or on its way.
    pub async fn keep(&self, digest: &Digest) -> Result<Option<ByteLen>, StorageError> {
        let (inner, digest) = (self.0.clone(), *digest);
        let keep = move || {
            let _stripe = inner.stripe(&digest);
            match inner.wanting(&digest) {
                Ok(()) => Ok(None),
                Err(StorageError::Sealed { .. }) => Ok(inner.keep(&digest)),
                Err(error) => Err(error),
            }
        };
        self.0.host.blocking.run(keep).await
    }

    /// Whether a copy of `len` bytes finds room that nobody misses: free, or taken by what others keep, with a part of the
    /// budget left for what clients ask for.
    ///
    /// # Errors
    /// Those of the disk.
    pub async fn has_room_for_copy(&self, len: ByteLen) -> Result<bool, StorageError> {
        let inner = self.0.clone();
        let fits = move || {
            let usage = inner.measure()?;
            let need = inner.space().lacks_for_copy(&inner.config, usage, len.0);
            Ok(inner.is_met_by_spares(need))
        };
        self.0.host.blocking.run(fits).await
    }
}

impl Inner {
    /// Under the stripe.
    pub(super) fn keep(&self, digest: &Digest) -> Option<ByteLen> {
        let path = self.layout.sealed(digest).data;
        let len_bytes = self.host.disk.stat(&path).ok()?.len_bytes;
        if let Err(error) = self.host.disk.set_modified(&path, self.host.clock.now()) {
            tracing::debug!(%digest, %error, "a blob that is counted on was not marked");
        }
        Some(ByteLen(len_bytes))
    }
}
