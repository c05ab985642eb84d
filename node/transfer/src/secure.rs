//! What a push waits for: its bytes on the disks of two nodes. The other owners of the blob take
//! their copies as soon as it is recorded.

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

/// Nodes that hold a pushed blob before its sender is told that it is kept.
const PUSHED_COPIES: usize = 2;
/// Nodes that are asked for a copy, one after the other.
const ASKED_MOST: usize = 4;
/// How long a copy is held open for whoever is about to record it: what is open is not evicted.
const HELD_FOR: Duration = Duration::from_secs(10);

/// What came of having a node keep a blob.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kept {
    /// It has it, sealed.
    Held,
    Full,
    /// Nobody gave it the blob, or its disk did not take it.
    Failed,
    /// It did not answer: whether it has the blob is unknown.
    Unreached,
}

/// Takes a copy of a blob, and answers when it is sealed. Also how an image is spread before it is pulled.
struct Keep;

#[derive(Clone, Debug, Serialize, Deserialize)]
struct KeepRequest {
    digest: Digest,
    len: ByteLen,
    holders: Vec<NodeId>,
    /// The other owners of the region are to have it, too: when it comes from another one they follow, so that all are done at
    /// once.
    with_owners: bool,
    /// Bytes a second that are enough, as nobody waits for it.
    slowly: Option<ByteLen>,
}

impl Protocol for Keep {
    const KIND: Kind = Kind(0x0206);
    const CLASS: Class = Class::Control;
    /// A large blob that comes slowly (`replication.bandwidth`): who gave up before its end would take its turn on the link twice. A
    /// node that dies ends the question at once.
    const DEADLINE: Duration = Duration::from_secs(24 * 3_600);
    const AFTER_SEEN: bool = false;
    type Request = KeepRequest;
    /// Whether it is there.
    type Response = bool;
}

impl Transfer {
    /// Sees to it that two nodes hold the blob sealed, this one among them; one is enough while all others are only
    /// joining, or there is none. `None`: no other node could take a copy now. Cancel safe: copies that are under way may go on.
    ///
    /// # Errors
    /// [`TransferError::Nowhere`] when nobody holds it; those of the disk.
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
        // A node that is being drained may be removed at any moment, with its copy.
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

    /// Has an owner, which may be this node, take a copy of a blob from the first of `holders` that gives it. From another region
    /// it comes for all owners here: the others are told, and follow. What it began goes on for a while when this is dropped.
    pub async fn keep_at(&self, node: NodeId, digest: &Digest, len: ByteLen, holders: &[NodeId]) -> Kept {
        let holders = holders.to_vec();
        self.keep(node, &KeepRequest { digest: *digest, len, holders, with_owners: true, slowly: None }).await
    }

    /// As [`Transfer::keep_at`], with `bytes_per_second` at most until somebody waits for it. Only that owner takes it: others that
    /// followed would serve their clients as slowly, and not know it.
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
                    tracing::info!(%digest, %error, "no copy of a blob here");
                    Kept::Failed
                }
            };
        }
        match cluster.peers.call::<Keep>(node, request).await {
            Ok(Answer { head: true, .. }) => Kept::Held,
            Ok(_) => Kept::Failed,
            Err(error) => {
                tracing::info!(%node, %digest, %error, "no copy of a blob there");
                match error.fault() {
                    Some(FaultKind::Full) => Kept::Full,
                    Some(_) => Kept::Failed,
                    None => Kept::Unreached,
                }
            }
        }
    }

    /// Whether this node does what is done once in a region for `digest`: of the owners there that live it is the first.
    pub fn leads_region(&self, digest: &Digest) -> bool {
        let cluster = &self.core.cluster;
        let nodes = cluster.nodes();
        let candidates = nodes.map.candidates(cluster.region(&nodes.map), blob_key(digest), CANDIDATES_MOST);
        candidates.iter().find(|node| !cluster.is_suspect(*node)) == Some(cluster.node)
    }

    /// Whether this node would get the blob for the others of its region, were it asked for now: of those that are asked the first
    /// one that lives and has room.
    pub fn is_head(&self, digest: &Digest) -> bool {
        self.core.cluster.head(digest, &[]).is_none()
    }

    /// Whether it lies here, sealed and young; taken from the holders when it does not.
    async fn keep_here(&self, request: &KeepRequest) -> Result<bool, TransferError> {
        let KeepRequest { digest, len, holders, with_owners, slowly } = request;
        let blobs = &self.core.blobs;
        let kept = match blobs.keep(digest).await {
            // On its way to here, or from here: the copy waits for either.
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

    /// The nodes of other regions, the nearest first.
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
        // The asker counts on a copy that is here already. A damaged one is set aside by this, and taken again.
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
