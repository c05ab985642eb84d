//! Keeps a node that has started with an empty blob disk from being ready until the cluster can spare another node.
//!
//! Kubernetes, like most tools that replace machines, takes the next one away as soon as the last one is ready. The
//! node serves all requests meanwhile. A node that returns with its own blobs does not wait, and a wait that has
//! ended never begins again.

use std::{
    collections::BTreeSet,
    io,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use flotilla_admin::{LocalNode, Reports};
use flotilla_base::{NodeId, Timestamp};
use flotilla_consensus::Consensus;
use flotilla_jobs::{OtherNodes, Replicas};
use flotilla_peer::Health;
use flotilla_placement::voters_for;
use flotilla_runtime::{Host, Published, Publisher, write_file};
use flotilla_state::{Cluster, ClusterNode};
use tokio::time::sleep;

/// The file in the data folder that makes the wait outlast a restart.
const MARK: &str = "settling-in";
const CHECK_INTERVAL: Duration = Duration::from_millis(50);
/// How often a node that waits for copies asks its neighbours whether they have room for them.
const ROOM_CHECK_INTERVAL: Duration = Duration::from_secs(2);
const JOINING: &str = "this new node serves, but waits until it is active and the cluster has its voters";
const COPYING: &str = "this new node serves, but waits until the pushed blobs of its region have their copies";

/// Marks the data folder if its blob store has yet to be created. Returns the mark's path if the folder has it.
///
/// # Errors
/// Fails if the folder cannot be read or written.
pub(crate) async fn mark_if_empty(host: &Host, folder: &Path) -> io::Result<Option<PathBuf>> {
    let (disk, store, mark) = (host.disk.clone(), folder.join("blobs/sealed"), folder.join(MARK));
    let write = move || {
        // The store reports its own errors.
        if matches!(store.try_exists(), Ok(false)) {
            write_file(&*disk, &mark, b"")?;
        }
        Ok(mark.try_exists()?.then_some(mark))
    };
    host.blocking.run(write).await
}

pub(crate) struct SettlingIn {
    pub mark: Option<PathBuf>,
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
        let cluster = self.cluster();
        let is_known = cluster.get(self.node).is_some();
        let must_wait = !is_known || self.mark.is_some() && cluster.nodes.len() > 1;
        self.local.set_settling_in(must_wait.then_some(JOINING));
        let (drain, disk, blocking) = (host.tasks.drain(), host.disk.clone(), host.blocking);
        host.tasks.spawn("settle in", async move {
            if must_wait && drain.unless_begun(self.wait()).await.is_none() {
                return;
            }
            if let Some(mark) = self.mark {
                // A mark that stays only makes the next start count the copies again.
                let _may_fail = blocking.run(move || disk.remove(&mark)).await;
            }
            self.local.set_settling_in(None);
        });
    }

    async fn wait(&self) {
        super::wait_for_state(&self.consensus, self.node).await;
        if self.mark.is_none() && has_rejoined(&self.cluster(), self.node) {
            return;
        }
        while !self.has_its_place() {
            self.report(JOINING);
            sleep(CHECK_INTERVAL).await;
        }
        let (publisher, full) = Publisher::new(BTreeSet::new());
        let others = OtherNodes { health: self.health.clone(), full };
        let watch = async {
            loop {
                self.report(COPYING);
                sleep(ROOM_CHECK_INTERVAL).await;
                publisher.publish(self.reports.full_neighbours().await.into_iter().collect());
            }
        };
        tokio::select! {
            () = self.replicas.wait_for_copies(&others) => {}
            () = watch => {}
        }
    }

    /// Keeps the node unready, unless it is isolated and its region's clients have no established node to turn to.
    fn report(&self, reason: &'static str) {
        let (cluster, health) = (self.cluster(), self.health.load());
        let region = cluster.get(self.node).map(|own| own.record.region.as_str());
        let serves = |node: &ClusterNode| node.id() != self.node && node.placed() > 0 && !health.is_suspect(node.id());
        let is_last_resort = self.consensus.is_isolated() && !cluster.active(region).any(serves);
        self.local.set_settling_in((!is_last_resort).then_some(reason));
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

/// Returns whether the node's folder was a member before, under another id.
fn has_rejoined(cluster: &Cluster, node: NodeId) -> bool {
    let key_of = |node: &ClusterNode| node.member.as_ref().map(|member| member.spki);
    let own_key = cluster.get(node).and_then(key_of);
    own_key.is_some() && cluster.nodes.values().any(|other| other.id() != node && key_of(other) == own_key)
}
