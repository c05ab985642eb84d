use std::sync::atomic::AtomicU64;

use flotilla_base::NodeId;
use prometheus_client::{
    encoding::EncodeLabelSet,
    metrics::{counter::Counter, family::Family, gauge::Gauge},
    registry::Registry,
};

use crate::{Class, Refusal};

/// The metrics of the peer network. All labels have bounded values: classes, reasons and the cluster's nodes.
#[derive(Clone, Default)]
pub struct PeerMetrics {
    pub(crate) refusals: Refusals,
    connections: Family<Way, Gauge>,
    exchanges: Family<Way, Counter>,
    bytes: Family<Way, Counter>,
    lost_packets: Family<Of, Counter>,
    rtt: Family<Of, Gauge<f64, AtomicU64>>,
    mtu: Family<Of, Gauge>,
    pub(crate) suspects: Gauge,
    pub(crate) proofs: Counter,
}

/// Counts refusals by reason. The node that refuses does the counting.
#[derive(Clone, Default)]
pub(crate) struct Refusals(Family<Reason, Counter>);

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct Reason {
    reason: &'static str,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct Way {
    class: &'static str,
    direction: &'static str,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct Of {
    peer: String,
    class: &'static str,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Direction {
    In,
    Out,
}

impl Refusals {
    pub(crate) fn count(&self, refusal: Refusal) {
        self.0.get_or_create(&Reason { reason: refusal.label() }).inc();
    }

    #[cfg(test)]
    pub(crate) fn of(&self, refusal: Refusal) -> u64 {
        self.0.get_or_create(&Reason { reason: refusal.label() }).get()
    }
}

impl PeerMetrics {
    pub fn register(registry: &mut Registry) -> Self {
        let metrics = Self::default();
        registry.register(
            "flotilla_peer_refused",
            "Refused connections and requests, by reason",
            metrics.refusals.0.clone(),
        );
        registry.register("flotilla_peer_connections", "Open connections to other nodes", metrics.connections.clone());
        registry.register("flotilla_peer_exchanges", "Requests sent to and received from other nodes", metrics.exchanges.clone());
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
        registry.register("flotilla_peer_rtt_seconds", "Round trip time to another node", metrics.rtt.clone());
        registry.register("flotilla_peer_mtu_bytes", "Size of packets to another node", metrics.mtu.clone());
        registry.register("flotilla_peer_suspects", "Nodes that do not answer", metrics.suspects.clone());
        registry.register(
            "flotilla_peer_address_proofs",
            "Handshakes whose sender was first asked to prove its address",
            metrics.proofs.clone(),
        );
        metrics
    }

    pub(crate) fn connections(&self, class: Class, direction: Direction) -> Gauge {
        self.connections.get_or_create(&Way::new(class, direction)).clone()
    }

    pub(crate) fn exchange(&self, class: Class, direction: Direction) {
        self.exchanges.get_or_create(&Way::new(class, direction)).inc();
    }

    pub(crate) fn bytes(&self, class: Class, direction: Direction) -> Counter {
        self.bytes.get_or_create(&Way::new(class, direction)).clone()
    }

    /// Updates the metrics of a connection's path and returns its total of lost packets. Pass that total as
    /// `lost_before` in the next call for the same connection.
    pub(crate) fn path(&self, peer: NodeId, class: Class, path: &quinn::PathStats, lost_before: u64) -> u64 {
        let of = Of { peer: peer.to_string(), class: class.label() };
        self.rtt.get_or_create(&of).set(path.rtt.as_secs_f64());
        self.mtu.get_or_create(&of).set(i64::from(path.current_mtu));
        self.lost_packets.get_or_create(&of).inc_by(path.lost_packets.saturating_sub(lost_before));
        path.lost_packets
    }

    /// Removes the gauges of a closed connection.
    pub(crate) fn forget_path(&self, peer: NodeId, class: Class) {
        let of = Of { peer: peer.to_string(), class: class.label() };
        self.rtt.remove(&of);
        self.mtu.remove(&of);
    }
}

impl Way {
    fn new(class: Class, direction: Direction) -> Self {
        let direction = match direction {
            Direction::In => "in",
            Direction::Out => "out",
        };
        Self { class: class.label(), direction }
    }
}
