//! The agent's blob store. Blobs of encrypted repositories are encrypted with a key that exists only in this process's
//! memory, so they are unreadable after a restart and are then fetched again.

use std::{
    collections::{HashMap, hash_map::Entry},
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use flotilla_base::{ByteLen, Secret, Timestamp};
use flotilla_oci::Digest;
use flotilla_registry::kms::PublicKey;
use flotilla_runtime::{Host, write_file};
use flotilla_storage::{
    AlwaysEvictable, Begun, BlobConfig, BlobKeys, BlobLookup, BlobReader, BlobStore, EvictionGoal, EvictionRequest,
    PartialWriter, StorageError, Watermarks, public_key_of,
};
use parking_lot::Mutex;
use prometheus_client::registry::Registry;
use tokio::{
    sync::{oneshot, watch},
    time::timeout,
};

use crate::buffers::Buffer;

/// The cache leaves this share of its file system free, because a kubelet evicts pods below a tenth and deletes images
/// below 15%.
const FREE_PERCENT: u64 = 15;

/// On a disk that is fuller than that, the cache may still take this share, in thousandths.
const MIN_PERMILLE: u64 = 5;
/// How often the cache looks at the free space, and lets unused buffers and keys leave memory.
const TIDY_INTERVAL: Duration = Duration::from_secs(2);
/// How long a pull waits for the disk, before it goes on without it.
const DISK_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Clone)]
pub(crate) struct Cache {
    host: Host,
    folder: PathBuf,
    store: BlobStore,
    keys: Arc<ProcessKey>,
    is_too_large: watch::Sender<bool>,
    /// Whether an operation has timed out, and no probe has ended since. The cache then counts as absent, because each
    /// further operation would delay a pull and block another thread.
    hangs: Arc<AtomicBool>,
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum CacheError {
    #[error(transparent)]
    Store(#[from] StorageError),
    #[error("the disk did not answer within {} s", DISK_TIMEOUT.as_secs())]
    Hangs,
}

struct ProcessKey {
    private_key: Secret,
    public_key: PublicKey,
    /// The blobs whose files are about to be created, and whether each must be encrypted.
    wanted: Mutex<HashMap<Digest, bool>>,
}

impl BlobKeys for ProcessKey {
    fn is_in_use(&self) -> bool {
        true
    }

    fn recipients(&self, digest: &Digest) -> Vec<PublicKey> {
        Vec::from_iter((self.wanted.lock().get(digest) == Some(&true)).then_some(self.public_key))
    }

    fn is_in_open_repository(&self, _: &Digest) -> bool {
        true
    }

    fn private_key(&self, public_key: &PublicKey) -> Option<Secret> {
        (*public_key == self.public_key).then(|| Secret::new(self.private_key.expose()))
    }
}

impl Cache {
    pub(crate) async fn open(
        host: &Host,
        folder: &Path,
        size: ByteLen,
        registry: &mut Registry,
    ) -> Result<Self, StorageError> {
        let config = BlobConfig {
            dir: folder.join("cache"),
            max_bytes: size,
            reserve: ByteLen(0),
            verify_interval: Duration::from_secs(3600),
            reuse_after: Duration::from_secs(60),
            watermarks: Watermarks::NONE,
        };
        let store = BlobStore::open(host.clone(), config, Arc::new(AlwaysEvictable), registry).await?;
        let private_key = Secret::new(host.entropy.bytes::<32>());
        let public_key = public_key_of(private_key.expose()).expect("any 32 bytes are a key");
        let keys = Arc::new(ProcessKey { private_key, public_key, wanted: Mutex::default() });
        store.use_keys(keys.clone());
        // Damaged files count against the cache's size, and only this task deletes them.
        let (watched, drain) = (store.clone(), host.tasks.drain());
        host.tasks.spawn("quarantine", async move {
            tokio::select! {
                () = drain.begun() => {}
                () = watched.watch_quarantine() => {}
            }
        });
        let (is_too_large, hangs) = Default::default();
        let cache = Self { host: host.clone(), folder: folder.to_owned(), store, keys, is_too_large, hangs };
        let (idle, drain) = (cache.clone(), host.tasks.drain());
        host.tasks.spawn("tidy cache", async move {
            while timeout(TIDY_INTERVAL, drain.begun()).await.is_err() {
                idle.probe_if_hanging().await;
                // An operator may delete the cache to free the disk.
                let _next_round_retries = idle.store.recreate_folders().await;
                idle.store.close_idle();
                Buffer::release_if_idle();
                idle.is_too_large.send_replace(!idle.make_room(0).await);
            }
        });
        Ok(cache)
    }

    /// Awaits work on the disk for a few seconds. While the disk hangs, the work does not start.
    pub(crate) async fn patiently<T>(
        &self,
        work: impl Future<Output = Result<T, StorageError>>,
    ) -> Result<T, CacheError> {
        if self.hangs.load(Ordering::Relaxed) {
            return Err(CacheError::Hangs);
        }
        let Ok(outcome) = timeout(DISK_TIMEOUT, work).await else {
            if !self.hangs.swap(true, Ordering::Relaxed) {
                tracing::warn!("the cache's disk hangs, so pulls go on without it");
            }
            return Err(CacheError::Hangs);
        };
        Ok(outcome?)
    }

    /// Waits for the disk to finish a write, however long that takes.
    async fn probe_if_hanging(&self) {
        if self.hangs.load(Ordering::Relaxed) {
            let (disk, path) = (self.host.disk.clone(), self.folder.join("probe"));
            let _an_error_is_an_answer = self.host.blocking.run(move || write_file(&*disk, &path, b"\n")).await;
            self.hangs.store(false, Ordering::Relaxed);
            tracing::info!("the cache's disk answers again");
        }
    }

    /// Waits until eviction alone frees too little of the disk. Cancel safe.
    pub(crate) async fn until_too_large(&self) {
        let _ = self.is_too_large.subscribe().wait_for(|it| *it).await;
    }

    pub(crate) fn used(&self) -> u64 {
        self.store.usage().used.0
    }

    /// Returns by how many bytes the cache would be too large with `more`.
    async fn excess(&self, more: u64) -> u64 {
        let (disk, folder, usage) = (self.host.disk.clone(), self.folder.clone(), self.store.usage());
        let (disk, used) = (self.host.blocking.run(move || disk.usage(&folder)).await, usage.used.0 + more);
        let on_disk = disk.map(|disk| {
            let lacking = (disk.total_bytes / 100 * FREE_PERCENT + more).saturating_sub(disk.free_bytes);
            lacking.min(used.saturating_sub(disk.total_bytes / 1_000 * MIN_PERMILLE))
        });
        on_disk.unwrap_or_default().max(used.saturating_sub(usage.max.0))
    }

    /// Evicts the least recently used blobs until `more` bytes fit, and returns whether they do. The store alone would
    /// protect popular blobs from new ones, but other agents need the newest most.
    async fn make_room(&self, more: u64) -> bool {
        let excess = self.excess(more).await;
        if excess == 0 || excess > self.used() {
            return excess == 0;
        }
        let (goal, time_limit) = (EvictionGoal::Freed(ByteLen(excess)), Duration::from_secs(1));
        let eviction =
            EvictionRequest { goal, selection: None, is_dry_run: false, prefers_used_once: false, time_limit };
        // The files of interrupted fills are of no use, whatever the clock has said of their age.
        let _ = self.store.remove_stale_partials(Timestamp(u64::MAX)).await;
        self.store.evict(eviction).await.is_ok() && self.excess(more).await == 0
    }

    pub(crate) fn has(&self, digest: &Digest) -> bool {
        !self.hangs.load(Ordering::Relaxed) && self.store.indexed_len(digest).is_some()
    }

    /// Returns a reader of the blob if it is complete. A disk error counts as a miss.
    pub(crate) async fn find(&self, digest: &Digest) -> Option<BlobReader> {
        match self.patiently(self.store.find(digest)).await {
            Ok(BlobLookup::Complete(reader)) => Some(reader),
            _ => None,
        }
    }

    /// Removes a plain copy, which an earlier pull from a repository without a key has left.
    ///
    /// # Errors
    /// Fails while the copy is being read.
    pub(crate) async fn remove_if_plain(&self, digest: &Digest) -> Result<(), CacheError> {
        self.patiently(async {
            if self.store.is_plain(digest).await { self.store.remove(digest).await } else { Ok(()) }
        })
        .await
    }

    /// Starts writing a blob from its first byte. Returns `None` if it is there or being written. Cancel safe.
    ///
    /// # Errors
    /// Fails if the disk does, or if the blobs that are in use leave no room.
    pub(crate) async fn begin(
        &self,
        digest: Digest,
        len: ByteLen,
        is_encrypted: bool,
    ) -> Result<Option<PartialWriter>, StorageError> {
        if self.find(&digest).await.is_some() {
            return Ok(None);
        }
        match self.keys.wanted.lock().entry(digest) {
            Entry::Occupied(_) => return Ok(None),
            Entry::Vacant(entry) => entry.insert(is_encrypted),
        };
        let (cache, (sender, receiver)) = (self.clone(), oneshot::channel());
        self.host.tasks.spawn_for_request("begin blob", async move {
            let begun = match cache.make_room(len.0).await {
                true => cache.begin_empty(&digest, len).await,
                false => Err(StorageError::Full { digest }),
            };
            cache.keys.wanted.lock().remove(&digest);
            let _ = sender.send(begun);
        });
        match receiver.await {
            Ok(Err(StorageError::Busy { .. } | StorageError::AlreadyComplete { .. })) | Err(_) => Ok(None),
            Ok(begun) => begun.map(Some),
        }
    }

    async fn begin_empty(&self, digest: &Digest, len: ByteLen) -> Result<PartialWriter, StorageError> {
        match self.store.claim(digest, len).await? {
            Begun::Empty(writer) => Ok(writer),
            // The bytes that a killed agent left may come from another repository's host.
            Begun::Earlier(earlier) => {
                earlier.resume().await?.discard().await;
                self.store.begin(digest, len).await
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::future::{pending, ready};

    use tokio::time::{Instant, sleep};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_disk_that_has_hung_costs_no_further_wait_and_is_used_again_once_it_answers() {
        let (host, folder) = (Host::system(), tempfile::tempdir().unwrap());
        let cache = Cache::open(&host, folder.path(), ByteLen::mib(8), &mut Registry::default()).await.unwrap();
        let began = Instant::now();
        for _ in 0..3 {
            assert!(matches!(cache.patiently::<()>(pending()).await, Err(CacheError::Hangs)));
        }
        assert_eq!(began.elapsed(), DISK_TIMEOUT);
        sleep(2 * TIDY_INTERVAL).await;
        cache.patiently(ready(Ok(()))).await.unwrap();
    }
}
