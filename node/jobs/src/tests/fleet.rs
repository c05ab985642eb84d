//! Several nodes in one process, with one replicated state.

use std::{
    collections::BTreeMap,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use bytes::Bytes;
use flotilla_base::{ByteLen, NodeId, Timestamp};
use flotilla_oci::{Algorithm, Digest, Name};
use flotilla_peer::{Health, Hub, PeerHealth, Peers, Router};
use flotilla_registry::{NodeState, cache_rule::Origin};
use flotilla_runtime::{Clock, Entropy, Host, MemoryDisk, Publisher, Tasks};
use flotilla_state::{Join, LinkBlob, Op, Placement, View};
use flotilla_storage::{BlobConfig, BlobStore, Evictable, Keyring, Watermarks};
use flotilla_transfer::{COPIES, NoRecords, Origins, PROMISED_COPIES, Refetch, Transfer, blob_key};
use flotilla_upstream::{UpstreamConfig, Upstreams};
use prometheus_client::registry::Registry;

use super::{
    AGES, N1,
    world::{Seat, World, member, record},
};
use crate::{
    Collection, CollectionConfig, CollectionParts, Link, Parts, Progress, RepairConfig, Replicas, Replication,
    ReplicationConfig, ReplicationParts,
};

/// The region of the nodes from 11 on.
pub(super) const FAR: &str = "far";
/// Of each blob.
pub(super) const LEN: u64 = 100_000;
pub(super) struct Fleet {
    world: Arc<World>,
    nodes: BTreeMap<NodeId, Node>,
    pub(super) hub: Hub,
    config: RepairConfig,
    replication: ReplicationConfig,
    rooms: BTreeMap<NodeId, ByteLen>,
    seeds: u64,
}

pub(super) struct Node {
    pub blobs: BlobStore,
    pub host: Host,
    pub job: Arc<Replicas>,
    pub collection: Arc<Collection>,
    pub transfer: Arc<Transfer>,
    pub refetch: Arc<Refetch>,
    health: Publisher<Health>,
    registry: Registry,
}

impl Fleet {
    /// With one node.
    pub(super) async fn founded(config: RepairConfig) -> Self {
        let (world, nodes, rooms) = (World::new(), BTreeMap::new(), BTreeMap::new());
        let (hub, replication) = (Hub::default(), ReplicationConfig::default());
        let mut fleet = Self { world, nodes, hub, config, replication, rooms, seeds: 0 };
        fleet.start(N1, fleet.machine()).await;
        fleet
    }

    fn machine(&self) -> Host {
        let clock = Clock::Simulated(self.world.now.clone());
        Host { clock, disk: Arc::new(MemoryDisk::default()), tasks: Tasks::default(), ..Host::system() }
    }

    async fn start(&mut self, id: NodeId, host: Host) {
        let views = self.world.views.clone();
        let mut registry = Registry::default();
        let config = BlobConfig {
            dir: "/blobs".into(),
            max_bytes: self.rooms.get(&id).copied().unwrap_or(ByteLen::gib(1)),
            reserve: ByteLen(0),
            verify_interval: Duration::from_secs(3600),
            reuse_after: Duration::from_secs(60),
            watermarks: Watermarks::default(),
        };
        let refetch = Arc::new(Refetch::new(views.clone()).on(id));
        let blobs = BlobStore::open(host.clone(), config, refetch.clone(), &mut registry).await.unwrap();
        let keyring = Arc::new(Keyring::open_or_create(&host, "/keyring".as_ref()).unwrap());
        let upstreams = Upstreams::new(host.clone(), UpstreamConfig::default(), &mut registry).unwrap();
        let (health, lives) = Publisher::new(Health::default());
        let peers = Peers::new(self.hub.port(id), views.clone());
        let parts = flotilla_transfer::Parts {
            node: id,
            host: host.clone(),
            blobs: blobs.clone(),
            origins: Arc::new(Origins::new(views.clone(), upstreams, keyring)),
            peers: peers.clone(),
            health: lives,
            view: views.clone(),
            records: Arc::new(NoRecords),
        };
        let transfer = Transfer::new(parts, &mut registry);
        transfer.confirm_handovers(refetch.handovers());
        peers.serve(Arc::new(transfer.mount(Router::new(views.clone()))));
        let link = Arc::new(Link::new(id, views.clone(), &self.replication));
        let parts = Parts {
            node: id,
            host: host.clone(),
            view: views.clone(),
            transfer: transfer.clone(),
            proposer: self.world.clone(),
            link: link.clone(),
            config: self.config.clone(),
        };
        let job = Replicas::start(parts, &mut registry);
        let parts = ReplicationParts {
            node: id,
            host: host.clone(),
            view: views.clone(),
            transfer: transfer.clone(),
            group: Arc::new(Seat { node: id, world: self.world.clone() }),
            link,
            config: self.replication.clone(),
        };
        Replication::start(parts, &mut registry);
        let parts = CollectionParts {
            host: host.clone(),
            view: views,
            transfer: transfer.clone(),
            group: Arc::new(Seat { node: id, world: self.world.clone() }),
            config: CollectionConfig::default(),
        };
        let collection = Collection::start(parts, &mut registry);
        self.nodes.insert(id, Node { blobs, host, job, collection, transfer, refetch, health, registry });
    }

    /// The disk stays.
    pub(super) async fn restart(&mut self, id: NodeId) {
        let host = Host { tasks: Tasks::default(), ..self.node(id).host.clone() };
        self.start(id, host).await;
    }

    /// Of the link to each region, for nodes that start from now on.
    pub(super) fn limit(&mut self, bandwidth: ByteLen) {
        self.replication.bandwidth = Some(bandwidth);
    }

    /// From the node's next start on.
    pub(super) fn room(&mut self, id: NodeId, room: ByteLen) {
        self.rooms.insert(id, room);
    }

    pub(super) fn node(&self, id: NodeId) -> &Node {
        self.nodes.get(&id).unwrap()
    }

    pub(super) async fn join(&mut self, id: NodeId) {
        self.join_in("r", id).await;
    }

    /// It runs, and has no share yet.
    pub(super) async fn admit(&mut self, region: &str, id: NodeId) {
        let join = Join { token: Some([1; 32]), record: record(id, region), member: member(id) };
        self.world.run(Op::Join(Box::new(join))).unwrap();
        self.start(id, self.machine()).await;
    }

    pub(super) async fn join_in(&mut self, region: &str, id: NodeId) {
        self.admit(region, id).await;
        self.set(id, NodeState::Active);
    }

    pub(super) fn set(&self, node: NodeId, state: NodeState) {
        self.world.run(Op::SetNodeState { node, state }).unwrap();
    }

    pub(super) fn kill(&self, id: NodeId) {
        self.hub.remove(id);
        self.suspect(&[id]);
        self.node(id).host.tasks.begin_drain();
    }

    /// These, and nobody else.
    pub(super) fn suspect(&self, ids: &[NodeId]) {
        let peer = |id: &NodeId| (*id, PeerHealth { suspect: true, ..PeerHealth::default() });
        for node in self.nodes.values() {
            node.health.publish(Health::new(ids.iter().map(peer).collect()));
        }
    }

    /// Nobody reaches the node, and nobody has found out yet.
    pub(super) fn cut(&self, id: NodeId) {
        for other in (1..=3).chain(11..=12).map(NodeId).filter(|other| *other != id) {
            self.hub.cut(id, other);
        }
    }

    pub(super) fn heal(&self) {
        self.hub.heal();
    }

    /// As many new cached blobs, which this node holds.
    pub(super) async fn blobs(&mut self, on: NodeId, count: u64) -> Vec<Digest> {
        self.linked(on, count, &[]).await
    }

    /// As many that were acknowledged there.
    pub(super) async fn promised(&mut self, on: NodeId, count: u64) -> Vec<Digest> {
        self.linked(on, count, &[on]).await
    }

    async fn linked(&mut self, on: NodeId, count: u64, copies: &[NodeId]) -> Vec<Digest> {
        let mut digests = Vec::new();
        for _ in 0..count {
            self.seeds += 1;
            let bytes = content(self.seeds);
            let digest = digest_of(&bytes);
            let mut writer = self.node(on).blobs.begin(&digest, ByteLen(LEN)).await.unwrap();
            writer.write(bytes).await.unwrap();
            writer.publish().await.unwrap();
            self.run(self.link("a", digest, copies));
            digests.push(digest);
        }
        digests
    }

    /// To the repository `hub/…`.
    pub(super) fn link(&self, name: &str, digest: Digest, copies: &[NodeId]) -> Op {
        let repository: Name = format!("hub/{name}").parse().unwrap();
        let held = self.world.views.load().tables().repository(&repository).unwrap();
        Op::LinkBlob(LinkBlob {
            repository,
            expect_incarnation: held.map(|repository| repository.incarnation),
            origin: Some(Origin { rule: "hub".parse().unwrap(), name: name.parse().unwrap() }),
            digest,
            size: ByteLen(LEN),
            copies: copies.to_vec(),
        })
    }

    pub(super) fn run(&self, op: Op) {
        self.world.run(op).unwrap();
    }

    /// With the next barrier that a node waits for.
    pub(super) fn run_meanwhile(&self, op: Op) {
        *self.world.meanwhile.lock().unwrap() = Some(op);
    }

    /// On all clocks; that of waiting is another one.
    pub(super) fn pass(&self, time: Duration) {
        let passed = u64::try_from(time.as_millis()).unwrap();
        let now = self.world.now.fetch_add(passed, Ordering::Relaxed) + passed;
        self.run(Op::Tick);
        assert_eq!(self.view().meta.time, Timestamp(now), "at most an hour at once");
    }

    /// Whether anybody can say what is newest.
    pub(super) fn set_quorum(&self, there_is_one: bool) {
        self.world.is_cut_off.store(!there_is_one, Ordering::Relaxed);
    }

    pub(super) fn view(&self) -> Arc<View> {
        self.world.views.load()
    }

    pub(super) fn world(&self) -> &World {
        &self.world
    }

    pub(super) fn epoch(&self) -> u64 {
        self.world.views.load().cluster.map.epoch()
    }

    pub(super) fn is_settled(&self) -> bool {
        is_settled(&self.world.views.load())
    }

    /// The newest epoch is settled, or this panics after a long time.
    pub(super) async fn settled(&self) {
        let mut views = self.world.views.clone();
        tokio::time::timeout(AGES, views.wait_until(is_settled)).await.expect("the epoch settles").unwrap();
    }

    pub(super) fn owners(&self, digest: &Digest) -> Vec<NodeId> {
        let map = &self.world.views.load().cluster.map;
        map.owners("r", blob_key(digest), COPIES).as_slice().to_vec()
    }

    /// The owners of a blob that was promised to be kept.
    pub(super) fn keepers(&self, digest: &Digest) -> Vec<NodeId> {
        let map = &self.world.views.load().cluster.map;
        map.owners("r", blob_key(digest), PROMISED_COPIES).as_slice().to_vec()
    }

    /// Those that have it sealed, by their ids.
    pub(super) async fn holders(&self, digest: &Digest) -> Vec<NodeId> {
        let mut holders = Vec::new();
        for (id, node) in &self.nodes {
            if node.blobs.is_sealed(digest).await.unwrap() {
                holders.push(*id);
            }
        }
        holders
    }

    /// Leaves the copies of the owners.
    pub(super) async fn remove_edges(&self, digests: &[Digest]) {
        for digest in digests {
            for id in self.holders(digest).await {
                if !self.owners(digest).contains(&id) {
                    self.node(id).blobs.remove(digest).await.unwrap();
                }
            }
        }
    }

    /// Waits until the records say so.
    pub(super) async fn recorded(&self, digests: &[Digest], placement: &Placement) {
        let mut views = self.world.views.clone();
        let recorded = views.wait_until(|view| {
            let of = |digest| view.tables().blob(digest).unwrap().unwrap().placement;
            digests.iter().all(|digest| of(digest) == *placement)
        });
        tokio::time::timeout(AGES, recorded).await.expect("it is recorded").unwrap();
    }

    pub(super) fn assert_no_upstream_was_asked(&self) {
        for node in self.nodes.values() {
            let asked = node.metrics().lines().any(|line| line.starts_with("flotilla_upstream_requests_total{"));
            assert!(!asked, "{}", node.metrics());
        }
    }
}

fn is_settled(view: &View) -> bool {
    view.cluster.map.epochs().count() == 1
}

impl Node {
    pub(super) fn metrics(&self) -> String {
        let mut text = String::new();
        prometheus_client::encoding::text::encode(&mut text, &self.registry).unwrap();
        text
    }

    pub(super) async fn progress_until(&self, is: impl FnMut(&Progress) -> bool) {
        let mut progress = self.job.progress();
        tokio::time::timeout(AGES, progress.wait_until(is)).await.expect("the job gets there").unwrap();
    }

    /// Asks twice, because the first question only has the keepers of pushed blobs verify their copies.
    pub(super) async fn may_evict(&self, digests: &[Digest]) -> Vec<bool> {
        self.refetch.evictable(digests);
        while self.refetch.is_deciding() {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        self.refetch.evictable(digests)
    }

    /// This many runs have ended.
    pub(super) async fn ran(&self, runs: u64) {
        self.progress_until(|progress| progress.runs >= runs).await;
    }
}

pub(super) fn content(seed: u64) -> Bytes {
    let entropy = Entropy::Seeded(Arc::new(seed.wrapping_mul(0x9e37_79b9).into()));
    let mut bytes = vec![0; usize::try_from(LEN).unwrap()];
    entropy.fill(&mut bytes);
    bytes.into()
}

pub(super) fn digest_of(bytes: &[u8]) -> Digest {
    let hash = aws_lc_rs::digest::digest(&aws_lc_rs::digest::SHA256, bytes);
    Digest::from_hash(Algorithm::Sha256, hash.as_ref()).unwrap()
}
