//! Makes sure that other nodes have intact copies of a permanently kept blob before this node deletes its own.
//!
//! The nodes that must store the blob read their copies and check them against the digest. Checking only the file's
//! name and length would miss damage.

use std::{
    collections::BTreeSet,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use flotilla_base::NodeId;
use flotilla_oci::Digest;
use flotilla_peer::{Answer, Class, Fault, Kind, Peer, Protocol, Serve};
use flotilla_runtime::{ByteStream, TtlCache};
use futures_util::future::join_all;
use tokio::sync::{Notify, Semaphore};

use crate::{Transfer, keepers};

/// Maximum number of blobs that a node verifies at once for other nodes.
const CONCURRENT_READS: usize = 2;
/// Maximum number of background checks for repeated pushes that run at once. Such a check verifies a blob's existing
/// replicas after a client pushes the same blob again.
const MAX_REPEATED_PUSHES: usize = 64;
/// How long this node remembers that its copy of a blob passed verification. Before another node evicts a blob, it asks
/// for this copy to be verified. Often many nodes evict the same blob at about the same time, and one read then answers
/// them all.
const VERIFICATION_TTL: Duration = Duration::from_secs(600);
/// Maximum number of cached verifications, and also of blobs waiting for verification.
const MAX_BLOBS: usize = 16_384;
/// Number of blobs to verify before eviction is tried again. Verification results expire, so a large batch could
/// outlast its own first results.
const BATCH_SIZE: usize = 64;
/// Number of other nodes that must have verified their copy of a blob before this node may evict its own.
///
/// Not all copies need to be verified. Otherwise a single node that is down would stop eviction in other regions, and
/// their disks would fill up.
const COPIES_FOR_EVICTION: usize = 2;
/// How long to wait before verifying queued blobs, so that eviction has time to mark them.
///
/// Eviction first queues a blob, and then marks it as "not evictable". A successful verification clears that mark. If
/// the verification finished first, the mark would be set afterwards and would stay.
const START_DELAY: Duration = Duration::from_millis(100);

/// Asks another node to read its copy of a blob, and to report whether the copy exists and is intact.
///
/// This request needs a release that supports cluster version 7. A copy on a node with an older release never counts as
/// verified.
pub(crate) struct Verify;

impl Protocol for Verify {
    const KIND: Kind = Kind(0x0209);
    const CLASS: Class = Class::Control;
    /// Long enough for a large blob on a slow disk. If the node dies, the call fails immediately.
    const DEADLINE: Duration = Duration::from_secs(3_600);
    const AFTER_SEEN: bool = false;
    /// The blob to verify, and the version of the requester's hash ring.
    ///
    /// The receiver caches a successful check, but only for that ring version. After a ring change, other nodes rely on
    /// the answer to delete their own copies, so the check must be fresh.
    type Request = (Digest, u64);
    type Response = bool;
}

/// The server-side state of [`Verify`].
pub(crate) struct Verifier {
    verified: TtlCache<(Digest, u64), ()>,
    reads: Semaphore,
    repeated_pushes: Arc<Semaphore>,
}

impl Default for Verifier {
    fn default() -> Self {
        let (reads, repeated_pushes) =
            (Semaphore::new(CONCURRENT_READS), Arc::new(Semaphore::new(MAX_REPEATED_PUSHES)));
        Self { verified: TtlCache::new(MAX_BLOBS), reads, repeated_pushes }
    }
}

impl Serve<Verify> for Transfer {
    async fn serve(self: Arc<Self>, _: Peer, request: (Digest, u64), _: ByteStream) -> Result<Answer<bool>, Fault> {
        let (verifier, digest) = (&self.core.verifier, &request.0);
        let _permit = verifier.reads.acquire().await;
        if verifier.verified.get(&request).is_some() {
            return self.holds(digest).await.map(Answer::head).map_err(|error| Fault::failed(&error));
        }
        let is_intact = self.core.blobs.verify(digest).await.map_err(|error| Fault::failed(&error))?;
        if is_intact {
            verifier.verified.put(request, (), VERIFICATION_TTL);
        }
        Ok(Answer::head(is_intact))
    }
}

/// A queue of blobs that this node wants to evict. Other nodes must first verify that their own copies are intact.
///
/// Eviction cannot wait for the network, so it only adds blobs to this queue. A background task asks the other nodes.
pub struct Handovers {
    pending: Mutex<BTreeSet<Digest>>,
    work_available: Notify,
    confirmed: TtlCache<Digest, ()>,
}

impl Default for Handovers {
    fn default() -> Self {
        Self { pending: Mutex::default(), work_available: Notify::new(), confirmed: TtlCache::new(MAX_BLOBS) }
    }
}

impl Handovers {
    /// Returns whether the nodes that must keep the blob have verified their copies recently. If not, queues the blob
    /// for background verification.
    pub(crate) fn is_confirmed(&self, digest: &Digest) -> bool {
        let is_confirmed = self.confirmed.get(digest).is_some();
        let mut pending = self.pending();
        if !is_confirmed && pending.len() < MAX_BLOBS {
            pending.insert(*digest);
            self.work_available.notify_one();
        }
        is_confirmed
    }

    pub(crate) fn is_busy(&self) -> bool {
        !self.pending().is_empty()
    }

    fn pending(&self) -> MutexGuard<'_, BTreeSet<Digest>> {
        self.pending.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Transfer {
    /// Starts the task that asks other nodes to verify their replicas of the blobs in `handovers`, so that the local
    /// copies can be evicted. The task ends when the node stops.
    pub fn confirm_handovers(self: &Arc<Self>, handovers: Arc<Handovers>) {
        let (transfer, drain) = (self.clone(), self.core.host.tasks.drain());
        self.core.host.tasks.spawn("handovers", async move {
            let work = async {
                loop {
                    handovers.work_available.notified().await;
                    tokio::time::sleep(START_DELAY).await;
                    while handovers.is_busy() {
                        transfer.confirm_pending(&handovers).await;
                    }
                }
            };
            tokio::select! {
                () = drain.begun() => {}
                () = work => {}
            }
        });
    }

    async fn confirm_pending(&self, handovers: &Handovers) {
        let pending: BTreeSet<Digest> = handovers.pending().iter().take(BATCH_SIZE).copied().collect();
        let mut any_confirmed = false;
        for digest in &pending {
            let keepers = self.other_keepers(digest);
            let intact = self.verify_on(&keepers, digest).await.len();
            if intact >= keepers.len().clamp(1, COPIES_FOR_EVICTION) {
                handovers.confirmed.put(*digest, (), VERIFICATION_TTL);
                any_confirmed = true;
            }
        }
        if any_confirmed {
            self.core.blobs.reconsider_unevictable();
        }
        handovers.pending().retain(|digest| !pending.contains(digest));
    }

    /// Returns the other nodes that must keep the blob permanently. The list is empty if the blob is only cached.
    pub(crate) fn other_keepers(&self, digest: &Digest) -> Vec<NodeId> {
        let (cluster, view) = (&self.core.cluster, self.core.cluster.view.load());
        let record = view.tables().blob(digest).ok().flatten();
        let mut keepers = record.map(|record| keepers(&view.cluster.map, digest, &record)).unwrap_or_default();
        keepers.retain(|node| *node != cluster.node);
        keepers
    }

    /// Asks `nodes` to verify their copies, and returns the nodes whose copy is intact. A node that finds its copy
    /// damaged repairs it.
    pub(crate) async fn verify_on(&self, nodes: &[NodeId], digest: &Digest) -> Vec<NodeId> {
        let cluster = &self.core.cluster;
        let request = (*digest, cluster.nodes().map.epoch());
        let ask = async |node: &NodeId| {
            let answer = cluster.peers.call::<Verify>(*node, &request).await;
            answer.is_ok_and(|answer| answer.head).then_some(*node)
        };
        join_all(nodes.iter().filter(|node| !cluster.is_suspect(**node)).map(ask)).await.into_iter().flatten().collect()
    }

    /// Has the remaining copies of a blob verified in the background. Call this when an already stored blob is pushed
    /// again.
    ///
    /// Asks the other nodes that must keep the blob. Nodes in `verified` are skipped, because the push has checked
    /// their copies.
    pub(crate) fn verify_remaining(&self, digest: Digest, verified: &[NodeId]) {
        let mut keepers = self.other_keepers(&digest);
        keepers.retain(|node| !verified.contains(node));
        let permit = self.core.verifier.repeated_pushes.clone().try_acquire_owned();
        // If too many verifications are running, skip this one. The periodic check of all blobs (the scrub) will find
        // any damage.
        let Some(permit) = permit.ok().filter(|_| !keepers.is_empty()) else { return };
        let (transfer, drain) = (Self { core: self.core.clone() }, self.core.host.tasks.drain());
        self.core.host.tasks.spawn("verify keepers", async move {
            tokio::select! {
                () = drain.begun() => {}
                _ = transfer.verify_on(&keepers, &digest) => drop(permit),
            }
        });
    }
}
