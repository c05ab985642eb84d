//! Failure detection in a cluster that is too large for every node to ping all others.

use std::{
    collections::BTreeSet,
    sync::{
        Arc, Mutex,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use flotilla_base::{NodeId, UpstreamPause, store::InMemoryStore};
use flotilla_registry::NodeState;
use flotilla_runtime::{BoxFuture, Host, Published, Publisher};
use flotilla_state::{Cluster, DesiredVoters, View};
use tokio::time::{sleep, timeout};

use super::failure_detection::record_in;
use crate::{
    FailureDetector, Health, HealthSample, MemoryNetwork, PeerError, PeerMetrics, PeerNetwork, Peers, Ping,
    PingRequest, Request, Response, Router,
};

const NODES: u64 = 48;
const VOTERS: [NodeId; 3] = [NodeId(1), NodeId(2), NodeId(3)];
/// The non-voter whose view the tests check. Nodes 10 to 40 are not among its regular targets.
const OBSERVER: NodeId = NodeId(6);
/// The nodes from this id on are in a distant region.
const FIRST_FAR: u64 = 41;
const FAR_RTT: Duration = Duration::from_millis(200);

/// A port that counts the requests sent, and delays those to the distant region.
struct CountingPort {
    port: Arc<dyn PeerNetwork>,
    sent: Arc<AtomicU64>,
}

impl PeerNetwork for CountingPort {
    fn exchange(&self, to: NodeId, request: Request) -> BoxFuture<'_, Result<Response, PeerError>> {
        self.sent.fetch_add(1, Ordering::Relaxed);
        Box::pin(async move {
            if to.0 >= FIRST_FAR {
                sleep(FAR_RTT).await;
            }
            self.port.exchange(to, request).await
        })
    }

    fn serve(&self, router: Arc<Router>) {
        self.port.serve(router);
    }
}

struct Member {
    peers: Peers,
    health: Published<Health>,
    sample: Arc<Mutex<HealthSample>>,
    sent: Arc<AtomicU64>,
}

struct Fleet {
    hub: MemoryNetwork,
    members: Vec<Member>,
    _view: Publisher<View>,
}

impl Fleet {
    /// Starts the cluster and lets it run for two rounds. The nodes in `old` answer only pings, as in older releases.
    async fn start(old: &[NodeId]) -> Self {
        let region = |id| if id < FIRST_FAR { "home" } else { "far" };
        let nodes = (1..=NODES).map(|id| (NodeId(id), record_in(id, region(id), NodeState::Active))).collect();
        let voters = DesiredVoters { version: 1, set: BTreeSet::from(VOTERS) };
        let mut view = View::load(Arc::new(InMemoryStore::default())).unwrap();
        view.cluster = Arc::new(Cluster { nodes, voters, ..Cluster::default() });
        let ((publisher, view), hub) = (Publisher::new(view), MemoryNetwork::default());
        let start = |node: NodeId| {
            let (sample, sent) = (Arc::new(Mutex::new(HealthSample::default())), Arc::<AtomicU64>::default());
            let own = sample.clone();
            let own = Arc::new(move || own.lock().unwrap().clone());
            let detector = FailureDetector::new(Host::system(), node, own, PeerMetrics::default());
            let peers = Peers::new(Arc::new(CountingPort { port: hub.port(node), sent: sent.clone() }), view.clone());
            let router = Router::new(view.clone());
            let router = if old.contains(&node) { router.mount::<Ping>(&detector) } else { detector.mount(router) };
            peers.serve(Arc::new(router));
            // The other non-voters only answer, which keeps the tests cheap.
            if node == OBSERVER || VOTERS.contains(&node) {
                detector.start(peers.clone(), view.clone());
            }
            Member { peers, health: detector.health(), sample, sent }
        };
        let members = (1..=NODES).map(NodeId).map(start).collect();
        sleep(Duration::from_millis(1500)).await;
        Self { hub, members, _view: publisher }
    }

    fn member(&self, node: NodeId) -> &Member {
        &self.members[usize::try_from(node.0).unwrap() - 1]
    }

    /// Waits for at most `seconds` of simulated time until the observer's view satisfies `holds`.
    async fn observes(&self, seconds: u64, holds: impl FnMut(&Health) -> bool) -> bool {
        let mut health = self.member(OBSERVER).health.clone();
        timeout(Duration::from_secs(seconds), health.wait_until(holds)).await.is_ok()
    }

    /// Returns the number of requests that the observer sends per round, averaged over ten rounds.
    async fn requests_per_round(&self) -> u64 {
        // The count starts between two rounds, so that it covers exactly ten.
        sleep(Duration::from_millis(250)).await;
        let sent = &self.member(OBSERVER).sent;
        sent.store(0, Ordering::Relaxed);
        sleep(Duration::from_secs(10)).await;
        sent.load(Ordering::Relaxed).div_ceil(10)
    }
}

#[tokio::test(start_paused = true)]
async fn a_non_voter_sends_few_requests_and_still_suspects_every_node_of_a_large_outage() {
    let fleet = Fleet::start(&[]).await;
    assert_eq!(
        fleet.requests_per_round().await,
        3 + 4 + 1,
        "a round must consist of pings to the voters and samples, and one report"
    );
    let dead = || (10..40).map(NodeId);
    dead().for_each(|node| fleet.hub.remove(node));
    assert!(fleet.observes(9, |health| dead().all(|node| health.is_suspect(node))).await);
    assert_eq!(fleet.requests_per_round().await, 3 + 4 + 1 + 8);
    assert!(fleet.observes(0, |health| dead().all(|node| health.is_suspect(node))).await);
}

#[tokio::test(start_paused = true)]
async fn a_non_voter_learns_of_a_full_disk_a_drain_and_a_pause_and_of_their_end() {
    let fleet = Fleet::start(&[]).await;
    let pauses = vec![UpstreamPause { account: 1, kind: 0, left_ms: 60_000 }];
    let samples = [
        (NodeId(20), HealthSample { disk_full: true, ..HealthSample::default() }),
        (NodeId(21), HealthSample { draining: true, ..HealthSample::default() }),
        (NodeId(22), HealthSample { pauses, ..HealthSample::default() }),
    ];
    for (node, sample) in samples {
        *fleet.member(node).sample.lock().unwrap() = sample.clone();
        assert!(fleet.observes(3, |health| health.get(node).is_some_and(|peer| peer.sample == sample)).await);
        *fleet.member(node).sample.lock().unwrap() = HealthSample::default();
        assert!(fleet.observes(4, |health| health.get(node).is_none()).await);
    }
}

#[tokio::test(start_paused = true)]
async fn a_non_voter_judges_by_its_own_pings_when_the_voters_see_otherwise() {
    let fleet = Fleet::start(&[]).await;
    let (cut_from_voters, cut_from_observer) = (NodeId(20), NodeId(21));
    for voter in VOTERS {
        fleet.hub.cut(voter, cut_from_voters);
    }
    assert!(!fleet.observes(10, |health| health.is_suspect(cut_from_voters)).await);
    assert!(
        fleet.observes(0, |health| health.get(cut_from_voters).is_some()).await,
        "the observer must have pinged the node itself"
    );
    fleet.hub.cut(OBSERVER, cut_from_observer);
    assert!(fleet.member(OBSERVER).peers.call::<Ping>(cut_from_observer, &PingRequest {}).await.is_err());
    assert!(fleet.observes(4, |health| health.is_suspect(cut_from_observer)).await);
    fleet.hub.heal();
    assert!(fleet.observes(2, |health| !health.is_suspect(cut_from_observer)).await);
}

#[tokio::test(start_paused = true)]
async fn a_dead_node_is_found_when_some_or_all_voters_cannot_report() {
    for (old, requests) in [(&VOTERS[..2], 3 + 4 + 1), (&VOTERS[..], 3 + 4 + 1 + 8)] {
        let fleet = Fleet::start(old).await;
        sleep(Duration::from_secs(5)).await;
        assert_eq!(fleet.requests_per_round().await, requests);
        fleet.hub.remove(NodeId(20));
        assert!(fleet.observes(10, |health| health.is_suspect(NodeId(20))).await);
    }
}

#[tokio::test(start_paused = true)]
async fn the_round_trip_time_of_an_unpinged_node_is_estimated_from_its_region() {
    let fleet = Fleet::start(&[]).await;
    let health = fleet.member(OBSERVER).health.load();
    let (near, far) = (NodeId(20), NodeId(NODES));
    assert!(health.get(near).is_none() && health.get(far).is_none());
    assert_eq!((health.rtt(near), health.rtt(far)), (Duration::ZERO, FAR_RTT));
}
