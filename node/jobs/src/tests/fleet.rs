//! A test cluster: several nodes in one process that share one replicated state.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use bytes::Bytes;
use flotilla_base::{ByteLen, NodeId, Timestamp};
use flotilla_oci::{Algorithm, Digest, Name};
use flotilla_peer::{Health, MemoryNetwork, PeerHealth, Peers, Router};
use flotilla_registry::{NodeState, cache_rule::Origin};
use flotilla_runtime::{Bucket, Clock, Entropy, Host, MemoryBucket, MemoryDisk, Publisher, Tasks};
use flotilla_state::{Join, LinkBlob, Op, Placement, View};
use flotilla_storage::{BlobConfig, BlobStore, Evictable, Keyring, Watermarks};
use flotilla_transfer::{COPIES, DURABLE_COPIES, EvictionPolicy, NoRecords, Origins, Transfer, blob_key};
use flotilla_upstream::{UpstreamConfig, Upstreams};
use prometheus_client::registry::Registry;

use super::{
    N1, TEST_TIMEOUT,
    world::{GroupMember, World, member, record},
};
use crate::{
    BucketJob, BucketParts, Collection, CollectionConfig, CollectionParts, CrossRegionLimiter, OtherNodes,
    RepairConfig, RepairProgress, Replicas, ReplicasParts, Replication, ReplicationConfig, ReplicationParts,
};

/// The name of the second region. The first one is `r`.
pub(super) const FAR_REGION: &str = "far";
/// The size of each test blob, in bytes.
pub(super) const LEN: u64 = 100_000;
/// The grace period of objects. A week would take long even on a simulated clock.
pub(super) const OBJECT_GRACE_HOURS: u32 = 3;

pub(super) struct Fleet {
    world: Arc<World>,
    nodes: BTreeMap<NodeId, Node>,
    pub(super) hub: MemoryNetwork,
    config: RepairConfig,
    replication: ReplicationConfig,
    capacities: BTreeMap<NodeId, ByteLen>,
    seeds: u64,
    pub(super) bucket: MemoryBucket,
    /// Takes the place of `bucket` for nodes that start from now on.
    pub(super) server: Option<Arc<dyn Bucket>>,
    /// The `bucket.url` of nodes that start from now on.
    pub(super) bucket_url: Option<String>,
}

pub(super) struct Node {
    pub blobs: BlobStore,
    pub host: Host,
    pub job: Arc<Replicas>,
    pub collection: Arc<Collection>,
    pub transfer: Arc<Transfer>,
    pub refetch: Arc<EvictionPolicy>,
    health: Publisher<Health>,
    full: Publisher<BTreeSet<NodeId>>,
    others: OtherNodes,
    registry: Registry,
}

impl Fleet {
    /// Starts a fleet with one node.
    pub(super) async fn founded(config: RepairConfig) -> Self {
        Self::in_world(World::new(), config).await
    }

    pub(super) async fn in_world(world: Arc<World>, config: RepairConfig) -> Self {
        Self::with_bucket_url(world, config, None).await
    }

    pub(super) async fn with_bucket_url(world: Arc<World>, config: RepairConfig, url: Option<&str>) -> Self {
        let (bucket, bucket_url) = (MemoryBucket::default(), url.map(str::to_owned));
        let (nodes, capacities) = (BTreeMap::new(), BTreeMap::new());
        let (hub, replication) = (MemoryNetwork::default(), ReplicationConfig::default());
        let mut fleet =
            Self { world, nodes, hub, config, replication, capacities, seeds: 0, bucket, server: None, bucket_url };
        fleet.start(N1, fleet.machine()).await;
        fleet
    }

    fn machine(&self) -> Host {
        let clock = Clock::Simulated(self.world.now.clone());
        Host { clock, disk: Arc::new(MemoryDisk::default()), tasks: Tasks::default(), ..Host::system() }
    }

    async fn start(&mut self, id: NodeId, host: Host) {
        host.disk.create_dir("/data".as_ref()).unwrap();
        host.tasks.timetable().open(&host, "/data".as_ref()).await;
        let views = self.world.views.clone();
        let mut registry = Registry::default();
        let config = BlobConfig {
            dir: "/blobs".into(),
            max_bytes: self.capacities.get(&id).copied().unwrap_or(ByteLen::gib(1)),
            reserve: ByteLen(0),
            verify_interval: Duration::from_secs(3600),
            reuse_after: Duration::from_secs(60),
            watermarks: Watermarks::default(),
        };
        let refetch = Arc::new(EvictionPolicy::new(views.clone()).for_node(id));
        let blobs = BlobStore::open(host.clone(), config, refetch.clone(), &mut registry).await.unwrap();
        let keyring = Arc::new(Keyring::open_or_create(&host, "/keyring".as_ref()).unwrap());
        let upstreams = Upstreams::new(host.clone(), UpstreamConfig::default(), &mut registry).unwrap();
        let (health, seen_health) = Publisher::new(Health::default());
        let peers = Peers::new(self.hub.port(id), views.clone());
        let parts = flotilla_transfer::TransferParts {
            node: id,
            host: host.clone(),
            blobs: blobs.clone(),
            origins: Arc::new(Origins::new(views.clone(), upstreams, keyring)),
            peers: peers.clone(),
            health: seen_health.clone(),
            view: views.clone(),
            records: Arc::new(NoRecords),
        };
        let transfer = Transfer::new(parts, &mut registry);
        let bucket = self.server.clone().unwrap_or_else(|| Arc::new(self.bucket.clone()));
        transfer.use_buckets(Arc::new(move |_| Ok(bucket.clone())));
        transfer.confirm_handovers(refetch.handovers());
        peers.serve(Arc::new(transfer.mount(Router::new(views.clone()))));
        let limiter = Arc::new(CrossRegionLimiter::new(id, views.clone(), &self.replication));
        let parts = ReplicasParts {
            node: id,
            host: host.clone(),
            view: views.clone(),
            transfer: transfer.clone(),
            proposer: self.world.clone(),
            limiter: limiter.clone(),
            config: self.config.clone(),
        };
        let job = Replicas::start(parts, &mut registry);
        let (group, url) = (Arc::new(GroupMember { node: id, world: self.world.clone() }), self.bucket_url.clone());
        let object_grace_seconds = u64::from(OBJECT_GRACE_HOURS) * 3_600;
        let collection = CollectionConfig { object_grace_seconds, ..CollectionConfig::default() };
        let parts = BucketParts { replicas: job.clone(), group, url, collection };
        BucketJob::start(parts, &mut registry);
        let parts = ReplicationParts {
            node: id,
            host: host.clone(),
            view: views.clone(),
            transfer: transfer.clone(),
            group: Arc::new(GroupMember { node: id, world: self.world.clone() }),
            limiter,
            config: self.replication.clone(),
        };
        Replication::start(parts, &mut registry);
        let parts = CollectionParts {
            host: host.clone(),
            view: views,
            transfer: transfer.clone(),
            group: Arc::new(GroupMember { node: id, world: self.world.clone() }),
            config: CollectionConfig::default(),
        };
        let collection = Collection::start(parts, &mut registry);
        let (full, seen_full) = Publisher::new(BTreeSet::new());
        let others =
            OtherNodes { health: seen_health, voters: Publisher::new(BTreeSet::from([id])).1, full: seen_full };
        self.nodes.insert(id, Node { blobs, host, job, collection, transfer, refetch, health, full, others, registry });
    }

    /// Restarts a node with its existing disk.
    pub(super) async fn restart(&mut self, id: NodeId) {
        let host = Host { tasks: Tasks::default(), ..self.node(id).host.clone() };
        self.start(id, host).await;
    }

    /// Sets the cross-region bandwidth limit for nodes started after this call.
    pub(super) fn set_bandwidth(&mut self, bandwidth: ByteLen) {
        self.replication.bandwidth = Some(bandwidth);
    }

    /// Sets the size of the node's blob store, effective from its next start.
    pub(super) fn set_capacity(&mut self, id: NodeId, room: ByteLen) {
        self.capacities.insert(id, room);
    }

    pub(super) fn node(&self, id: NodeId) -> &Node {
        self.nodes.get(&id).unwrap()
    }

    pub(super) async fn join(&mut self, id: NodeId) {
        self.join_in("r", id).await;
    }

    /// Starts a node and admits it to the cluster, without putting it on the ring.
    pub(super) async fn admit(&mut self, region: &str, id: NodeId) {
        self.admit_as(member(id), region).await;
    }

    pub(super) async fn admit_as(&mut self, member: flotilla_registry::Member, region: &str) {
        let id = member.node;
        let join = Join { token: Some([1; 32]), record: record(id, region), member };
        self.world.run(Op::Join(Box::new(join))).unwrap();
        self.start(id, self.machine()).await;
    }

    pub(super) async fn join_in(&mut self, region: &str, id: NodeId) {
        self.admit(region, id).await;
        self.set_state(id, NodeState::Active);
    }

    pub(super) fn set_state(&self, node: NodeId, state: NodeState) {
        self.world.run(Op::SetNodeState { node, state }).unwrap();
    }

    pub(super) fn kill(&self, id: NodeId) {
        self.hub.remove(id);
        self.suspect(&[id]);
        self.node(id).host.tasks.begin_drain();
    }

    /// Makes every node suspect exactly the nodes `ids`.
    pub(super) fn suspect(&self, ids: &[NodeId]) {
        let peer = |id: &NodeId| (*id, PeerHealth { suspect: true, ..PeerHealth::default() });
        for node in self.nodes.values() {
            node.health.publish(Health::new(ids.iter().map(peer).collect()));
        }
    }

    /// Makes every node hear that exactly the nodes `ids` have full disks.
    pub(super) fn report_full(&self, ids: &[NodeId]) {
        for node in self.nodes.values() {
            node.full.publish(ids.iter().copied().collect());
        }
    }

    /// Disconnects the node from all others, without marking it as suspect.
    pub(super) fn disconnect(&self, id: NodeId) {
        for other in (1..=3).chain(11..=12).map(NodeId).filter(|other| *other != id) {
            self.hub.cut(id, other);
        }
    }

    pub(super) fn heal(&self) {
        self.hub.heal();
    }

    /// Creates `count` cached blobs on the node `on`.
    pub(super) async fn add_cached_blobs(&mut self, on: NodeId, count: u64) -> Vec<Digest> {
        self.add_blobs(on, count, &[]).await
    }

    /// Creates `count` durable blobs, stored and acknowledged on the node `on`.
    pub(super) async fn add_durable_blobs(&mut self, on: NodeId, count: u64) -> Vec<Digest> {
        self.add_blobs(on, count, &[on]).await
    }

    async fn add_blobs(&mut self, on: NodeId, count: u64, copies: &[NodeId]) -> Vec<Digest> {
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

    /// Returns the operation that links the blob to the repository `hub/NAME`.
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

    /// Schedules `op` to run when a node next waits for a barrier.
    pub(super) fn run_at_next_barrier(&self, op: Op) {
        *self.world.at_next_barrier.lock().unwrap() = Some(op);
    }

    /// Advances the simulated wall clock and state time, by at most an hour. Tokio's timers are not affected.
    pub(super) fn advance_clock(&self, time: Duration) {
        let passed = u64::try_from(time.as_millis()).unwrap();
        let now = self.world.now.fetch_add(passed, Ordering::Relaxed) + passed;
        self.run(Op::Tick);
        assert_eq!(self.view().meta.time, Timestamp(now), "state time advances by at most an hour at once");
    }

    /// Sets whether barriers succeed, which simulates having or losing the majority.
    pub(super) fn set_quorum(&self, has_quorum: bool) {
        self.world.is_cut_off.store(!has_quorum, Ordering::Relaxed);
    }

    pub(super) fn view(&self) -> Arc<View> {
        self.world.views.load()
    }

    pub(super) fn world(&self) -> &Arc<World> {
        &self.world
    }

    pub(super) fn epoch(&self) -> u64 {
        self.world.views.load().cluster.map.epoch()
    }

    pub(super) fn is_settled(&self) -> bool {
        is_settled(&self.world.views.load())
    }

    /// Waits until the newest ring epoch is settled. Panics on timeout.
    pub(super) async fn wait_until_settled(&self) {
        let mut views = self.world.views.clone();
        tokio::time::timeout(TEST_TIMEOUT, views.wait_until(is_settled)).await.expect("the epoch settles").unwrap();
    }

    pub(super) fn owners(&self, digest: &Digest) -> Vec<NodeId> {
        let map = &self.world.views.load().cluster.map;
        map.owners("r", blob_key(digest), COPIES).as_slice().to_vec()
    }

    /// Returns the nodes that own the blob if it is durable.
    pub(super) fn durable_owners(&self, digest: &Digest) -> Vec<NodeId> {
        let map = &self.world.views.load().cluster.map;
        map.owners("r", blob_key(digest), DURABLE_COPIES).as_slice().to_vec()
    }

    /// Returns the nodes that have a complete copy of the blob, sorted by id.
    pub(super) async fn holders(&self, digest: &Digest) -> Vec<NodeId> {
        let mut holders = Vec::new();
        for (id, node) in &self.nodes {
            if node.blobs.is_complete(digest).await.unwrap() {
                holders.push(*id);
            }
        }
        holders
    }

    /// Deletes the copies on nodes that do not own the blobs.
    pub(super) async fn remove_edge_copies(&self, digests: &[Digest]) {
        for digest in digests {
            for id in self.holders(digest).await {
                if !self.owners(digest).contains(&id) {
                    self.node(id).blobs.remove(digest).await.unwrap();
                }
            }
        }
    }

    /// Waits until the record of each blob has the given placement.
    pub(super) async fn wait_for_placement(&self, digests: &[Digest], placement: &Placement) {
        let mut views = self.world.views.clone();
        let recorded = views.wait_until(|view| {
            let of = |digest| view.tables().blob(digest).unwrap().unwrap().placement;
            digests.iter().all(|digest| of(digest) == *placement)
        });
        tokio::time::timeout(TEST_TIMEOUT, recorded).await.expect("the blobs' placement must be recorded").unwrap();
    }

    pub(super) fn assert_no_upstream_was_asked(&self) {
        for node in self.nodes.values() {
            let is_request =
                |line: &str| line.starts_with("flotilla_upstream_requests_total{") && !line.ends_with(" 0");
            let asked = node.metrics().lines().any(is_request);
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

    pub(super) async fn progress_until(&self, is: impl FnMut(&RepairProgress) -> bool) {
        let mut progress = self.job.progress();
        tokio::time::timeout(TEST_TIMEOUT, progress.wait_until(is))
            .await
            .expect("the repair job must reach the expected progress")
            .unwrap();
    }

    /// Returns whether each blob may be evicted. Asks twice, because the first call only makes the owners of pushed
    /// blobs verify their copies.
    pub(super) async fn may_evict(&self, digests: &[Digest]) -> Vec<bool> {
        self.refetch.evictable(digests);
        while self.refetch.is_deciding() {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        self.refetch.evictable(digests)
    }

    /// Returns whether the node, if it were new, would still wait for copies after ten minutes.
    pub(super) async fn waits_for_copies(&self) -> bool {
        tokio::time::timeout(Duration::from_mins(10), self.job.wait_for_copies(&self.others)).await.is_err()
    }

    /// Waits until the repair job has finished `runs` runs.
    /// Runs the check of a node that has just started, until no blob lacks its second copy.
    pub(super) async fn watch_second_copies(&self) {
        self.job.watch_second_copies(flotilla_base::LogIndex::default(), &self.others.health, |_| {}).await;
    }

    pub(super) async fn wait_for_runs(&self, runs: u64) {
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
