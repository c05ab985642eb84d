//! Finds the nodes that store a blob, chooses the one to read from, and grants leases.

pub(crate) mod by_key;
pub(crate) mod failure_reason;
pub(crate) mod frames;
pub(crate) mod have;
pub(crate) mod holder_hints;
pub(crate) mod lease;
pub(crate) mod lease_table;
mod lease_votes;
pub(crate) mod protocol;
pub(crate) mod relay;
pub(crate) mod remove;
pub(crate) mod replica_requirement;
mod response;
pub(crate) mod serve;
mod survey;
#[cfg(test)]
mod tests;
pub(crate) mod want;

use std::{
    sync::{Arc, atomic::AtomicU64},
    time::Duration,
};

use flotilla_base::{ByteLen, LogIndex, NodeId};
use flotilla_oci::Digest;
use flotilla_peer::{Health, Peers};
use flotilla_placement::{ClusterMap, RingKey};
use flotilla_runtime::{Host, Published};
use flotilla_state::{Cluster, View};
use parking_lot::{Mutex, MutexGuard};
pub use survey::SurveyResult;
pub(crate) use survey::SurveyScope;
use tokio::{sync::watch, time::Instant};

use self::{
    by_key::CopiesByKey,
    holder_hints::HolderHints,
    lease_table::LeaseTable,
    protocol::{Attach, AttachRequest, ClaimAnswer, ClaimRequest},
    relay::children::Children,
};
use crate::LeaseKey;

/// Number of copies of a cached blob per region. A region keeps copies only if its clients have requested the blob.
pub const COPIES: usize = 2;

/// Maximum number of nodes, from the start of a blob's place on the ring, that may fetch or store it.
pub(crate) const MAX_CANDIDATES: usize = 8;

/// Each node beyond [`SMALL_CLUSTER_NODES`] lengthens the wait for a silent node by this much, up to
/// [`MAX_CROWD_NODES`] times. In a rollout, all nodes connect to one source at once. A node that gives up too early
/// starts a second copy from that source, which slows down all others.
const TIMEOUT_PER_NODE: Duration = Duration::from_millis(40);
const SMALL_CLUSTER_NODES: usize = 16;
const MAX_CROWD_NODES: usize = 64;

/// Returns the blob's position on the hash ring. The position is the same in every region.
pub fn blob_key(digest: &Digest) -> RingKey {
    RingKey::of(&digest.hash())
}

/// Returns the position of a lease on the hash ring, where its members are. A fill's lease has the position of its
/// blob, so the region head is one of them.
pub(crate) fn ring_key(key: &LeaseKey) -> RingKey {
    match key {
        LeaseKey::Fill(digest) | LeaseKey::Delivery(_, digest) => blob_key(digest),
        other => RingKey::of(other.to_string().as_bytes()),
    }
}

pub(crate) fn reports_disk_trouble(health: &Health, node: NodeId) -> bool {
    health.get(node).is_some_and(|peer| peer.sample.disk_full)
}

/// This node's handle on the cluster: its peers, their health, and the leases that it has granted. Cheap to clone.
#[derive(Clone)]
pub(crate) struct ClusterHandle {
    pub node: NodeId,
    pub host: Host,
    pub peers: Peers,
    pub health: Published<Health>,
    pub view: Published<View>,
    lease_table: Arc<Mutex<LeaseTable>>,
    hints: HolderHints,
    copies_by_key: CopiesByKey,
    pub children: Children,
    /// The blob bytes that this node has received so far, from other nodes and from upstreams.
    pub received: Arc<AtomicU64>,
    /// Number of live [`ShutdownGuard`]s. There is one for each response body that another node is reading, and for
    /// each lease that this node has not released.
    shutdown_guards: watch::Sender<usize>,
}

/// Guard for work that other nodes depend on. A stopping node waits for these guards to be dropped.
pub(crate) struct ShutdownGuard(watch::Sender<usize>);

impl Drop for ShutdownGuard {
    fn drop(&mut self) {
        self.0.send_modify(|shutdown_guards| *shutdown_guards = shutdown_guards.saturating_sub(1));
    }
}

impl ClusterHandle {
    pub(crate) fn new(
        node: NodeId,
        host: Host,
        peers: Peers,
        health: Published<Health>,
        view: Published<View>,
    ) -> Self {
        let members = LeaseTable::new(node, Instant::now(), view.load().cluster.map.clone());
        let (lease_table, shutdown_guards) = (Arc::new(Mutex::new(members)), watch::Sender::new(0));
        let (hints, children, received) = (HolderHints::default(), Children::default(), Arc::default());
        Self {
            node,
            host,
            peers,
            health,
            view,
            lease_table,
            hints,
            copies_by_key: CopiesByKey::default(),
            children,
            received,
            shutdown_guards,
        }
    }

    pub(crate) fn shutdown_guard(&self) -> ShutdownGuard {
        self.shutdown_guards.send_modify(|shutdown_guards| *shutdown_guards += 1);
        ShutdownGuard(self.shutdown_guards.clone())
    }

    /// Waits until no [`ShutdownGuard`] is left. Cancel safe.
    pub(crate) async fn wait_for_shutdown_guards(&self) {
        // This cannot fail, because `self` holds the sender.
        let _ = self.shutdown_guards.subscribe().wait_for(|shutdown_guards| *shutdown_guards == 0).await;
    }

    /// Tells the lease table whenever the ring changes, which can change a lease's members. Runs until the node stops.
    pub(crate) async fn watch_ring(self) {
        let mut view = self.view.clone();
        let drain = self.host.tasks.drain();
        let mut epochs: Vec<u64> = view.load().cluster.map.epochs().collect();
        loop {
            let moved = view.wait_until(|view| !view.cluster.map.epochs().eq(epochs.iter().copied()));
            let moved = tokio::select! {
                () = drain.begun() => return,
                moved = moved => moved,
            };
            let Some(view) = moved else { return };
            epochs = view.cluster.map.epochs().collect();
            self.lease_table().observe(&view.cluster.map, Instant::now());
        }
    }

    pub(crate) fn lease_table(&self) -> MutexGuard<'_, LeaseTable> {
        self.lease_table.lock()
    }

    /// Casts this node's vote on a claim.
    pub(crate) fn claim_locally(&self, request: &ClaimRequest) -> ClaimAnswer {
        let (nodes, now) = (self.nodes(), Instant::now());
        let mut members = self.lease_table();
        members.observe(&nodes.map, now);
        members.claim(request, now)
    }

    pub(crate) fn nodes(&self) -> Arc<Cluster> {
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

    /// Returns whether this node reaches no majority of the voters, so that its ring may differ from its neighbours'.
    pub(crate) fn is_cut_off(&self) -> bool {
        let nodes = self.nodes();
        let is_silent = |node: NodeId| nodes.map.nodes().iter().all(|it| it.id != node) || self.is_suspect(node);
        let silent = nodes.voters.set.iter().filter(|voter| is_silent(**voter)).count();
        silent > 0 && silent * 2 >= nodes.voters.set.len()
    }

    pub(crate) fn is_large(&self) -> bool {
        self.nodes().map.nodes().len() > SMALL_CLUSTER_NODES
    }

    pub(crate) fn region<'a>(&self, map: &'a ClusterMap) -> &'a str {
        map.region_of(self.node).unwrap_or_default()
    }

    /// Returns whether `node` is in this node's region.
    pub(crate) fn is_in_region(&self, node: NodeId) -> bool {
        let nodes = self.nodes();
        nodes.map.region_of(node) == nodes.map.region_of(self.node)
    }

    /// Returns whether the failure detector suspects that `node` is down. This node is never suspect.
    pub(crate) fn is_suspect(&self, node: NodeId) -> bool {
        node != self.node && self.health.load().is_suspect(node)
    }

    /// Returns whether `node` reports that its disk is full, slow or unusable.
    pub(crate) fn has_disk_trouble(&self, node: NodeId) -> bool {
        reports_disk_trouble(&self.health.load(), node)
    }

    /// Returns the node that fetches this blob for the whole region, called the *region head*. Other nodes ask it
    /// first. Returns `None` if this node is the head, or if no node qualifies.
    ///
    /// The head is the first suitable node that the region's hash ring lists for the blob. A node is suitable if it is
    /// alive, accepts new fills and is not in `avoid`.
    pub(crate) fn region_head(&self, digest: &Digest, avoid: &[NodeId]) -> Option<NodeId> {
        self.candidates(digest).into_iter().find(|node| !avoid.contains(node)).filter(|head| *head != self.node)
    }

    /// Returns the nodes of this region that can fetch the blob, in the order of the ring.
    pub(crate) fn candidates(&self, digest: &Digest) -> Vec<NodeId> {
        let nodes = self.nodes();
        let health = self.health.load();
        let takes_fills = |node: NodeId| {
            let peer = health.get(node);
            node == self.node || !peer.is_some_and(|peer| peer.suspect || peer.sample.disk_full || peer.sample.draining)
        };
        let candidates = nodes.map.candidates(self.region(&nodes.map), blob_key(digest), MAX_CANDIDATES);
        candidates.iter().filter(|node| takes_fills(*node)).collect()
    }

    /// Returns the other nodes of this region that are alive and accept new fills, in the order in which to try them.
    pub(crate) fn other_candidates(&self, digest: &Digest) -> Vec<NodeId> {
        self.candidates(digest).into_iter().filter(|node| *node != self.node).collect()
    }

    /// Returns the blob's owners in this region.
    pub(crate) fn owners(&self, digest: &Digest) -> Vec<NodeId> {
        let nodes = self.nodes();
        nodes.map.owners(self.region(&nodes.map), blob_key(digest), COPIES).as_slice().to_vec()
    }

    /// Returns whether this node is one of the blob's owners.
    pub(crate) fn is_owner(&self, digest: &Digest) -> bool {
        self.owners(digest).contains(&self.node)
    }

    /// Returns how long to wait for the next frame from `node` before treating the node as lost.
    pub(crate) fn idle_timeout(&self, node: NodeId) -> Duration {
        let rtt = self.health.load().rtt(node);
        Duration::from_millis(500).max(rtt * 4 + Duration::from_millis(100)) + self.crowd_delay()
    }

    /// Returns how much longer a request may take while all nodes of a large cluster connect to one of them.
    fn crowd_delay(&self) -> Duration {
        let crowd = self.nodes().map.nodes().len().saturating_sub(SMALL_CLUSTER_NODES).min(MAX_CROWD_NODES);
        TIMEOUT_PER_NODE * crowd as u32
    }

    /// Tells the blob's other owners to copy it from this node, whose fill may still be running.
    pub(crate) fn notify_owners(&self, digest: &Digest, len: ByteLen) {
        let others: Vec<NodeId> =
            self.owners(digest).into_iter().filter(|node| *node != self.node && !self.is_suspect(*node)).collect();
        if others.is_empty() {
            return;
        }
        let (peers, request) = (self.peers.clone(), AttachRequest { digest: *digest, len });
        self.host.tasks.spawn_for_request("attach", async move {
            for node in others {
                // A failure needs no retry, because the repair job will copy the blob to that node later.
                if let Err(error) = peers.call::<Attach>(node, &request).await {
                    tracing::debug!(%node, %error, "failed to notify an owner of a fill");
                }
            }
        });
    }
}
