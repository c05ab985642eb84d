//! Finds out in advance which nodes have an image's blobs. A client that fetches a manifest will request its blobs
//! next. So this node looks them all up right away, with one request to each other node.
//!
//! Invariant: a result is only a hint about which node to try first, and is used once. If that node no longer has the
//! blob, the normal lookup follows.

use std::{sync::Arc, time::Duration};

use flotilla_base::NodeId;
use flotilla_oci::Digest;
use flotilla_runtime::TtlCache;
use tokio::sync::Semaphore;

use super::{
    ClusterHandle, SurveyScope,
    protocol::{Holding, MAX_HAVE_DIGESTS},
};
use crate::{Transfer, cluster::have::Holder};

/// How long to remember which node has a blob. This is long enough for a client to get from the manifest to the last
/// blob, even if it pulls only a few blobs at a time.
const HINT_TTL: Duration = Duration::from_secs(60);
const MAX_HINTS: usize = 16_384;

/// Maximum number of concurrent advance lookups, each for one image. At the limit, a lookup is skipped, and each blob
/// is located only when a client asks for it.
const MAX_CONCURRENT_LOOKUPS: usize = 16;

#[derive(Clone)]
pub(crate) struct HolderHints {
    holders: Arc<TtlCache<Digest, NodeId>>,
    lookups: Arc<Semaphore>,
}

impl Default for HolderHints {
    fn default() -> Self {
        Self { holders: Arc::new(TtlCache::new(MAX_HINTS)), lookups: Arc::new(Semaphore::new(MAX_CONCURRENT_LOOKUPS)) }
    }
}

impl ClusterHandle {
    /// Returns the nearest node that was recently seen to have the complete blob, and forgets this hint. Returns `None`
    /// if there is no hint, or if that node seems to be down or has disk trouble.
    pub(crate) fn take_hint(&self, digest: &Digest) -> Option<NodeId> {
        let holder = self.hints.holders.get(digest)?;
        self.hints.holders.remove(digest);
        (!self.is_suspect(holder) && !self.has_disk_trouble(holder)).then_some(holder)
    }

    /// Returns the hinted node if it is well and in this region. Only the region head copies from other regions.
    pub(crate) fn hint_in_region(&self, digest: &Digest) -> Option<NodeId> {
        let holder = self.hints.holders.get(digest)?;
        (self.is_in_region(holder) && !self.is_suspect(holder) && !self.has_disk_trouble(holder)).then_some(holder)
    }

    pub(crate) fn forget_hint_in_region(&self, digest: &Digest) {
        if self.hints.holders.get(digest).is_some_and(|holder| self.is_in_region(holder)) {
            self.hints.holders.remove(digest);
        }
    }

    /// Records the hint that `holder` has the complete blob.
    pub(crate) fn add_hint(&self, digest: &Digest, holder: NodeId) {
        self.hints.holders.put(*digest, holder, HINT_TTL);
    }

    /// Returns the hinted node if there is one, and otherwise the result of [`ClusterHandle::holders`].
    pub(crate) async fn likely_holders(&self, digest: &Digest) -> Vec<Holder> {
        match self.take_hint(digest) {
            // A hint names only the node, which sends the real length and `root` when it is asked for the blob.
            Some(node) => {
                vec![Holder { node, held: Holding::Complete { len: flotilla_base::ByteLen(0), root: [0; 32] } }]
            }
            None => self.holders(digest).await,
        }
    }

    async fn collect_hints(&self, digests: &[Digest]) {
        for (digest, surveyed) in digests.iter().zip(self.survey(digests, SurveyScope::ReadSet).await) {
            if let Some(nearest) = surveyed.holders.first() {
                self.add_hint(digest, *nearest);
            }
        }
    }
}

impl Transfer {
    /// Finds out in the background which nodes store these blobs, because a client is about to request them. Returns
    /// immediately, and skips blobs that are stored on this node.
    ///
    /// This only saves time. If the client's request arrives before the result, that request searches for the blob
    /// itself.
    pub fn locate_in_background(&self, digests: impl FnOnce() -> Vec<Digest>) {
        let core = self.core.clone();
        if core.cluster.is_alone() || core.host.tasks.drain().is_begun() {
            return;
        }
        let Ok(permit) = core.cluster.hints.lookups.clone().try_acquire_owned() else { return };
        let digests = digests();
        if digests.is_empty() {
            return;
        }
        self.core.host.tasks.spawn_for_request("look ahead", async move {
            let _permit = permit;
            let mut missing = Vec::new();
            for digest in digests.into_iter().take(MAX_HAVE_DIGESTS) {
                // Disk errors are ignored here. They are reported when the blob is requested.
                if !core.blobs.is_complete(&digest).await.unwrap_or(true) {
                    missing.push(digest);
                }
            }
            if !missing.is_empty() {
                core.cluster.collect_hints(&missing).await;
            }
        });
    }
}
