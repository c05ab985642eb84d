//! Evicts the blobs whose other copy must be seen first, such as an object in a bucket.
//!
//! Victims are chosen in the blocking pool, which cannot wait for the network. So such a victim is only noted there,
//! and evicted here. No confirmation is kept for later, so none can be outdated.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use flotilla_oci::Digest;
use tokio::time::Instant;

use super::lru::LruClass;
use crate::blob::{BlobStore, store::Inner};

/// A new blob begins no further round of confirmations after this time, or after [`MAX_ROUNDS`].
const PATIENCE: Duration = Duration::from_secs(3);
/// Maximum number of rounds for one new blob. Concurrent fills choose the same victims, and one gets their room.
const MAX_ROUNDS: usize = 64;

/// The victims that wait for their confirmation, each with the list from which it was chosen.
pub(in crate::blob) type Unconfirmed = BTreeMap<Digest, LruClass>;

impl BlobStore {
    /// Runs `reserve` in the blocking pool. While it fails and has noted victims, evicts those and runs it again.
    pub(in crate::blob) async fn with_room<T: Send + 'static, E: Send + 'static>(
        &self,
        reserve: impl Fn(&Arc<Inner>, &mut Unconfirmed) -> Result<T, E> + Clone + Send + 'static,
    ) -> Result<T, E> {
        let (began, mut rounds) = (Instant::now(), 0..MAX_ROUNDS);
        loop {
            let (inner, reserve, mut victims) = (self.0.clone(), reserve.clone(), Unconfirmed::new());
            let (outcome, victims) = self.0.host.blocking.run(move || (reserve(&inner, &mut victims), victims)).await;
            if outcome.is_ok() || victims.is_empty() || rounds.next().is_none() || began.elapsed() > PATIENCE {
                return outcome;
            }
            drop(outcome);
            let freed = Box::pin(self.evict_if_confirmed(victims)).await;
            freed.into_values().for_each(|bytes| self.0.log_eviction(bytes));
        }
    }

    /// Returns the bytes that each evicted victim has freed. A victim that is not confirmed becomes unevictable.
    pub(super) async fn evict_if_confirmed(&self, victims: Unconfirmed) -> BTreeMap<Digest, u64> {
        let (inner, digests) = (self.0.clone(), Vec::from_iter(victims.keys().copied()));
        let confirmed = self.0.evictable.confirm(&digests).await;
        let evict = move || {
            // The state may have changed during the confirmation.
            let (evictable, mut freed) = (inner.may_be_evicted(&digests), BTreeMap::new());
            let _eviction_lock = inner.eviction_lock();
            for (at, (digest, class)) in victims.into_iter().enumerate() {
                if confirmed.get(at) == Some(&true) && evictable.get(at) == Some(&true) {
                    freed.extend(inner.evict(&digest, class).map(|bytes| (digest, bytes)));
                } else {
                    inner.lru().mark_unevictable(&digest);
                }
            }
            inner.refresh_free();
            freed
        };
        self.0.host.blocking.run(evict).await
    }
}
