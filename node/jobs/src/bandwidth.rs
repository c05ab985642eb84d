//! Limits the bandwidth of background copies from other regions. Copies that a client waits for are not limited.

use flotilla_base::{ByteLen, NodeId};
use flotilla_runtime::{Published, Throttle};
use flotilla_state::View;

use crate::ReplicationConfig;

/// Limits the bandwidth that a region uses to copy blobs from other regions, for replication and repair. Each node gets
/// a fixed, equal share of the limit. The nodes do not coordinate, so an idle node's share goes unused.
pub struct CrossRegionLimiter {
    node: NodeId,
    view: Published<View>,
    /// The region's limit in bytes per second, and this node's throttle. `None` means unlimited.
    limit: Option<(ByteLen, Throttle)>,
}

impl CrossRegionLimiter {
    pub fn new(node: NodeId, view: Published<View>, config: &ReplicationConfig) -> Self {
        let limit = config.bandwidth.map(|bandwidth| (bandwidth, Throttle::new(bandwidth)));
        Self { node, view, limit }
    }

    pub(crate) fn is_limited(&self) -> bool {
        self.limit.is_some()
    }

    /// Returns whether a copy from `holders` is subject to the bandwidth limit.
    pub(crate) fn is_throttled(&self, holders: &[NodeId]) -> bool {
        self.is_limited() && self.sharing_nodes(holders).is_some()
    }

    /// Waits until the bandwidth limit allows copying `len` bytes from the nodes in `holders`. Returns the rate for
    /// that copy, in bytes per second. Returns `None` at once if no limit applies.
    ///
    /// Cancel safe, but a cancelled call still counts against the limit.
    pub(crate) async fn acquire(&self, len: ByteLen, holders: &[NodeId]) -> Option<ByteLen> {
        let (bandwidth, throttle) = self.limit.as_ref()?;
        let nodes = self.sharing_nodes(holders)?;
        // This node may use only its share of the region's bandwidth, but `throttle` is set to the full bandwidth. So
        // multiply the length by the number of nodes. With 3 nodes, for example, 1 MiB counts as 3 MiB.
        throttle.acquire(len.0.saturating_mul(nodes)).await;
        Some(ByteLen((bandwidth.0 / nodes).max(1)))
    }

    /// Returns the number of nodes that share this region's bandwidth limit. Returns `None` if one of the blob's
    /// `holders` is in this region, so that the copy does not cross regions.
    fn sharing_nodes(&self, holders: &[NodeId]) -> Option<u64> {
        let view = self.view.load();
        let map = &view.cluster.map;
        let region = map.region_of(self.node)?;
        let is_near = holders.iter().any(|holder| map.region_of(*holder) == Some(region));
        if is_near {
            return None;
        }
        u64::try_from(map.ring_members(region).len().max(1)).ok()
    }
}
