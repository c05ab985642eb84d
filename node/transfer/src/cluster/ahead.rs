//! Locates blobs before they are requested. A client that fetches a manifest will request its blobs next, so this node
//! asks each other node about all of them in one request while the client is still reading.
//!
//! Invariant: the result is only a hint, used once, for which node to try first. If that node no longer has the blob,
//! it says so and the normal lookup follows.

use std::{sync::Arc, time::Duration};

use flotilla_base::NodeId;
use flotilla_oci::Digest;
use flotilla_runtime::Recent;
use tokio::sync::Semaphore;

use super::{
    Cluster, Whom,
    protocol::{HAVE_MOST, Held},
};
use crate::{Transfer, cluster::have::Holder};

/// How long a hint is kept. This covers the time from a manifest to its last blob, for a client that pulls a few blobs
/// at a time.
const KNOWN: Duration = Duration::from_secs(60);
const KNOWN_MOST: usize = 16_384;

/// Maximum number of manifests whose blobs are being located at once. The blobs of further manifests are located on
/// demand.
const LOOKS_MOST: usize = 16;

#[derive(Clone)]
pub(crate) struct Ahead {
    holders: Arc<Recent<Digest, NodeId>>,
    looks: Arc<Semaphore>,
}

impl Default for Ahead {
    fn default() -> Self {
        Self { holders: Arc::new(Recent::new(KNOWN_MOST)), looks: Arc::new(Semaphore::new(LOOKS_MOST)) }
    }
}

impl Cluster {
    /// Removes and returns the hint for a blob: the nearest node that recently had the complete blob. Returns `None` if
    /// that node is suspect.
    pub(crate) fn foreseen(&self, digest: &Digest) -> Option<NodeId> {
        let holder = self.ahead.holders.get(digest)?;
        self.ahead.holders.remove(digest);
        (!self.is_suspect(holder)).then_some(holder)
    }

    /// Like [`Cluster::take_hint`], but only if the hinted node is in this region. Only the region head copies from
    /// another region, so that the blob crosses the link once.
    pub(crate) fn foreseen_near(&self, digest: &Digest) -> Option<NodeId> {
        let holder = self.ahead.holders.get(digest)?;
        if self.is_near(holder) { self.foreseen(digest) } else { None }
    }

    /// Records the hint that `holder` has the complete blob.
    pub(crate) fn foresee(&self, digest: &Digest, holder: NodeId) {
        self.ahead.holders.put(*digest, holder, KNOWN);
    }

    /// Like [`Cluster::holders`], but returns only the hinted node if there is a hint.
    pub(crate) async fn likely_holders(&self, digest: &Digest) -> Vec<Holder> {
        match self.foreseen(digest) {
            // The length and root are placeholders. The real values arrive with the node's response.
            Some(node) => vec![Holder { node, held: Held::Sealed { len: flotilla_base::ByteLen(0), root: [0; 32] } }],
            None => self.holders(digest).await,
        }
    }

    async fn look_ahead(&self, digests: &[Digest]) {
        for (digest, surveyed) in digests.iter().zip(self.survey(digests, Whom::ReadSet).await) {
            if let Some(nearest) = surveyed.holders.first() {
                self.foresee(digest, *nearest);
            }
        }
    }
}

impl Transfer {
    /// Starts a background lookup of the nodes that store these blobs, because a client is about to request them. Blobs
    /// stored on this node are skipped. Returns immediately. A blob that is not located in time gets the normal lookup.
    pub fn look_ahead(&self, digests: impl FnOnce() -> Vec<Digest>) {
        let core = self.core.clone();
        if core.cluster.is_alone() || core.host.tasks.drain().is_begun() {
            return;
        }
        let Ok(look) = core.cluster.ahead.looks.clone().try_acquire_owned() else { return };
        let digests = digests();
        if digests.is_empty() {
            return;
        }
        self.core.host.tasks.spawn("look ahead", async move {
            let _look = look;
            let mut missing = Vec::new();
            for digest in digests.into_iter().take(HAVE_MOST) {
                // Disk errors are ignored here. They are reported when the blob is requested.
                if !core.blobs.is_sealed(&digest).await.unwrap_or(true) {
                    missing.push(digest);
                }
            }
            if !missing.is_empty() {
                core.cluster.look_ahead(&missing).await;
            }
        });
    }
}
