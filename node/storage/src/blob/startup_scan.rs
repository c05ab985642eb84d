//! Scans the complete blobs when the store is opened, to count them and build the LRU index. Scanning a million blobs
//! takes ten seconds or more. Requests do not wait for the scan, because they can look up a blob directly on disk.
//!
//! Invariant: each blob is counted exactly once, even if it is added or removed during the scan. Such a change is
//! handled according to the blob's folder:
//! - Not scanned yet: the change leaves the totals alone, because the scan will see its result.
//! - Being scanned: the folder is locked, so the change waits.
//! - Already scanned: the change updates the totals.

use std::{
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use flotilla_base::causes;
use flotilla_oci::Digest;
use flotilla_runtime::{Drain, Host};
use prometheus_client::registry::Registry;
use tokio::sync::oneshot;

use super::{
    BlobConfig, BlobStore, Evictable, StorageError,
    eviction::{lru::ScannedBlob, usage_marks},
    store::{Inner, first_byte},
};
use crate::metrics::Metrics;

/// How long [`BlobStore::open_with_background_scan`] waits for the scan of the stored blobs. After that, it returns and
/// the scan continues in the background. This is enough for about ten thousand blobs. Waiting for a very large store
/// would delay the start too much.
const SCAN_WAIT: Duration = Duration::from_millis(200);
/// The scan moves to the background only after it has counted more than this many blobs. A smaller store is always
/// scanned fully before it opens, however slow the disk is.
const MIN_BLOBS_FOR_BACKGROUND_SCAN: u64 = 1_000;
/// Number of scanned blobs added to the LRU index per lock acquisition.
const INDEX_BATCH_SIZE: usize = 4_096;

impl BlobStore {
    /// Opens the store: creates the folders, counts the blobs, and removes files orphaned by a crash. Partial blobs are
    /// kept for resuming. The store consults `evictable` before it evicts a blob.
    ///
    /// # Errors
    /// Fails on a disk error.
    pub async fn open(
        host: Host,
        config: BlobConfig,
        evictable: Arc<dyn Evictable>,
        registry: &mut Registry,
    ) -> Result<Self, StorageError> {
        let drain = host.tasks.drain();
        let store = Self::open_uncounted(host, config, evictable, registry).await?;
        let inner = store.0.clone();
        store.0.host.blocking.run(move || inner.count_all(&drain)).await?;
        Ok(store)
    }

    /// Like [`BlobStore::open`], but starts faster if there are many blobs on disk, by counting them in the background.
    ///
    /// Until the count ends, the blobs that were already on disk cannot be evicted. Some of them are also missing from
    /// [`BlobStore::usage`] and from listings.
    ///
    /// # Errors
    /// Fails on a disk error. An unreadable folder of complete blobs is only logged, and left to
    /// [`BlobStore::check_files`].
    pub async fn open_with_background_scan(
        host: Host,
        config: BlobConfig,
        evictable: Arc<dyn Evictable>,
        registry: &mut Registry,
    ) -> Result<Self, StorageError> {
        let (blocking, tasks, drain) = (host.blocking, host.tasks.clone(), host.tasks.drain());
        let store = Self::open_uncounted(host, config, evictable, registry).await?;
        let (sender, mut receiver) = oneshot::channel();
        let inner = store.0.clone();
        tasks.spawn("blob count", async move {
            if let Err(error) = blocking.run(move || inner.count_all(&drain)).await {
                tracing::error!(error = causes(&error), "failed to count some of the blobs on disk");
            }
            // The caller may have stopped waiting.
            let _ = sender.send(());
        });
        while tokio::time::timeout(SCAN_WAIT, &mut receiver).await.is_err() {
            if store.usage().blobs > MIN_BLOBS_FOR_BACKGROUND_SCAN {
                tracing::info!("many blobs on disk: counting them in the background");
                break;
            }
        }
        Ok(store)
    }

    pub(super) async fn open_uncounted(
        host: Host,
        config: BlobConfig,
        evictable: Arc<dyn Evictable>,
        registry: &mut Registry,
    ) -> Result<Self, StorageError> {
        let metrics = Metrics::register(registry);
        let blocking = host.blocking;
        let inner = blocking.run(move || Inner::open(host, config, evictable, metrics)).await?;
        let store = Self(Arc::new(inner));
        store.sweep_uploads();
        Ok(store)
    }
}

impl Inner {
    /// Scans all folders of complete blobs. Returns early if the node is shutting down.
    ///
    /// # Errors
    /// Returns the first disk error, after scanning the remaining folders.
    fn count_all(&self, drain: &Drain) -> Result<(), StorageError> {
        let (mut found, mut unscanned, mut outcome) = (Vec::new(), Vec::new(), Ok(()));
        for byte in 0..=u8::MAX {
            if drain.is_begun() {
                return outcome;
            }
            match self.count_folder(byte) {
                Ok(more) => found.extend(more),
                Err(error) => {
                    unscanned.push(byte);
                    outcome = outcome.and(Err(error));
                }
            }
        }
        self.index_scanned(found);
        *self.unscanned() = unscanned;
        outcome
    }

    /// Scans the folders again that the startup scan could not read.
    pub(super) fn count_unscanned(&self) {
        let unscanned = std::mem::take(&mut *self.unscanned());
        for byte in unscanned {
            let Ok(found) = self.count_folder(byte) else {
                self.unscanned().push(byte);
                continue;
            };
            for (digest, len, used_twice, _) in found {
                self.lru().insert_completed(&digest, len, used_twice, self.lru_now_s());
            }
        }
    }

    /// Scans one folder, adds its blobs to the space accounting, and returns them.
    pub(super) fn count_folder(&self, byte: u8) -> Result<Vec<ScannedBlob>, StorageError> {
        let _stripe = self.lock_stripe_for_byte(byte);
        let found = self.layout.list_shard(&*self.host.disk, byte)?;
        {
            let mut space = self.space();
            space.blobs = space.blobs.saturating_add(found.len() as u64);
            space.complete_bytes =
                found.iter().fold(space.complete_bytes, |sum, (_, stat)| sum.saturating_add(stat.len_bytes));
            space.report(&self.metrics);
        }
        self.counted[usize::from(byte)].store(true, Ordering::Relaxed);
        let found = found.into_iter().map(|(digest, stat)| {
            let (used_twice, used_s) = usage_marks::read(stat, self.started_at);
            (digest, stat.len_bytes, used_twice, used_s)
        });
        Ok(found.collect())
    }

    /// Adds the scanned blobs to the LRU index, most recently used first.
    pub(super) fn index_scanned(&self, mut found: Vec<ScannedBlob>) {
        // Block eviction until the index is complete. A half-built index holds only the most recently used blobs, so
        // eviction would delete exactly the wrong ones.
        let _eviction_lock = self.eviction_lock();
        found.sort_by_key(|(_, _, _, used_s)| *used_s);
        for last in found.rchunks(INDEX_BATCH_SIZE) {
            self.lru().load(last);
        }
        let protected_bytes = {
            let mut lru = self.lru();
            lru.finish_loading();
            lru.protected_bytes()
        };
        self.metrics.set_protected(protected_bytes);
    }

    /// Adds a newly completed blob to the used space. Does nothing if the startup scan has not reached the blob's
    /// folder, because the scan will count it.
    ///
    /// Call this after renaming the blob's files into place, while holding the blob's lock (`lock_stripe`).
    pub(super) fn count_added(&self, digest: &Digest, len: u64) {
        if self.is_counted(digest) {
            let mut space = self.space();
            space.complete_bytes = space.complete_bytes.saturating_add(len);
            space.blobs += 1;
        }
    }

    /// Subtracts a complete blob from the used space, after its file was deleted or moved. The caller must hold the
    /// lock from `lock_stripe` for this blob.
    pub(super) fn count_removed(&self, digest: &Digest, len: u64) {
        if self.is_counted(digest) {
            let mut space = self.space();
            space.complete_bytes = space.complete_bytes.saturating_sub(len);
            space.blobs = space.blobs.saturating_sub(1);
        }
    }

    /// Returns whether the blob's folder has been scanned. If not, the scan will account for the blob.
    fn is_counted(&self, digest: &Digest) -> bool {
        self.counted[usize::from(first_byte(digest))].load(Ordering::Relaxed)
    }
}
