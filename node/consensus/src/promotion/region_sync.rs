//! Implements `dr.sync`: a change is acknowledged only after the disaster recovery regions have it.
//!
//! This node asks the nodes of those regions whether they have applied the change. If so, the change is in their Raft
//! logs, and survives when one of them takes over the cluster.

use std::{collections::BTreeMap, sync::atomic::Ordering::Relaxed, time::Duration};

use flotilla_base::NodeId;
use flotilla_state::ClusterNode;
use tokio::{
    task::JoinSet,
    time::{sleep, timeout},
};

use crate::{Consensus, DisasterRecoveryError, consensus::PROPOSE_TIMEOUT, network::protocol::CaughtUp};

/// Number of nodes per region that must have a change. With two, the change survives even if one of them is also lost
/// in the disaster.
const REQUIRED_NODES: usize = 2;
/// The delay before asking a node again after it failed to confirm the change.
const RETRY_DELAY: Duration = Duration::from_millis(100);

impl Consensus {
    /// Waits until two nodes in each disaster recovery region have applied everything that this node has applied. In a
    /// region with only one node, that node is enough. Cancel safe.
    ///
    /// # Errors
    /// `Behind` after 5 s.
    pub(crate) async fn wait_for_recovery_regions(&self) -> Result<(), DisasterRecoveryError> {
        let view = self.view.load();
        if !view.recovery().sync || view.applied.0 <= self.synced.load(Relaxed) {
            return Ok(());
        }
        let nodes = view.cluster.for_recovery().map(|node| (node.id(), node.record.region.as_str()));
        let nodes: BTreeMap<NodeId, &str> = nodes.collect();
        let mut missing: BTreeMap<&str, usize> = BTreeMap::new();
        for region in nodes.values() {
            let copies = missing.entry(*region).or_default();
            *copies = (*copies + 1).min(REQUIRED_NODES);
        }
        let mut waits = self.spawn_catch_up_waits(nodes.keys().copied());
        let synced = async {
            while missing.values().any(|copies| *copies > 0) {
                let Some(node) = waits.join_next().await else { return false };
                let region = node.ok().and_then(|node| nodes.get(&node));
                if let Some(copies) = region.and_then(|region| missing.get_mut(region)) {
                    *copies = copies.saturating_sub(1);
                }
            }
            true
        };
        if matches!(timeout(PROPOSE_TIMEOUT, synced).await, Ok(true)) {
            self.synced.fetch_max(view.applied.0, Relaxed);
            Ok(())
        } else {
            Err(DisasterRecoveryError::Behind)
        }
    }

    /// Waits up to 5 s for a majority of the disaster recovery nodes to catch up with this node's state. Returns
    /// whether they did, or `true` if there are no disaster recovery nodes. Cancel safe.
    pub async fn wait_for_recovery_majority(&self) -> bool {
        let view = self.view.load();
        let nodes: Vec<NodeId> = view.cluster.for_recovery().map(ClusterNode::id).collect();
        let majority = if nodes.is_empty() { 0 } else { nodes.len() / 2 + 1 };
        let mut waits = self.spawn_catch_up_waits(nodes.into_iter());
        let known = async {
            for _ in 0..majority {
                let _ = waits.join_next().await;
            }
        };
        timeout(PROPOSE_TIMEOUT, known).await.is_ok()
    }

    /// Spawns one task for each of `nodes`. A task waits until its node has applied every log entry that this node has
    /// applied, and then returns the node's id.
    fn spawn_catch_up_waits(&self, nodes: impl Iterator<Item = NodeId>) -> JoinSet<NodeId> {
        let mut waits = JoinSet::new();
        for node in nodes {
            let (peers, own) = (self.leader_client.peers.clone(), self.node);
            waits.spawn(async move {
                while node != own && peers.call::<CaughtUp>(node, &()).await.is_err() {
                    sleep(RETRY_DELAY).await;
                }
                node
            });
        }
        waits
    }
}
