use std::collections::{HashMap, VecDeque};

use bytes::Bytes;
use flotilla_oci::Digest;
use parking_lot::RwLock;

/// Maximum total size of the cached manifests, enough for about ten thousand images.
const CAPACITY_BYTES: usize = 32 << 20;
/// The memory that an entry takes besides its manifest.
const ENTRY_BYTES: usize = 384;

/// An in-memory cache of manifest bytes by digest. The bytes of a digest never change, so entries need no invalidation.
/// Whether a repository may serve a manifest is read from the state each time. `T` is what follows from the bytes.
#[derive(Default)]
pub(super) struct ManifestCache<T = ()>(RwLock<CacheEntries<T>>);

#[derive(Default)]
struct CacheEntries<T> {
    manifests: HashMap<Digest, (Bytes, T)>,
    /// The digests in insertion order, oldest first.
    order: VecDeque<Digest>,
    bytes: usize,
}

impl<T: Clone> ManifestCache<T> {
    pub(super) fn get(&self, digest: &Digest) -> Option<(Bytes, T)> {
        self.0.read().manifests.get(digest).cloned()
    }

    pub(super) fn put(&self, digest: Digest, bytes: &[u8], derived: T) {
        // A slice would keep the whole buffer that it came from.
        let bytes = Bytes::copy_from_slice(bytes);
        let mut cache = self.0.write();
        if bytes.len() > CAPACITY_BYTES || cache.manifests.contains_key(&digest) {
            return;
        }
        cache.bytes += ENTRY_BYTES + bytes.len();
        cache.order.push_back(digest);
        cache.manifests.insert(digest, (bytes, derived));
        while cache.bytes > CAPACITY_BYTES
            && let Some(oldest) = cache.order.pop_front()
        {
            let len = cache.manifests.remove(&oldest).map_or(0, |(bytes, _)| ENTRY_BYTES + bytes.len());
            cache.bytes = cache.bytes.saturating_sub(len);
        }
    }
}
