//! Test fixture: several nodes in one process, with an in-memory network and shared scripted origins.

use std::{
    collections::{BTreeMap, BTreeSet},
    pin::Pin,
    sync::{
        Arc, Mutex, OnceLock,
        atomic::{AtomicUsize, Ordering},
    },
    task::{Context, Poll},
    time::Duration,
};

use bytes::Bytes;
use flotilla_base::{
    ByteLen, LogIndex, NodeId, OpId, Timestamp,
    store::{InMemoryStore, Store},
};
use flotilla_oci::{Digest, Name};
use flotilla_peer::{
    Fault, FaultKind, Health, HealthSample, MemoryNetwork, PeerError, PeerHealth, PeerNetwork, Peers, Protocol,
    Request, Response, Router,
};
use flotilla_placement::{ClusterMap, RingNode};
use flotilla_registry::access::PrincipalArn;
use flotilla_runtime::{BoxFuture, ByteStream, Host, Publisher, StreamError, Tasks};
use flotilla_state::{Cluster, Command, CommandBatch, LinkBlob, MAX_LEVEL, Op, Overlay, PushBlob, View};
use flotilla_storage::{AlwaysEvictable, BlobConfig, BlobLookup, BlobStore, Watermarks};
use prometheus_client::registry::Registry;
use tokio::time::Instant;

use super::{fake::FakeFetch, hanging_disk::HangingDisk};
use crate::{
    NoRecords, Transfer,
    cluster::{ClusterHandle, blob_key, relay::Relay},
};

pub(super) struct Fleet {
    pub nodes: Vec<Node>,
    pub fetch: Arc<FakeFetch>,
    hub: MemoryNetwork,
    dead: DeadNodes,
    old: OldNodes,
    slow_link: Arc<OnceLock<Arc<SlowLink>>>,
    map: ClusterMap,
}

pub(super) struct Node {
    pub id: NodeId,
    pub transfer: Arc<Transfer>,
    pub blobs: BlobStore,
    pub host: Host,
    pub disk: HangingDisk,
    view: Publisher<View>,
    health: Publisher<Health>,
    registry: Registry,
}

fn map(epoch: u64, nodes: &[(NodeId, &str)]) -> ClusterMap {
    let node = |(id, region): &(NodeId, &str)| RingNode {
        id: *id,
        region: (*region).to_owned(),
        zone: format!("z{}", id.0),
        weight: 1,
        dr: *region == "dr",
    };
    ClusterMap::new(vec![(epoch, nodes.iter().map(node).collect())])
}

fn view_of(map: ClusterMap) -> View {
    view_over(InMemoryStore::default(), map)
}

fn view_over(store: InMemoryStore, map: ClusterMap) -> View {
    let mut view = View::load(Arc::new(store)).unwrap();
    view.cluster = Arc::new(Cluster { map, ..Cluster::default() });
    view.meta.level = MAX_LEVEL;
    view
}

impl Fleet {
    /// Starts `count` nodes in one region, and waits until their lease tables have warmed up.
    pub(super) async fn new(count: u64) -> Self {
        let nodes: Vec<(NodeId, &str)> = (1..=count).map(|id| (NodeId(id), "r")).collect();
        Self::with_nodes(&nodes).await
    }

    pub(super) async fn with_nodes(nodes: &[(NodeId, &str)]) -> Self {
        Self::with_store_sizes(nodes, |_| ByteLen::gib(1)).await
    }

    /// Starts the nodes and waits for their warm-up. `room` gives the size of each node's blob store.
    pub(super) async fn with_store_sizes(nodes: &[(NodeId, &str)], room: impl Fn(NodeId) -> ByteLen) -> Self {
        let fleet = Self::without_warm_up(nodes, room).await;
        tokio::time::sleep(Duration::from_secs(3)).await;
        fleet
    }

    /// Starts the nodes without waiting for their warm-up, so no node grants a lease yet.
    pub(super) async fn without_warm_up(nodes: &[(NodeId, &str)], room: impl Fn(NodeId) -> ByteLen) -> Self {
        let (hub, dead, map) = (MemoryNetwork::default(), DeadNodes::default(), map(1, nodes));
        let (old, slow_link) = (OldNodes::default(), Arc::default());
        let mut fleet = Self { nodes: Vec::new(), fetch: Arc::default(), hub, dead, old, slow_link, map };
        for (id, _) in nodes {
            let node = fleet.start(*id, room(*id)).await;
            fleet.nodes.push(node);
        }
        fleet
    }

    async fn start(&self, id: NodeId, max_bytes: ByteLen) -> Node {
        let disk = HangingDisk::default();
        let host = Host { disk: Arc::new(disk.clone()), tasks: Tasks::default(), ..Host::system() };
        let mut registry = Registry::default();
        let config = BlobConfig {
            dir: "/blobs".into(),
            max_bytes,
            reserve: ByteLen(0),
            verify_interval: Duration::from_secs(3600),
            reuse_after: Duration::from_secs(60),
            watermarks: Watermarks::default(),
        };
        let blobs = BlobStore::open(host.clone(), config, Arc::new(AlwaysEvictable), &mut registry).await.unwrap();
        let (health, lives) = Publisher::new(Health::default());
        let (view, views) = Publisher::new(view_of(self.map.clone()));
        let (dead, old, slow_link) = (self.dead.clone(), self.old.clone(), self.slow_link.clone());
        let network = Arc::new(KillablePort { inner: self.hub.port(id), node: id, dead, old, slow_link });
        let peers = Peers::new(network, views.clone());
        let cluster = ClusterHandle::new(id, host.clone(), peers.clone(), lives, views.clone());
        let transfer =
            Transfer::from_cluster(cluster, blobs.clone(), self.fetch.clone(), Arc::new(NoRecords), &mut registry);
        peers.serve(Arc::new(transfer.mount(Router::new(views))));
        Node { id, transfer, blobs, host, disk, view, health, registry }
    }

    pub(super) fn node(&self, id: NodeId) -> &Node {
        self.nodes.iter().find(|node| node.id == id).unwrap()
    }

    /// Returns the nodes of region `r` in the order in which they are asked for the blob.
    pub(super) fn candidates(&self, digest: &Digest) -> Vec<NodeId> {
        self.candidates_in("r", digest)
    }

    pub(super) fn candidates_in(&self, region: &str, digest: &Digest) -> Vec<NodeId> {
        self.map.candidates(region, blob_key(digest), 8).as_slice().to_vec()
    }

    /// Disconnects the node: it neither sends nor receives anything from now on.
    pub(super) fn kill(&self, id: NodeId) {
        self.dead.lock().unwrap().insert(id);
        self.hub.remove(id);
    }

    /// Makes the node answer `Relay` requests as release 0.1.0 does.
    pub(super) fn forget_rollouts(&self, id: NodeId) {
        self.old.lock().unwrap().insert(id);
    }

    /// Makes the failure detector of every node suspect `ids`.
    pub(super) fn suspect(&self, ids: &[NodeId]) {
        for node in &self.nodes {
            node.suspect(ids);
        }
    }

    pub(super) fn report_disk_full(&self, id: NodeId) {
        let full =
            PeerHealth { sample: HealthSample { disk_full: true, ..HealthSample::default() }, ..PeerHealth::default() };
        for node in &self.nodes {
            node.health.publish(Health::new(BTreeMap::from([(id, full.clone())])));
        }
    }

    /// Publishes a ring of `nodes` with the next epoch to every node.
    pub(super) fn change_ring(&mut self, nodes: &[(NodeId, &str)]) {
        self.map = map(self.map.epoch() + 1, nodes);
        self.nodes.iter().for_each(|node| node.view.publish(view_of(self.map.clone())));
    }

    /// Puts the nodes with odd ids into one zone, and the others into another.
    pub(super) fn use_two_zones(&mut self) {
        let nodes =
            self.map.nodes().iter().map(|node| RingNode { zone: format!("z{}", node.id.0 % 2), ..node.clone() });
        self.map = ClusterMap::new(vec![(self.map.epoch() + 1, nodes.collect())]);
        self.nodes.iter().for_each(|node| node.view.publish(view_of(self.map.clone())));
    }

    /// Takes away the node's share of the ring, as a drain does.
    pub(super) fn drain(&mut self, id: NodeId) {
        let nodes = self.map.nodes().iter().map(|node| RingNode { weight: u32::from(node.id != id), ..node.clone() });
        self.map = ClusterMap::new(vec![(self.map.epoch() + 1, nodes.collect())]);
        self.nodes.iter().for_each(|node| node.view.publish(view_of(self.map.clone())));
    }

    /// Publishes the next epoch of the same ring to `first` only.
    pub(super) fn bump_epoch_on(&self, first: NodeId) {
        let nodes: Vec<(NodeId, &str)> = self.nodes.iter().map(|node| (node.id, "r")).collect();
        self.node(first).view.publish(view_of(map(self.map.epoch() + 1, &nodes)));
    }

    /// Gives the only vote to a node that nobody reaches.
    pub(super) fn lose_voters(&self) {
        for node in &self.nodes {
            let mut view = view_of(node.transfer.core.cluster.nodes().map.clone());
            Arc::make_mut(&mut view.cluster).voters.set.insert(NodeId(99));
            node.view.publish(view);
        }
    }

    /// Advances the applied log index of every node except `behind`.
    pub(super) fn leave_behind(&self, behind: NodeId) {
        for node in self.nodes.iter().filter(|node| node.id != behind) {
            let mut view = view_of(self.map.clone());
            view.applied = LogIndex(100);
            node.view.publish(view);
        }
    }

    /// Records the blob's BLAKE3 root in the state of every node.
    pub(super) fn record_root(&self, digest: Digest, root: [u8; 32]) {
        self.replace_state([Op::RecordRoots(vec![(digest, root)])]);
    }

    /// Records in the state of every node that the blob was pushed to the region `r`, and stored on `copies`.
    pub(super) fn record_push(&self, digest: Digest, size: ByteLen, copies: Vec<NodeId>) {
        let repository: Name = "own/app".parse().unwrap();
        let create = Op::CreateRepository { name: repository.clone(), settings: Box::default() };
        let push = PushBlob { repository, incarnation: 1, digest, size, home: "r".into(), copies, from: None };
        self.replace_state([create, Op::PushBlob(Box::new(push))]);
    }

    /// Records in the state of every node that a repository has cached the blob.
    pub(super) fn record_link(&self, digest: Digest, size: ByteLen) {
        let repository: Name = "hub/app".parse().unwrap();
        let create = Op::CreateRepository { name: repository.clone(), settings: Box::default() };
        let link = LinkBlob { repository, expect_incarnation: Some(1), origin: None, digest, size, copies: Vec::new() };
        self.replace_state([create, Op::LinkBlob(link)]);
    }

    fn replace_state(&self, ops: impl IntoIterator<Item = Op>) {
        let command = |(seq, op)| {
            let (id, by) = (OpId { seq, ..OpId::default() }, PrincipalArn::system());
            Command { id, acked_below: 0, by, idempotency: None, op }
        };
        let entry =
            CommandBatch { at: Timestamp(0), commands: (0..).zip(ops).map(command).collect() }.encode().unwrap();
        let store = InMemoryStore::default();
        let mut overlay = Overlay::over(&store).unwrap();
        flotilla_state::apply(&mut overlay, &entry).unwrap().into_iter().for_each(|outcome| drop(outcome.unwrap()));
        let (batch, ..) = overlay.finish(LogIndex(1), None);
        store.write(batch).unwrap();
        self.nodes.iter().for_each(|node| node.view.publish(view_over(store.clone(), self.map.clone())));
    }

    /// Cuts the link between the two nodes until [`Fleet::heal`] is called.
    pub(super) fn cut(&self, one: NodeId, other: NodeId) {
        self.hub.cut(one, other);
    }

    /// Drops the answers of `node` to `asking`, whose requests therefore wait for their deadline.
    pub(super) fn silence(&self, node: NodeId, asking: NodeId) {
        self.hub.cut_one_way(node, asking);
    }

    pub(super) fn heal(&self) {
        self.hub.heal();
    }

    pub(super) fn set_delay(&self, delay: Duration) {
        self.hub.set_delay(delay);
    }

    /// Slows all later response bodies down.
    pub(super) fn set_pace(&self, pace: Pace) {
        self.slow_down(&self.nodes.iter().map(|node| node.id).collect::<Vec<_>>(), pace);
    }

    /// Slows the later response bodies of `senders` down, each on its own.
    pub(super) fn slow_down(&self, senders: &[NodeId], pace: Pace) -> Arc<SlowLink> {
        let link = Arc::new(SlowLink { senders: senders.to_vec(), pace, sent_bytes: AtomicUsize::new(0) });
        assert!(self.slow_link.set(link.clone()).is_ok(), "a fleet has only one slow link");
        link
    }

    /// Waits up to a minute for the node to store the complete blob, and returns whether it did. An owner that did not
    /// request the blob starts copying only when it is notified.
    pub(super) async fn eventually_stores(&self, node: NodeId, digest: &Digest) -> bool {
        let until = Instant::now() + Duration::from_secs(60);
        while !self.node(node).transfer.wait_for_fill(digest).await {
            if Instant::now() > until {
                return false;
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        true
    }

    /// Returns the ids of the nodes that store the complete blob.
    pub(super) async fn nodes_storing(&self, digest: &Digest) -> Vec<NodeId> {
        let mut on = Vec::new();
        for node in &self.nodes {
            if matches!(node.blobs.peek(digest).await.unwrap(), BlobLookup::Complete(_)) {
                on.push(node.id);
            }
        }
        on
    }
}

impl Node {
    /// Makes this node's failure detector suspect `ids`.
    pub(super) fn suspect(&self, ids: &[NodeId]) {
        let peer = |id: &NodeId| (*id, PeerHealth { suspect: true, ..PeerHealth::default() });
        self.health.publish(Health::new(ids.iter().map(peer).collect()));
    }

    /// Makes this node's failure detector report these round-trip times.
    pub(super) fn set_rtts(&self, rtts: &[(NodeId, Duration)]) {
        let peer = |(id, rtt): &(NodeId, Duration)| (*id, PeerHealth { rtt: Some(*rtt), ..PeerHealth::default() });
        self.health.publish(Health::new(rtts.iter().map(peer).collect()));
    }

    pub(super) fn has_metric(&self, line: &str) -> bool {
        let mut text = String::new();
        prometheus_client::encoding::text::encode(&mut text, &self.registry).unwrap();
        text.lines().any(|found| found == line)
    }
}

type DeadNodes = Arc<Mutex<BTreeSet<NodeId>>>;
type OldNodes = Arc<Mutex<BTreeSet<NodeId>>>;
/// Returns how many bytes of a body arrive in the next 100 ms, given how many have arrived so far.
pub(super) type Pace = fn(usize) -> usize;

pub(super) struct SlowLink {
    senders: Vec<NodeId>,
    pace: Pace,
    pub sent_bytes: AtomicUsize,
}

fn paced(body: ByteStream, link: Option<Arc<SlowLink>>) -> ByteStream {
    let Some(link) = link else { return body };
    let pace = link.pace;
    let next = move |(mut body, mut rest, arrived, link): (ByteStream, Bytes, usize, Arc<SlowLink>)| async move {
        if rest.is_empty() {
            rest = body.chunk().await?.ok()?;
        }
        let packet = rest.split_to(rest.len().min(pace(arrived)));
        tokio::time::sleep(Duration::from_millis((100 * packet.len() / pace(arrived)) as u64)).await;
        let arrived = arrived + packet.len();
        link.sent_bytes.fetch_add(packet.len(), Ordering::Relaxed);
        Some((Ok(packet), (body, rest, arrived, link)))
    };
    ByteStream::new(futures_util::stream::unfold((body, Bytes::new(), 0, link), next))
}

/// A network port whose response bodies stall when the sending node is killed, as on a real network.
struct KillablePort {
    inner: Arc<dyn PeerNetwork>,
    node: NodeId,
    dead: DeadNodes,
    old: OldNodes,
    slow_link: Arc<OnceLock<Arc<SlowLink>>>,
}

struct KillableBody {
    body: ByteStream,
    sender: NodeId,
    dead: DeadNodes,
}

impl futures_core::Stream for KillableBody {
    type Item = Result<Bytes, StreamError>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let is_dead = self.dead.lock().unwrap().contains(&self.sender);
        if is_dead { Poll::Pending } else { self.body.poll_chunk(cx) }
    }
}

impl PeerNetwork for KillablePort {
    fn exchange(&self, to: NodeId, request: Request) -> BoxFuture<'_, Result<Response, PeerError>> {
        Box::pin(async move {
            if self.dead.lock().unwrap().contains(&self.node) {
                return Err(PeerError::unreachable(to, "dead"));
            }
            if request.kind == Relay::KIND && self.old.lock().unwrap().contains(&to) {
                return Ok(Err(Fault::new(FaultKind::UnknownProtocol, "unknown")));
            }
            let response = self.inner.exchange(to, request).await?;
            let fade = |body| ByteStream::new(KillableBody { body, sender: to, dead: self.dead.clone() });
            let link = self.slow_link.get().filter(|link| link.senders.contains(&to)).cloned();
            Ok(response.map(|(head, body)| (head, fade(paced(body, link)))))
        })
    }

    fn serve(&self, router: Arc<Router>) {
        self.inner.serve(router);
    }
}
