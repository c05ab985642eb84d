//! The write quorum of a push: a blob must be on the disks of two nodes before the push is acknowledged. The blob's
//! other owners copy it as soon as it is recorded.

use std::{sync::Arc, time::Duration};

use flotilla_base::{ByteLen, NodeId};
use flotilla_oci::Digest;
use flotilla_peer::{Answer, Class, Fault, FaultKind, Kind, Peer, Protocol, Serve};
use flotilla_registry::NodeState;
use flotilla_runtime::ByteStream;
use flotilla_state::ClusterNode;
use flotilla_storage::{Found, StorageError};
use serde::{Deserialize, Serialize};

use crate::{
    Transfer, TransferError,
    cluster::{CANDIDATES_MOST, blob_key},
};

/// Number of nodes that must store a pushed blob before the push is acknowledged.
const PUSHED_COPIES: usize = 2;
/// Maximum number of nodes that are asked, one after another, to store a copy.
const ASKED_MOST: usize = 4;
/// How long a new copy is kept open. An open blob is not evicted, which gives the requester time to record it.
const HELD_FOR: Duration = Duration::from_secs(10);

/// The result of asking a node to store a blob.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kept {
    /// The node has the complete blob.
    Held,
    Full,
    /// No holder sent the blob, or the node could not write it.
    Failed,
    /// The node did not answer, so it may or may not have the blob.
    Unreached,
}

/// Request to copy a blob. The response is sent when the copy is complete. Also used to distribute an image before it
/// is pulled.
struct Keep;

#[derive(Clone, Debug, Serialize, Deserialize)]
struct KeepRequest {
    digest: Digest,
    len: ByteLen,
    holders: Vec<NodeId>,
    /// Whether the region's other owners should get the blob too. If it comes from another region, they copy it while
    /// it arrives, so all finish together.
    with_owners: bool,
    /// A rate limit in bytes per second, for a copy that no client is waiting for.
    slowly: Option<ByteLen>,
}

impl Protocol for Keep {
    const KIND: Kind = Kind(0x0206);
    const CLASS: Class = Class::Control;
    /// Long enough for a large blob limited by `replication.bandwidth`. After a timeout the blob would take a second
    /// turn on the link. If the node dies, the call fails immediately.
    const DEADLINE: Duration = Duration::from_secs(24 * 3_600);
    const AFTER_SEEN: bool = false;
    type Request = KeepRequest;
    /// Whether the node has the blob now.
    type Response = bool;
}

impl Transfer {
    /// Ensures that two nodes, including this one, store the complete blob, and returns the nodes that do. One node is
    /// enough if there are no others, or if all others are still joining. Returns `None` if no other node could store a
    /// copy. Cancel safe: running copies may continue.
    ///
    /// # Errors
    /// [`TransferError::NotFound`] if no node has the blob, or the local store's error.
    pub async fn secure(&self, digest: &Digest, len: ByteLen) -> Result<Option<Vec<NodeId>>, TransferError> {
        let cluster = &self.core.cluster;
        let from = |holders: &[NodeId]| {
            let holders = holders.to_vec();
            KeepRequest { digest: *digest, len, holders, with_owners: false, slowly: None }
        };
        let mut others = Vec::new();
        if !self.keep_here(&from(&[])).await? {
            others = self.survey(&[*digest]).await.pop().map(|surveyed| surveyed.holders).unwrap_or_default();
            if !self.keep_here(&from(&others)).await? {
                return Err(TransferError::Nowhere(*digest));
            }
        }
        let mut copies = vec![cluster.node];
        if cluster.is_alone() {
            return Ok(Some(copies));
        }
        for node in cluster.others(digest).into_iter().chain(self.elsewhere()) {
            if !others.contains(&node) {
                others.push(node);
            }
        }
        let request = from(&[cluster.node]);
        // A draining node may be removed at any moment together with its copy, so try for one extra copy.
        let is_draining = cluster.nodes().get(cluster.node).is_some_and(ClusterNode::is_draining);
        for node in others.into_iter().filter(|node| !cluster.is_suspect(*node)).take(ASKED_MOST) {
            if self.keep(node, &request).await == Kept::Held {
                copies.push(node);
            }
            if copies.len() >= PUSHED_COPIES + usize::from(is_draining) {
                break;
            }
        }
        if copies.len() >= PUSHED_COPIES {
            self.verify_remaining(*digest, &copies);
            return Ok(Some(copies));
        }
        let nodes = cluster.nodes();
        let is_joining = |id| nodes.get(id).is_some_and(|node| node.record.state == NodeState::Joining);
        let is_only_one = nodes.map.nodes().iter().all(|node| node.id == cluster.node || is_joining(node.id));
        Ok(is_only_one.then_some(copies))
    }

    /// Asks an owner, which may be this node, to copy a blob from the first of `holders` that sends it. If the blob
    /// comes from another region, the owner notifies its region's other owners, which copy it too. A started copy
    /// continues for a while if this future is dropped.
    pub async fn keep_at(&self, node: NodeId, digest: &Digest, len: ByteLen, holders: &[NodeId]) -> Kept {
        let holders = holders.to_vec();
        self.keep(node, &KeepRequest { digest: *digest, len, holders, with_owners: true, slowly: None }).await
    }

    /// Like [`Transfer::store_on`], but limited to `bytes_per_second` until a client waits for the blob. The other
    /// owners are not notified: they would not know about the limit, and would serve their own clients just as slowly.
    pub async fn keep_slowly_at(
        &self,
        node: NodeId,
        digest: &Digest,
        len: ByteLen,
        holders: &[NodeId],
        bytes_per_second: ByteLen,
    ) -> Kept {
        let (holders, slowly) = (holders.to_vec(), Some(bytes_per_second));
        self.keep(node, &KeepRequest { digest: *digest, len, holders, with_owners: false, slowly }).await
    }

    async fn keep(&self, node: NodeId, request: &KeepRequest) -> Kept {
        let (cluster, digest) = (&self.core.cluster, &request.digest);
        if node == cluster.node {
            return match self.keep_here(request).await {
                Ok(true) => Kept::Held,
                Ok(false) => Kept::Failed,
                Err(error) if error.is_disk_full() => Kept::Full,
                Err(error) => {
                    tracing::info!(%digest, %error, "failed to store a copy of a blob on this node");
                    Kept::Failed
                }
            };
        }
        match cluster.peers.call::<Keep>(node, request).await {
            Ok(Answer { head: true, .. }) => Kept::Held,
            Ok(_) => Kept::Failed,
            Err(error) => {
                tracing::info!(%node, %digest, %error, "failed to store a copy of a blob on another node");
                match error.fault() {
                    Some(FaultKind::Full) => Kept::Full,
                    Some(_) => Kept::Failed,
                    None => Kept::Unreached,
                }
            }
        }
    }

    /// Returns whether this node is responsible for once-per-region work on `digest`. That is the first node in the
    /// region's ring order that is not suspect.
    pub fn leads_region(&self, digest: &Digest) -> bool {
        let cluster = &self.core.cluster;
        let nodes = cluster.nodes();
        let candidates = nodes.map.candidates(cluster.region(&nodes.map), blob_key(digest), CANDIDATES_MOST);
        candidates.iter().find(|node| !cluster.is_suspect(*node)) == Some(cluster.node)
    }

    /// Returns whether this node is currently the region head for the blob, which fetches it for the region's other
    /// nodes. That is the first candidate that is alive and accepts fills.
    pub fn is_head(&self, digest: &Digest) -> bool {
        self.core.cluster.head(digest, &[]).is_none()
    }

    /// Ensures that the complete blob is stored on this node and restarts its grace period, copying it from the holders
    /// if necessary. Returns whether the blob is stored.
    async fn keep_here(&self, request: &KeepRequest) -> Result<bool, TransferError> {
        let KeepRequest { digest, len, holders, with_owners, slowly } = request;
        let blobs = &self.core.blobs;
        let kept = match blobs.keep(digest).await {
            // The blob is being written or deleted. The copy below waits for either to finish.
            Err(StorageError::Busy { .. }) => None,
            kept => kept?,
        };
        if kept.is_none() {
            if holders.is_empty() {
                return Ok(false);
            }
            let comes_from_afar = !holders.iter().any(|holder| self.core.cluster.is_near(*holder));
            self.take_copy_from(digest, *len, holders, *with_owners && comes_from_afar, *slowly).await?;
            if blobs.keep(digest).await?.is_none() {
                return Ok(false);
            }
        }
        if let Found::Sealed(reader) = blobs.look(digest).await? {
            if let Some(root) = reader.root() {
                self.core.records.sealed(digest, root);
            }
            let drain = self.core.host.tasks.drain();
            self.core.host.tasks.spawn("pushed blob", async move {
                let _held = reader;
                tokio::select! {
                    () = drain.begun() => {}
                    () = tokio::time::sleep(HELD_FOR) => {}
                }
            });
        }
        Ok(true)
    }

    /// Returns the nodes of other regions, nearest first.
    fn elsewhere(&self) -> Vec<NodeId> {
        let cluster = &self.core.cluster;
        let (nodes, health) = (cluster.nodes(), cluster.health.load());
        let all = nodes.map.nodes().iter().map(|node| node.id);
        let mut elsewhere: Vec<NodeId> = all.filter(|node| !cluster.is_near(*node)).collect();
        elsewhere.sort_by_key(|node| (health.rtt(*node), *node));
        elsewhere
    }

    pub(crate) fn mount_secure(self: &Arc<Self>, router: flotilla_peer::Router) -> flotilla_peer::Router {
        router.mount::<Keep>(self)
    }
}

impl Serve<Keep> for Transfer {
    async fn serve(self: Arc<Self>, _: Peer, request: KeepRequest, _: ByteStream) -> Result<Answer<bool>, Fault> {
        // The requester will rely on an existing copy, so verify it first. A damaged copy is quarantined here and
        // copied again below.
        self.core.blobs.verify(&request.digest).await.map_err(|error| Fault::failed(&error))?;
        match self.keep_here(&request).await {
            Ok(kept) => Ok(Answer::head(kept)),
            Err(error) => {
                let kind = if error.is_disk_full() { FaultKind::Full } else { FaultKind::Failed };
                Err(Fault::new(kind, error.to_string()))
            }
        }
    }
}
