//! Detects nodes that are down. It pings other nodes once a second and publishes their health.
//!
//! In a small cluster, every node pings all others. In a large one only the voters do, so that the total number of
//! pings grows linearly. The other nodes ask a voter which nodes are *troubled* (silent, full, draining or pausing an
//! upstream), and ping these themselves (see [`watchlist`]).
//!
//! Invariants:
//! - This node suspects another node only after its own ping or connection to that node has failed. A voter's report
//!   alone is never enough.
//! - The health of all nodes is published together as one value, so all readers see changes in the same order.
//! - A round of pings ends before the next one begins, so pings never pile up.

mod watchlist;

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use flotilla_base::NodeId;
use flotilla_runtime::{ByteStream, Host, Published, Publisher, panics};
use flotilla_state::View;
use serde::{Deserialize, Serialize};
use tokio::{
    sync::mpsc,
    task::JoinSet,
    time::{Instant, MissedTickBehavior, interval},
};

use self::watchlist::Watchlist;
#[cfg(test)]
pub(crate) use self::watchlist::regular_targets;
use crate::{
    Answer, Class, Fault, Health, HealthSample, Kind, Peer, PeerError, PeerMetrics, Peers, Protocol, Router, Serve,
};

const PING_INTERVAL: Duration = Duration::from_secs(1);
/// The timeout of a ping. It is shorter than `PING_INTERVAL`, so a round ends before the next one.
const DEADLINE: Duration = Duration::from_millis(900);
/// Number of consecutive missed pings after which a node is suspected to be down.
const MAX_MISSED_PINGS: u32 = 3;
/// In a cluster of up to this many nodes, every node pings all others. In a larger cluster only the voters do.
pub(crate) const FULL_MESH_MAX_NODES: usize = 16;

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

/// Asks a voter, which pings all nodes, for the troubled ones.
struct ListTroubled;

#[derive(Debug, Default, Serialize, Deserialize)]
struct TroubledNodes {
    /// The nodes that the voter suspects.
    silent: BTreeSet<NodeId>,
    /// The nodes that report a full disk, a drain or a pause of an upstream.
    limited: BTreeSet<NodeId>,
}

impl Protocol for ListTroubled {
    const KIND: Kind = Kind(0x0002);
    const CLASS: Class = Class::Control;
    const DEADLINE: Duration = DEADLINE;
    const AFTER_SEEN: bool = false;
    type Request = ();
    type Response = TroubledNodes;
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

type PingResult = (NodeId, Duration, Result<HealthSample, PeerError>);

impl FailureDetector {
    pub fn new(host: Host, node: NodeId, own_sample: SampleFn, metrics: PeerMetrics) -> Arc<Self> {
        let (publisher, health) = Publisher::new(Health::default());
        Arc::new(Self { host, node, own_sample, metrics, publisher, health })
    }

    pub fn health(&self) -> Published<Health> {
        self.health.clone()
    }

    /// Registers the handlers for pings and for the list of troubled nodes.
    #[must_use]
    pub fn mount(self: &Arc<Self>, router: Router) -> Router {
        router.mount::<Ping>(self).mount::<ListTroubled>(self)
    }

    /// Starts pinging the other nodes, until this node begins to stop. Call this only once.
    ///
    /// In a large cluster, the detector also pings any node that fails to answer a request sent through `peers` or one
    /// of its clones.
    pub fn start(self: &Arc<Self>, peers: Peers, view: Published<View>) {
        let detector = self.clone();
        self.host.tasks.spawn("failure detector", async move { detector.run(peers, view).await });
    }

    async fn run(&self, peers: Peers, view: Published<View>) {
        let drain = self.host.tasks.drain();
        let mut lost = peers.disconnects();
        let mut ticks = interval(PING_INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut watchlist = Watchlist::new(self.node, self.host.clock.clone());
        let mut pings: JoinSet<PingResult> = JoinSet::new();
        let mut reports = JoinSet::new();
        loop {
            let mut targets = Vec::new();
            tokio::select! {
                () = drain.begun() => return,
                _ = ticks.tick() => {
                    // Abort the previous round's requests. One may still run if it began late in the round, or if the
                    // machine was suspended.
                    pings.abort_all();
                    reports.abort_all();
                    let cluster = view.load().cluster.clone();
                    peers.unanswered().retain(|node| cluster.get(*node).is_some());
                    let unanswered = peers.unanswered().clone();
                    targets = watchlist.begin_round(&cluster, unanswered);
                    if let Some(voter) = watchlist.reporter(&cluster) {
                        let peers = peers.clone();
                        reports.spawn(async move { peers.call::<ListTroubled>(voter, &()).await });
                    }
                }
                Some(pinged) = pings.join_next() => if let Some(pinged) = panics::propagate(pinged) {
                    self.record_ping(&mut watchlist, pinged);
                },
                Some(report) = reports.join_next() => match report {
                    Ok(Ok(report)) => targets = watchlist.record_report(report.head),
                    _ => watchlist.change_reporter(),
                },
                Some(node) = next_lost(&mut lost) => if let Some(watched) = watchlist.watch(node) {
                    watched.misses = MAX_MISSED_PINGS;
                    if !std::mem::replace(&mut watched.health.suspect, true) {
                        tracing::info!(peer = %node, "the connection to a node was closed");
                    }
                    // Ping again immediately, because the node may only have replaced its connection.
                    targets.push(node);
                },
            }
            // Publishing copies the health of all nodes. A voter of a large cluster therefore publishes only after the
            // last answers of a round, or its work would grow with the square of the cluster's size.
            if pings.len() <= FULL_MESH_MAX_NODES {
                self.publish(watchlist.health());
            }
            for node in targets {
                let peers = peers.clone();
                pings.spawn(async move { ping(&peers, node).await });
            }
        }
    }

    fn record_ping(&self, watchlist: &mut Watchlist, (node, took, outcome): PingResult) {
        let Some(watched) = watchlist.get_mut(node) else { return };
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

    fn publish(&self, health: Health) {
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

impl Serve<ListTroubled> for FailureDetector {
    async fn serve(self: Arc<Self>, _: Peer, (): (), _: ByteStream) -> Result<Answer<TroubledNodes>, Fault> {
        let mut troubled = TroubledNodes::default();
        for (node, peer) in self.health.load().iter() {
            if peer.suspect {
                troubled.silent.insert(node);
            } else if peer.sample.disk_full || peer.sample.draining || !peer.sample.pauses.is_empty() {
                troubled.limited.insert(node);
            }
        }
        Ok(Answer::head(troubled))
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
