//! A simulated node: a disk and a replicated state that survive restarts, and a process that can be killed or frozen.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use flotilla_base::{ByteLen, NodeId, Timestamp, store::InMemoryStore};
use flotilla_jobs::{
    CrossRegionLimiter, RepairConfig, Replicas, Replication, ReplicationConfig, ReplicationParts, Scrub,
};
use flotilla_oci::Digest;
use flotilla_peer::{FailureDetector, HealthSample, PeerMetrics, Peers, Router};
use flotilla_runtime::{Blocking, Clock, Host, MemoryDisk, Publisher, TaskGate, Tasks};
use flotilla_state::View;
use flotilla_storage::{AlwaysEvictable, BlobConfig, BlobLookup, BlobStore, Evictable, Watermarks};
use flotilla_transfer::{NoRecords, SimulatedParts, Transfer};
use prometheus_client::registry::Registry;
use tokio::{sync::watch, time::Instant};

use crate::{
    bucket::{Setup, jobs::BucketNode},
    consensus_handle::ConsensusHandle,
    fake_raft::{FakeRaft, NodeVersion, Replica},
    network::Network,
    regions::Layout,
    rng::SeededRng,
    upstream::Upstream,
};

/// The state time at which the simulation starts.
pub const START: Timestamp = Timestamp(1_800_000_000_000);

/// The interval between a node's checks for missing replicas.
pub const REPAIR_INTERVAL: Duration = Duration::from_secs(10);
/// The interval between scrubs. It is long enough that most damage goes unnoticed while other events happen.
const SCRUB_INTERVAL: Duration = Duration::from_secs(30);

/// The simulated services that all nodes share.
#[derive(Clone)]
pub struct Environment {
    pub layout: Layout,
    pub network: Network,
    pub raft: FakeRaft,
    pub upstream: Upstream,
    pub rng: SeededRng,
    /// The wall-clock time of all nodes, in milliseconds.
    pub clock: Arc<AtomicU64>,
    /// Whether nodes scrub their disks. Scrubbing slows the run, so it is enabled only with disk faults.
    pub scrubs: bool,
    pub bucket: Option<Setup>,
}

impl Environment {
    /// Returns a clone whose clock shows the same time, but advances separately.
    pub fn with_own_clock(&self) -> Self {
        Self { clock: Arc::new(AtomicU64::new(self.clock.load(Ordering::Relaxed))), ..self.clone() }
    }

    /// Advances state time and the wall clock by `time`, without sleeping.
    pub fn advance_time(&self, time: Duration) {
        self.raft.advance_time(time);
        self.clock.fetch_add(u64::try_from(time.as_millis()).unwrap_or_default(), Ordering::Relaxed);
    }
}

pub struct Node {
    pub id: NodeId,
    pub zone: String,
    pub disk: MemoryDisk,
    store: InMemoryStore,
    boots: u64,
    /// The version that the node runs at its next start.
    pub version: NodeVersion,
    pub process: Option<Process>,
    /// The time of the last fault that may have affected this node.
    pub disturbed_at: Instant,
    /// Whether the node was permanently removed from the cluster.
    pub is_removed: bool,
}

/// One run of a node, from its start until it is killed. Clones share the state.
#[derive(Clone)]
pub struct Process {
    pub gate: TaskGate,
    pub tasks: Tasks,
    pub replica: Replica,
    pub consensus: ConsensusHandle,
    /// The repair job, which fetches the replicas that this node owns.
    pub job: Arc<Replicas>,
    pub transfer: Arc<Transfer>,
    pub blobs: BlobStore,
    pub registry: Arc<Registry>,
    pub lag: watch::Sender<Duration>,
    /// Number of running attempts to delete spare copies.
    pub collections: Arc<AtomicU64>,
}

pub(crate) fn blob_config() -> BlobConfig {
    BlobConfig {
        dir: "/blobs".into(),
        max_bytes: ByteLen::gib(1),
        reserve: ByteLen(0),
        verify_interval: Duration::from_secs(3600),
        reuse_after: Duration::from_secs(60),
        watermarks: Watermarks::default(),
    }
}

impl Node {
    pub fn new(id: NodeId, zone: String) -> Self {
        let (disk, store) = (MemoryDisk::default(), InMemoryStore::default());
        let (version, disturbed_at) = (NodeVersion::New, Instant::now());
        Self { id, zone, disk, store, boots: 0, version, process: None, disturbed_at, is_removed: false }
    }

    /// Starts a process on the disk and state that the previous process left.
    pub async fn start(&mut self, env: &Environment) {
        self.boots += 1;
        let gate = TaskGate::default();
        let tasks = Tasks::with_gate(gate.clone());
        let host = Host {
            clock: Clock::Simulated(env.clock.clone()),
            entropy: env.rng.entropy(),
            blocking: Blocking::Inline,
            disk: Arc::new(self.disk.clone()),
            tasks: tasks.clone(),
        };
        let mut registry = Registry::default();
        let (publisher, view) = Publisher::new(View::load(Arc::new(self.store.clone())).expect("a store in memory"));
        let with_bucket = BucketNode::new(env, self.id, &view);
        let (config, policy): (_, Arc<dyn Evictable>) = match &with_bucket {
            Some(node) => (node.blob_config.clone(), node.policy.clone()),
            None => (blob_config(), Arc::new(AlwaysEvictable)),
        };
        let blobs = BlobStore::open(host.clone(), config, policy, &mut registry);
        let blobs = blobs.await.expect("a disk in memory");
        let peers = Peers::new(env.network.port(self.id, tasks.clone()), view.clone());
        let sampled_view = view.clone();
        let own = Arc::new(move || HealthSample { seen: sampled_view.load().seen(), ..HealthSample::default() });
        let detector = FailureDetector::new(host.clone(), self.id, own, PeerMetrics::register(&mut registry));
        let health = detector.health();
        let parts = SimulatedParts {
            node: self.id,
            host: host.clone(),
            blobs: blobs.clone(),
            fetch: env.upstream.client_for(self.id),
            peers: peers.clone(),
            health,
            view: view.clone(),
            records: Arc::new(NoRecords),
        };
        let transfer = Transfer::simulated(parts, &mut registry);
        let router = detector.mount(Router::new(view.clone()));
        peers.serve(Arc::new(transfer.mount(router)));
        detector.start(peers, view.clone());
        let replica = Replica::new(self.id, self.boots, self.version, Arc::new(self.store.clone()), view.clone());
        let consensus = ConsensusHandle { raft: env.raft.clone(), replica: replica.clone() };
        let limiter = Arc::new(CrossRegionLimiter::new(self.id, view.clone(), &ReplicationConfig::default()));
        // With a single region there is nothing to replicate.
        if env.layout.is_multi_region() {
            let parts = ReplicationParts {
                node: self.id,
                host: host.clone(),
                view: view.clone(),
                transfer: transfer.clone(),
                group: Arc::new(consensus.clone()),
                limiter: limiter.clone(),
                config: ReplicationConfig::default(),
            };
            Replication::start(parts, &mut registry);
        }
        let parts = flotilla_jobs::ReplicasParts {
            node: self.id,
            host: host.clone(),
            view,
            transfer: transfer.clone(),
            proposer: Arc::new(consensus.clone()),
            limiter,
            config: RepairConfig {
                every_seconds: REPAIR_INTERVAL.as_secs(),
                scrub_every_seconds: SCRUB_INTERVAL.as_secs(),
                ..RepairConfig::default()
            },
        };
        let job = Replicas::start(parts, &mut registry);
        if env.scrubs {
            Scrub::start(job.clone(), "/scrub.json".into()).await;
        }
        let lag = watch::Sender::new(Duration::from_millis(20));
        tasks.spawn("apply", env.raft.clone().follow(replica.clone(), publisher, lag.subscribe()));
        env.raft.set_voter(self.id, gate.clone());
        let registry = Arc::new(registry);
        let collections = Arc::default();
        let process = Process { gate, tasks, replica, consensus, job, transfer, blobs, registry, lag, collections };
        if let Some(node) = with_bucket {
            node.start(&host, &process);
        }
        self.process = Some(process);
        self.disturbed_at = Instant::now();
    }

    /// Kills the process like `SIGKILL`. Unsynced writes survive, as they do in the page cache.
    pub fn kill(&mut self, env: &Environment) {
        if let Some(process) = self.process.take() {
            env.network.unplug(self.id);
            process.gate.kill();
            self.version = NodeVersion::New;
            self.disturbed_at = Instant::now();
        }
    }

    /// Kills the process like [`Node::kill`], and also discards a random part of the unsynced writes.
    pub fn lose_power(&mut self, env: &Environment) {
        self.kill(env);
        self.disk = self.disk.crash(Some(env.rng.below(1 << 30) as u64));
    }

    /// Returns the process if it is running and not frozen.
    pub fn running_process(&self) -> Option<&Process> {
        self.process.as_ref().filter(|process| process.gate.is_open())
    }
}

impl Process {
    /// Returns the sum of a counter over all its labels.
    pub fn metric(&self, name: &str) -> u64 {
        let mut text = String::new();
        if prometheus_client::encoding::text::encode(&mut text, &self.registry).is_err() {
            return 0;
        }
        let lines =
            text.lines().filter(|line| line.strip_prefix(name).is_some_and(|rest| rest.starts_with([' ', '{'])));
        lines.filter_map(|line| line.rsplit(' ').next()?.parse::<u64>().ok()).sum()
    }

    /// Returns how many leading bytes of the blob this node stores, and whether the blob is complete.
    pub async fn stored_bytes(&self, digest: &Digest) -> (u64, bool) {
        match self.blobs.peek(digest).await {
            Ok(BlobLookup::Complete(reader)) => (reader.len().0, true),
            Ok(BlobLookup::Partial(reader)) => (reader.readable().0, false),
            Ok(BlobLookup::Absent) | Err(_) => (0, false),
        }
    }
}
