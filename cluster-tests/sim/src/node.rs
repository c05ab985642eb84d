//! A simulated node: a disk and a state that outlive its processes, and a process that can be killed and frozen.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use flotilla_base::{ByteLen, NodeId, Timestamp, store::Memory};
use flotilla_jobs::{Link, RepairConfig, Replicas, Replication, ReplicationConfig, ReplicationParts, Scrub};
use flotilla_oci::Digest;
use flotilla_peer::{Detector, PeerMetrics, Peers, Router, Sample};
use flotilla_runtime::{Blocking, Clock, Gate, Host, MemoryDisk, Publisher, Tasks};
use flotilla_state::View;
use flotilla_storage::{BlobConfig, BlobStore, Everything, Found, Watermarks};
use flotilla_transfer::{NoRecords, SimulatedParts, Transfer};
use prometheus_client::registry::Registry;
use tokio::{sync::watch, time::Instant};

use crate::{
    dice::Dice,
    network::Network,
    order::{Order, Program, Replica},
    regions::Layout,
    seat::Seat,
    upstream::Upstream,
};

/// State time at the world's beginning.
pub const START: Timestamp = Timestamp(1_800_000_000_000);

/// Between two looks of a node at what it owes.
pub const REPAIR: Duration = Duration::from_secs(10);
/// Between two scrubs. Most damage stays hidden for a while, so that other things happen meanwhile.
const SCRUB: Duration = Duration::from_secs(30);

/// What all nodes stand in.
#[derive(Clone)]
pub struct Surroundings {
    pub layout: Layout,
    pub network: Network,
    pub order: Order,
    pub upstream: Upstream,
    pub dice: Dice,
    /// What all clocks show.
    pub clock: Arc<AtomicU64>,
    /// Whether nodes scrub their disks, which takes time and is of use only where disks fail.
    pub scrubs: bool,
}

impl Surroundings {
    /// Hours that nobody waits for: of state time and of every clock.
    pub fn pass(&self, time: Duration) {
        self.order.pass(time);
        self.clock.fetch_add(u64::try_from(time.as_millis()).unwrap_or_default(), Ordering::Relaxed);
    }
}

pub struct Node {
    pub id: NodeId,
    pub zone: String,
    pub disk: MemoryDisk,
    store: Memory,
    boots: u64,
    /// Of its next start.
    pub program: Program,
    pub process: Option<Process>,
    /// The last fault that could bear on it.
    pub disturbed_at: Instant,
    /// Removed from the cluster for good.
    pub is_removed: bool,
}

/// One start of a node. Clones share it.
#[derive(Clone)]
pub struct Process {
    pub gate: Gate,
    pub tasks: Tasks,
    pub replica: Replica,
    pub seat: Seat,
    /// The job that fetches what the rings give this node.
    pub job: Arc<Replicas>,
    pub transfer: Arc<Transfer>,
    pub blobs: BlobStore,
    pub registry: Arc<Registry>,
    pub lag: watch::Sender<Duration>,
}

impl Node {
    pub fn new(id: NodeId, zone: String) -> Self {
        let (disk, store) = (MemoryDisk::default(), Memory::default());
        let (program, disturbed_at) = (Program::New, Instant::now());
        Self { id, zone, disk, store, boots: 0, program, process: None, disturbed_at, is_removed: false }
    }

    /// Starts a process on what the last one left.
    pub async fn start(&mut self, around: &Surroundings) {
        self.boots += 1;
        let gate = Gate::default();
        let tasks = Tasks::behind(gate.clone());
        let host = Host {
            clock: Clock::Simulated(around.clock.clone()),
            entropy: around.dice.entropy(),
            blocking: Blocking::Inline,
            disk: Arc::new(self.disk.clone()),
            tasks: tasks.clone(),
        };
        let mut registry = Registry::default();
        let (publisher, view) = Publisher::new(View::load(Arc::new(self.store.clone())).expect("a store in memory"));
        let config = BlobConfig {
            dir: "/blobs".into(),
            max_bytes: ByteLen::gib(1),
            reserve: ByteLen(0),
            verify_interval: Duration::from_secs(3600),
            reuse_after: Duration::from_secs(60),
            watermarks: Watermarks::default(),
        };
        let blobs = BlobStore::open(host.clone(), config, Arc::new(Everything), &mut registry);
        let blobs = blobs.await.expect("a disk in memory");
        let peers = Peers::new(around.network.port(self.id, tasks.clone()), view.clone());
        let told = view.clone();
        let own = Arc::new(move || Sample { seen: told.load().seen(), ..Sample::default() });
        let detector = Detector::new(host.clone(), self.id, own, PeerMetrics::register(&mut registry));
        let health = detector.health();
        let parts = SimulatedParts {
            node: self.id,
            host: host.clone(),
            blobs: blobs.clone(),
            fetch: around.upstream.seen_by(self.id),
            peers: peers.clone(),
            health,
            view: view.clone(),
            records: Arc::new(NoRecords),
        };
        let transfer = Transfer::simulated(parts, &mut registry);
        let router = detector.mount(Router::new(view.clone()));
        peers.serve(Arc::new(transfer.mount(router)));
        detector.start(peers, view.clone());
        let replica = Replica::new(self.id, self.boots, self.program, Arc::new(self.store.clone()), view.clone());
        let seat = Seat { order: around.order.clone(), replica: replica.clone() };
        let link = Arc::new(Link::new(self.id, view.clone(), &ReplicationConfig::default()));
        // In one region nothing waits for it.
        if around.layout.is_wide() {
            let parts = ReplicationParts {
                node: self.id,
                host: host.clone(),
                view: view.clone(),
                transfer: transfer.clone(),
                group: Arc::new(seat.clone()),
                link: link.clone(),
                config: ReplicationConfig::default(),
            };
            Replication::start(parts, &mut registry);
        }
        let parts = flotilla_jobs::Parts {
            node: self.id,
            host,
            view,
            transfer: transfer.clone(),
            proposer: Arc::new(seat.clone()),
            link,
            config: RepairConfig {
                every_seconds: REPAIR.as_secs(),
                scrub_every_seconds: SCRUB.as_secs(),
                ..RepairConfig::default()
            },
        };
        let job = Replicas::start(parts, &mut registry);
        if around.scrubs {
            Scrub::start(job.clone(), "/scrub.json".into()).await;
        }
        let lag = watch::Sender::new(Duration::from_millis(20));
        tasks.spawn("apply", around.order.clone().follow(replica.clone(), publisher, lag.subscribe()));
        around.order.set_voter(self.id, gate.clone());
        let registry = Arc::new(registry);
        self.process = Some(Process { gate, tasks, replica, seat, job, transfer, blobs, registry, lag });
        self.disturbed_at = Instant::now();
    }

    /// `SIGKILL`: what was written and not synced stays, as it does in a page cache.
    pub fn kill(&mut self, around: &Surroundings) {
        if let Some(process) = self.process.take() {
            around.network.unplug(self.id);
            process.gate.kill();
            self.program = Program::New;
            self.disturbed_at = Instant::now();
        }
    }

    /// As [`Node::kill`], and of what was not synced only what the dice leave is there.
    pub fn lose_power(&mut self, around: &Surroundings) {
        self.kill(around);
        self.disk = self.disk.crash(Some(around.dice.below(1 << 30) as u64));
    }

    /// It runs, and its process is not frozen.
    pub fn lives(&self) -> Option<&Process> {
        self.process.as_ref().filter(|process| process.gate.is_open())
    }
}

impl Process {
    /// The sum of a counter over its labels.
    pub fn metric(&self, name: &str) -> u64 {
        let mut text = String::new();
        if prometheus_client::encoding::text::encode(&mut text, &self.registry).is_err() {
            return 0;
        }
        let lines =
            text.lines().filter(|line| line.strip_prefix(name).is_some_and(|rest| rest.starts_with([' ', '{'])));
        lines.filter_map(|line| line.rsplit(' ').next()?.parse::<u64>().ok()).sum()
    }

    /// Bytes of the blob that are here from its beginning, and whether that is all of it.
    pub async fn held(&self, digest: &Digest) -> (u64, bool) {
        match self.blobs.look(digest).await {
            Ok(Found::Sealed(reader)) => (reader.len().0, true),
            Ok(Found::Partial(reader)) => (reader.readable().0, false),
            Ok(Found::Absent) | Err(_) => (0, false),
        }
    }
}
