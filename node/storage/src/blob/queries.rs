//! Queries for replication, repair and garbage collection: which blobs this node stores, and whether there is spare
//! room for another replica.

use std::sync::Arc;

use flotilla_base::ByteLen;
use flotilla_oci::Digest;

use super::{BlobLookup, BlobStore, StorageError, store::Inner};

impl BlobStore {
    /// Lists one page of the complete blobs, in the order of their hashes. A walk therefore visits one folder, and
    /// one part of the blobs' records, at a time. Does not access the disk.
    ///
    /// Pass 0 as `from` for the first page. The second result is the `from` of the next page, or `None` after the last
    /// page. A page has at most `limit` blobs.
    ///
    /// A blob that exists during the entire listing appears exactly once. A blob that is completed meanwhile may be
    /// missed.
    pub fn digests_page(&self, from: u64, limit: usize) -> (Vec<Digest>, Option<u64>) {
        let (entry, next) = self.0.lru().page(from, limit);
        (entry.into_iter().map(|entry| entry.digest).collect(), next)
    }

    /// Like [`BlobStore::digests_page`], but also returns each blob's length.
    pub fn sizes_page(&self, from: u64, limit: usize) -> (Vec<(Digest, ByteLen)>, Option<u64>) {
        let (entry, next) = self.0.lru().page(from, limit);
        (entry.into_iter().map(|entry| (entry.digest, ByteLen(entry.len))).collect(), next)
    }

    /// Returns a complete blob's length from the in-memory index, or `None` if the blob is absent or the startup scan
    /// has not reached it. Does not access the disk.
    pub fn indexed_len(&self, digest: &Digest) -> Option<ByteLen> {
        self.0.lru().entry(digest).map(|entry| ByteLen(entry.len))
    }

    /// Returns how many bytes of a blob are available: its length if it is complete, or the readable prefix if it is
    /// being written. Does not access the disk.
    pub fn available_len(&self, digest: &Digest) -> ByteLen {
        if let Some(entry) = self.0.lru().entry(digest) {
            return ByteLen(entry.len);
        }
        let table = self.0.table();
        ByteLen(table.get(digest).map_or(0, |blob| blob.readable()))
    }

    /// Returns whether the blob is complete on this node. Does not affect the eviction order, and opens no file if the
    /// blob is in the index.
    ///
    /// # Errors
    /// Same as [`BlobStore::peek`].
    pub async fn is_complete(&self, digest: &Digest) -> Result<bool, StorageError> {
        let is_hidden = {
            let table = self.0.table();
            table.hidden.contains(digest) || table.damaged.contains_key(digest)
        };
        if !is_hidden && self.0.lru().class(digest).is_some() {
            return Ok(true);
        }
        Ok(matches!(self.peek(digest).await?, BlobLookup::Complete(_)))
    }

    /// Returns the file length of each blob. Calls `stat`, but opens no file and does not affect the eviction order.
    ///
    /// The result is `None` for a blob that is not complete, is hidden for deletion or is known to be damaged, and also
    /// if `stat` fails.
    pub async fn complete_lens(&self, digests: Vec<Digest>) -> Vec<Option<ByteLen>> {
        let inner = self.0.clone();
        let len_of = move |digest: &Digest| {
            let stat = inner.layout.stat_complete(digest).ok()?;
            let table = inner.table();
            (!table.hidden.contains(digest) && !table.damaged.contains_key(digest)).then_some(ByteLen(stat.len_bytes))
        };
        self.0.host.blocking.run(move || digests.iter().map(len_of).collect()).await
    }

    /// Protects a complete blob from garbage collection for a while, by updating its modification time. This gives the
    /// caller time to record a reference to the blob. Returns the blob's length, or `None` if the blob is absent.
    ///
    /// # Errors
    /// [`StorageError::Busy`] if the blob is being written, or stays hidden for long.
    pub async fn touch(&self, digest: &Digest) -> Result<Option<ByteLen>, StorageError> {
        self.0.wait_while_hidden(digest).await;
        let digest = *digest;
        let touch = move |inner: &Arc<Inner>| {
            let _stripe = inner.lock_stripe(&digest);
            match inner.check_absent(&digest) {
                Ok(()) => Ok(None),
                Err(StorageError::AlreadyComplete { .. }) => Ok(inner.touch(&digest)),
                Err(error) => Err(error),
            }
        };
        self.0.clone().run_on_disk(touch).await
    }

    /// Returns whether there is room for a replica of `len` bytes.
    ///
    /// Replicas must leave some space free for the blobs that clients request. Edge copies count as free space.
    ///
    /// # Errors
    /// Fails on a disk error.
    pub async fn has_room_for_copy(&self, len: ByteLen) -> Result<bool, StorageError> {
        let inner = self.0.clone();
        let fits = move || {
            let usage = inner.disk_usage()?;
            let need = inner.space().shortfall_for_copy(&inner.config, usage, len.0);
            Ok(inner.is_met_by_edge_copies(need))
        };
        self.0.host.blocking.run(fits).await
    }
}

impl Inner {
    /// Sets a complete blob's modification time to now, and returns its length. The caller must hold the lock from
    /// `lock_stripe` for this blob.
    pub(super) fn touch(&self, digest: &Digest) -> Option<ByteLen> {
        let paths = self.layout.complete(digest);
        let len_bytes = paths.stat(&*self.host.disk).ok()?.len_bytes;
        if let Err(error) = self.host.disk.set_modified(&paths.data, self.host.clock.now()) {
            tracing::debug!(%digest, %error, "failed to update the modification time of a blob");
        }
        Some(ByteLen(len_bytes))
    }
}
