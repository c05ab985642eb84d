use std::{
    collections::BTreeSet,
    sync::{Arc, Mutex},
    time::Duration,
};

use flotilla_base::{AppliedPosition, Epoch, LogIndex, NodeId, store::InMemoryStore};
use flotilla_runtime::{BoxFuture, Host, Published, Publisher};
use flotilla_state::{Cluster, ClusterNode, DesiredVoters, View};
use tokio::sync::mpsc;

use super::fixtures::TEST_TIMEOUT;
use crate::{
    FailureDetector, Health, HealthSample, MemoryNetwork, PeerError, PeerMetrics, PeerNetwork, Peers, Request,
    Response, Router, detector::regular_targets,
};

fn record(id: u64) -> ClusterNode {
    record_in(id, "r", flotilla_registry::NodeState::Active)
}

pub(super) fn record_in(id: u64, region: &str, state: flotilla_registry::NodeState) -> ClusterNode {
    let record = flotilla_registry::NodeRecord {
        id: NodeId(id),
        name: format!("n{id}"),
        region: region.into(),
        zone: "a".into(),
        max_level: 3,
        state,
        joined_at: Default::default(),
    };
    ClusterNode { record, member: None }
}

struct RunningDetector {
    health: Published<Health>,
    _view: Publisher<View>,
}

/// An in-memory network on which the test can report a connection as lost.
struct DisconnectingNetwork {
    port: Arc<dyn PeerNetwork>,
    lost: Mutex<Option<mpsc::Receiver<NodeId>>>,
}

impl PeerNetwork for DisconnectingNetwork {
    fn exchange(&self, to: NodeId, request: Request) -> BoxFuture<'_, Result<Response, PeerError>> {
        self.port.exchange(to, request)
    }

    fn serve(&self, router: Arc<Router>) {
        self.port.serve(router);
    }

    fn disconnects(&self) -> Option<mpsc::Receiver<NodeId>> {
        self.lost.lock().unwrap().take()
    }
}

fn start(hub: &MemoryNetwork, id: u64, of: u64) -> RunningDetector {
    start_on(hub.port(NodeId(id)), id, of)
}

fn start_on(network: Arc<dyn PeerNetwork>, id: u64, of: u64) -> RunningDetector {
    let mut view = View::load(Arc::new(InMemoryStore::default())).unwrap();
    let nodes = (1..=of).map(|id| (NodeId(id), record(id))).collect();
    view.cluster = Arc::new(Cluster { nodes, ..Cluster::default() });
    let (publisher, view) = Publisher::new(view);
    let seen = AppliedPosition { epoch: Epoch(0), index: LogIndex(id * 10) };
    let own = Arc::new(move || HealthSample { seen, ..HealthSample::default() });
    let detector = FailureDetector::new(Host::system(), NodeId(id), own, PeerMetrics::default());
    let peers = Peers::new(network, view.clone());
    peers.serve(Arc::new(detector.mount(Router::new(view.clone()))));
    detector.start(peers, view);
    RunningDetector { health: detector.health(), _view: publisher }
}

#[tokio::test(start_paused = true)]
async fn a_node_is_suspect_after_three_missed_pings_and_trusted_after_one_answer() {
    let hub = MemoryNetwork::default();
    let (mut one, _two) = (start(&hub, 1, 2), start(&hub, 2, 2));
    let two = NodeId(2);
    let heard = |health: &Health| health.get(two).is_some_and(|peer| peer.rtt.is_some());
    let health = tokio::time::timeout(TEST_TIMEOUT, one.health.wait_until(heard)).await.unwrap().unwrap();
    assert_eq!(health.get(two).unwrap().sample.seen.index, LogIndex(20));
    assert!(!health.is_suspect(two) && !health.is_suspect(NodeId(9)));
    hub.cut(NodeId(1), two);
    let cut_at = tokio::time::Instant::now();
    let suspect = |health: &Health| health.is_suspect(two);
    tokio::time::timeout(TEST_TIMEOUT, one.health.wait_until(suspect)).await.unwrap().unwrap();
    let took = cut_at.elapsed();
    assert!(took > Duration::from_millis(1900) && took < Duration::from_secs(5), "{took:?}");
    hub.heal();
    tokio::time::timeout(TEST_TIMEOUT, one.health.wait_until(|health| !health.is_suspect(two))).await.unwrap().unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_disconnected_node_is_suspected_and_pinged_at_once() {
    let hub = MemoryNetwork::default();
    let (lose, lost) = mpsc::channel(1);
    let network = DisconnectingNetwork { port: hub.port(NodeId(1)), lost: Mutex::new(Some(lost)) };
    let (mut one, _two) = (start_on(Arc::new(network), 1, 2), start(&hub, 2, 2));
    let two = NodeId(2);
    let heard = |health: &Health| health.get(two).is_some_and(|peer| peer.rtt.is_some());
    tokio::time::timeout(TEST_TIMEOUT, one.health.wait_until(heard)).await.unwrap().unwrap();
    let began = tokio::time::Instant::now();
    hub.cut(NodeId(1), two);
    lose.send(two).await.unwrap();
    let suspect = |health: &Health| health.is_suspect(two);
    tokio::time::timeout(TEST_TIMEOUT, one.health.wait_until(suspect)).await.unwrap().unwrap();
    assert!(
        began.elapsed() < Duration::from_millis(100),
        "suspicion must not wait for a missed ping: {:?}",
        began.elapsed()
    );
    hub.heal();
    lose.send(two).await.unwrap();
    tokio::time::timeout(TEST_TIMEOUT, one.health.wait_until(|health| !health.is_suspect(two))).await.unwrap().unwrap();
    assert!(
        began.elapsed() < Duration::from_millis(200),
        "recovery must not wait for the next round: {:?}",
        began.elapsed()
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_closed_connection_is_reported() {
    let world = super::fixtures::World::new();
    let (one, two) = (world.node(1), world.node(2));
    let mut lost = one.peers.disconnects().unwrap();
    one.say(&two, "hello").await.unwrap();
    two.quic.close().await;
    let disconnected = tokio::time::timeout(TEST_TIMEOUT, lost.recv()).await.unwrap();
    assert_eq!(disconnected, Some(two.id));
}

#[test]
fn in_a_large_cluster_non_voters_ping_the_voters_and_a_few_nodes_of_each_region() {
    let cluster = |of: u64, regions: u64| {
        let state = |id: u64| match id {
            5 => flotilla_registry::NodeState::Removed,
            _ => flotilla_registry::NodeState::Active,
        };
        let nodes = (1..=of).map(|id| (NodeId(id), record_in(id, &(id % regions).to_string(), state(id)))).collect();
        let voters = DesiredVoters { version: 1, set: BTreeSet::from([NodeId(1), NodeId(2), NodeId(4)]) };
        Cluster { nodes, voters, ..Cluster::default() }
    };
    assert_eq!(regular_targets(NodeId(3), &cluster(17, 2)).len(), 15, "16 members are a full mesh");
    let large = cluster(40, 2);
    assert_eq!(regular_targets(NodeId(1), &large).len(), 38, "a voter that leads needs most nodes' clocks");
    assert_eq!(regular_targets(NodeId(3), &large).len(), 3 + 2 + 2);
    let pinged: BTreeSet<_> = (6..=40).flat_map(|own| regular_targets(NodeId(own), &large)).collect();
    assert!(pinged.len() > 30, "the samples differ from node to node: {pinged:?}");
    assert_eq!(regular_targets(NodeId(3), &cluster(1000, 50)).len(), 3 + 8);
}
