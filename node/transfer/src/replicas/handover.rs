//! Makes sure that other nodes have intact copies of a durable blob before this node deletes its own.
//!
//! The nodes that must store the blob read their copies and check them against the digest. Checking only the file's
//! name and length would miss damage.

use std::{
    collections::BTreeSet,
    sync::{Arc, OnceLock, Weak},
    time::Duration,
};

use flotilla_base::{ByteLen, NodeId};
use flotilla_oci::Digest;
use flotilla_peer::{Answer, Class, Fault, Kind, Peer, Protocol, Serve};
use flotilla_runtime::{ByteStream, Flight, SingleFlight, TtlCache};
use flotilla_storage::StorageError;
use futures_util::future::join_all;
use parking_lot::Mutex;
use tokio::{
    sync::{Notify, Semaphore},
    time::{Instant, sleep, timeout},
};

use crate::{Transfer, keepers, stands_in};

/// Maximum number of blobs that a node verifies at once for other nodes.
const CONCURRENT_READS: usize = 2;
/// Maximum number of background checks for repeated pushes that run at once. Such a check verifies a blob's existing
/// replicas after a client pushes the same blob again.
const MAX_REPEATED_PUSHES: usize = 64;
/// How long a push waits for the check of a copy that a node already has. A longer check ends in the background.
const CHECK_PATIENCE: Duration = Duration::from_secs(2);
/// How long this node remembers that its copy of a blob is intact, instead of reading the copy again.
///
/// Other nodes ask for that check before they evict their own copies. Many of them often evict the same blob at about
/// the same time, so one read can answer them all.
const VERIFICATION_TTL: Duration = Duration::from_secs(600);
/// The size limit of two collections: the cache of successful verifications, and the queue of blobs to verify.
const MAX_BLOBS: usize = 16_384;
/// Number of blobs to verify before eviction is tried again. A verification is valid only for a limited time. In a
/// large batch, the first ones could expire before the last one is done.
const BATCH_SIZE: usize = 64;
/// Before this node evicts a durable blob, this many other nodes must have verified their copies.
///
/// Requiring all copies would be too strict. One node that is down would then stop eviction in other regions, and their
/// disks would fill up.
pub(super) const COPIES_FOR_EVICTION: usize = 2;
/// A short delay before queued blobs are verified, which avoids a race with eviction.
///
/// Eviction queues a blob for verification, and then marks it as "not evictable". A successful verification clears that
/// mark. Without the delay, verification could finish before the mark is set, and so fail to clear it.
const START_DELAY: Duration = Duration::from_millis(100);
/// How long before its end a search for room may have judged a blob.
const SEARCH_TIME: Duration = Duration::from_secs(1);

/// Asks another node to read its copy of a blob, and to report whether the copy exists and is intact.
///
/// The receiver must support level 7. A copy on a node with an older release never counts as verified.
pub(crate) struct Verify;

impl Protocol for Verify {
    const KIND: Kind = Kind(0x0209);
    const CLASS: Class = Class::Control;
    /// Long enough to read a large blob from a slow disk. The long deadline does not delay noticing a dead node,
    /// because the call then fails immediately.
    const DEADLINE: Duration = Duration::from_secs(3_600);
    const AFTER_SEEN: bool = false;
    /// The blob to verify, and the requester's ring epoch.
    ///
    /// The receiver may answer from an earlier successful check, but only from one with the same epoch. After a ring
    /// change, other nodes delete their copies based on this answer, so the blob must be read again.
    type Request = (Digest, u64);
    type Response = bool;
}

/// The server-side state of [`Verify`].
pub(crate) struct Verifier {
    /// For each recent success, the nodes that have been told of it.
    verified: TtlCache<(Digest, u64), Arc<Mutex<BTreeSet<NodeId>>>>,
    reads: Semaphore,
    repeated_pushes: Arc<Semaphore>,
    /// The running checks of [`Transfer::verify_briefly`], which publish only a failure of the disk.
    brief_checks: SingleFlight<Digest, StorageError>,
}

impl Default for Verifier {
    fn default() -> Self {
        let (reads, repeated_pushes) =
            (Semaphore::new(CONCURRENT_READS), Arc::new(Semaphore::new(MAX_REPEATED_PUSHES)));
        Self { verified: TtlCache::new(MAX_BLOBS), reads, repeated_pushes, brief_checks: SingleFlight::default() }
    }
}

impl Serve<Verify> for Transfer {
    async fn serve(self: Arc<Self>, from: Peer, request: (Digest, u64), _: ByteStream) -> Result<Answer<bool>, Fault> {
        let (verifier, digest) = (&self.core.verifier, &request.0);
        let blobs = &self.core.blobs;
        let _permit = blobs.unless_hung(verifier.reads.acquire()).await.map_err(|error| Fault::failed(&error))?;
        // A node that asks again is about to give up a copy later than it planned, or another copy. It gets a new
        // check.
        let is_first_request = |told: Arc<Mutex<BTreeSet<_>>>| told.lock().insert(from.node);
        if verifier.verified.get(&request).is_some_and(is_first_request) {
            return self.holds(digest).await.map(Answer::head).map_err(|error| Fault::failed(&error));
        }
        let is_intact = blobs.unless_hung(blobs.verify(digest)).await.and_then(|verified| verified);
        let is_intact = is_intact.map_err(|error| Fault::failed(&error))?;
        if is_intact {
            verifier.verified.put(request, Arc::new(Mutex::new([from.node].into())), VERIFICATION_TTL);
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
    /// Each verification has its ring epoch, because a keeper of an earlier ring may have given up its copy.
    confirmed: TtlCache<Digest, u64>,
    last_confirmed_at: Mutex<Option<Instant>>,
    /// The blob store is opened before its transfers exist, and they own it.
    transfer: OnceLock<Weak<Transfer>>,
}

impl Default for Handovers {
    fn default() -> Self {
        let (pending, work_available, last_confirmed_at, transfer) = Default::default();
        Self { pending, work_available, confirmed: TtlCache::new(MAX_BLOBS), last_confirmed_at, transfer }
    }
}

impl Handovers {
    /// Returns whether enough other nodes have recently verified their copies of the blob, so that this node may evict
    /// its own. If not, queues the blob for such a verification in the background.
    pub(crate) fn is_confirmed(&self, digest: &Digest, epoch: u64) -> bool {
        let is_confirmed = self.confirmed.get(digest) == Some(epoch);
        let mut pending = self.pending.lock();
        if !is_confirmed && pending.len() < MAX_BLOBS {
            pending.insert(*digest);
            self.work_available.notify_one();
        }
        is_confirmed
    }

    pub(super) fn transfer(&self) -> Option<Arc<Transfer>> {
        self.transfer.get()?.upgrade()
    }

    pub(crate) fn is_busy(&self) -> bool {
        !self.pending.lock().is_empty()
    }

    /// Returns whether a search for room that has just failed may succeed if it is repeated.
    pub(crate) fn may_free_room(&self) -> bool {
        self.is_busy() || self.last_confirmed_at.lock().is_some_and(|at| at.elapsed() < SEARCH_TIME)
    }
}

/// The verified copies of a blob that remain when this node has left.
pub struct StayingCopies {
    pub intact: Vec<NodeId>,
    /// Whether there are two, or the blob's only keeper has it.
    pub are_enough: bool,
}

impl StayingCopies {
    fn of(intact: Vec<NodeId>) -> Self {
        Self { are_enough: intact.len() >= COPIES_FOR_EVICTION, intact }
    }
}

impl Transfer {
    /// Starts the task that makes the blobs in `handovers` safe to evict from this node. It does so by asking other
    /// nodes to verify their own copies. The task ends when the node stops.
    pub fn confirm_handovers(self: &Arc<Self>, handovers: Arc<Handovers>) {
        let _already_set = handovers.transfer.set(Arc::downgrade(self));
        let (transfer, drain) = (self.clone(), self.core.host.tasks.drain());
        self.core.host.tasks.spawn("handovers", async move {
            let work = async {
                loop {
                    handovers.work_available.notified().await;
                    sleep(START_DELAY).await;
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
        let pending: BTreeSet<Digest> = handovers.pending.lock().iter().take(BATCH_SIZE).copied().collect();
        let mut any_confirmed = false;
        for digest in &pending {
            let epoch = self.core.cluster.nodes().map.epoch();
            if self.is_intact_elsewhere(digest).await {
                handovers.confirmed.put(*digest, epoch, VERIFICATION_TTL);
                any_confirmed = true;
            }
        }
        if any_confirmed {
            *handovers.last_confirmed_at.lock() = Some(Instant::now());
            self.core.blobs.reconsider_unevictable();
        }
        handovers.pending.lock().retain(|digest| !pending.contains(digest));
    }

    /// Returns whether two of the other nodes that must keep the blob, or the only one, have verified their copies.
    async fn is_intact_elsewhere(&self, digest: &Digest) -> bool {
        let keepers = self.other_keepers(digest);
        self.verify_on(&keepers, digest).await.len() >= keepers.len().clamp(1, COPIES_FOR_EVICTION)
    }

    /// Has the nodes that stay verify their copies of a durable blob of this draining node.
    pub async fn copies_that_stay(&self, digest: &Digest) -> StayingCopies {
        let keepers = self.other_keepers(digest);
        let needed = keepers.len().clamp(1, COPIES_FOR_EVICTION);
        let mut intact = self.verify_on(&keepers, digest).await;
        if intact.len() >= needed {
            return StayingCopies { intact, are_enough: true };
        }
        let mut others = self.survey_all_nodes(&[*digest]).await.pop().map(|found| found.holders).unwrap_or_default();
        others.retain(|node| self.stays(*node) && !keepers.contains(node));
        intact.extend(self.verify_on(&others, digest).await);
        StayingCopies::of(intact)
    }

    /// Has other active nodes take the copies that `staying` lacks, in place of keepers that are full or silent.
    ///
    /// No node gives up a durable blob before its keepers have verified theirs. Another region that stands in for the
    /// blob's homes is not asked, because it limits the room for such copies.
    pub async fn hand_over(&self, digest: &Digest, len: ByteLen, staying: StayingCopies) -> StayingCopies {
        let may_take = |region: &str| {
            let view = self.core.cluster.view.load();
            let record = view.tables().blob(digest).ok().flatten();
            region == self.core.cluster.region(&view.cluster.map)
                || !record.is_some_and(|record| stands_in(&view.cluster.map, view.bucket(), region, &record))
        };
        let mut intact = staying.intact;
        let mut copies = self.copy_away(digest, len, &intact, may_take).await;
        copies.retain(|node| self.stays(*node));
        intact.extend(self.verify_on(&copies, digest).await);
        StayingCopies::of(intact)
    }

    fn stays(&self, node: NodeId) -> bool {
        self.core.cluster.nodes().get(node).is_some_and(|known| known.weight() > 0)
    }

    /// Returns the other nodes that must keep the blob permanently. The list is empty if the blob is only cached.
    pub(crate) fn other_keepers(&self, digest: &Digest) -> Vec<NodeId> {
        let (cluster, view) = (&self.core.cluster, self.core.cluster.view.load());
        let record = view.tables().blob(digest).ok().flatten();
        let mut keepers =
            record.map(|record| keepers(&view.cluster.map, view.bucket(), digest, &record)).unwrap_or_default();
        keepers.retain(|node| *node != cluster.node);
        keepers
    }

    /// Returns whether this node and all other keepers have intact copies. Those that find damage repair it.
    pub async fn are_copies_intact(&self, digest: &Digest) -> bool {
        let keepers = self.other_keepers(digest);
        let (own, others) = tokio::join!(self.core.blobs.verify(digest), self.verify_on(&keepers, digest));
        own.unwrap_or(false) && others.len() == keepers.len()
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

    /// Verifies this node's copy of a blob, if it has one, but waits for at most [`CHECK_PATIENCE`]. A damaged copy is
    /// quarantined, and the repair job replaces it if that happens later.
    pub(crate) async fn verify_briefly(&self, digest: &Digest) -> Result<(), StorageError> {
        if !self.core.blobs.is_complete(digest).await? {
            return Ok(());
        }
        let checks = &self.core.verifier.brief_checks;
        let mut check = match checks.claim(*digest) {
            Flight::Follow(check) => check,
            Flight::Lead(lead) => {
                let (blobs, drain, check) = (self.core.blobs.clone(), self.core.host.tasks.drain(), lead.follow());
                let is_one_too_many = checks.len() > MAX_REPEATED_PUSHES;
                self.core.host.tasks.spawn_for_request("verify copy", async move {
                    tokio::select! {
                        biased;
                        () = drain.begun() => {}
                        // The scrub will find any damage.
                        () = sleep(CHECK_PATIENCE), if is_one_too_many => {}
                        verified = blobs.unless_hung(blobs.verify(lead.key())) => match verified.and_then(|it| it) {
                            Ok(_) | Err(StorageError::Locked { .. }) => {}
                            Err(error) => lead.publish(error),
                        },
                    }
                });
                check
            }
        };
        let _ended = timeout(CHECK_PATIENCE, check.changed()).await;
        check.borrow().clone().map_or(Ok(()), Err)
    }

    /// Asks the other nodes that must keep a blob to check their copies for damage. The checks run in the background.
    /// Call this when a client pushes a blob that is already stored.
    ///
    /// Skips the nodes in `verified`, because the push has already checked their copies.
    pub(crate) fn verify_remaining(&self, digest: Digest, verified: &[NodeId]) {
        let mut keepers = self.other_keepers(&digest);
        keepers.retain(|node| !verified.contains(node));
        let permit = self.core.verifier.repeated_pushes.clone().try_acquire_owned();
        // If too many verifications are running, skip this one. The scrub will find any damage.
        let Some(permit) = permit.ok().filter(|_| !keepers.is_empty()) else { return };
        let (transfer, drain) = (Self { core: self.core.clone() }, self.core.host.tasks.drain());
        self.core.host.tasks.spawn_for_request("verify keepers", async move {
            tokio::select! {
                () = drain.begun() => {}
                _ = transfer.verify_on(&keepers, &digest) => drop(permit),
            }
        });
    }
}
