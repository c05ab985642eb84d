//! Keeps a node that has joined with an empty folder from being ready until the cluster can spare another node.
//!
//! Kubernetes, like most tools that replace machines, takes the next one away as soon as the last one is ready. The
//! node serves all requests meanwhile. A node that returns with its own blobs does not wait.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use flotilla_admin::{LocalNode, Reports};
use flotilla_base::{NodeId, Timestamp};
use flotilla_consensus::Consensus;
use flotilla_jobs::{OtherNodes, Replicas};
use flotilla_peer::Health;
use flotilla_placement::voters_for;
use flotilla_registry::NodeState;
use flotilla_runtime::{Host, Published, Publisher};
use flotilla_state::{Cluster, ClusterNode};
use tokio::time::sleep;

const CHECK_INTERVAL: Duration = Duration::from_millis(50);
/// How often a node that waits for copies asks its neighbours whether they have room for them.
const ROOM_CHECK_INTERVAL: Duration = Duration::from_secs(2);
const JOINING: &str = "this new node serves, but waits until it is active and the cluster has its voters";
const COPYING: &str = "this new node serves, but waits until the pushed blobs of its region have their copies";

pub(crate) struct SettlingIn {
    pub node: NodeId,
    pub consensus: Arc<Consensus>,
    pub health: Published<Health>,
    pub replicas: Arc<Replicas>,
    pub local: Arc<LocalNode>,
    pub reports: Arc<Reports>,
}

impl SettlingIn {
    /// Spawns the task that ends the wait, unless this node need not wait.
    pub(crate) fn start(self, host: &Host) {
        if !is_new(&self.cluster(), self.node) {
            return;
        }
        self.local.set_settling_in(Some(JOINING));
        let drain = host.tasks.drain();
        host.tasks.spawn("settle in", async move {
            tokio::select! {
                () = drain.begun() => {}
                () = self.wait() => self.local.set_settling_in(None),
            }
        });
    }

    async fn wait(&self) {
        super::wait_for_own_record(&mut self.consensus.view(), self.node).await;
        if has_rejoined(&self.cluster(), self.node) {
            return;
        }
        while !self.has_its_place() {
            sleep(CHECK_INTERVAL).await;
        }
        self.local.set_settling_in(Some(COPYING));
        let report = |is_waiting: bool| self.local.set_settling_in(is_waiting.then_some(COPYING));
        let (publisher, full) = Publisher::new(BTreeSet::new());
        let others = OtherNodes { health: self.health.clone(), full };
        let watch_room = async {
            loop {
                sleep(ROOM_CHECK_INTERVAL).await;
                if self.local.ready().is_err() {
                    publisher.publish(self.reports.full_neighbours().await.into_iter().collect());
                }
            }
        };
        tokio::select! {
            () = self.replicas.wait_for_copies(&others, &report) => {}
            () = watch_room => {}
        }
    }

    /// Returns whether this node is on the ring, and the cluster has as many voters as its reachable nodes allow. A
    /// silent voter counts only if the majority would survive the loss of another.
    fn has_its_place(&self) -> bool {
        let (cluster, health) = (self.cluster(), self.health.load());
        let Some(voters) = self.consensus.settled_voters() else { return false };
        let can_vote = |node: &&ClusterNode| !node.is_for_recovery() && !health.is_suspect(node.id());
        let wanted = voters_for(cluster.active(None).filter(can_vote).count());
        let working = cluster.present().filter(|node| voters.contains(&node.id())).count();
        // A node that has just started suspects nobody yet.
        let has_answered = |node| health.get(node).is_some_and(|peer| !peer.suspect && peer.last_heard > Timestamp(0));
        let answering = voters.iter().filter(|voter| **voter == self.node || has_answered(**voter)).count();
        let can_spare_one = answering.saturating_sub(1) * 2 > voters.len();
        cluster.get(self.node).is_some_and(ClusterNode::takes_part)
            && (working >= wanted || voters.contains(&self.node))
            && (can_spare_one || answering >= wanted.min(voters.len()))
    }

    fn cluster(&self) -> Arc<Cluster> {
        self.consensus.view().load().cluster.clone()
    }
}

/// Returns whether the node, or another of its region, has yet to get the blobs that its joining has moved.
fn is_new(cluster: &Cluster, node: NodeId) -> bool {
    let Some(own) = cluster.get(node) else { return true };
    // A node without a share of the ring never reports that it has its blobs.
    let has_no_share = own.record.state == NodeState::Active && own.weight() == 0;
    let is_moving = own.placed() == 0 || own.weight() > 0 && !cluster.map.has_settled_on(node);
    is_moving && !has_no_share && cluster.present().count() > 1 && !has_rejoined(cluster, node)
}

/// Returns whether the node's folder was a member before, under another id.
fn has_rejoined(cluster: &Cluster, node: NodeId) -> bool {
    let key_of = |node: &ClusterNode| node.member.as_ref().map(|member| member.spki);
    let own_key = cluster.get(node).and_then(key_of);
    own_key.is_some() && cluster.nodes.values().any(|other| other.id() != node && key_of(other) == own_key)
}
