use std::{collections::BTreeMap, sync::Arc, time::Duration};

use flotilla_base::{AppliedPosition, NodeId, Timestamp, UpstreamPause};
use serde::{Deserialize, Serialize};

/// A node's own status, which it sends in response to each ping.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HealthSample {
    pub seen: AppliedPosition,
    pub clock: Timestamp,
    /// The current leader as far as the node knows.
    pub leader: Option<NodeId>,
    /// Whether the node's disk is full, so that it cannot store more blobs.
    pub disk_full: bool,
    /// Whether the node is about to stop, so that other nodes should be preferred.
    pub draining: bool,
    /// The highest level that the node supports.
    pub level: u16,
    /// Milliseconds since the node last heard from a leader, measured at the time in `clock`.
    pub leader_heard_ms: u64,
    /// The heartbeat interval of the node's `raft.profile`, or 0 if it is not reported.
    pub heartbeat_ms: u64,
    /// The pauses that this node is making because upstream registries answered with status 429. They are shared so
    /// that the other nodes pause too. At most [`MAX_PAUSES`].
    pub pauses: Vec<UpstreamPause>,
}

pub const MAX_PAUSES: usize = 16;

/// What the failure detector knows of one other node.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PeerHealth {
    /// Whether the node seems to be down, because three pings went unanswered or its connection closed. Callers skip
    /// such a node instead of waiting for it.
    pub suspect: bool,
    /// The smoothed round-trip time, or `None` before the first answer.
    pub rtt: Option<Duration>,
    /// The time of the last answer on this node's wall clock, or 0 before the first answer.
    pub last_heard: Timestamp,
    /// The time at which this node saw a reason to check the node. `None` for a node that is pinged in every round.
    pub doubted_since: Option<Timestamp>,
    pub sample: HealthSample,
}

/// The health of all nodes that this node pings. Health only decides which node is asked for a blob first. It never
/// changes which nodes must store the blob.
///
/// In a large cluster, a non-voter has no entry for most of the nodes that are well.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Health {
    peers: BTreeMap<NodeId, PeerHealth>,
    /// The round-trip times that are assumed for the nodes that this node does not ping in every round.
    estimated_rtts: Arc<BTreeMap<NodeId, Duration>>,
}

/// The round-trip time that is assumed until one is measured.
const DEFAULT_RTT: Duration = Duration::from_millis(50);

impl Health {
    pub fn new(peers: BTreeMap<NodeId, PeerHealth>) -> Self {
        Self::with_estimates(peers, Arc::default())
    }

    pub(crate) fn with_estimates(
        peers: BTreeMap<NodeId, PeerHealth>,
        estimated_rtts: Arc<BTreeMap<NodeId, Duration>>,
    ) -> Self {
        Self { peers, estimated_rtts }
    }

    /// Returns whether `node` seems to be down. Returns `false` for an unknown node, because it may have just joined.
    pub fn is_suspect(&self, node: NodeId) -> bool {
        self.peers.get(&node).is_some_and(|peer| peer.suspect)
    }

    /// Returns the measured round-trip time to `node`, or else an estimate from the other nodes of its region.
    pub fn rtt(&self, node: NodeId) -> Duration {
        let measured = self.peers.get(&node).and_then(|peer| peer.rtt);
        measured.or_else(|| self.estimated_rtts.get(&node).copied()).unwrap_or(DEFAULT_RTT)
    }

    pub fn get(&self, node: NodeId) -> Option<&PeerHealth> {
        self.peers.get(&node)
    }

    pub fn iter(&self) -> impl Iterator<Item = (NodeId, &PeerHealth)> {
        self.peers.iter().map(|(node, peer)| (*node, peer))
    }
}
