//! Deletes a blob in two phases (see `docs/protocols.md#deleting-a-blob`). First the blob is hidden, so that new
//! lookups do not find it and cannot come to rely on it. The caller then checks that deletion is safe, and either
//! removes the files or makes the blob visible again.

use std::{
    collections::{BTreeMap, HashSet},
    sync::Arc,
    time::Duration,
};

use flotilla_base::Timestamp;
use flotilla_oci::Digest;
use tokio::time::Instant;

use super::{
    BlobStore, StorageError,
    store::{Inner, first_byte},
};

/// How long a writer or a push waits for a hidden blob to be either deleted or made visible again.
const DECISION_TIMEOUT: Duration = Duration::from_secs(5);
const DECISION_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// A complete blob that is hidden from lookups, pending deletion. Dropping this value makes the blob visible again.
pub struct HiddenBlob {
    inner: Arc<Inner>,
    digest: Digest,
    used_at: Timestamp,
}

impl BlobStore {
    /// Protects the blobs in `digests` from deletion, replacing the previous set. This is used after a disaster
    /// recovery, for example, to keep the layers of lost pushes so that they can be pushed again.
    ///
    /// Eviction skips these blobs. Garbage collection must check [`BlobStore::is_retained`] itself. The set is kept
    /// only in memory, and may include blobs that the store does not have.
    pub fn set_retained(&self, digests: HashSet<Digest>) {
        self.0.table().retained = digests;
    }

    pub fn is_retained(&self, digest: &Digest) -> bool {
        self.0.table().retained.contains(digest)
    }

    /// Hides a complete blob from lookups. Returns `None` if the blob is absent or already hidden.
    ///
    /// # Errors
    /// - [`StorageError::Pinned`] while the blob is being read, and [`StorageError::Busy`] while it is being written.
    /// - [`StorageError::Recent`] if it was stored or used within `grace`. Hiding it even for a moment could fail the
    ///   push that relies on it.
    pub async fn hide(&self, digest: &Digest, grace: Duration) -> Result<Option<HiddenBlob>, StorageError> {
        let (inner, digest) = (self.0.clone(), *digest);
        self.0.host.blocking.run(move || inner.hide(&digest, grace)).await
    }

    /// Like [`HiddenBlob::remove`] for each of `blobs`, but syncs each folder only once. Returns the blobs whose
    /// removal has failed.
    pub async fn remove_all(&self, blobs: Vec<HiddenBlob>) -> BTreeMap<Digest, StorageError> {
        let inner = self.0.clone();
        let remove = move || {
            let removed = Vec::from_iter(blobs.iter().map(|blob| (blob.digest, inner.remove_unsynced(&blob.digest))));
            let mut syncs = BTreeMap::new();
            let failures = removed.into_iter().filter_map(|(digest, removed)| {
                let synced = syncs.entry(first_byte(&digest)).or_insert_with(|| inner.sync_removals(&digest));
                Some((digest, removed.and(synced.clone()).err()?))
            });
            failures.collect()
        };
        self.0.host.blocking.run(remove).await
    }
}

impl HiddenBlob {
    pub fn digest(&self) -> &Digest {
        &self.digest
    }

    /// Returns when the blob was completed or last reused, or up to a minute later. It comes from the file's
    /// modification time, so it survives a restart.
    pub fn used_at(&self) -> Timestamp {
        self.used_at
    }

    /// Removes the blob's files. The removal is durable on return.
    ///
    /// # Errors
    /// Fails on a disk error, in which case the blob becomes visible again.
    pub async fn remove(self) -> Result<(), StorageError> {
        let blocking = self.inner.host.blocking;
        blocking.run(move || self.inner.remove(&self.digest)).await
    }
}

impl Drop for HiddenBlob {
    fn drop(&mut self) {
        self.inner.table().hidden.remove(&self.digest);
    }
}

impl Inner {
    pub(super) fn is_hidden(&self, digest: &Digest) -> bool {
        self.table().hidden.contains(digest)
    }

    /// Waits a limited time for a hidden blob to be either deleted or made visible again.
    pub(super) async fn wait_while_hidden(&self, digest: &Digest) {
        let deadline = Instant::now() + DECISION_TIMEOUT;
        while self.is_hidden(digest) && Instant::now() < deadline {
            tokio::time::sleep(DECISION_POLL_INTERVAL).await;
        }
    }

    /// Returns, for each digest in order, whether the blob may be evicted.
    pub(super) fn may_be_evicted(&self, digests: &[Digest]) -> Vec<bool> {
        let mut answers = self.evictable.evictable(digests);
        let table = self.table();
        for (answer, digest) in answers.iter_mut().zip(digests) {
            *answer &= !table.retained.contains(digest);
        }
        answers
    }

    fn hide(self: &Arc<Self>, digest: &Digest, grace: Duration) -> Result<Option<HiddenBlob>, StorageError> {
        let _stripe = self.lock_stripe(digest);
        let Ok(stat) = self.host.disk.stat(&self.layout.complete(digest).data) else { return Ok(None) };
        let used_at = self.used_at(digest, stat);
        let mut table = self.table();
        self.check_idle(&table, digest)?;
        if self.host.clock.now().since(used_at) < grace {
            return Err(StorageError::Recent { digest: *digest });
        }
        let hidden = table.hidden.insert(*digest);
        drop(table);
        Ok(hidden.then(|| HiddenBlob { inner: self.clone(), digest: *digest, used_at }))
    }
}
