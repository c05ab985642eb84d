//! Test fixture: several nodes on an in-memory network whose links can be cut, running on paused tokio time.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use flotilla_base::{NodeId, Timestamp};
use flotilla_peer::{Health, HealthSample, MemoryNetwork, PeerHealth, Peers, Router};
use flotilla_registry::{NodeRecord, NodeState, access::PrincipalArn};
use flotilla_runtime::{Host, Published, Publisher};
use flotilla_state::{MAX_LEVEL, Op, View};
use tokio::time::Instant;

use super::{
    fixtures::{Machine, founding},
    slow_network::SlowNetwork,
};
use crate::{Consensus, ConsensusParts, ConsensusStatus};

/// A timeout longer than any election. Time is simulated, so a long wait costs nothing.
pub const LONG_TIMEOUT: Duration = Duration::from_secs(60);

pub struct Group {
    pub hub: MemoryNetwork,
    pub machines: BTreeMap<NodeId, Machine>,
    pub nodes: BTreeMap<NodeId, Arc<Consensus>>,
    pub hosts: BTreeMap<NodeId, Host>,
    /// The round-trip time that the failure detectors report between any two nodes. `None` means not measured.
    pub rtt: Option<Duration>,
    health: BTreeMap<NodeId, Arc<Publisher<Health>>>,
    /// The pairs of nodes that [`Group::break_links`] has parted, in both orders.
    broken_links: BTreeSet<(NodeId, NodeId)>,
    snapshot_ms: Arc<AtomicU64>,
    entry_us_per_byte: Arc<AtomicU64>,
    forwarded: Arc<AtomicU64>,
    pub appends: Arc<AtomicU64>,
}

pub fn id(n: u64) -> NodeId {
    NodeId(n)
}

impl Group {
    /// Starts `count` nodes. Node 1 founds the cluster; the others are not members yet.
    pub async fn new(count: u64) -> Self {
        Self::with_config(count, |_| {}).await
    }

    pub async fn with_config(count: u64, change: impl Fn(&mut Machine)) -> Self {
        let mut group = Self {
            hub: MemoryNetwork::default(),
            machines: BTreeMap::new(),
            nodes: BTreeMap::new(),
            hosts: BTreeMap::new(),
            rtt: None,
            health: BTreeMap::new(),
            broken_links: BTreeSet::new(),
            snapshot_ms: Arc::default(),
            entry_us_per_byte: Arc::default(),
            forwarded: Arc::default(),
            appends: Arc::default(),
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

    /// Starts `count` nodes and makes all of them members, with as many voters as the cluster size allows.
    pub async fn voting(count: u64) -> Self {
        let group = Self::new(count).await;
        group.join_all().await;
        group
    }

    /// Adds all nodes to the cluster, and waits until the leader has made as many of them voters as the cluster size
    /// allows.
    pub async fn join_all(&self) {
        let leader = self.leader().await;
        for node in self.nodes.keys().filter(|node| **node != id(1)) {
            leader.propose(&root(), None, joining(*node)).await.unwrap();
        }
        let expected_voters = match self.nodes.len() {
            1 | 2 => 1,
            3 | 4 => 3,
            _ => 5,
        };
        self.wait_for_status("the joined nodes must vote", |status| {
            status.members.iter().filter(|member| member.is_voter).count() == expected_voters
        })
        .await;
        self.wait_until_applied().await;
    }

    /// Waits until the leader's status satisfies `ready`. On timeout, panics with the message `what`.
    pub async fn wait_for_status(&self, what: &str, ready: impl Fn(&ConsensusStatus) -> bool) {
        let deadline = Instant::now() + LONG_TIMEOUT;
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
        let consensus = self.start_without_serving(node).await;
        self.hub.port(node).serve(Arc::new(consensus.mount(Router::new(consensus.view()))));
        self.nodes.insert(node, consensus.clone());
        consensus
    }

    /// Starts a node that sends requests but serves none.
    pub async fn start_without_serving(&mut self, node: NodeId) -> Arc<Consensus> {
        let machine = self.machines[&node].clone();
        let (publisher, health) = Publisher::new(Health::default());
        self.health.insert(node, Arc::new(publisher));
        let port = Arc::new(SlowNetwork {
            port: self.hub.port(node),
            snapshot_ms: self.snapshot_ms.clone(),
            entry_us_per_byte: self.entry_us_per_byte.clone(),
            forwarded: self.forwarded.clone(),
            appends: self.appends.clone(),
        });
        let connect = move |view: Published<View>| Peers::new(port, view);
        let parts = ConsensusParts {
            node,
            host: machine.host(),
            dir: Machine::dir(),
            config: machine.config.clone(),
            connect: Box::new(connect),
            health,
            max_level: MAX_LEVEL,
            clock_may_jump: machine.clock_may_jump,
        };
        self.hosts.insert(node, parts.host.clone());
        machine.start_with(parts).await.unwrap()
    }

    /// Kills the node as a power loss would: data that was not synced is lost.
    pub async fn kill(&mut self, node: NodeId) {
        self.hub.remove(node);
        let consensus = self.nodes.remove(&node).unwrap();
        let after = self.machines[&node].crash(None);
        // The node's tasks would keep running in this process unless they are shut down. The other nodes can no longer
        // hear them.
        let _ = consensus.raft.shutdown().await;
        self.machines.insert(node, after);
    }

    pub async fn leader(&self) -> Arc<Consensus> {
        let deadline = Instant::now() + LONG_TIMEOUT;
        loop {
            for consensus in self.nodes.values() {
                if consensus.status().is_leader && consensus.read_barrier().await.is_ok() {
                    return consensus.clone();
                }
            }
            assert!(Instant::now() < deadline, "the group has no leader");
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    }

    pub async fn follower(&self) -> Arc<Consensus> {
        let leader = self.leader().await.node;
        self.nodes.values().find(|consensus| consensus.node != leader).unwrap().clone()
    }

    /// Waits until every running node has applied everything that the leader has.
    pub async fn wait_until_applied(&self) {
        let index = self.leader().await.read_barrier().await.unwrap();
        for consensus in self.nodes.values() {
            let mut view = consensus.view();
            let applied = tokio::time::timeout(LONG_TIMEOUT, view.wait_until(|view| view.applied >= index)).await;
            assert!(applied.is_ok(), "node {} did not come to entry {}", consensus.node, index.0);
        }
    }

    pub fn nodes_except(&self, node: NodeId) -> Vec<NodeId> {
        self.nodes.keys().copied().filter(|other| *other != node).collect()
    }

    pub fn isolate(&self, node: NodeId) {
        for other in self.nodes_except(node) {
            self.hub.cut(node, other);
        }
    }

    /// Cuts the links between two sets of nodes, and lets their failure detectors notice it.
    pub fn break_links(&mut self, near: &[u64], far: &[u64]) {
        for (near, far) in near.iter().flat_map(|near| far.iter().map(|far| (id(*near), id(*far)))) {
            self.hub.cut(near, far);
            self.broken_links.extend([(near, far), (far, near)]);
        }
    }

    pub fn mend_links(&mut self) {
        self.hub.heal();
        self.broken_links.clear();
    }

    /// Makes the failure detector of `node` suspect `suspects`, until the next call of [`Group::publish_health`].
    pub fn suspect(&self, node: NodeId, suspects: &BTreeSet<NodeId>) {
        let peers = suspects.iter().map(|other| (*other, PeerHealth { suspect: true, ..PeerHealth::default() }));
        self.health[&node].publish(Health::new(peers.collect()));
    }

    /// Makes every later snapshot transfer take `time`.
    pub fn set_snapshot_duration(&self, time: Duration) {
        self.snapshot_ms.store(u64::try_from(time.as_millis()).unwrap(), Ordering::Relaxed);
    }

    /// Limits every later append and forwarded batch to this rate. Concurrent requests do not share the limit.
    pub fn limit_entry_rate(&self, bytes_per_second: u64) {
        self.entry_us_per_byte.store(1_000_000 / bytes_per_second, Ordering::Relaxed);
    }

    /// Advances all clocks one second at a time, and publishes new health samples after each second.
    pub async fn advance_seconds(&self, seconds: u64) {
        for _ in 0..seconds {
            tokio::time::sleep(Duration::from_secs(1)).await;
            for machine in self.machines.values() {
                machine.advance(1000);
            }
            self.publish_health();
        }
    }

    /// Gives every node's failure detector a fresh sample (clock and leader) of each other running node. Killed nodes
    /// yield no sample.
    pub fn publish_health(&self) {
        for (node, publisher) in &self.health {
            let now = self.machines[node].host().clock.now();
            let others = self.machines.iter().filter(|(other, _)| *other != node && self.nodes.contains_key(other));
            let peers = others.map(|(other, machine)| {
                let clock: Timestamp = machine.host().clock.now();
                let ConsensusStatus { leader, leader_heard, .. } = self.nodes[other].status();
                let leader_heard_ms = u64::try_from(leader_heard.as_millis()).unwrap();
                let sample = HealthSample { clock, leader, leader_heard_ms, ..HealthSample::default() };
                let suspect = self.broken_links.contains(&(*node, *other));
                (*other, PeerHealth { suspect, last_heard: now, rtt: self.rtt, sample, ..PeerHealth::default() })
            });
            publisher.publish(Health::new(peers.collect()));
        }
    }
}

/// Returns the operation that records `node` as joining.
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

/// Prints a line that helps to diagnose a failure or reports a measurement.
#[expect(clippy::print_stdout, reason = "prints test diagnostics")]
pub fn print_line(text: &str) {
    println!("{text}");
}
