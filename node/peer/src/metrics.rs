use std::sync::atomic::AtomicU64;

use flotilla_base::NodeId;
use prometheus_client::{
    encoding::EncodeLabelSet,
    metrics::{counter::Counter, family::Family, gauge::Gauge},
    registry::Registry,
};

use crate::{Class, PeerRefusal};

/// The metrics of the peer network. All labels have bounded values: classes, reasons and the cluster's nodes.
#[derive(Clone, Default)]
pub struct PeerMetrics {
    pub(crate) refusals: RefusalCounter,
    connections: Family<TrafficLabels, Gauge>,
    exchanges: Family<TrafficLabels, Counter>,
    bytes: Family<TrafficLabels, Counter>,
    lost_packets: Family<PathLabels, Counter>,
    rtt: Family<PathLabels, Gauge<f64, AtomicU64>>,
    mtu: Family<PathLabels, Gauge>,
    pub(crate) suspects: Gauge,
    pub(crate) address_retries: Counter,
}

/// Counts the connections and requests that this node has refused, by reason.
#[derive(Clone, Default)]
pub(crate) struct RefusalCounter(Family<ReasonLabels, Counter>);

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct ReasonLabels {
    reason: &'static str,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct TrafficLabels {
    class: &'static str,
    direction: &'static str,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct PathLabels {
    peer: String,
    class: &'static str,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Direction {
    In,
    Out,
}

impl RefusalCounter {
    pub(crate) fn count(&self, refusal: PeerRefusal) {
        self.0.get_or_create(&ReasonLabels { reason: refusal.label() }).inc();
    }

    #[cfg(test)]
    pub(crate) fn of(&self, refusal: PeerRefusal) -> u64 {
        self.0.get_or_create(&ReasonLabels { reason: refusal.label() }).get()
    }
}

impl PeerMetrics {
    pub fn register(registry: &mut Registry) -> Self {
        let metrics = Self::default();
        for reason in PeerRefusal::labels() {
            drop(metrics.refusals.0.get_or_create(&ReasonLabels { reason }));
        }
        for class in Class::BY_ID {
            for labels in [Direction::In, Direction::Out].map(|direction| TrafficLabels::new(class, direction)) {
                drop(metrics.connections.get_or_create(&labels));
                drop(metrics.exchanges.get_or_create(&labels));
                drop(metrics.bytes.get_or_create(&labels));
            }
        }
        registry.register(
            "flotilla_peer_refused",
            "Refused connections and requests, by reason: `foreign_authority`, `foreign_cluster`, `expired`, \
             `no_certificate`, `wrong_key`, `removed`, `lost`, `unknown` (not a member), `wrong_node` (at that \
             address), `rolled_back`, `unwelcome`, `malformed`, `oversized`, `silent`, `crowded`, \
             `no_enrolment`",
            metrics.refusals.0.clone(),
        );
        registry.register(
            "flotilla_peer_connections",
            "Open connections to other nodes, by class (`raft`, `control`, `bulk`, `by_key`) and direction (`in`, `out`)",
            metrics.connections.clone(),
        );
        registry.register(
            "flotilla_peer_exchanges",
            "Requests sent to and received from other nodes",
            metrics.exchanges.clone(),
        );
        registry.register(
            "flotilla_peer_bytes",
            "Bytes of bodies sent to and received from other nodes",
            metrics.bytes.clone(),
        );
        registry.register(
            "flotilla_peer_lost_packets",
            "Packets to another node that were lost",
            metrics.lost_packets.clone(),
        );
        registry.register(
            "flotilla_peer_rtt_seconds",
            "Round trip time to another node, by its id",
            metrics.rtt.clone(),
        );
        registry.register("flotilla_peer_mtu_bytes", "Size of packets to another node", metrics.mtu.clone());
        registry.register("flotilla_peer_suspects", "Nodes that do not answer", metrics.suspects.clone());
        registry.register(
            "flotilla_peer_address_proofs",
            "Handshakes whose sender was first asked to prove its address",
            metrics.address_retries.clone(),
        );
        metrics
    }

    pub(crate) fn connections(&self, class: Class, direction: Direction) -> Gauge {
        self.connections.get_or_create(&TrafficLabels::new(class, direction)).clone()
    }

    pub(crate) fn exchange(&self, class: Class, direction: Direction) {
        self.exchanges.get_or_create(&TrafficLabels::new(class, direction)).inc();
    }

    pub(crate) fn bytes(&self, class: Class, direction: Direction) -> Counter {
        self.bytes.get_or_create(&TrafficLabels::new(class, direction)).clone()
    }

    /// Updates the round-trip time, MTU and packet loss metrics of a connection. Returns its total number of lost
    /// packets, which must be passed as `lost_before` in the next call for that connection.
    pub(crate) fn observe_path(&self, peer: NodeId, class: Class, path: &quinn::PathStats, lost_before: u64) -> u64 {
        // The peer's other connections open on demand, and may lose packets before they are first observed.
        for class in Class::BY_ID {
            drop(self.lost_packets.get_or_create(&PathLabels { peer: peer.to_string(), class: class.label() }));
        }
        let labels = PathLabels { peer: peer.to_string(), class: class.label() };
        self.rtt.get_or_create(&labels).set(path.rtt.as_secs_f64());
        self.mtu.get_or_create(&labels).set(i64::from(path.current_mtu));
        self.lost_packets.get_or_create(&labels).inc_by(path.lost_packets.saturating_sub(lost_before));
        path.lost_packets
    }

    /// Removes the gauges of a closed connection.
    pub(crate) fn forget_path(&self, peer: NodeId, class: Class) {
        let labels = PathLabels { peer: peer.to_string(), class: class.label() };
        self.rtt.remove(&labels);
        self.mtu.remove(&labels);
    }
}

impl TrafficLabels {
    fn new(class: Class, direction: Direction) -> Self {
        let direction = match direction {
            Direction::In => "in",
            Direction::Out => "out",
        };
        Self { class: class.label(), direction }
    }
}
