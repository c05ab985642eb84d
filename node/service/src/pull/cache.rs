use std::collections::{HashMap, VecDeque};

use bytes::Bytes;
use flotilla_oci::Digest;
use parking_lot::RwLock;

/// Maximum total size of the cached manifests, enough for about ten thousand images.
const CAPACITY_BYTES: usize = 32 << 20;

/// An in-memory cache of manifest bytes by digest. The bytes of a digest never change, so entries need no invalidation.
/// Whether a repository may serve a manifest, and with which media type, is read from the state each time.
#[derive(Default)]
pub(super) struct ManifestCache(RwLock<CacheEntries>);

#[derive(Default)]
struct CacheEntries {
    manifests: HashMap<Digest, Bytes>,
    /// The digests in insertion order, oldest first.
    order: VecDeque<Digest>,
    bytes: usize,
}

impl ManifestCache {
    pub(super) fn get(&self, digest: &Digest) -> Option<Bytes> {
        self.0.read().manifests.get(digest).cloned()
    }

    pub(super) fn put(&self, digest: Digest, bytes: Bytes) {
        let mut cache = self.0.write();
        if bytes.len() > CAPACITY_BYTES || cache.manifests.contains_key(&digest) {
            return;
        }
        cache.bytes += bytes.len();
        cache.order.push_back(digest);
        cache.manifests.insert(digest, bytes);
        while cache.bytes > CAPACITY_BYTES
            && let Some(oldest) = cache.order.pop_front()
        {
            let len = cache.manifests.remove(&oldest).map_or(0, |bytes| bytes.len());
            cache.bytes = cache.bytes.saturating_sub(len);
        }
    }
}
