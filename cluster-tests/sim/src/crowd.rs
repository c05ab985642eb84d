//! Simulates rollouts: many nodes that pull the same blobs at once, each behind its own link. The nodes run the real
//! code for placement, leases, fills, forwarding and the blob store. They have no Raft, repair or failure detector, so
//! they notice a dead node only when it stops answering.
//!
//! The links have no packet headers, losses or congestion control, and CPU time is free.

mod disk;
pub mod machines;

mod upstream;

use std::{sync::Arc, time::Duration};

use flotilla_base::{NodeId, store::InMemoryStore};
use flotilla_fleet::{Fleet, FleetParts};
use flotilla_peer::{Health, Peers, Router};
use flotilla_placement::{ClusterMap, RingNode};
use flotilla_runtime::{Blocking, Host, MemoryDisk, Publisher, TaskGate, Tasks};
use flotilla_state::{Cluster, MAX_LEVEL, View};
use flotilla_storage::{AlwaysEvictable, BlobStore};
use flotilla_transfer::{BlobRequest, NoRecords, OnDelivered, SimulatedParts, Transfer, blob_key};
use flotilla_upstream::Priority;
use futures_util::{StreamExt, stream};
use prometheus_client::registry::Registry;
use tokio::{
    sync::oneshot,
    time::{Instant, sleep},
};

use self::{
    disk::{Pattern, PatternDisk},
    upstream::{Blobs, UpstreamClient},
};
use crate::{
    bandwidth::Bandwidth, network::Network, node::blob_config, regions::Layout, rng::SeededRng, world::origin,
};

/// The sender of the upstream's bytes in [`Bandwidth::take_counts`].
pub const UPSTREAM: NodeId = NodeId(0);
/// The cache rule of an upstream that must prove each blob by sending it.
pub const UNTRUSTED_RULE: &str = "added";
const ZONES: u64 = 3;
/// The number of layers that a client downloads at once, which is Docker's default.
const PARALLEL_LAYERS: usize = 3;
/// The time after which new nodes grant leases.
const LEASE_WARM_UP: Duration = Duration::from_secs(3);

pub struct Crowd {
    pub bandwidth: Bandwidth,
    network: Network,
    map: ClusterMap,
    nodes: Vec<CrowdNode>,
    pattern: Pattern,
    blobs: Blobs,
}

struct CrowdNode {
    transfer: Arc<Transfer>,
    fleet: Arc<Fleet>,
    gate: TaskGate,
    tasks: Tasks,
    _publishers: (Publisher<View>, Publisher<Health>),
}

pub fn zone_of(node: NodeId) -> u64 {
    node.0 % ZONES
}

impl Crowd {
    /// Starts the nodes of `layout`, numbered from 1. No blob may be longer than `max_blob_bytes`.
    pub async fn start(layout: Layout, bytes_per_second: u64, max_blob_bytes: usize) -> Self {
        Self::start_with_period(layout, bytes_per_second, max_blob_bytes, max_blob_bytes).await
    }

    /// Like [`Crowd::start`], but the blobs' content repeats after `period` bytes. With a short period, the disks of
    /// thousands of machines work in the processor's cache.
    pub async fn start_with_period(
        layout: Layout,
        bytes_per_second: u64,
        max_blob_bytes: usize,
        period: usize,
    ) -> Self {
        let (rng, bandwidth) = (SeededRng::new(layout.nodes), Bandwidth::default());
        let mut bytes = vec![0; period];
        rng.entropy().fill(&mut bytes);
        let pattern = Pattern { bytes: bytes.repeat(max_blob_bytes / period + 2).into(), period };
        let ids = (1..=layout.nodes).map(NodeId);
        let ring_node = |id| {
            let (region, zone) = (layout.region_of(id).to_owned(), format!("z{}", zone_of(id)));
            RingNode { id, region, zone, weight: 1, dr: false }
        };
        let map = ClusterMap::new(vec![(1, ids.clone().map(ring_node).collect())]);
        let network = Network::with_bandwidth(rng.clone(), layout, Some(bandwidth.clone()));
        let shared = Arc::new(Cluster { map: map.clone(), ..Cluster::default() });
        let mut crowd = Self { bandwidth, network, map, nodes: Vec::new(), pattern, blobs: Blobs::default() };
        for id in ids {
            crowd.bandwidth.set_rate(id, bytes_per_second);
            crowd.nodes.push(crowd.start_node(id, shared.clone(), &rng).await);
        }
        sleep(LEASE_WARM_UP).await;
        crowd
    }

    async fn start_node(&self, node: NodeId, cluster: Arc<Cluster>, rng: &SeededRng) -> CrowdNode {
        let gate = TaskGate::default();
        let tasks = Tasks::with_gate(gate.clone());
        let disk = Arc::new(PatternDisk { disk: MemoryDisk::default(), pattern: self.pattern.clone() });
        let host =
            Host { entropy: rng.entropy(), blocking: Blocking::Inline, disk, tasks: tasks.clone(), ..Host::system() };
        let mut view = View::load(Arc::new(InMemoryStore::default())).expect("a store in memory");
        (view.cluster, view.meta.level) = (cluster, MAX_LEVEL);
        let ((view_publisher, view), (health_publisher, health)) =
            (Publisher::new(view), Publisher::new(Health::default()));
        let mut registry = Registry::default();
        let blobs = BlobStore::open(host.clone(), blob_config(), Arc::new(AlwaysEvictable), &mut registry);
        let blobs = blobs.await.expect("a disk in memory");
        let peers = Peers::new(self.network.port(node, tasks.clone()), view.clone());
        let fetch = Arc::new(UpstreamClient { node, blobs: self.blobs.clone(), bandwidth: self.bandwidth.clone() });
        let (router, records) = (Router::new(view.clone()), Arc::new(NoRecords));
        let parts =
            FleetParts { node, host: host.clone(), peers: peers.clone(), view: view.clone(), health: health.clone() };
        let fleet = Fleet::new(parts, &mut registry);
        let parts = SimulatedParts { node, host, blobs, fetch, peers: peers.clone(), health, view, records };
        let transfer = Transfer::simulated(parts, &mut registry);
        peers.serve(Arc::new(fleet.mount(transfer.mount(router))));
        CrowdNode { transfer, fleet, gate, tasks, _publishers: (view_publisher, health_publisher) }
    }

    fn node(&self, id: NodeId) -> &CrowdNode {
        &self.nodes[id.0 as usize - 1]
    }

    /// Adds a blob to the upstream, and returns the request for it through the cache rule `rule`. Two blobs of the same
    /// length have the same content.
    pub fn add_blob(&self, len: usize, rule: &str) -> BlobRequest {
        let digest = self.blobs.add(self.pattern.slice(0, len));
        BlobRequest {
            digest,
            len: None,
            origin: Some(origin(rule)),
            priority: Priority::Authenticated,
            is_for_agent: false,
        }
    }

    /// Returns the two nodes of `region` that must keep the blob. The first one fetches it.
    pub fn owners(&self, region: &str, blob: &BlobRequest) -> Vec<NodeId> {
        self.map.owners(region, blob_key(&blob.digest), flotilla_transfer::COPIES).as_slice().to_vec()
    }

    pub async fn has(&self, node: NodeId, blob: &BlobRequest) -> bool {
        self.node(node).transfer.holds(&blob.digest).await.expect("a disk in memory")
    }

    pub fn kill(&self, node: NodeId) {
        self.network.unplug(node);
        self.node(node).gate.kill();
    }

    /// Makes `node` prefetch all `layers` at once, as the node that imports an image does.
    pub fn prefetch(&self, node: NodeId, layers: &[BlobRequest]) {
        for layer in layers {
            let wanted = BlobRequest { priority: Priority::Background, ..layer.clone() };
            let read = read_blob(self.node(node).transfer.clone(), wanted);
            self.node(node).tasks.spawn("prefetch", async { read.await.unwrap_or_default() });
        }
    }

    /// Starts a client on `node` that pulls `layers` after `delay`. The channel yields the pull's duration. It closes
    /// without a value if the pull fails.
    pub fn pull(&self, node: NodeId, layers: &[BlobRequest], delay: Duration) -> oneshot::Receiver<Duration> {
        let (transfer, layers, (sender, receiver)) =
            (self.node(node).transfer.clone(), layers.to_vec(), oneshot::channel());
        self.node(node).tasks.spawn("client", async move {
            sleep(delay).await;
            let began = Instant::now();
            let pulls = stream::iter(layers).map(|layer| read_blob(transfer.clone(), layer));
            if pulls.buffer_unordered(PARALLEL_LAYERS).all(|read| std::future::ready(read.is_some())).await {
                let _ = sender.send(began.elapsed());
            }
        });
        receiver
    }
}

/// Reads the whole blob. Returns `None` if that fails.
async fn read_blob(transfer: Arc<Transfer>, wanted: BlobRequest) -> Option<()> {
    let blob = if wanted.origin == Some(origin(UNTRUSTED_RULE)) {
        let ignore: OnDelivered = Arc::new(|_| ());
        transfer.open_unproven(&wanted, &wanted.priority.into(), &ignore).await.ok()??
    } else {
        transfer.open(&wanted).await.ok()?
    };
    let (mut missing, mut body) = (blob.len().0, blob.into_stream());
    while let Some(chunk) = body.chunk().await {
        missing -= chunk.ok()?.len() as u64;
    }
    (missing == 0).then_some(())
}
