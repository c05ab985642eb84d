//! The node-to-node part of the data plane: granting leases, finding the nodes that store a blob, and choosing the node
//! to request it from.

pub(crate) mod ahead;
pub(crate) mod frames;
pub(crate) mod have;
pub(crate) mod lease;
pub(crate) mod members;
pub(crate) mod owed;
pub(crate) mod protocol;
pub(crate) mod reason;
pub(crate) mod remove;
pub(crate) mod serve;
mod survey;
#[cfg(test)]
mod tests;
pub(crate) mod want;

use std::{
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use flotilla_base::{ByteLen, LogIndex, NodeId};
use flotilla_oci::Digest;
use flotilla_peer::{Health, Peers};
use flotilla_placement::{ClusterMap, RingKey};
use flotilla_runtime::{Host, Published};
use flotilla_state::{Cluster as Nodes, View};
use tokio::{sync::watch, time::Instant};

pub use survey::Surveyed;
pub(crate) use survey::Whom;

use self::{
    ahead::Ahead,
    members::Members,
    protocol::{Attach, AttachRequest, ClaimAnswer, ClaimRequest},
};
use crate::LeaseKey;

/// Number of replicas of a cached blob in each region whose clients have requested it.
pub const COPIES: usize = 2;

/// Maximum number of nodes that a requester tries for one blob.
pub(crate) const CANDIDATES_MOST: usize = 8;

/// Returns the blob's position on the ring of each region.
pub fn blob_key(digest: &Digest) -> RingKey {
    RingKey::of(&digest.hash())
}

/// Returns the ring position that determines the members of a lease. A blob's lease uses the blob's own position, so
/// the node that fills the blob is also a member of its lease.
pub(crate) fn ring_key(key: &LeaseKey) -> RingKey {
    match key {
        LeaseKey::Fill(digest) | LeaseKey::Delivery(_, digest) => blob_key(digest),
        other => RingKey::of(other.to_string().as_bytes()),
    }
}

/// This node's handle on the cluster: its peers, their health, and the local lease table. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Cluster {
    pub node: NodeId,
    pub host: Host,
    pub peers: Peers,
    pub health: Published<Health>,
    pub view: Published<View>,
    members: Arc<Mutex<Members>>,
    ahead: Ahead,
    /// Number of things that other nodes need this node to finish: response bodies they are reading, and unreleased
    /// leases.
    debts: watch::Sender<usize>,
}

/// Guard for work that other nodes depend on. A stopping node waits for these guards to be dropped.
pub(crate) struct Debt(watch::Sender<usize>);

impl Drop for Debt {
    fn drop(&mut self) {
        self.0.send_modify(|debts| *debts = debts.saturating_sub(1));
    }
}

impl Cluster {
    pub(crate) fn new(
        node: NodeId,
        host: Host,
        peers: Peers,
        health: Published<Health>,
        view: Published<View>,
    ) -> Self {
        let members = Members::new(node, Instant::now(), view.load().cluster.map.clone());
        let (members, debts) = (Arc::new(Mutex::new(members)), watch::Sender::new(0));
        Self { node, host, peers, health, view, members, ahead: Ahead::default(), debts }
    }

    pub(crate) fn owe(&self) -> Debt {
        self.debts.send_modify(|debts| *debts += 1);
        Debt(self.debts.clone())
    }

    /// Waits until no [`Obligation`] is left. Cancel safe.
    pub(crate) async fn until_free(&self) {
        // This cannot fail, because `self` holds the sender.
        let _ = self.debts.subscribe().wait_for(|debts| *debts == 0).await;
    }

    /// Passes each ring change to the lease table, until the node stops.
    pub(crate) async fn watch_ring(self) {
        let mut view = self.view.clone();
        let drain = self.host.tasks.drain();
        let mut epoch = view.load().cluster.map.epoch();
        loop {
            let moved = view.wait_until(|view| view.cluster.map.epoch() != epoch);
            let moved = tokio::select! {
                () = drain.begun() => return,
                moved = moved => moved,
            };
            let Some(view) = moved else { return };
            epoch = view.cluster.map.epoch();
            self.members().observe(&view.cluster.map, Instant::now());
        }
    }

    pub(crate) fn members(&self) -> MutexGuard<'_, Members> {
        // Ignoring poisoning is safe: no method of the table can panic between two related changes.
        self.members.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Answers a claim from this node's own lease table.
    pub(crate) fn claim_here(&self, request: &ClaimRequest) -> ClaimAnswer {
        let (nodes, now) = (self.nodes(), Instant::now());
        let mut members = self.members();
        members.observe(&nodes.map, now);
        members.claim(request, now)
    }

    pub(crate) fn nodes(&self) -> Arc<Nodes> {
        self.view.load().cluster.clone()
    }

    /// Returns the index of the last log entry that this node has applied.
    pub(crate) fn applied(&self) -> LogIndex {
        self.view.load().applied
    }

    /// Returns whether this is the only node in the cluster.
    pub(crate) fn is_alone(&self) -> bool {
        let nodes = self.nodes();
        nodes.map.nodes().iter().all(|node| node.id == self.node)
    }

    pub(crate) fn region<'a>(&self, map: &'a ClusterMap) -> &'a str {
        map.region_of(self.node).unwrap_or_default()
    }

    /// Returns whether `node` is in this node's region.
    pub(crate) fn is_near(&self, node: NodeId) -> bool {
        let nodes = self.nodes();
        nodes.map.region_of(node) == nodes.map.region_of(self.node)
    }

    /// Returns whether the failure detector suspects that `node` is down. This node is never suspect.
    pub(crate) fn is_suspect(&self, node: NodeId) -> bool {
        node != self.node && self.health.load().is_suspect(node)
    }

    /// Returns the region head for a blob, which is the node to request it from first. That is the first ring candidate
    /// in this region that is alive, accepts fills and is not in `avoid`. Returns `None` if that is this node, or if
    /// there is none.
    pub(crate) fn head(&self, digest: &Digest, avoid: &[NodeId]) -> Option<NodeId> {
        self.first(digest, avoid).filter(|head| *head != self.node)
    }

    fn first(&self, digest: &Digest, avoid: &[NodeId]) -> Option<NodeId> {
        let nodes = self.nodes();
        let health = self.health.load();
        let takes_fills = |node: NodeId| {
            let peer = health.get(node);
            node == self.node || !peer.is_some_and(|peer| peer.suspect || peer.sample.disk_full || peer.sample.draining)
        };
        let candidates = nodes.map.candidates(self.region(&nodes.map), blob_key(digest), CANDIDATES_MOST);
        candidates.iter().find(|node| takes_fills(*node) && !avoid.contains(node))
    }

    /// Returns the other nodes of this region that are alive and accept fills, in the order in which to try them.
    pub(crate) fn others(&self, digest: &Digest) -> Vec<NodeId> {
        let mut avoid = vec![self.node];
        while avoid.len() <= CANDIDATES_MOST
            && let Some(head) = self.first(digest, &avoid)
        {
            avoid.push(head);
        }
        avoid.split_off(1)
    }

    /// Returns the blob's owners in this node's region.
    pub(crate) fn owners(&self, digest: &Digest) -> Vec<NodeId> {
        let nodes = self.nodes();
        nodes.map.owners(self.region(&nodes.map), blob_key(digest), COPIES).as_slice().to_vec()
    }

    /// Returns whether this node owns the blob, so that the cluster relies on its copy.
    pub(crate) fn is_owner(&self, digest: &Digest) -> bool {
        self.owners(digest).contains(&self.node)
    }

    /// Returns how long to wait for the next frame from `node` before treating the node as lost.
    pub(crate) fn silence(&self, node: NodeId) -> Duration {
        let rtt = self.health.load().rtt(node);
        Duration::from_millis(500).max(rtt * 4 + Duration::from_millis(100))
    }

    /// Notifies the blob's other owners that this node has the blob or is fetching it, so that they copy it.
    pub(crate) fn attach_owners(&self, digest: &Digest, len: ByteLen) {
        let others: Vec<NodeId> =
            self.owners(digest).into_iter().filter(|node| *node != self.node && !self.is_suspect(*node)).collect();
        if others.is_empty() {
            return;
        }
        let (peers, request) = (self.peers.clone(), AttachRequest { digest: *digest, len });
        self.host.tasks.spawn("attach", async move {
            for node in others {
                // An owner that misses this notification gets its copy from repair later.
                if let Err(error) = peers.call::<Attach>(node, &request).await {
                    tracing::debug!(%node, %error, "failed to notify an owner of a fill");
                }
            }
        });
    }
}
