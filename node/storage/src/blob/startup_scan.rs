//! Scans the complete blobs when the store is opened, to count them and build the LRU index. Scanning a million blobs
//! takes ten seconds or more. Requests do not wait for the scan, because they can look up a blob directly on disk.
//!
//! Invariant: each blob is counted exactly once, even if it is added or removed during the scan. The scan lists a
//! folder under its lock, and then takes the lock again for each listed blob. A change leaves the totals alone if the
//! scan will see its result: the folder is not listed yet, or the blob is listed but not examined yet.

use std::{io, sync::Arc, time::Duration};

use flotilla_base::causes;
use flotilla_oci::Digest;
use flotilla_runtime::Host;
use prometheus_client::registry::Registry;

use super::{
    BlobConfig, BlobStore, Evictable, StorageError,
    eviction::{INDEX_PAGE_SIZE, lru::ScannedBlob, usage_marks},
    layout::io_error,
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
        let store = Self::open_uncounted(host, config, evictable, registry).await?;
        let inner = store.0.clone();
        store.0.host.blocking.run(move || inner.count_all()).await?;
        Ok(store)
    }

    /// Like [`BlobStore::open`], but starts faster if there are many blobs on disk, by counting them in the background.
    ///
    /// A blob that is not counted yet cannot be evicted, does not count towards `max_bytes`, and is missing from
    /// [`BlobStore::usage`] and from listings. The file system's reserve holds from the start.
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
        let (blocking, tasks) = (host.blocking, host.tasks.clone());
        let store = Self::open_uncounted(host, config, evictable, registry).await?;
        let inner = store.0.clone();
        tasks.spawn("blob count", async move {
            if let Err(error) = blocking.run(move || inner.count_all()).await {
                tracing::error!(error = causes(&error), "failed to count some of the blobs on disk");
            }
        });
        while tokio::time::timeout(SCAN_WAIT, store.until_scanned()).await.is_err() {
            if store.usage().blobs > MIN_BLOBS_FOR_BACKGROUND_SCAN {
                tracing::info!("many blobs on disk: counting them in the background");
                break;
            }
        }
        Ok(store)
    }

    /// Waits until the startup scan has ended, even if it failed or the node is stopping. Cancel safe.
    pub(super) async fn until_scanned(&self) {
        let _sender_is_in_the_store = self.0.has_scan_ended.subscribe().wait_for(|has_ended| *has_ended).await.is_ok();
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
    /// Counts the complete blobs that are not counted yet. Returns early if the node is shutting down.
    ///
    /// # Errors
    /// Returns the first disk error, after scanning the remaining folders.
    pub(super) fn count_all(&self) -> Result<(), StorageError> {
        let (drain, mut found, mut outcome) = (self.host.tasks.drain(), Vec::new(), Ok(()));
        for byte in (0..=u8::MAX).take_while(|_| !drain.is_begun()) {
            outcome = outcome.and(self.count_folder(byte).map(|more| found.extend(more)));
        }
        self.order_scanned(&mut found);
        self.has_scan_ended.send_replace(true);
        outcome
    }

    /// Adds one folder's uncounted blobs to the space accounting and the index, and returns them.
    pub(super) fn count_folder(&self, byte: u8) -> Result<Vec<ScannedBlob>, StorageError> {
        let (mut found, mut outcome) = (Vec::new(), Ok(()));
        for digest in self.list_uncounted(byte)? {
            outcome = outcome.and(self.count_blob(&digest).map(|blob| found.extend(blob)));
        }
        // A folder is a random sample, so its oldest blobs are good victims until the whole order is known.
        self.order_scanned(&mut found);
        outcome.map(|()| found)
    }

    pub(super) fn list_uncounted(&self, byte: u8) -> Result<Vec<Digest>, StorageError> {
        if let Some(left) = &*self.uncounted(byte) {
            return Ok(left.iter().copied().collect());
        }
        let _stripe = self.lock_stripe_for_byte(byte);
        let listed = self.layout.list_shard(&*self.host.disk, byte)?;
        self.uncounted(byte).get_or_insert_with(|| listed.iter().copied().collect());
        Ok(listed)
    }

    fn count_blob(&self, digest: &Digest) -> Result<Option<ScannedBlob>, StorageError> {
        let _stripe = self.lock_stripe(digest);
        let stat = match self.layout.stat_complete(digest) {
            Ok(stat) => Some(stat),
            Err(error) if error.kind() == io::ErrorKind::NotFound => None,
            Err(error) => return Err(io_error("examine", &self.layout.complete(digest).data)(error)),
        };
        let was_uncounted = self.uncounted(first_byte(digest)).as_mut().is_some_and(|left| left.remove(digest));
        let Some(stat) = stat.filter(|_| was_uncounted) else { return Ok(None) };
        self.count_added(digest, stat.len_bytes);
        let (used_twice, used_s) = usage_marks::read(stat, self.started_at);
        Ok(self.lru().insert(digest, stat.len_bytes, used_twice, used_s))
    }

    /// Puts scanned blobs at the front of the eviction order, the least recently used first, and updates the metrics.
    pub(super) fn order_scanned(&self, found: &mut [ScannedBlob]) {
        if found.is_empty() {
            return;
        }
        found.sort_unstable();
        // The most recently used blobs move first, so an eviction in between would delete exactly the wrong ones.
        let _eviction_lock = self.eviction_lock();
        found.rchunks(INDEX_PAGE_SIZE).for_each(|last| self.lru().put_first(last));
        self.metrics.set_protected(self.lru().protected_bytes());
        self.space().report(&self.metrics);
    }

    /// Adds a newly completed blob to the used space, unless the startup scan will count it.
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

    /// Returns `false` if the scan has yet to account for the blob.
    fn is_counted(&self, digest: &Digest) -> bool {
        self.uncounted(first_byte(digest)).as_ref().is_some_and(|left| !left.contains(digest))
    }
}
