//! Seeded simulation of the lease protocol on a network that delays and drops messages, with partitions, restarts and
//! ring changes.
//!
//! The lease code is the real one. Time is paused, and all randomness comes from the seed.

use std::{
    collections::BTreeMap,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use flotilla_base::{NodeId, store::InMemoryStore};
use flotilla_oci::Digest;
use flotilla_peer::{Health, Peer, PeerError, PeerNetwork, Peers, Request, Response, Router};
use flotilla_runtime::{BoxFuture, Entropy, Host, Publisher, Tasks};
use flotilla_state::{Cluster, View};
use prometheus_client::registry::Registry;
use tokio::{
    sync::oneshot,
    time::{Instant, timeout},
};

use super::members::map;
use crate::{
    Lease, LeaseGuard, LeaseKey,
    cluster::{
        ClusterHandle,
        lease::MajorityLease,
        lease_table::LeaseRules,
        protocol::{Claim, Release},
    },
    metrics::Metrics,
};

const NODES: u64 = 5;
const SECONDS: u64 = 30;
const SEEDS: u64 = 200;
/// The production rules. With them, no restart, ring change or partition may lead to two holders of one lease.
const ALL_RULES: Faults = Faults { rules: LeaseRules { warm_up: true, unique_ids: true } };

#[derive(Clone, Copy)]
struct Faults {
    rules: LeaseRules,
}

/// One run of a node. After a restart, messages still in flight from the previous run are dropped.
struct Process {
    node: NodeId,
    router: Arc<Router>,
    dead: Arc<AtomicBool>,
}

#[derive(Default)]
struct SimulatedNetwork {
    processes: BTreeMap<NodeId, Process>,
    cut: Vec<NodeId>,
}

type Shared = Arc<Mutex<SimulatedNetwork>>;

struct Port {
    node: NodeId,
    network: Shared,
    entropy: Entropy,
    dead: Arc<AtomicBool>,
}

/// Returns a random network delay: usually short, but sometimes longer than the timeout of a claim.
fn delay(entropy: &Entropy) -> Duration {
    let unit = entropy.unit();
    if unit < 0.05 {
        Duration::from_millis(1_500).mul_f64(entropy.unit())
    } else {
        Duration::from_millis(40).mul_f64(unit)
    }
}

impl PeerNetwork for Port {
    fn exchange(&self, to: NodeId, request: Request) -> BoxFuture<'_, Result<Response, PeerError>> {
        let (answer, answered) = oneshot::channel();
        let (network, entropy, from, dead) = (self.network.clone(), self.entropy.clone(), self.node, self.dead.clone());
        // Deliver the request even if the caller has given up by then, as a real network would.
        tokio::spawn(async move {
            tokio::time::sleep(delay(&entropy)).await;
            let lost = |entropy: &Entropy| entropy.unit() < 0.05;
            let reached = {
                let network = network.lock().unwrap();
                let cut = network.cut.contains(&from) || network.cut.contains(&to);
                let process = network.processes.get(&to).filter(|_| !cut && !dead.load(Ordering::SeqCst));
                process.map(|process| (process.router.clone(), process.dead.clone()))
            };
            let Some((router, _)) = reached.filter(|(_, gone)| !gone.load(Ordering::SeqCst) && !lost(&entropy)) else {
                return;
            };
            let response = router.dispatch(Peer { node: from }, request).await;
            tokio::time::sleep(delay(&entropy)).await;
            if !lost(&entropy) && !network.lock().unwrap().cut.contains(&to) {
                let _ = answer.send(response);
            }
        });
        Box::pin(async move {
            match answered.await {
                Ok(response) => Ok(response),
                Err(_) => std::future::pending().await,
            }
        })
    }

    fn serve(&self, router: Arc<Router>) {
        let process = Process { node: self.node, router, dead: self.dead.clone() };
        if let Some(former) = self.network.lock().unwrap().processes.insert(process.node, process) {
            former.dead.store(true, Ordering::SeqCst);
        }
    }
}

struct Grant {
    key: LeaseKey,
    by: NodeId,
    guard: Arc<dyn LeaseGuard>,
    dead: Arc<AtomicBool>,
}

impl Grant {
    fn is_active(&self) -> bool {
        !self.dead.load(Ordering::SeqCst) && self.guard.is_valid()
    }
}

#[derive(Default)]
struct Outcome {
    grants: u64,
    overlaps: u64,
    left: usize,
}

struct Simulation {
    faults: Faults,
    entropy: Entropy,
    network: Shared,
    views: Vec<Publisher<View>>,
    published: Vec<flotilla_runtime::Published<View>>,
    grants: Arc<Mutex<Vec<Grant>>>,
    outcome: Arc<Mutex<Outcome>>,
    clusters: Vec<ClusterHandle>,
    tasks: Vec<Tasks>,
}

fn view_of(map: flotilla_placement::ClusterMap) -> View {
    let mut view = View::load(Arc::new(InMemoryStore::default())).unwrap();
    view.cluster = Arc::new(Cluster { map, ..Cluster::default() });
    view
}

fn keys() -> [LeaseKey; 3] {
    [1, 2, 3].map(|n| LeaseKey::Fill(Digest::Sha256([n; 32])))
}

impl Simulation {
    fn new(seed: u64, faults: Faults) -> Self {
        let ring = map(1, &(1..=NODES).collect::<Vec<_>>());
        let (views, published) = (0..NODES).map(|_| Publisher::new(view_of(ring.clone()))).unzip();
        let entropy = Entropy::Seeded(Arc::new(seed.wrapping_mul(0x9e37_79b9_7f4a_7c15).into()));
        let mut world = Self {
            faults,
            entropy,
            network: Shared::default(),
            views,
            published,
            grants: Arc::default(),
            outcome: Arc::default(),
            clusters: Vec::new(),
            tasks: Vec::new(),
        };
        for node in 1..=NODES {
            world.start(node);
        }
        world
    }

    /// Starts the node, replacing its previous process if there is one.
    fn start(&mut self, id: u64) {
        let dead = Arc::new(AtomicBool::new(false));
        let tasks = Tasks::default();
        let host = Host { entropy: self.entropy.clone(), tasks: tasks.clone(), ..Host::system() };
        let view = self.published[id as usize - 1].clone();
        let entropy = self.entropy.clone();
        let port = Arc::new(Port { node: NodeId(id), network: self.network.clone(), entropy, dead: dead.clone() });
        let peers = Peers::new(port, view.clone());
        let (_, health) = Publisher::new(Health::default());
        let cluster = ClusterHandle::new(NodeId(id), host, peers.clone(), health, view.clone());
        cluster.lease_table().set_rules(self.faults.rules);
        let served = Arc::new(cluster.clone());
        peers.serve(Arc::new(Router::new(view).mount::<Claim>(&served).mount::<Release>(&served)));
        tasks.spawn("ring", cluster.clone().watch_ring());
        let lease = MajorityLease::new(cluster.clone(), Metrics::register(&mut Registry::default()));
        let at = id as usize - 1;
        if let Some(former) = self.tasks.get(at) {
            former.begin_drain();
            (self.clusters[at], self.tasks[at]) = (cluster, tasks.clone());
        } else {
            self.clusters.push(cluster);
            self.tasks.push(tasks.clone());
        }
        let (entropy, grants, outcome) = (self.entropy.clone(), self.grants.clone(), self.outcome.clone());
        let drain = tasks.drain();
        tokio::spawn(async move {
            while !drain.is_begun() {
                tokio::time::sleep(Duration::from_millis(800).mul_f64(entropy.unit())).await;
                let key = keys()[(entropy.u64() % 3) as usize].clone();
                // This timeout is shorter than the one after which a node proceeds without a lease.
                let Ok(Ok(guard)) = timeout(Duration::from_secs(8), lease.claim(&key)).await else { continue };
                let guard: Arc<dyn LeaseGuard> = guard.into();
                let by = NodeId(id);
                let grant = Grant { key, by, guard: guard.clone(), dead: dead.clone() };
                outcome.lock().unwrap().grants += u64::from(grant.is_active());
                grants.lock().unwrap().push(grant);
                let until = Instant::now() + Duration::from_secs(5).mul_f64(entropy.unit());
                while Instant::now() < until && guard.is_valid() && !drain.is_begun() {
                    tokio::time::sleep(Duration::from_millis(100)).await;
                }
                grants.lock().unwrap().retain(|grant| !Arc::ptr_eq(&grant.guard, &guard));
            }
        });
    }

    fn check(&self) {
        let grants = self.grants.lock().unwrap();
        for key in keys() {
            let holders: Vec<NodeId> =
                grants.iter().filter(|grant| grant.key == key && grant.is_active()).map(|grant| grant.by).collect();
            if holders.len() > 1 {
                self.outcome.lock().unwrap().overlaps += 1;
            }
        }
    }

    async fn run(mut self) -> Outcome {
        let end = Instant::now() + Duration::from_secs(SECONDS);
        let mut epoch = 1;
        let mut last_ring_change = Instant::now();
        while Instant::now() < end {
            tokio::time::sleep(Duration::from_millis(50)).await;
            self.check();
            let unit = self.entropy.unit();
            let node = 1 + self.entropy.u64() % NODES;
            if unit < 0.01 {
                // Disconnect the node for a while. This models both SIGSTOP and a partition, since its clock keeps
                // running in either case.
                let (network, pause) = (self.network.clone(), Duration::from_secs(8).mul_f64(self.entropy.unit()));
                network.lock().unwrap().cut.push(NodeId(node));
                tokio::spawn(async move {
                    tokio::time::sleep(pause).await;
                    network.lock().unwrap().cut.retain(|cut| *cut != NodeId(node));
                });
            } else if unit < 0.02 {
                self.start(node);
            } else if unit < 0.05 && last_ring_change.elapsed() >= Duration::from_secs(6) {
                (epoch, last_ring_change) = (epoch + 1, Instant::now());
                let mut nodes: Vec<u64> = (1..=NODES).collect();
                for _ in 0..self.entropy.u64() % 3 {
                    nodes.remove((self.entropy.u64() % nodes.len() as u64) as usize);
                }
                let view = view_of(map(epoch, &nodes));
                for publisher in 0..self.views.len() {
                    // Each node learns of the new ring after a short random delay.
                    tokio::time::sleep(Duration::from_millis(50).mul_f64(self.entropy.unit())).await;
                    self.views[publisher].publish(view.clone());
                }
            }
        }
        for tasks in &self.tasks {
            tasks.begin_drain();
        }
        self.grants.lock().unwrap().clear();
        tokio::time::sleep(Duration::from_secs(20)).await;
        let now = Instant::now();
        let left = self.clusters.iter().map(|cluster| cluster.lease_table().active_leases(now)).sum();
        let outcome = std::mem::take(&mut *self.outcome.lock().unwrap());
        Outcome { left, ..outcome }
    }
}

fn simulate(seed: u64, faults: Faults) -> Outcome {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build().unwrap();
    runtime.block_on(async { Simulation::new(seed, faults).run().await })
}

#[test]
fn two_nodes_never_hold_the_same_lease() {
    let mut grants = 0;
    for seed in 0..SEEDS {
        let outcome = simulate(seed, ALL_RULES);
        assert_eq!(outcome.overlaps, 0, "seed {seed}: two nodes held one lease");
        assert_eq!(outcome.left, 0, "seed {seed}: a table still has a lease without a holder");
        grants += outcome.grants;
    }
    assert!(grants > SEEDS * 10, "the simulation must grant more than {grants} leases to test anything");
}

/// Returns whether any seed leads to two holders of one lease.
fn finds_overlap(faults: Faults) -> bool {
    (0..SEEDS).any(|seed| simulate(seed, faults).overlaps > 0)
}

#[test]
fn the_simulation_finds_overlaps_if_warm_up_is_disabled() {
    assert!(finds_overlap(Faults { rules: LeaseRules { warm_up: false, unique_ids: true } }));
}

#[test]
fn the_simulation_finds_overlaps_if_claim_ids_are_reused() {
    assert!(finds_overlap(Faults { rules: LeaseRules { warm_up: true, unique_ids: false } }));
}
