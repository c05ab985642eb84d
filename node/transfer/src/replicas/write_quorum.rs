//! The write quorum of a push: a blob must be on the disks of two nodes before the push is acknowledged. The other
//! nodes that must keep the blob copy it as soon as it is in the replicated state.

use std::{sync::Arc, time::Duration};

use flotilla_base::{ByteLen, NodeId, causes};
use flotilla_oci::Digest;
use flotilla_peer::{Answer, Class, Fault, FaultKind, Kind, Peer, Protocol, Serve};
use flotilla_placement::RingNode;
use flotilla_registry::NodeState;
use flotilla_runtime::{ByteStream, Published};
use flotilla_state::{BlobRecord, ClusterNode, View};
use flotilla_storage::{BlobLookup, StorageError};
use futures_util::{StreamExt, future::join_all, stream::FuturesUnordered};
use serde::{Deserialize, Serialize};

use crate::{
    Availability, Transfer, TransferError,
    cluster::{MAX_CANDIDATES, blob_key, reports_disk_trouble},
};

/// Number of nodes that must store a pushed blob before the push is acknowledged.
pub(super) const WRITE_QUORUM: usize = 2;
/// Maximum number of nodes that are asked, one after another, to store a copy.
const MAX_NODES_TRIED: usize = 4;
/// How long a push waits for one node's copy before it also asks the next node. The time that the blob takes at
/// [`SLOW_COPY_RATE`] is added.
const COPY_PATIENCE: Duration = Duration::from_secs(5);
/// Bytes per second.
const SLOW_COPY_RATE: ByteLen = ByteLen::mib(4);
/// How long a newly copied blob is protected from eviction, by keeping it open. In this time, the node that asked for
/// the copy can record the blob in the replicated state.
const PIN_DURATION: Duration = Duration::from_secs(10);
/// How often the node checks whether it can close such a blob early. Fast pushes would otherwise use up its open files.
const PIN_CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// How long a blob without a link stays protected after it was closed. Its link is late if the other copy is slow, the
/// leader changes, or this node is cut off.
const LINK_PATIENCE: Duration = Duration::from_secs(3_600);
/// Maximum number of blobs that are protected in that way.
pub(crate) const MAX_AWAITING_LINK: usize = 16_384;

/// The result of asking a node to store a blob.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StoreOutcome {
    /// The node has the complete blob.
    Stored,
    Full,
    /// None of the source nodes sent the blob, or the node could not write it.
    Failed,
    /// The node did not answer, so it may or may not have the blob.
    Unreachable,
}

/// Asks another node to fetch and store a copy of a blob. The node responds when its copy is complete.
///
/// This is also how an image is distributed to the nodes before anyone pulls it.
struct StoreCopy;

#[derive(Clone, Debug, Serialize, Deserialize)]
struct StoreCopyRequest {
    digest: Digest,
    len: ByteLen,
    holders: Vec<NodeId>,
    /// Whether the blob's other owners in the receiver's region should copy it too, while it is still arriving. Applies
    /// only to a blob that comes from another region.
    with_owners: bool,
    /// A rate limit in bytes per second, for a copy that no client is waiting for.
    rate_limit: Option<ByteLen>,
}

impl Protocol for StoreCopy {
    const KIND: Kind = Kind(0x0206);
    const CLASS: Class = Class::Control;
    /// Very long, because copying a large blob can take hours when `replication.bandwidth` limits the rate. Timing out
    /// would not help: the retry would have to queue for bandwidth again. If the other node dies, the call fails at
    /// once, without waiting for this deadline.
    const DEADLINE: Duration = Duration::from_secs(24 * 3_600);
    const AFTER_SEEN: bool = false;
    type Request = StoreCopyRequest;
    /// Whether the node has the blob now.
    type Response = bool;
}

impl Transfer {
    /// Ensures that two nodes store the complete blob, at least one of them in this region. Returns those nodes, or
    /// `None` if no other node could store a copy.
    ///
    /// This node alone is enough if there are no other nodes, or if they are all still joining. No node is needed
    /// for a blob that this region can read from the bucket, unless it was just uploaded to this node.
    ///
    /// Cancel safe, but copying that has started may continue.
    ///
    /// # Errors
    /// - [`TransferError::NotFound`] if no node has the blob.
    /// - A storage error if this node's blob store fails.
    pub async fn reach_write_quorum(
        &self,
        digest: &Digest,
        len: ByteLen,
    ) -> Result<Option<Vec<NodeId>>, TransferError> {
        self.reach_write_quorum_with(digest, len, None).await
    }

    /// Like [`Transfer::reach_write_quorum`], but counts the copy that the node `second` has just stored.
    ///
    /// # Errors
    /// As [`Transfer::reach_write_quorum`].
    pub async fn reach_write_quorum_with(
        &self,
        digest: &Digest,
        len: ByteLen,
        second: Option<NodeId>,
    ) -> Result<Option<Vec<NodeId>>, TransferError> {
        let cluster = &self.core.cluster;
        let from = |holders: &[NodeId]| {
            let holders = holders.to_vec();
            StoreCopyRequest { digest: *digest, len, holders, with_owners: false, rate_limit: None }
        };
        let mut others = Vec::new();
        if !self.store_locally(&from(&[])).await? {
            let (is_in_bucket, here) = (self.is_referenced_in_bucket(digest), Availability::RedundantHere);
            if is_in_bucket && Box::pin(self.availability(&[*digest], here)).await == [here] {
                return Ok(Some(Vec::new()));
            }
            others = self.survey(&[*digest]).await.pop().map(|surveyed| surveyed.holders).unwrap_or_default();
            if others.is_empty() && is_in_bucket {
                Box::pin(self.replicate(digest, len, &[])).await?;
            } else if others.is_empty() {
                others = self.survey_all_nodes(&[*digest]).await.pop().map(|it| it.holders).unwrap_or_default();
            }
            if let Some(copies) = self.quorum_of_holders(&others, &from(&[])).await {
                self.verify_remaining(*digest, &copies);
                return Ok(Some(copies));
            }
            if !self.store_locally(&from(&others)).await? {
                return Err(TransferError::NotFound(*digest));
            }
        }
        let mut copies = vec![cluster.node];
        if cluster.is_alone() {
            return Ok(Some(copies));
        }
        copies.extend(second);
        let mut others = self.nodes_for_copy(digest, others, |_| true);
        others.retain(|node| !copies.contains(node));
        // Try to make one extra copy if this node is being drained. It may be removed from the cluster at any moment,
        // and its own copy would then be gone.
        let is_draining = cluster.nodes().get(cluster.node).is_some_and(ClusterNode::is_draining);
        let wanted = WRITE_QUORUM - copies.len() + usize::from(is_draining);
        copies.extend(self.copy_to_first(others, wanted, &from(&[cluster.node])).await);
        if copies.len() >= WRITE_QUORUM {
            self.verify_remaining(*digest, &copies);
            return Ok(Some(copies));
        }
        Ok(self.is_only_node().then_some(copies))
    }

    /// Returns whether all other nodes, if there are any, are still joining.
    pub(super) fn is_only_node(&self) -> bool {
        let (own, nodes) = (self.core.cluster.node, self.core.cluster.nodes());
        nodes.map.nodes().iter().all(|node| node.id == own || self.is_joining(node.id))
    }

    fn is_joining(&self, node: NodeId) -> bool {
        self.core.cluster.nodes().get(node).is_some_and(|node| node.record.state == NodeState::Joining)
    }

    /// Returns whether the bucket has the blob, whose record cannot be collected before a new link is recorded.
    fn is_referenced_in_bucket(&self, digest: &Digest) -> bool {
        let record = self.core.cluster.view.load().tables().blob(digest).ok().flatten();
        record.is_some_and(|record| record.is_referenced() && record.intact_object().is_some())
    }

    /// Returns the node that should get the second copy of an upload whose digest is not known yet.
    pub fn second_node(&self) -> Option<NodeId> {
        let any_digest = Digest::Sha256(self.core.host.entropy.bytes());
        self.nodes_for_copy(&any_digest, Vec::new(), |_| true).first().copied()
    }

    /// Has other nodes store this node's blob until two have it, counting `intact`, and returns those that take it. It
    /// asks only the regions that `may_take` it.
    pub(super) async fn copy_away(
        &self,
        digest: &Digest,
        len: ByteLen,
        intact: &[NodeId],
        may_take: impl Fn(&str) -> bool,
    ) -> Vec<NodeId> {
        let holders = vec![self.core.cluster.node];
        let request = StoreCopyRequest { digest: *digest, len, holders, with_owners: false, rate_limit: None };
        let mut nodes = self.nodes_for_copy(digest, Vec::new(), may_take);
        nodes.retain(|node| !intact.contains(node));
        self.copy_to_first(nodes, WRITE_QUORUM.saturating_sub(intact.len()), &request).await
    }

    /// Returns the other nodes to ask for a copy, best first. The list begins with `others`, which have the blob.
    fn nodes_for_copy(&self, digest: &Digest, mut others: Vec<NodeId>, may_take: impl Fn(&str) -> bool) -> Vec<NodeId> {
        let cluster = &self.core.cluster;
        // A node with disk trouble is the last resort. Its disk may be only slow, or it may be able to make room.
        let map = cluster.nodes().map.clone();
        let in_region = map.candidates(cluster.region(&map), blob_key(digest), MAX_CANDIDATES);
        let troubled = in_region.iter().filter(|node| *node != cluster.node && cluster.has_disk_trouble(*node));
        // A node without a share, such as a draining one, may leave at any moment. It is asked only if no other node
        // has a share, because the push could then never get a better copy.
        let rest = || map.nodes().iter().filter(|node| node.id != cluster.node);
        let is_only_owner = rest().all(|node| node.weight == 0);
        let shareless = rest().map(|node| node.id).filter(|node| is_only_owner && !self.is_joining(*node));
        // The two copies should outlast a zone, and this node need not be an owner.
        let zone = |node: NodeId| map.nodes().iter().find(|it| it.id == node).map(|it| &it.zone);
        let mut near = cluster.other_candidates(digest);
        near.sort_by_key(|node| zone(*node) == zone(cluster.node));
        let near = near.into_iter().chain(troubled);
        for node in near.chain(shareless).chain(self.remote_nodes(digest)) {
            if !others.contains(&node) {
                others.push(node);
            }
        }
        others.retain(|node| !cluster.is_suspect(*node) && map.region_of(*node).is_none_or(&may_take));
        others.sort_by_key(|node| cluster.has_disk_trouble(*node));
        others.truncate(MAX_NODES_TRIED);
        others
    }

    /// Asks the first two of `holders` to keep their copies, so that a mount moves no bytes. Returns `None` unless both
    /// do, and one is in this region, which becomes a home of the blob.
    async fn quorum_of_holders(&self, holders: &[NodeId], request: &StoreCopyRequest) -> Option<Vec<NodeId>> {
        let (cluster, nodes) = (&self.core.cluster, self.core.cluster.nodes());
        let stays = |node: &NodeId| !nodes.get(*node).is_some_and(ClusterNode::is_draining);
        let asked: Vec<NodeId> = holders.iter().copied().filter(stays).take(WRITE_QUORUM).collect();
        if asked.len() < WRITE_QUORUM || !asked.iter().any(|node| cluster.is_in_region(*node)) {
            return None;
        }
        let answers = join_all(asked.iter().map(|node| self.request_copy(*node, request)));
        let answers = tokio::time::timeout(COPY_PATIENCE, answers).await.ok()?;
        answers.iter().all(|answer| *answer == StoreOutcome::Stored).then_some(asked)
    }

    /// Asks `nodes` in turn to store a copy, until `wanted` of them have one, and returns those. If a node takes long
    /// or reports disk trouble, the next one is asked too.
    async fn copy_to_first(&self, nodes: Vec<NodeId>, wanted: usize, request: &StoreCopyRequest) -> Vec<NodeId> {
        let patience = COPY_PATIENCE + Duration::from_secs(request.len.0 / SLOW_COPY_RATE.0);
        let (mut nodes, mut running, mut stored) = (nodes.into_iter(), FuturesUnordered::new(), Vec::new());
        let mut health = self.core.cluster.health.clone();
        while stored.len() < wanted {
            let asked = nodes.next();
            running.extend(asked.map(|node| async move { (node, self.request_copy(node, request).await) }));
            let trouble = health.wait_until(|health| asked.is_some_and(|node| reports_disk_trouble(health, node)));
            tokio::select! {
                biased;
                answer = running.next() => match answer {
                    Some((node, StoreOutcome::Stored)) => stored.push(node),
                    Some(_) => {}
                    None => break,
                },
                Some(_) = trouble => {}
                () = tokio::time::sleep(patience), if asked.is_some() => {}
            }
        }
        stored
    }

    /// Asks `node` to copy a blob from one of `holders`, which are tried in order. `node` may be this node.
    ///
    /// If the blob comes from another region, `node` also spreads it within its own region, to all nodes that must keep
    /// it.
    ///
    /// If this future is dropped, a copy that has started continues for a while.
    pub async fn store_on(&self, node: NodeId, digest: &Digest, len: ByteLen, holders: &[NodeId]) -> StoreOutcome {
        let holders = holders.to_vec();
        self.request_copy(
            node,
            &StoreCopyRequest { digest: *digest, len, holders, with_owners: true, rate_limit: None },
        )
        .await
    }

    /// Like [`Transfer::store_on`], but the copy is limited to `bytes_per_second`. The limit is lifted as soon as a
    /// client waits for the blob.
    ///
    /// `node` does not forward the blob to other nodes during the copy. Otherwise their clients would be stuck with the
    /// slow fill, because those nodes do not know about the limit and cannot lift it.
    pub async fn store_throttled_on(
        &self,
        node: NodeId,
        digest: &Digest,
        len: ByteLen,
        holders: &[NodeId],
        bytes_per_second: ByteLen,
    ) -> StoreOutcome {
        let (holders, rate_limit) = (holders.to_vec(), Some(bytes_per_second));
        self.request_copy(node, &StoreCopyRequest { digest: *digest, len, holders, with_owners: false, rate_limit })
            .await
    }

    async fn request_copy(&self, node: NodeId, request: &StoreCopyRequest) -> StoreOutcome {
        let (cluster, digest) = (&self.core.cluster, &request.digest);
        if node == cluster.node {
            return match self.store_locally(request).await {
                Ok(true) => StoreOutcome::Stored,
                Ok(false) => StoreOutcome::Failed,
                Err(error) if error.is_disk_full() => StoreOutcome::Full,
                Err(error) => {
                    tracing::info!(%digest, error = causes(&error), "failed to store a copy of a blob on this node");
                    StoreOutcome::Failed
                }
            };
        }
        match cluster.peers.call::<StoreCopy>(node, request).await {
            Ok(Answer { head: true, .. }) => StoreOutcome::Stored,
            Ok(_) => StoreOutcome::Failed,
            Err(error) => {
                let cause = causes(&error);
                tracing::info!(%node, %digest, error = cause, "failed to store a copy of a blob on another node");
                match error.fault() {
                    Some(FaultKind::Full) => StoreOutcome::Full,
                    Some(_) => StoreOutcome::Failed,
                    None => StoreOutcome::Unreachable,
                }
            }
        }
    }

    /// Returns whether this node is responsible for `digest` in its region. Work that is needed only once per region,
    /// such as replicating an image, is done by that node.
    ///
    /// It is the first node for `digest` on the region's hash ring, skipping nodes that are suspected to be down.
    pub fn leads_region(&self, digest: &Digest) -> bool {
        let cluster = &self.core.cluster;
        let nodes = cluster.nodes();
        let candidates = nodes.map.candidates(cluster.region(&nodes.map), blob_key(digest), MAX_CANDIDATES);
        candidates.iter().find(|node| !cluster.is_suspect(*node)) == Some(cluster.node)
    }

    /// Returns whether this node is the blob's region head: the first node on the region's ring that is alive and
    /// accepts new fills.
    pub fn is_region_head(&self, digest: &Digest) -> bool {
        self.core.cluster.region_head(digest, &[]).is_none()
    }

    /// Ensures that the complete blob is stored on this node, copying it from the request's `holders` if necessary.
    /// Also restarts the grace period that protects it from garbage collection. Returns whether the blob is stored.
    async fn store_locally(&self, request: &StoreCopyRequest) -> Result<bool, TransferError> {
        let StoreCopyRequest { digest, len, holders, with_owners, rate_limit } = request;
        let blobs = &self.core.blobs;
        let kept = match blobs.touch(digest).await {
            // The blob is being written or deleted. Treat it as absent: `copy_from_holders` waits until that is over.
            Err(StorageError::Busy { .. }) => None,
            kept => kept?,
        };
        if kept.is_none() {
            if holders.is_empty() {
                return Ok(false);
            }
            let is_cross_region = !holders.iter().any(|holder| self.core.cluster.is_in_region(*holder));
            let copy = || self.copy_from_holders(digest, *len, holders, *with_owners && is_cross_region, *rate_limit);
            let (mut copied, began) = (copy().await, tokio::time::Instant::now());
            while copied.as_ref().is_err_and(TransferError::is_disk_full) && blobs.wait_for_room(began).await {
                copied = copy().await;
            }
            copied?;
            if blobs.touch(digest).await?.is_none() {
                return Ok(false);
            }
        }
        if let BlobLookup::Complete(reader) = blobs.peek(digest).await? {
            if let Some(root) = reader.root() {
                self.core.records.record_root(digest, root);
            }
            let (drain, core, digest) = (self.core.host.tasks.drain(), self.core.clone(), *digest);
            self.core.host.tasks.spawn_for_request("pushed blob", async move {
                let (_held, view) = (reader, &core.cluster.view);
                tokio::select! {
                    () = drain.begun() => {}
                    _ = tokio::time::timeout(PIN_DURATION, until_recorded(view, &digest)) => {}
                }
                if !view.load().tables().blob(&digest).is_ok_and(|record| record.is_some_and(|it| it.links > 0)) {
                    core.awaiting_link.put(digest, (), LINK_PATIENCE);
                }
            });
        }
        Ok(true)
    }

    /// Returns the nodes of the other regions. The nearest region comes first, in the order of its ring. A copy there is
    /// thus one that the region may have to keep anyway, and no single node gets them all.
    fn remote_nodes(&self, digest: &Digest) -> Vec<NodeId> {
        let cluster = &self.core.cluster;
        let (nodes, health) = (cluster.nodes(), cluster.health.load());
        let stays = |node: &&RingNode| !nodes.get(node.id).is_some_and(ClusterNode::is_draining);
        let is_remote = |node: &&RingNode| !cluster.is_in_region(node.id);
        let mut remote = Vec::from_iter(nodes.map.nodes().iter().filter(is_remote).filter(stays));
        remote.sort_by_cached_key(|node| {
            let rtt = nodes.map.ring_members(&node.region).iter().map(|member| health.rtt(member.id)).min();
            let ring = nodes.map.candidates(&node.region, blob_key(digest), MAX_CANDIDATES);
            let rank = ring.iter().position(|candidate| candidate == node.id);
            (rank.is_none(), rtt, &node.region, rank, node.id)
        });
        remote.into_iter().map(|node| node.id).collect()
    }

    pub(crate) fn mount_store_copy(self: &Arc<Self>, router: flotilla_peer::Router) -> flotilla_peer::Router {
        router.mount::<StoreCopy>(self)
    }
}

/// Waits until the replicated state protects the blob from eviction and collection.
async fn until_recorded(view: &Published<View>, digest: &Digest) {
    let is_protected = |record: BlobRecord| record.is_durable() && record.is_referenced() && !record.condemned;
    while !view.load().tables().blob(digest).is_ok_and(|record| record.is_some_and(is_protected)) {
        tokio::time::sleep(PIN_CHECK_INTERVAL).await;
    }
}

impl Serve<StoreCopy> for Transfer {
    async fn serve(
        self: Arc<Self>,
        from: Peer,
        request: StoreCopyRequest,
        _: ByteStream,
    ) -> Result<Answer<bool>, Fault> {
        let stored = self.core.blobs.unless_hung(self.store_for_peer(from.node, &request)).await;
        stored.map_err(|error| Fault::failed(&error))?
    }
}

impl Transfer {
    async fn store_for_peer(&self, sender: NodeId, request: &StoreCopyRequest) -> Result<Answer<bool>, Fault> {
        // If this node already has the blob, verify it, because the requester will rely on this copy. A damaged copy is
        // quarantined, and `store_locally` then fetches a new one. It does the same for a locked copy.
        self.verify_briefly(&request.digest).await.map_err(|error| Fault::failed(&error))?;
        let StoreCopyRequest { digest, len, holders, with_owners, rate_limit } = request;
        let is_second_copy = !with_owners && rate_limit.is_none() && !holders.is_empty();
        if is_second_copy
            && self.core.blobs.indexed_len(digest).is_none()
            && !self.takes_copy_of(digest, sender, *len).await.map_err(|error| Fault::failed(&error))?
        {
            return Err(Fault::new(FaultKind::Full, "this node keeps its remaining room for its own region"));
        }
        match self.store_locally(request).await {
            Ok(kept) => Ok(Answer::head(kept)),
            Err(error) => {
                let kind = if error.is_disk_full() { FaultKind::Full } else { FaultKind::Failed };
                if error.is_disk_full() {
                    self.note_refused_copy();
                }
                Err(Fault::new(kind, error.to_string()))
            }
        }
    }
}
