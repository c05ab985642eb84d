//! A cluster in one thread and its own time. The seed decides everything: faults, delays, who asks for what and when.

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
    Sealed,
    access::{AccessKey, PrincipalArn},
    cache_rule::{CacheRule, Origin},
    repository::RepositorySettings,
};
use flotilla_state::{CLUSTER_VERSION, Founding, Op, Outcome, View};
use flotilla_transfer::{Bug, COPIES, LeaseKey, blob_key, keepers};
use tokio::time::{Instant, sleep};

use crate::{
    client::{Ask, End, Pull, Right},
    damage::has_disk_faults,
    dice::Dice,
    flaw::Flaw,
    images::{self, Image},
    links::Lookup,
    locker::Lockers,
    network::Network,
    node::{Node, Process, START, Surroundings},
    observe::Ungoverned,
    oracle::Oracle,
    order::{Order, Program},
    push::{self, Push},
    regions::{Layout, zone},
    tags::{self, UpstreamTag},
    trace::Trace,
    upstream::{UNBELIEVED, Upstream},
};

/// Rules, and so origins, of the world; beside them there is [`UNBELIEVED`].
pub const RULES: [&str; 2] = ["hub", "mirror"];
/// A node that applies no later than this is heard by those who ask it.
const ANSWERS_WITHIN: Duration = Duration::from_millis(50);
/// Of content, so much is left to chance: more would take longer than all that is done with it.
const BLOCK_BYTES: usize = 4 << 10;
/// Between two changes of the ring: the leader spaces them (`protocols.md` §1).
pub const RING_EVERY: Duration = Duration::from_secs(6);
/// For everything that has to end once nothing fails any more.
pub const PROGRESS: Duration = Duration::from_secs(30);

pub struct World {
    pub seed: u64,
    pub dice: Dice,
    pub trace: Trace,
    pub around: Surroundings,
    pub nodes: BTreeMap<NodeId, Node>,
    pub blobs: Vec<(Digest, Bytes)>,
    pub pulls: Vec<Pull>,
    /// Those that had to succeed: of what a reachable node held.
    pub owed: Vec<Pull>,
    pub pushes: Vec<Push>,
    /// They are to be in every region; their blobs are among the pushes.
    pub images: Vec<Image>,
    pub oracle: Oracle,
    pub lookups: Vec<Lookup>,
    pub lockers: Lockers,
    pub upstream_tag: UpstreamTag,
    pub ungoverned: Ungoverned,
    pub ring_moved_at: Instant,
    /// Nodes that somebody wanted to drain.
    pub drained: BTreeSet<NodeId>,
    pub healed_at: Option<Instant>,
    /// Since when a node is known to hold a blob sealed.
    pub sealed: BTreeMap<(Digest, NodeId), Instant>,
    /// Blobs of which a disk has damaged a copy at some time.
    pub damaged: BTreeSet<Digest>,
    /// Some link is cut, slow or lossy; and the last moment in which one was.
    pub is_bent: bool,
    pub bent_until: Instant,
    /// Bugs on purpose, of every node: of the lease, and of anything else.
    pub bug: Option<Bug>,
    pub flaw: Option<Flaw>,
}

impl World {
    /// Nodes in three zones, founded, all up and with the same state.
    pub async fn new(seed: u64, layout: Layout) -> Self {
        let dice = Dice::new(seed);
        let trace = Trace::new();
        let network = Network::new(Dice::new(seed ^ 1), layout);
        let order = Order::new(network.clone(), Dice::new(seed ^ 2), START);
        let upstream = Upstream::new(Dice::new(seed ^ 3), trace.clone());
        let clock = Arc::new(AtomicU64::new(START.0));
        let scrubs = has_disk_faults(seed);
        let around = Surroundings { layout, network, order, upstream, dice: Dice::new(seed ^ 4), clock, scrubs };
        let mut world = Self {
            seed,
            dice,
            trace,
            around,
            nodes: BTreeMap::new(),
            blobs: Vec::new(),
            pulls: Vec::new(),
            owed: Vec::new(),
            pushes: Vec::new(),
            images: Vec::new(),
            oracle: Oracle::default(),
            lookups: Vec::new(),
            lockers: Lockers::default(),
            upstream_tag: UpstreamTag::default(),
            ungoverned: Ungoverned::current(),
            ring_moved_at: Instant::now(),
            drained: BTreeSet::new(),
            healed_at: None,
            sealed: BTreeMap::new(),
            damaged: BTreeSet::new(),
            is_bent: false,
            bent_until: Instant::now(),
            bug: None,
            flaw: None,
        };
        for number in 1..=layout.nodes {
            world.add_node(number).await;
        }
        let first = NodeId(1);
        world.ok(first, Op::Found(Box::new(founding(layout)))).await;
        world.ok(first, Op::RaiseClusterVersion { to: CLUSTER_VERSION }).await;
        for rule in RULES.into_iter().chain([UNBELIEVED]) {
            world.ok(first, Op::CreateCacheRule(Box::new(cache_rule(rule)))).await;
        }
        for number in 2..=layout.nodes {
            world.ok(first, Op::PutNode(Box::new(layout.record(number)))).await;
        }
        let settings = Box::new(RepositorySettings::default());
        world.ok(first, Op::CreateRepository { name: push::repository(), settings }).await;
        if layout.is_wide() {
            world.ok(first, images::rule(layout)).await;
        }
        world.converged().await;
        // Members grant nothing in the first seconds of their life.
        sleep(Duration::from_secs(4)).await;
        world
    }

    pub async fn add_node(&mut self, number: u64) {
        let mut node = Node::new(NodeId(number), zone(number));
        node.start(&self.around).await;
        self.nodes.insert(node.id, node);
    }

    /// A blob that the upstream has.
    pub fn add_blob(&mut self, len: usize) {
        let (digest, bytes) = self.content(len);
        self.around.upstream.put(digest, bytes.clone());
        self.blobs.push((digest, bytes));
    }

    pub fn content(&self, len: usize) -> (Digest, Bytes) {
        let mut bytes = BytesMut::zeroed(len);
        let mut block = [0; BLOCK_BYTES];
        self.dice.entropy().fill(&mut block);
        for (number, part) in bytes.chunks_mut(BLOCK_BYTES).enumerate() {
            // No two are the same.
            block[..8].copy_from_slice(&number.to_le_bytes());
            part.copy_from_slice(&block[..part.len()]);
        }
        (digest_of(&bytes), bytes.freeze())
    }

    pub fn process(&self, node: NodeId) -> Option<&Process> {
        self.nodes.get(&node)?.process.as_ref()
    }

    /// The process of a node that has joined: before it knows itself by its own state it opens no door.
    pub fn serving(&self, node: NodeId) -> Option<&Process> {
        self.process(node).filter(|process| process.replica.view.load().cluster.get(node).is_some())
    }

    pub fn living(&self) -> impl Iterator<Item = &Node> {
        self.nodes.values().filter(|node| node.lives().is_some())
    }

    pub fn ring_epoch(&self, node: NodeId) -> u64 {
        self.process(node).map_or(0, |process| process.replica.view.load().cluster.map.epoch())
    }

    /// Proposes through `node`; panics unless it succeeds, which it does while nothing fails.
    ///
    /// # Panics
    /// See above.
    pub async fn ok(&self, node: NodeId, op: Op) -> Outcome {
        let process = self.process(node).expect("a running node");
        let reply = process.seat.propose(op.clone()).await;
        let (_, reply) = reply.unwrap_or_else(|error| panic!("seed {}: {op:?}: {error}", self.seed));
        reply.unwrap_or_else(|refusal| panic!("seed {}: {op:?}: {refusal:?}", self.seed))
    }

    /// Begins a pull through a node, unless it is down.
    pub fn pull(&mut self, node: NodeId, blob: usize, rule: &str, right: Right) {
        let (digest, truth) = self.blobs[blob].clone();
        let with_len = self.dice.chance(0.5);
        self.ask(node, Ask { digest, truth, with_len, origin: Some(origin(rule)), right });
    }

    pub fn ask(&mut self, node: NodeId, ask: Ask) -> Option<Pull> {
        let pull = Pull::begin(node, self.serving(node)?, ask, self.flaw, self.trace.clone());
        self.pulls.push(pull.clone());
        Some(pull)
    }

    /// Claims one of a few leases through a node, unless it is down.
    pub fn lock(&mut self, node: NodeId) {
        let Some(process) = self.serving(node) else { return };
        let tag = *self.dice.pick(&["a", "b", "c"]);
        let key = LeaseKey::Tag("hub/locked".parse().expect("a name"), tag.parse().expect("a tag"));
        let hold = self.dice.millis(200, 8_000);
        self.lockers.begin(node, process, key, hold, self.trace.clone());
    }

    /// Somebody does something with the tag: upstream moves it, a pull validates it, or a user changes it.
    pub fn touch_tag(&mut self, node: NodeId) {
        let Some(process) = self.serving(node).cloned() else { return };
        let order = self.around.order.clone();
        match self.dice.below(6) {
            0 => self.upstream_tag.moves(),
            1 => {
                let op = tags::change(self.dice.below(6));
                let tasks = process.tasks.clone();
                tasks.spawn("user", async move {
                    let _ = process.seat.propose(op).await;
                });
            }
            _ => {
                let (upstream, slow) = (self.upstream_tag.clone(), self.dice.millis(1, 4_000));
                let tasks = process.tasks.clone();
                tasks.spawn("validation", tags::validate(process, order, upstream, slow));
            }
        }
    }

    /// Nodes that are asked for a blob, as the newest ring has it.
    pub fn read_set(&self, digest: &Digest) -> Vec<NodeId> {
        self.newest_view().map_or_else(Vec::new, |view| view.cluster.map.read_set(blob_key(digest), COPIES))
    }

    /// Nodes that have to have a blob of which somebody was told that it is kept, as the newest state has it.
    pub fn keepers(&self, digest: &Digest) -> Vec<NodeId> {
        let Some(view) = self.newest_view() else { return Vec::new() };
        let record = view.tables().blob(digest).expect("a store in memory");
        record.map_or_else(Vec::new, |record| keepers(&view.cluster.map, digest, &record))
    }

    pub fn newest_view(&self) -> Option<Arc<View>> {
        let views = self.nodes.values().filter_map(|node| Some(node.process.as_ref()?.replica.view.load()));
        views.max_by_key(|view| view.applied)
    }

    /// Looks at every disk.
    pub async fn look_at_disks(&mut self) {
        for (digest, _) in &self.blobs {
            for node in self.nodes.values() {
                let Some(process) = &node.process else { continue };
                if process.held(digest).await.1 {
                    self.sealed.entry((*digest, node.id)).or_insert_with(Instant::now);
                } else {
                    self.sealed.remove(&(*digest, node.id));
                }
            }
        }
        if self.is_bent {
            self.bent_until = Instant::now();
        }
        // Whoever is behind answers when it has caught up, which may be too late for those who ask.
        for node in self.nodes.values_mut() {
            let is_late = |process: &Process| *process.lag.borrow() > ANSWERS_WITHIN;
            if self.around.order.is_halted(node.id) || node.process.as_ref().is_some_and(is_late) {
                node.disturbed_at = Instant::now();
            }
        }
    }

    /// Every link is as it was at first.
    pub fn heal_network(&mut self) {
        self.around.network.heal();
        self.is_bent = false;
        self.bent_until = Instant::now();
    }

    /// Ends every fault.
    pub async fn heal(&mut self) {
        self.trace.note("all faults end");
        self.heal_network();
        self.around.upstream.set_off(false);
        self.around.upstream.set_cuts(0.0);
        self.around.upstream.set_lies(0.0);
        self.around.upstream.set_pace(4);
        let around = self.around.clone();
        for node in self.nodes.values_mut().filter(|node| !node.is_removed) {
            match &node.process {
                Some(process) if process.replica.program == Program::New => process.gate.thaw(),
                _ => {
                    node.kill(&around);
                    node.start(&around).await;
                }
            }
        }
        for process in self.nodes.values().filter_map(|node| node.process.as_ref()) {
            process.lag.send_replace(Duration::from_millis(20));
        }
        self.healed_at = Some(Instant::now());
    }

    /// Waits until every node has applied everything.
    ///
    /// # Panics
    /// When one has stopped, or that takes longer than [`PROGRESS`].
    pub async fn converged(&self) {
        let all = async {
            for process in self.nodes.values().filter_map(|node| node.process.as_ref()) {
                let mut view = process.replica.view.clone();
                let caught_up = view.wait_until(|view| view.applied.0 >= self.around.order.len()).await;
                assert!(caught_up.is_some(), "{} stopped", process.replica.node);
            }
        };
        let seed = self.seed;
        tokio::time::timeout(PROGRESS, all).await.unwrap_or_else(|_| panic!("seed {seed}: a node never catches up"));
    }

    /// Waits until every pull has ended.
    ///
    /// # Errors
    /// The pull that does not.
    pub async fn all_ended(&self) -> Result<(), String> {
        let begun = Instant::now();
        while let Some(pull) = self.pulls.iter().find(|pull| pull.end().is_none()) {
            if begun.elapsed() > PROGRESS {
                return Err(format!("a pull of {} from {} does not end", pull.digest, pull.node));
            }
            sleep(Duration::from_millis(100)).await;
        }
        Ok(())
    }

    /// Pulls that ended so.
    pub fn ended(&self, is: impl Fn(&End) -> bool) -> usize {
        self.pulls.iter().filter(|pull| pull.end().is_some_and(|(_, end)| is(&end))).count()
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
        cluster: ClusterId(7),
        account_id: "000000000000".into(),
        home_region: "us-east-1".into(),
        node: layout.record(1),
        root_key: AccessKey {
            id: "FLOTILLA0001".into(),
            principal: PrincipalArn::root("000000000000"),
            secret: Sealed { key_id: 1, bytes: vec![1, 2, 3] },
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
