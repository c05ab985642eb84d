//! Keeps a node that has started with an empty or rolled-back disk from being ready until the cluster can spare another
//! node.
//!
//! Kubernetes, like most tools that replace machines, takes the next one away as soon as the last one is ready. The
//! node serves all requests meanwhile. A node that returns with its own blobs waits only for the second copies
//! that it has missed.

mod mark;
mod second_copies;
mod voters;

use std::{collections::BTreeSet, convert::Infallible, future::pending, path::PathBuf, sync::Arc, time::Duration};

use flotilla_admin::{LocalNode, Reports};
use flotilla_base::{LogIndex, NodeId};
use flotilla_consensus::Consensus;
use flotilla_jobs::{OtherNodes, Replicas};
use flotilla_peer::{Health, PeerRefusal};
use flotilla_runtime::{Host, Published, Publisher};
use flotilla_state::{Cluster, ClusterNode};
use parking_lot::Mutex;
use tokio::time::sleep;

pub(crate) use self::mark::mark_if_empty;
use crate::assemble::peer_port::Refusals;

const CHECK_INTERVAL: Duration = Duration::from_millis(50);
/// How often a waiting node looks at its neighbours: whether they serve, and whether they have room for copies.
const NEIGHBOUR_CHECK_INTERVAL: Duration = Duration::from_secs(2);
const JOINING: &str = "this node serves, but waits until it is active and the cluster has its voters";
const VOTERS: &str = "this node serves, but the cluster could not spare another voter while some are silent";
const COPYING: &str = "this node serves, but waits until the pushed blobs of its region have their copies";
const ISOLATED: &str = "this node serves, but is isolated and lacks pushed blobs that a silent node may have";
const ROLLED_BACK: &str = "this node serves, but its disk was rolled back and it must join again";

pub(crate) struct SettlingIn {
    pub folder: PathBuf,
    pub is_marked: bool,
    pub node: NodeId,
    pub consensus: Arc<Consensus>,
    pub health: Published<Health>,
    pub refusals: Refusals,
    pub replicas: Arc<Replicas>,
    pub local: Arc<LocalNode>,
    pub reports: Arc<Reports>,
}

impl SettlingIn {
    /// Spawns the task that ends the wait, and that marks the folder if its disk turns out to be rolled back. Call it
    /// before the node accepts entries.
    pub(crate) fn start(self, host: &Host) {
        let cluster = self.cluster();
        let must_wait = cluster.get(self.node).is_none() || self.is_marked && cluster.nodes.len() > 1;
        self.local.set_settling_in(must_wait.then_some(JOINING));
        self.local.set_checking_missed_blobs(!must_wait && cluster.nodes.len() > 1);
        let (started_at, drain, host) = (self.consensus.view().load().applied, host.tasks.drain(), host.clone());
        host.tasks.clone().spawn("settle in", async move {
            tokio::select! {
                biased;
                () = self.wait_for_rollback() => {}
                never = self.settle(must_wait, started_at, &host) => match never {},
                () = drain.begun() => return,
            }
            // Rejoining can take as long as a link is down, and a region must not be without a ready node meanwhile.
            let has_neighbours = self.neighbours(&self.cluster()).next().is_some();
            self.local.set_settling_in(has_neighbours.then_some(ROLLED_BACK));
            self.local.set_checking_missed_blobs(false);
            mark::write(&host, &self.folder).await;
            if has_neighbours {
                drain.unless_begun(self.take_over_from_unready_neighbours()).await;
            }
        });
    }

    /// Keeps this rolled-back node ready while no neighbour is, if none of them can have a push that it lacks.
    ///
    /// They must all say that they have applied less, so only one node takes over. Silence proves nothing, because the
    /// nodes that know of the rollback refuse to answer.
    async fn take_over_from_unready_neighbours(&self) -> Infallible {
        let mut has_taken_over = false;
        loop {
            sleep(NEIGHBOUR_CHECK_INTERVAL).await;
            let (reports, cluster) = (self.reports.reports_of_neighbours().await, self.cluster());
            let own = (self.consensus.view().load().applied, self.node);
            let is_behind = |node: &ClusterNode| {
                reports.get(&node.id()).map_or(has_taken_over, |it| !it.ready && (it.applied, node.id()) < own)
            };
            let is_needed = self.neighbours(&cluster).all(is_behind);
            has_taken_over = is_needed && (has_taken_over || self.replicas.has_durable_blobs().await);
            self.local.set_settling_in((!has_taken_over).then_some(ROLLED_BACK));
        }
    }

    async fn has_ready_neighbour(&self, is_counted: impl Fn(NodeId) -> bool) -> bool {
        self.reports.reports_of_neighbours().await.into_iter().any(|(node, report)| report.ready && is_counted(node))
    }

    /// Waits for all that a new node needs if it `must_wait`, and otherwise just for the second copies that it lacks.
    async fn settle(&self, must_wait: bool, started_at: LogIndex, host: &Host) -> Infallible {
        if must_wait {
            self.wait(self.is_marked).await;
        }
        if self.is_marked {
            mark::remove(host, &self.folder).await;
        }
        self.local.set_settling_in(None);
        if self.local.is_checking_missed_blobs() {
            self.wait_for_second_copies(started_at).await;
        }
        while self.wait_after_resuming().await.is_some() {}
        pending().await
    }

    async fn wait_for_rollback(&self) {
        self.refusals.wait().await;
        if self.refusals.current() != Some(PeerRefusal::RolledBack) {
            pending::<()>().await;
        }
    }

    async fn wait(&self, is_marked: bool) {
        super::wait_for_state(&self.consensus, self.node).await;
        if !is_marked && has_rejoined(&self.cluster(), self.node) {
            return self.local.set_checking_missed_blobs(true);
        }
        let (publisher, full) = Publisher::new(BTreeSet::new());
        let (voters_publisher, voters) = Publisher::new(BTreeSet::new());
        let (others, reason) = (OtherNodes { health: self.health.clone(), voters, full }, Mutex::new(JOINING));
        let publish_voters = || self.consensus.settled_voters().map(|voters| voters_publisher.publish(voters));
        // Either wait can be long, so it ends only when both conditions hold in a row.
        let settle = async {
            loop {
                while !self.has_its_place() {
                    sleep(CHECK_INTERVAL).await;
                }
                *reason.lock() = COPYING;
                publish_voters();
                self.replicas.wait_for_copies(&others).await;
                if self.can_spare_a_neighbour().await {
                    return;
                }
                *reason.lock() = VOTERS;
                while !self.can_spare_a_neighbour().await {
                    sleep(NEIGHBOUR_CHECK_INTERVAL).await;
                }
            }
        };
        let watch = async {
            let mut is_last_resort = false;
            loop {
                let reason = *reason.lock();
                let reason = self.reason_unless_last_resort(reason, is_last_resort).await;
                is_last_resort = reason.is_none();
                self.local.set_settling_in(reason);
                sleep(NEIGHBOUR_CHECK_INTERVAL).await;
                publish_voters();
                publisher.publish(self.reports.full_neighbours().await.into_iter().collect());
            }
        };
        tokio::select! {
            biased;
            () = settle => {}
            () = watch => {}
        }
    }

    /// Returns `None` if this node is isolated, and its region's clients have no established node to turn to.
    ///
    /// A silent node may be well, and be the next to be replaced. So this node must have its own blobs, which it need
    /// not count again if it `was_last_resort` a moment ago.
    async fn reason_unless_last_resort(&self, reason: &'static str, was_last_resort: bool) -> Option<&'static str> {
        let (cluster, health) = (self.cluster(), self.health.load());
        if !self.consensus.is_isolated() || self.neighbours(&cluster).any(|it| serves(it, &health)) {
            return Some(reason);
        }
        let is_harmless = was_last_resort || self.replicas.has_durable_blobs().await;
        (!is_harmless).then_some(ISOLATED)
    }

    /// Returns the other established nodes of this node's region, including the lost ones that may resume.
    fn neighbours<'a>(&self, cluster: &'a Cluster) -> impl Iterator<Item = &'a ClusterNode> + use<'a> {
        let (own, region) = (self.node, cluster.get(self.node).map(|own| &own.record.region));
        let others = cluster.nodes.values().filter(move |node| node.id() != own && Some(&node.record.region) == region);
        others.filter(|node| node.placed() > 0 && cluster.admits(node.id()))
    }

    fn cluster(&self) -> Arc<Cluster> {
        self.consensus.view().load().cluster.clone()
    }
}

fn serves(node: &ClusterNode, health: &Health) -> bool {
    node.takes_part() && !health.is_suspect(node.id())
}

/// Returns whether the node's folder was a member before, under another id.
fn has_rejoined(cluster: &Cluster, node: NodeId) -> bool {
    let key_of = |node: &ClusterNode| node.member.as_ref().map(|member| member.spki);
    let own_key = cluster.get(node).and_then(key_of);
    own_key.is_some() && cluster.nodes.values().any(|other| other.id() != node && key_of(other) == own_key)
}
