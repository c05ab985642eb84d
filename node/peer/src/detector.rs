//! Detects nodes that are down. It pings other nodes once a second and publishes their health.
//!
//! Invariants:
//! - This node judges other nodes only by its own pings, never by what a third node reports.
//! - The health of all nodes is published together as one value, so all readers see changes in the same order.
//! - A round of pings ends before the next one begins, so pings never pile up.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use flotilla_base::NodeId;
use flotilla_runtime::{ByteStream, Host, Published, Publisher};
use flotilla_state::{Cluster, View};
use serde::{Deserialize, Serialize};
use tokio::{
    sync::mpsc,
    task::JoinSet,
    time::{Instant, MissedTickBehavior, interval},
};

use crate::{
    Answer, Class, Fault, Health, HealthSample, Kind, Peer, PeerError, PeerHealth, PeerMetrics, Peers, Protocol,
    Router, Serve,
};

const PING_INTERVAL: Duration = Duration::from_secs(1);
/// The timeout of a ping. It is shorter than `PING_INTERVAL`, so a round ends before the next one.
const DEADLINE: Duration = Duration::from_millis(900);
/// Number of consecutive missed pings after which a node is suspected to be down.
const MAX_MISSED_PINGS: u32 = 3;
/// In a cluster of up to this many nodes, every node pings all others. In a larger cluster only the voters do.
const FULL_MESH_MAX_NODES: usize = 16;
/// Number of nodes in each other region that a non-voter pings in a large cluster.
const TARGETS_PER_REGION: usize = 3;

/// Asks a node for its current status.
pub struct Ping;

/// The ping request. It is empty, but leaves room for future fields.
#[derive(Debug, Serialize, Deserialize)]
pub struct PingRequest {}

impl Protocol for Ping {
    const KIND: Kind = Kind(0x0001);
    const CLASS: Class = Class::Control;
    const DEADLINE: Duration = DEADLINE;
    // A node that is behind with the log is still alive, so it answers without catching up.
    const AFTER_SEEN: bool = false;
    type Request = PingRequest;
    type Response = HealthSample;
}

/// A callback that returns this node's own status. It is called for every ping, so it must only read from memory.
pub type SampleFn = Arc<dyn Fn() -> HealthSample + Send + Sync>;

/// Answers pings, and sends them once started.
pub struct FailureDetector {
    host: Host,
    node: NodeId,
    own_sample: SampleFn,
    metrics: PeerMetrics,
    publisher: Publisher<Health>,
    health: Published<Health>,
}

/// The detector's state for one other node.
#[derive(Clone, Debug, Default)]
struct WatchedNode {
    health: PeerHealth,
    misses: u32,
}

type PingResult = (NodeId, Duration, Result<HealthSample, PeerError>);

impl FailureDetector {
    pub fn new(host: Host, node: NodeId, own_sample: SampleFn, metrics: PeerMetrics) -> Arc<Self> {
        let (publisher, health) = Publisher::new(Health::default());
        Arc::new(Self { host, node, own_sample, metrics, publisher, health })
    }

    pub fn health(&self) -> Published<Health> {
        self.health.clone()
    }

    /// Registers the handler for pings.
    #[must_use]
    pub fn mount(self: &Arc<Self>, router: Router) -> Router {
        router.mount::<Ping>(self)
    }

    /// Starts pinging the other nodes, until this node begins to stop. Call this only once.
    pub fn start(self: &Arc<Self>, peers: Peers, view: Published<View>) {
        let detector = self.clone();
        self.host.tasks.spawn("failure detector", async move { detector.run(peers, view).await });
    }

    async fn run(&self, peers: Peers, view: Published<View>) {
        let drain = self.host.tasks.drain();
        let mut lost = peers.disconnects();
        let mut ticks = interval(PING_INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut watched = BTreeMap::new();
        let mut pings: JoinSet<PingResult> = JoinSet::new();
        loop {
            tokio::select! {
                () = drain.begun() => return,
                _ = ticks.tick() => {
                    // Abort pings that outlived their deadline, which happens if the machine was suspended.
                    pings.abort_all();
                    let targets = ping_targets(self.node, &view.load().cluster);
                    watched.retain(|node, _| targets.contains(node));
                    for node in targets {
                        watched.entry(node).or_default();
                        let peers = peers.clone();
                        pings.spawn(async move { ping(&peers, node).await });
                    }
                }
                Some(pinged) = pings.join_next() => if let Ok(pinged) = pinged {
                    self.record_ping(&mut watched, pinged);
                },
                Some(node) = next_lost(&mut lost) => if let Some(watched) = watched.get_mut(&node) {
                    watched.misses = MAX_MISSED_PINGS;
                    if !std::mem::replace(&mut watched.health.suspect, true) {
                        tracing::info!(peer = %node, "the connection to a node was closed");
                    }
                    // Ping again immediately, because the node may only have replaced its connection.
                    let peers = peers.clone();
                    pings.spawn(async move { ping(&peers, node).await });
                },
            }
            self.publish(&watched);
        }
    }

    fn record_ping(&self, watched: &mut BTreeMap<NodeId, WatchedNode>, (node, took, outcome): PingResult) {
        let Some(watched) = watched.get_mut(&node) else { return };
        let health = &mut watched.health;
        match outcome {
            Ok(sample) => {
                health.rtt = Some(smoothed(health.rtt, took));
                health.sample = sample;
            }
            // An error response still proves that the node is alive.
            Err(PeerError::Fault { .. } | PeerError::Malformed { .. }) => {}
            Err(error) => {
                watched.misses = watched.misses.saturating_add(1);
                if watched.misses >= MAX_MISSED_PINGS && !health.suspect {
                    health.suspect = true;
                    tracing::warn!(peer = %node, %error, "a node is not answering");
                }
                return;
            }
        }
        watched.misses = 0;
        health.last_heard = self.host.clock.now();
        if std::mem::take(&mut health.suspect) {
            tracing::info!(peer = %node, "a node is answering again");
        }
    }

    fn publish(&self, watched: &BTreeMap<NodeId, WatchedNode>) {
        let health = Health::new(watched.iter().map(|(node, watched)| (*node, watched.health.clone())).collect());
        if *self.health.load() != health {
            let suspects = health.iter().filter(|(_, peer)| peer.suspect).count();
            self.metrics.suspects.set(i64::try_from(suspects).unwrap_or(i64::MAX));
            self.publisher.publish(health);
        }
    }
}

impl Serve<Ping> for FailureDetector {
    async fn serve(self: Arc<Self>, _: Peer, _: PingRequest, _: ByteStream) -> Result<Answer<HealthSample>, Fault> {
        Ok(Answer::head((self.own_sample)()))
    }
}

async fn ping(peers: &Peers, node: NodeId) -> PingResult {
    let began = Instant::now();
    let outcome = peers.call::<Ping>(node, &PingRequest {}).await;
    (node, began.elapsed(), outcome.map(|answer| answer.head))
}

async fn next_lost(lost: &mut Option<mpsc::Receiver<NodeId>>) -> Option<NodeId> {
    match lost {
        Some(lost) => lost.recv().await,
        None => std::future::pending().await,
    }
}

/// Returns the new average round-trip time, given the previous average and a new measurement.
///
/// The average falls faster than it rises. This quickly corrects the first measurement, which is too high because it
/// includes the time to connect.
fn smoothed(before: Option<Duration>, took: Duration) -> Duration {
    match before {
        None => took,
        Some(before) if took < before => (before + took) / 2,
        Some(before) => (before * 7 + took) / 8,
    }
}

/// Returns the nodes that this node should ping.
///
/// - In a small cluster, every node pings all others.
/// - A Raft voter always pings all nodes. It may become the leader, which must compare its clock with a majority.
/// - Any other node pings the nodes of its own region, the voters, and a few nodes of each other region. Those few
///   differ from node to node, so that the pings are spread over all nodes.
pub(crate) fn ping_targets(own: NodeId, cluster: &Cluster) -> BTreeSet<NodeId> {
    let others: Vec<_> = cluster.present().filter(|node| node.id() != own).collect();
    if others.len() < FULL_MESH_MAX_NODES || cluster.voters.set.contains(&own) {
        return others.iter().map(|node| node.id()).collect();
    }
    let home = cluster.get(own).map(|node| node.record.region.as_str());
    let mut targets = BTreeSet::new();
    let mut other_regions: BTreeMap<&str, Vec<NodeId>> = BTreeMap::new();
    for node in others {
        if Some(node.record.region.as_str()) == home || cluster.voters.set.contains(&node.id()) {
            targets.insert(node.id());
        } else {
            other_regions.entry(&node.record.region).or_default().push(node.id());
        }
    }
    for mut nodes in other_regions.into_values() {
        nodes.sort_by_key(|node| node.0 ^ own.0);
        targets.extend(nodes.into_iter().take(TARGETS_PER_REGION));
    }
    targets
}
