//! The state of one simulated cluster, which runs on one thread in virtual time. The seed decides all faults, delays
//! and client requests.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, atomic::AtomicU64},
    time::Duration,
};

use aws_lc_rs::digest::{SHA256, digest};
use bytes::{Bytes, BytesMut};
use flotilla_base::{ClusterId, NodeId};
use flotilla_oci::{Algorithm, Digest};
use flotilla_registry::{
    Encrypted,
    access::{AccessKey, PrincipalArn},
    cache_rule::{CacheRule, Origin},
    repository::RepositorySettings,
};
use flotilla_state::{Founding, MAX_LEVEL, Op, Outcome, View};
use flotilla_transfer::{Bug, COPIES, LeaseKey, blob_key, keepers};
use tokio::time::{Instant, sleep};

use crate::{
    bucket::{BUCKET, Plot, Setup, server::Server},
    client::{LinkState, Pull, PullRequest, PullResult},
    damage::has_disk_faults,
    fake_raft::{FakeRaft, NodeVersion},
    flaw::Flaw,
    images,
    images::Image,
    lease_checker::LeaseChecker,
    lease_warnings::UnleasedKeys,
    links::Lookup,
    network::Network,
    node::{Environment, Node, Process, START},
    oracle::Oracle,
    push,
    push::Push,
    regions::{Layout, zone},
    rng::SeededRng,
    tags,
    tags::UpstreamTag,
    trace::Trace,
    upstream::{UNTRUSTED_RULE, Upstream},
};

pub const CLUSTER: ClusterId = ClusterId(7);
/// The prefixes of the cache rules with trusted upstreams. There is also [`UNTRUSTED_RULE`].
pub const RULES: [&str; 2] = ["hub", "mirror"];
/// The maximum apply lag at which a node still answers its peers in time.
const MAX_RESPONSIVE_LAG: Duration = Duration::from_millis(50);
/// The size of the random block that blob contents repeat. Fully random contents would dominate the run time.
const BLOCK_BYTES: usize = 4 << 10;
/// The minimum interval between ring changes. The real leader also spaces them out.
pub const RING_CHANGE_INTERVAL: Duration = Duration::from_secs(6);
/// The time within which every operation must finish once the faults have ended.
pub const PROGRESS_TIMEOUT: Duration = Duration::from_secs(30);

pub struct World {
    pub seed: u64,
    pub rng: SeededRng,
    pub trace: Trace,
    pub env: Environment,
    pub nodes: BTreeMap<NodeId, Node>,
    pub blobs: Vec<(Digest, Bytes)>,
    pub pulls: Vec<Pull>,
    /// The pulls that must succeed, because a reachable node stored the blob.
    pub required_pulls: Vec<Pull>,
    /// The blobs of all pushes. In a world with a bucket, these are all blobs that clients may push.
    pub pushes: Vec<Push>,
    /// The images that must be replicated to every region. Their blobs are also in `pushes`.
    pub images: Vec<Image>,
    pub oracle: Oracle,
    pub lookups: Vec<Lookup>,
    pub lease_checker: LeaseChecker,
    pub upstream_tag: UpstreamTag,
    pub unleased_keys: UnleasedKeys,
    pub ring_moved_at: Instant,
    /// The nodes for which a drain was requested.
    pub drained: BTreeSet<NodeId>,
    /// The nodes that have to restart to read a changed configuration.
    pub outdated: BTreeSet<NodeId>,
    pub healed_at: Option<Instant>,
    /// The time at which each node was first seen with a complete copy of each blob.
    pub complete_since: BTreeMap<(Digest, NodeId), Instant>,
    /// The blobs of which a disk fault has ever damaged a copy.
    pub damaged: BTreeSet<Digest>,
    /// Whether any link is cut, slow or lossy. `last_network_fault_at` is the last time that was true.
    pub has_network_fault: bool,
    pub last_network_fault_at: Instant,
    /// A bug injected into every node's lease code. `flaw` is a bug injected anywhere else.
    pub bug: Option<Bug>,
    pub flaw: Option<Flaw>,
}

impl World {
    /// Creates a cluster in three zones. On return, all nodes are running and have the same state.
    pub async fn new(seed: u64, layout: Layout) -> Self {
        let trace = Trace::new();
        let network = Network::new(SeededRng::new(seed ^ 1), layout);
        let raft = FakeRaft::new(network.clone(), SeededRng::new(seed ^ 2), START);
        let upstream = Upstream::new(SeededRng::new(seed ^ 3), trace.clone());
        let clock = Arc::new(AtomicU64::new(START.0));
        let server = || Server::new(SeededRng::new(seed ^ 5), trace.clone());
        let bucket = (seed >= BUCKET).then(|| Setup::new(Plot::for_seed(seed), server()));
        let scrubs = bucket.as_ref().map_or(has_disk_faults(seed), |setup| setup.plot.faults.disks);
        let env = Environment { layout, network, raft, upstream, rng: SeededRng::new(seed ^ 4), clock, scrubs, bucket };
        let mut world = Self::empty(seed, trace, env);
        for number in 1..=layout.nodes {
            world.add_node(number).await;
        }
        let first = NodeId(1);
        world.must_propose(first, Op::Found(Box::new(founding(layout)))).await;
        world.must_propose(first, Op::RaiseClusterVersion { to: MAX_LEVEL }).await;
        for rule in RULES.into_iter().chain([UNTRUSTED_RULE]) {
            world.must_propose(first, Op::CreateCacheRule(Box::new(cache_rule(rule)))).await;
        }
        for number in 2..=layout.nodes {
            world.must_propose(first, Op::PutNode(Box::new(layout.record(number)))).await;
        }
        let settings = Box::new(RepositorySettings::default());
        world.must_propose(first, Op::CreateRepository { name: push::repository(), settings }).await;
        if layout.is_multi_region() {
            world.must_propose(first, images::rule(layout)).await;
        }
        world.wait_until_converged().await;
        // Wait out the first seconds after a start, in which nodes grant no leases.
        sleep(Duration::from_secs(4)).await;
        world
    }

    /// Returns a world without nodes.
    pub fn empty(seed: u64, trace: Trace, env: Environment) -> Self {
        Self {
            seed,
            rng: SeededRng::new(seed),
            trace,
            env,
            nodes: BTreeMap::new(),
            blobs: Vec::new(),
            pulls: Vec::new(),
            required_pulls: Vec::new(),
            pushes: Vec::new(),
            images: Vec::new(),
            oracle: Oracle::default(),
            lookups: Vec::new(),
            lease_checker: LeaseChecker::default(),
            upstream_tag: UpstreamTag::default(),
            unleased_keys: UnleasedKeys::current(),
            ring_moved_at: Instant::now(),
            drained: BTreeSet::new(),
            outdated: BTreeSet::new(),
            healed_at: None,
            complete_since: BTreeMap::new(),
            damaged: BTreeSet::new(),
            has_network_fault: false,
            last_network_fault_at: Instant::now(),
            bug: None,
            flaw: None,
        }
    }

    pub async fn add_node(&mut self, number: u64) {
        let mut node = Node::new(NodeId(number), zone(number));
        node.start(&self.env).await;
        self.nodes.insert(node.id, node);
    }

    /// Adds a random blob of `len` bytes to the upstream.
    pub fn add_blob(&mut self, len: usize) {
        let (digest, bytes) = self.random_blob(len);
        self.env.upstream.put(digest, bytes.clone());
        self.blobs.push((digest, bytes));
    }

    pub fn random_blob(&self, len: usize) -> (Digest, Bytes) {
        let mut bytes = BytesMut::zeroed(len);
        let mut block = [0; BLOCK_BYTES];
        self.rng.entropy().fill(&mut block);
        for (number, part) in bytes.chunks_mut(BLOCK_BYTES).enumerate() {
            // Number the blocks, so that no two are equal.
            block[..8].copy_from_slice(&number.to_le_bytes());
            part.copy_from_slice(&block[..part.len()]);
        }
        let (digest, bytes) = (digest_of(&bytes), bytes.freeze());
        flotilla_storage::Checksum::remember(digest, bytes.clone());
        (digest, bytes)
    }

    pub fn process(&self, node: NodeId) -> Option<&Process> {
        self.nodes.get(&node)?.process.as_ref()
    }

    /// Returns the node's process if it accepts clients. A node does so only once its own state lists it as a member.
    pub fn serving(&self, node: NodeId) -> Option<&Process> {
        self.process(node).filter(|process| process.replica.view.load().cluster.get(node).is_some())
    }

    pub fn running_nodes(&self) -> impl Iterator<Item = &Node> {
        self.nodes.values().filter(|node| node.running_process().is_some())
    }

    pub fn ring_epoch(&self, node: NodeId) -> u64 {
        self.process(node).map_or(0, |process| process.replica.view.load().cluster.map.epoch())
    }

    /// Proposes `op` through `node`. Use this only while no faults are active.
    ///
    /// # Panics
    /// If the proposal times out or is refused.
    pub async fn must_propose(&self, node: NodeId, op: Op) -> Outcome {
        let process = self.process(node).expect("a running node");
        let reply = process.consensus.propose(op.clone()).await;
        let (_, reply) = reply.unwrap_or_else(|error| panic!("seed {}: {op:?}: {error}", self.seed));
        reply.unwrap_or_else(|refusal| panic!("seed {}: {op:?}: {refusal:?}", self.seed))
    }

    /// Starts a pull through `node`, unless the node is down.
    pub fn pull(&mut self, node: NodeId, blob: usize, rule: &str, link_state: LinkState) {
        let (digest, expected) = self.blobs[blob].clone();
        let is_len_known = self.rng.chance(0.5);
        self.start_pull(node, PullRequest { digest, expected, is_len_known, origin: Some(origin(rule)), link_state });
    }

    pub fn start_pull(&mut self, node: NodeId, request: PullRequest) -> Option<Pull> {
        let pull = Pull::start(node, self.serving(node)?, request, self.flaw, self.trace.clone());
        self.pulls.push(pull.clone());
        Some(pull)
    }

    /// Claims one of three lease keys through `node`, unless the node is down.
    pub fn claim_random_lease(&mut self, node: NodeId) {
        let Some(process) = self.serving(node) else { return };
        let tag = *self.rng.pick(&["a", "b", "c"]);
        let key = LeaseKey::Tag("hub/locked".parse().expect("a name"), tag.parse().expect("a tag"));
        let hold = self.rng.millis(200, 8_000);
        self.lease_checker.claim_and_hold(node, process, key, hold, self.trace.clone());
    }

    /// Performs a random action on the tag: the upstream moves it, a pull validates it, or a user changes it.
    pub fn touch_tag(&mut self, node: NodeId) {
        let Some(process) = self.serving(node).cloned() else { return };
        let raft = self.env.raft.clone();
        match self.rng.below(6) {
            0 => self.upstream_tag.advance(),
            1 => {
                let op = tags::change(self.rng.below(6));
                let tasks = process.tasks.clone();
                tasks.spawn("user", async move {
                    let _ = process.consensus.propose(op).await;
                });
            }
            _ => {
                let (upstream, upstream_delay) = (self.upstream_tag.clone(), self.rng.millis(1, 4_000));
                let tasks = process.tasks.clone();
                tasks.spawn("validation", tags::validate(process, raft, upstream, upstream_delay));
            }
        }
    }

    /// Returns the nodes that a read of the blob asks, according to the newest ring.
    pub fn read_set(&self, digest: &Digest) -> Vec<NodeId> {
        self.newest_view().map_or_else(Vec::new, |view| view.cluster.map.read_set(blob_key(digest), COPIES))
    }

    /// Returns the nodes that must store a replica of the blob, according to the newest state.
    pub fn required_holders(&self, digest: &Digest) -> Vec<NodeId> {
        let Some(view) = self.newest_view() else { return Vec::new() };
        let record = view.tables().blob(digest).expect("a store in memory");
        record.map_or_else(Vec::new, |record| keepers(&view.cluster.map, view.bucket(), digest, &record))
    }

    pub fn newest_view(&self) -> Option<Arc<View>> {
        let views = self.nodes.values().filter_map(|node| Some(node.process.as_ref()?.replica.view.load()));
        views.max_by_key(|view| view.applied)
    }

    /// Records which nodes have which complete blobs, and updates the times of the latest faults.
    pub async fn sample_nodes(&mut self) {
        for (digest, _) in &self.blobs {
            for node in self.nodes.values() {
                let Some(process) = &node.process else { continue };
                if process.stored_bytes(digest).await.1 {
                    self.complete_since.entry((*digest, node.id)).or_insert_with(Instant::now);
                } else {
                    self.complete_since.remove(&(*digest, node.id));
                }
            }
        }
        if self.has_network_fault {
            self.last_network_fault_at = Instant::now();
        }
        // Count a lagging or halted node as disturbed. It answers only after catching up, which may be too late for its
        // peers.
        for node in self.nodes.values_mut() {
            let is_late = |process: &Process| *process.lag.borrow() > MAX_RESPONSIVE_LAG;
            if self.env.raft.is_halted(node.id) || node.process.as_ref().is_some_and(is_late) {
                node.disturbed_at = Instant::now();
            }
        }
    }

    /// Removes all network faults.
    pub fn heal_network(&mut self) {
        self.env.network.heal();
        self.has_network_fault = false;
        self.last_network_fault_at = Instant::now();
    }

    /// Removes all faults, and restarts the nodes that are down or run an old version.
    pub async fn heal(&mut self) {
        self.trace.note("all faults end");
        self.heal_network();
        self.env.upstream.set_off(false);
        self.env.upstream.set_cut_rate(0.0);
        self.env.upstream.set_corruption_rate(0.0);
        self.env.upstream.set_pace(4);
        let env = self.env.clone();
        for node in self.nodes.values_mut().filter(|node| !node.is_removed) {
            match &node.process {
                Some(process) if process.replica.version == NodeVersion::New => process.gate.thaw(),
                _ => {
                    node.kill(&env);
                    node.start(&env).await;
                }
            }
        }
        for process in self.nodes.values().filter_map(|node| node.process.as_ref()) {
            process.lag.send_replace(Duration::from_millis(20));
        }
        self.healed_at = Some(Instant::now());
    }

    /// Waits until every node has applied the whole log.
    ///
    /// # Panics
    /// If a node has stopped, or this takes longer than [`PROGRESS_TIMEOUT`].
    pub async fn wait_until_converged(&self) {
        let all = async {
            for process in self.nodes.values().filter_map(|node| node.process.as_ref()) {
                let mut view = process.replica.view.clone();
                let caught_up = view.wait_until(|view| view.applied.0 >= self.env.raft.len()).await;
                assert!(caught_up.is_some(), "{} stopped", process.replica.node);
            }
        };
        let seed = self.seed;
        tokio::time::timeout(PROGRESS_TIMEOUT, all)
            .await
            .unwrap_or_else(|_| panic!("seed {seed}: a node never catches up"));
    }

    /// Waits until every pull has ended.
    ///
    /// # Errors
    /// Names a pull that does not end in time.
    pub async fn wait_for_pulls(&self) -> Result<(), String> {
        let started = Instant::now();
        while let Some(pull) = self.pulls.iter().find(|pull| pull.end().is_none()) {
            if started.elapsed() > PROGRESS_TIMEOUT {
                return Err(format!("a pull of {} from {} does not end", pull.digest, pull.node));
            }
            sleep(Duration::from_millis(100)).await;
        }
        Ok(())
    }

    /// Counts the finished pulls whose result satisfies `predicate`.
    pub fn count_pulls(&self, predicate: impl Fn(&PullResult) -> bool) -> usize {
        self.pulls.iter().filter(|pull| pull.end().is_some_and(|(_, end)| predicate(&end))).count()
    }
}

pub fn digest_of(bytes: &[u8]) -> Digest {
    let hash = digest(&SHA256, bytes);
    Digest::from_hash(Algorithm::Sha256, hash.as_ref()).expect("a hash of the right length")
}

pub fn origin(rule: &str) -> Origin {
    Origin { rule: rule.parse().expect("a prefix"), name: "some/image".parse().expect("a name") }
}

fn founding(layout: Layout) -> Founding {
    Founding {
        cluster: CLUSTER,
        account_id: "000000000000".into(),
        home_region: "us-east-1".into(),
        node: layout.record(1),
        root_key: AccessKey {
            id: "FLOTILLA0001".into(),
            principal: PrincipalArn::root("000000000000"),
            secret: Encrypted { key_id: 1, bytes: vec![1, 2, 3] },
            generation: 1,
            enabled: true,
            created_at: START,
        },
    }
}

fn cache_rule(prefix: &str) -> CacheRule {
    CacheRule {
        prefix: prefix.parse().expect("a prefix"),
        upstream_url: format!("{prefix}.example.com"),
        upstream_host: format!("{prefix}.example.com"),
        upstream_prefix: None,
        upstream_prefix_sent: None,
        upstream_registry: None,
        credential_arn: None,
        custom_role_arn: None,
        created_at: START,
        updated_at: START,
        version: 0,
        revalidate_after: None,
        is_default: false,
    }
}
