//! The agent's blob store. Blobs of encrypted repositories are encrypted with a key that exists only in this process's
//! memory, so they are unreadable after a restart and are then fetched again.

use std::{collections::HashSet, path::Path, sync::Arc, time::Duration};

use flotilla_base::{ByteLen, Secret};
use flotilla_oci::Digest;
use flotilla_registry::kms::PublicKey;
use flotilla_runtime::Host;
use flotilla_storage::{
    AlwaysEvictable, Begun, BlobConfig, BlobKeys, BlobLookup, BlobReader, BlobStore, EvictionGoal, EvictionRequest,
    PartialWriter, StorageError, Watermarks, public_key_of,
};
use parking_lot::Mutex;
use prometheus_client::registry::Registry;

/// The cache leaves this share of its file system free, because a kubelet evicts pods below a tenth and deletes images
/// below 15%.
const FREE_PERCENT: u64 = 15;

/// How often unused buffers and the keys of unused blobs leave memory.
const FREE_MEMORY_INTERVAL: Duration = Duration::from_secs(5);

pub(crate) struct Cache {
    store: BlobStore,
    keys: Arc<ProcessKey>,
    pub size: ByteLen,
}

struct ProcessKey {
    private_key: Secret,
    public_key: PublicKey,
    /// The blobs whose files are about to be created, and must be encrypted.
    wanted: Mutex<HashSet<Digest>>,
}

impl BlobKeys for ProcessKey {
    fn is_in_use(&self) -> bool {
        true
    }

    fn recipients(&self, digest: &Digest) -> Vec<PublicKey> {
        Vec::from_iter(self.wanted.lock().contains(digest).then_some(self.public_key))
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
        // On a disk that is already fuller than that, the cache may still take half of the rest.
        let reserve =
            host.disk.usage(folder).map(|disk| (disk.total_bytes / 100 * FREE_PERCENT).min(disk.free_bytes / 2));
        let config = BlobConfig {
            dir: folder.join("cache"),
            max_bytes: size,
            reserve: ByteLen(reserve.unwrap_or_default()),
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
        let (idle, drain) = (store.clone(), host.tasks.drain());
        host.tasks.spawn("free memory", async move {
            while tokio::time::timeout(FREE_MEMORY_INTERVAL, drain.begun()).await.is_err() {
                idle.close_idle();
            }
        });
        Ok(Self { store, keys, size })
    }

    pub(crate) fn has(&self, digest: &Digest) -> bool {
        self.store.indexed_len(digest).is_some()
    }

    /// Returns a reader of the blob if it is complete. A disk error counts as a miss.
    pub(crate) async fn find(&self, digest: &Digest) -> Option<BlobReader> {
        match self.store.find(digest).await {
            Ok(BlobLookup::Complete(reader)) => Some(reader),
            _ => None,
        }
    }

    /// Removes a plain copy, which an earlier pull from a repository without a key has left.
    ///
    /// # Errors
    /// Fails while the copy is being read.
    pub(crate) async fn remove_if_plain(&self, digest: &Digest) -> Result<(), StorageError> {
        if self.store.is_plain(digest).await { self.store.remove(digest).await } else { Ok(()) }
    }

    /// Starts writing a blob from its first byte. Not cancel safe, and only one call per digest may run at a time.
    ///
    /// # Errors
    /// Fails if the disk does, or if the blobs that are in use leave no room.
    pub(crate) async fn begin(
        &self,
        digest: &Digest,
        len: ByteLen,
        is_encrypted: bool,
    ) -> Result<PartialWriter, StorageError> {
        if is_encrypted {
            self.keys.wanted.lock().insert(*digest);
        }
        let mut begun = self.begin_empty(digest, len).await;
        if matches!(begun, Err(StorageError::Full { .. })) {
            // The store protects popular blobs from new ones. Other agents need the newest blob most.
            let goal = EvictionGoal::Freed(len);
            let time_limit = Duration::from_secs(1);
            let eviction =
                EvictionRequest { goal, selection: None, is_dry_run: false, prefers_used_once: false, time_limit };
            if self.store.evict(eviction).await.is_ok() {
                begun = self.begin_empty(digest, len).await;
            }
        }
        self.keys.wanted.lock().remove(digest);
        begun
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
