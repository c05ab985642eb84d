//! Several nodes over a network in memory, with links that are cut and a time that is the test's.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use flotilla_base::{NodeId, Timestamp};
use flotilla_peer::{Health, Hub, PeerHealth, Peers, Router, Sample};
use flotilla_registry::{NodeRecord, NodeState, access::PrincipalArn};
use flotilla_runtime::{Published, Publisher};
use flotilla_state::{CLUSTER_VERSION, Op, View};
use tokio::time::Instant;

use super::{
    slow::Slow,
    world::{Machine, founding},
};
use crate::{Consensus, Parts, Status};

/// What is virtual is cheap: longer than any election.
pub const LONG: Duration = Duration::from_secs(60);

pub struct Group {
    pub hub: Hub,
    pub machines: BTreeMap<NodeId, Machine>,
    pub nodes: BTreeMap<NodeId, Arc<Consensus>>,
    /// As the nodes measure it between each other; `None`: they do not.
    pub rtt: Option<Duration>,
    health: BTreeMap<NodeId, Arc<Publisher<Health>>>,
    snapshot_ms: Arc<AtomicU64>,
    entry_us_per_byte: Arc<AtomicU64>,
    forwarded: Arc<AtomicU64>,
}

pub fn id(n: u64) -> NodeId {
    NodeId(n)
}

impl Group {
    /// A founder, and fresh nodes beside it that are in no group yet.
    pub async fn of(count: u64) -> Self {
        Self::with(count, |_| {}).await
    }

    pub async fn with(count: u64, change: impl Fn(&mut Machine)) -> Self {
        let mut group = Self {
            hub: Hub::default(),
            machines: BTreeMap::new(),
            nodes: BTreeMap::new(),
            rtt: None,
            health: BTreeMap::new(),
            snapshot_ms: Arc::default(),
            entry_us_per_byte: Arc::default(),
            forwarded: Arc::default(),
        };
        for n in 1..=count {
            let mut machine = Machine::new(id(n));
            change(&mut machine);
            group.machines.insert(id(n), machine);
            group.start(id(n)).await;
        }
        group.nodes[&id(1)].found(founding(id(1))).await.unwrap();
        group
    }

    /// Returns how many batches of operations the nodes have forwarded to a leader so far.
    pub fn forwarded(&self) -> u64 {
        self.forwarded.load(Ordering::Relaxed)
    }

    /// All of them vote.
    pub async fn voting(count: u64) -> Self {
        let group = Self::of(count).await;
        group.enlist().await;
        group
    }

    /// Records all nodes, and waits until the leader has made voters of as many as there may be.
    pub async fn enlist(&self) {
        let leader = self.leader().await;
        for node in self.nodes.keys().filter(|node| **node != id(1)) {
            leader.propose(&root(), None, joining(*node)).await.unwrap();
        }
        let most = match self.nodes.len() {
            1 | 2 => 1,
            3 | 4 => 3,
            _ => 5,
        };
        self.until("they vote", |status| status.members.iter().filter(|member| member.is_voter).count() == most).await;
        self.settled().await;
    }

    /// Until the leader says so.
    pub async fn until(&self, what: &str, ready: impl Fn(&Status) -> bool) {
        let deadline = Instant::now() + LONG;
        loop {
            let status = self.leader().await.status();
            if ready(&status) {
                return;
            }
            assert!(Instant::now() < deadline, "{what}: {status:?}");
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }

    pub async fn start(&mut self, node: NodeId) -> Arc<Consensus> {
        let consensus = self.start_silently(node).await;
        self.hub.port(node).serve(Arc::new(consensus.mount(Router::new(consensus.view()))));
        self.nodes.insert(node, consensus.clone());
        consensus
    }

    /// It asks others, and answers nobody.
    pub async fn start_silently(&mut self, node: NodeId) -> Arc<Consensus> {
        let machine = self.machines[&node].clone();
        let (publisher, health) = Publisher::new(Health::default());
        self.health.insert(node, Arc::new(publisher));
        let port = Arc::new(Slow {
            port: self.hub.port(node),
            snapshot_ms: self.snapshot_ms.clone(),
            entry_us_per_byte: self.entry_us_per_byte.clone(),
            forwarded: self.forwarded.clone(),
        });
        let connect = move |view: Published<View>| Peers::new(port, view);
        let parts = Parts {
            node,
            host: machine.host(),
            dir: Machine::dir(),
            config: machine.config.clone(),
            connect: Box::new(connect),
            health,
            speaks: CLUSTER_VERSION,
        };
        machine.start_with(parts).await.unwrap()
    }

    /// As loss of power does it. What was not durable is lost.
    pub async fn kill(&mut self, node: NodeId) {
        self.hub.remove(node);
        let consensus = self.nodes.remove(&node).unwrap();
        let after = self.machines[&node].crash(None);
        // Its tasks go on in this process unless they are told to end; nobody hears of them.
        let _ = consensus.raft.shutdown().await;
        self.machines.insert(node, after);
    }

    pub async fn leader(&self) -> Arc<Consensus> {
        let deadline = Instant::now() + LONG;
        loop {
            for consensus in self.nodes.values() {
                if consensus.status().is_leader && consensus.read_barrier().await.is_ok() {
                    return consensus.clone();
                }
            }
            assert!(Instant::now() < deadline, "nobody leads");
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    }

    pub async fn follower(&self) -> Arc<Consensus> {
        let leader = self.leader().await.node;
        self.nodes.values().find(|consensus| consensus.node != leader).unwrap().clone()
    }

    /// Until all have applied what the leader has.
    pub async fn settled(&self) {
        let index = self.leader().await.read_barrier().await.unwrap();
        for consensus in self.nodes.values() {
            let mut view = consensus.view();
            let applied = tokio::time::timeout(LONG, view.wait_until(|view| view.applied >= index)).await;
            assert!(applied.is_ok(), "node {} did not come to entry {}", consensus.node, index.0);
        }
    }

    pub fn everyone_but(&self, node: NodeId) -> Vec<NodeId> {
        self.nodes.keys().copied().filter(|other| *other != node).collect()
    }

    pub fn isolate(&self, node: NodeId) {
        for other in self.everyone_but(node) {
            self.hub.cut(node, other);
        }
    }

    /// As the detector of `node` has it, until [`Group::tell_clocks`].
    pub fn suspect(&self, node: NodeId, suspects: &BTreeSet<NodeId>) {
        let peers = suspects.iter().map(|other| (*other, PeerHealth { suspect: true, ..PeerHealth::default() }));
        self.health[&node].publish(Health::new(peers.collect()));
    }

    /// Each, from now on.
    pub fn snapshots_take(&self, time: Duration) {
        self.snapshot_ms.store(u64::try_from(time.as_millis()).unwrap(), Ordering::Relaxed);
    }

    /// Each append, and each batch on its way to the leader, has this rate for itself, from now on.
    pub fn slow_entries(&self, bytes_per_second: u64) {
        self.entry_us_per_byte.store(1_000_000 / bytes_per_second, Ordering::Relaxed);
    }

    /// Moves every clock by a second, as often as there are seconds, and tells each node what the others' clocks show.
    pub async fn pass(&self, seconds: u64) {
        for _ in 0..seconds {
            tokio::time::sleep(Duration::from_secs(1)).await;
            for machine in self.machines.values() {
                machine.advance(1000);
            }
            self.tell_clocks();
        }
    }

    /// Each node's detector has heard each other just now, its clock and what it says of its leader. Of those that are gone
    /// nothing is heard.
    pub fn tell_clocks(&self) {
        for (node, publisher) in &self.health {
            let now = self.machines[node].host().clock.now();
            let others = self.machines.iter().filter(|(other, _)| *other != node && self.nodes.contains_key(other));
            let peers = others.map(|(other, machine)| {
                let clock: Timestamp = machine.host().clock.now();
                let Status { leader, leader_heard, .. } = self.nodes[other].status();
                let leader_heard_ms = u64::try_from(leader_heard.as_millis()).unwrap();
                let sample = Sample { clock, leader, leader_heard_ms, ..Sample::default() };
                (*other, PeerHealth { last_heard: now, rtt: self.rtt, sample, ..PeerHealth::default() })
            });
            publisher.publish(Health::new(peers.collect()));
        }
    }
}

/// As a node is recorded when it joins.
pub fn joining(node: NodeId) -> Op {
    Op::PutNode(Box::new(NodeRecord {
        name: format!("n{node}"),
        zone: format!("z{node}"),
        state: NodeState::Joining,
        ..founding(node).node
    }))
}

pub fn root() -> PrincipalArn {
    PrincipalArn::root("123456789012")
}

/// For who reads a failure, or wants the figure.
#[expect(clippy::print_stdout, reason = "it is a test that speaks")]
pub fn say(text: &str) {
    println!("{text}");
}
