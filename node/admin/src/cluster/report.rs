//! A node's status, and the report that it sends to the node that builds the cluster overview.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, OnceLock},
    time::Duration,
};

use flotilla_base::{LogIndex, NodeId, Timestamp, causes};
use flotilla_consensus::{Consensus, ConsensusHealth, ConsensusStatus};
use flotilla_peer::{Answer, Class, Fault, Kind, Peer, PeerHealth, Peers, Ping, PingRequest, Protocol, Serve};
use flotilla_runtime::{ByteStream, Clock, Host, Published};
use flotilla_service::{DataKeys, NodeIdentity, Permit, ServiceError};
use flotilla_state::{ClusterNode, View};
use flotilla_storage::{BlobStore, BlobUsage, DiskHealth};
use flotilla_transfer::{Origins, Transfer};
use flotilla_upstream::Upstreams;
use serde::{Deserialize, Serialize};
use tokio::{task::JoinSet, time::Instant};

use super::{
    BacklogSource, ConversionSource, Integrity, LocalNode, NodeView, Nodes, ReplicaBacklog, UpstreamHealth,
    nodes::applied_lag,
};

/// Reports this node's status to the other nodes, and collects theirs for an operator.
pub struct Reports {
    pub(crate) node: NodeId,
    pub(crate) started_at: Timestamp,
    pub(crate) host: Host,
    pub(crate) view: Published<View>,
    pub(crate) peers: Peers,
    pub(crate) consensus: Arc<Consensus>,
    pub(crate) transfer: Arc<Transfer>,
    pub(crate) origins: Arc<Origins>,
    pub(crate) upstreams: Upstreams,
    pub(crate) blobs: BlobStore,
    pub(crate) keys: Arc<DataKeys>,
    pub(crate) local: Arc<LocalNode>,
    pub(crate) nodes: Arc<Nodes>,
    /// The last count of the indexes and other artifacts.
    pub(crate) artifacts: Published<u64>,
    pub(crate) work: OnceLock<BacklogSource>,
    pub(crate) integrity: OnceLock<Arc<dyn Integrity>>,
    pub(crate) conversion: OnceLock<ConversionSource>,
    pub(crate) unapplied_config: parking_lot::Mutex<Vec<String>>,
    pub(crate) config_warning_count: prometheus_client::metrics::gauge::Gauge,
    pub(crate) foreign_seeds: parking_lot::Mutex<Vec<String>>,
}

#[derive(Clone, Debug)]
pub struct NodeStatus {
    pub node: NodeIdentity,
    pub started_at: Timestamp,
    pub raft: ConsensusStatus,
    pub storage: BlobUsage,
    pub counts: Counts,
    /// The upstreams of all cache rules, ordered by host.
    pub upstreams: Vec<UpstreamHealth>,
    pub fills_in_flight: u64,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counts {
    pub rules: u64,
    pub templates: u64,
    pub repositories: u64,
}

/// Peer request for a node's status report.
pub struct GetNodeReport;

impl Protocol for GetNodeReport {
    const KIND: Kind = Kind(0x0301);
    const CLASS: Class = Class::Control;
    /// Short, because an operator is waiting. Even a node on another continent responds well within this time.
    const DEADLINE: Duration = Duration::from_secs(1);
    /// The receiver does not first catch up with the sender's Raft log, so that a lagging node reports its lag
    /// immediately.
    const AFTER_SEEN: bool = false;
    type Request = ();
    type Response = NodeReport;
}

/// Asks a node why its pings report a full disk. They do that for a slow or unusable disk too, so that nodes of every
/// release avoid it.
pub(super) struct GetDiskHealth;

impl Protocol for GetDiskHealth {
    const KIND: Kind = Kind(0x0308);
    const CLASS: Class = Class::Control;
    const DEADLINE: Duration = GetNodeReport::DEADLINE;
    const AFTER_SEEN: bool = false;
    type Request = ();
    type Response = DiskHealth;
}

impl Serve<GetDiskHealth> for Reports {
    async fn serve(self: Arc<Self>, _: Peer, (): (), _: ByteStream) -> Result<Answer<DiskHealth>, Fault> {
        Ok(Answer::head(self.blobs.disk_health()))
    }
}

/// Asks a node whether its consensus has halted, and why. Such a node still answers pings and sends its report.
pub(super) struct GetHalt;

impl Protocol for GetHalt {
    const KIND: Kind = Kind(0x0309);
    const CLASS: Class = Class::Control;
    const DEADLINE: Duration = GetNodeReport::DEADLINE;
    const AFTER_SEEN: bool = false;
    type Request = ();
    type Response = Option<String>;
}

impl Serve<GetHalt> for Reports {
    async fn serve(self: Arc<Self>, _: Peer, (): (), _: ByteStream) -> Result<Answer<Option<String>>, Fault> {
        Ok(Answer::head(self.halt()))
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeReport {
    pub version: String,
    pub started_at: Timestamp,
    /// The node's clock at the time of the report.
    pub now: Timestamp,
    pub ready: bool,
    pub applied: LogIndex,
    pub used_bytes: u64,
    pub max_bytes: u64,
    pub free_bytes: u64,
    pub blobs: u64,
    pub quarantined: u64,
    pub fills_in_flight: u64,
    /// The node's repair and rebalancing backlog, or `None` if it does not track one.
    pub work: Option<ReplicaBacklog>,
}

impl Serve<GetNodeReport> for Reports {
    async fn serve(self: Arc<Self>, _: Peer, (): (), _: ByteStream) -> Result<Answer<NodeReport>, Fault> {
        Ok(Answer::head(self.report()))
    }
}

impl Reports {
    /// Returns this node's status.
    ///
    /// # Errors
    /// Fails if the state cannot be read.
    pub fn status(&self, _: Permit<'_>) -> Result<NodeStatus, ServiceError> {
        let view = self.view.load();
        Ok(NodeStatus {
            node: self.local.node().clone(),
            started_at: self.started_at,
            raft: self.consensus.status(),
            storage: self.blobs.usage(),
            counts: Counts {
                rules: view.rules.iter().count() as u64,
                templates: view.templates.iter().count() as u64,
                repositories: view.tables().repository_count()?,
            },
            upstreams: self.own_upstreams(),
            fills_in_flight: self.transfer.fills_in_flight(),
        })
    }

    /// Lists the nodes, ordered by name, each with its own status report.
    pub async fn list_nodes(&self, _: Permit<'_>, include_gone: bool) -> Vec<NodeView> {
        let mut nodes = self.nodes.all();
        nodes.retain(|node| include_gone || !node.record.state.is_gone());
        self.add_reports(&mut nodes).await;
        nodes
    }

    /// Asks the nodes of this node's region, and returns those that have no room for the blobs that they must keep.
    pub async fn full_neighbours(&self) -> Vec<NodeId> {
        let nodes = self.own_region().await;
        let work = |node: &NodeView| node.report.as_ref()?.as_ref().ok()?.work;
        let has_trouble = |node: &NodeView| node.health_seen.as_ref().is_some_and(|peer| peer.sample.disk_full);
        let full = nodes.iter().filter(|node| has_trouble(node) || work(node).is_some_and(|work| work.is_full));
        full.map(|node| node.record.id).collect()
    }

    /// Asks the other nodes of this node's region for their reports. Omits those that do not answer.
    pub async fn reports_of_neighbours(&self) -> BTreeMap<NodeId, NodeReport> {
        let others = self.own_region().await.into_iter().filter(|node| node.record.id != self.node);
        others.filter_map(|node| Some((node.record.id, node.report?.ok()?))).collect()
    }

    /// Returns the lost nodes that answer. A full disk or a cut to the leader makes a node lost too.
    pub(super) async fn running_lost_nodes(&self) -> BTreeSet<NodeId> {
        let (cluster, mut calls) = (self.view.load().cluster.clone(), JoinSet::new());
        for node in cluster.missing().map(ClusterNode::id).filter(|node| cluster.may_resume(*node)) {
            let (peers, is_self) = (self.peers.clone(), node == self.node);
            calls.spawn(
                async move { (is_self || peers.call::<GetNodeReport>(node, &()).await.is_ok()).then_some(node) },
            );
        }
        calls.join_all().await.into_iter().flatten().collect()
    }

    async fn own_region(&self) -> Vec<NodeView> {
        let mut nodes = self.nodes.all();
        let region = nodes.iter().find(|node| node.record.id == self.node).map(|own| own.record.region.clone());
        nodes.retain(|node| Some(&node.record.region) == region.as_ref());
        self.add_reports(&mut nodes).await;
        nodes
    }

    fn halt(&self) -> Option<String> {
        match self.consensus.status().health {
            // A node that was left behind is whole, and rejoins by itself.
            ConsensusHealth::Stopped(reason) if !self.consensus.is_left_behind() => Some(reason),
            _ => None,
        }
    }

    fn report(&self) -> NodeReport {
        let BlobUsage { used, capacity, free, blobs, quarantined, .. } = self.blobs.usage();
        NodeReport {
            version: self.local.node().version.to_owned(),
            started_at: self.started_at,
            now: self.host.clock.now(),
            ready: self.local.ready().is_ok(),
            applied: self.view.load().applied,
            used_bytes: used.0,
            max_bytes: capacity.0,
            free_bytes: free.0,
            blobs,
            quarantined,
            fills_in_flight: self.transfer.fills_in_flight(),
            work: self.own_backlog(),
        }
    }

    /// Fetches the reports of all `nodes` in parallel, skipping nodes that seem unreachable. Takes at most the timeouts
    /// of one request and one ping.
    ///
    /// In a large cluster, the failure detector does not ping every node. The others are pinged here, so that a listing
    /// shows the same details through any node.
    async fn add_reports(&self, nodes: &mut [NodeView]) {
        let mut calls = JoinSet::new();
        for node in nodes.iter_mut().filter(|node| !node.record.state.is_gone()) {
            let id = node.record.id;
            if id == self.node {
                node.report = Some(Ok(self.report()));
                (node.disk, node.halted) = (self.blobs.disk_health(), self.halt());
                node.has_disk_trouble = self.blobs.is_disk_full() || node.disk != DiskHealth::Working;
                node.catching_up = self.consensus.progress_of(id).await;
            } else if node.suspect {
                node.report = Some(Err("it is unreachable".to_owned()));
            } else {
                let (peers, consensus, clock) = (self.peers.clone(), self.consensus.clone(), self.host.clock.clone());
                let is_unheard = node.health_seen.as_ref().is_none_or(|peer| peer.rtt.is_none());
                let seems_full = node.has_disk_trouble;
                calls.spawn(async move {
                    let disk =
                        async { if seems_full { peers.call::<GetDiskHealth>(id, &()).await.ok() } else { None } };
                    let halt = async { peers.call::<GetHalt>(id, &()).await.ok()?.head };
                    let (answer, disk, progress, halt) =
                        tokio::join!(peers.call::<GetNodeReport>(id, &()), disk, consensus.progress_of(id), halt);
                    let health = if is_unheard && answer.is_ok() { ping(&peers, &clock, id).await } else { None };
                    (id, answer, health, disk.map(|disk| disk.head).unwrap_or_default(), progress, halt)
                });
            }
        }
        while let Some(answered) = calls.join_next().await {
            let Ok((id, answer, health, disk, progress, halt)) = answered else { continue };
            let node = nodes.iter_mut().find(|node| node.record.id == id);
            if let Some(node) = node {
                (node.disk, node.catching_up, node.halted) = (disk, progress, halt);
                node.report = Some(answer.map(|answer| answer.head).map_err(|error| causes(&error)));
                if let Some(health) = health {
                    node.applied_lag = applied_lag(&self.view.load(), &health);
                    (node.has_disk_trouble, node.health_seen) = (health.sample.disk_full, Some(health));
                }
            }
        }
    }
}

impl NodeView {
    pub fn is_disk_full(&self) -> bool {
        self.disk == DiskHealth::Working && self.has_disk_trouble
    }
}

async fn ping(peers: &Peers, clock: &Clock, node: NodeId) -> Option<PeerHealth> {
    let began = Instant::now();
    let sample = peers.call::<Ping>(node, &PingRequest {}).await.ok()?.head;
    Some(PeerHealth { rtt: Some(began.elapsed()), last_heard: clock.now(), sample, ..PeerHealth::default() })
}

/// Returns a node's name for messages, or its id if the node is unknown.
pub(super) fn name_of(nodes: &[NodeView], id: NodeId) -> String {
    nodes.iter().find(|node| node.record.id == id).map_or_else(|| id.to_string(), |node| node.record.name.clone())
}
