//! Keeps the pushes of a region whose other nodes are away or full from filling this node's disk with their second
//! copies. Otherwise this region's own pushes would end too.

use std::time::Duration;

use flotilla_base::{ByteLen, NodeId};
use flotilla_storage::{EvictionGoal, EvictionRequest, StorageError};

use crate::{Transfer, cluster::replica_requirement::is_recovery_region};

const EVICTION_TIME_LIMIT: Duration = Duration::from_secs(2);

impl Transfer {
    /// Returns whether this node takes `len` bytes of a second copy from `sender`, and evicts cached blobs to that end.
    /// Copies that another region should keep by itself must stay below the high watermark.
    ///
    /// # Errors
    /// Fails on a disk error.
    pub async fn takes_second_copy(&self, sender: NodeId, len: ByteLen) -> Result<bool, StorageError> {
        let blobs = &self.core.blobs;
        if !self.relieves(sender) || blobs.fits_below_high_watermark(len).await? {
            return Ok(true);
        }
        let (watermarks, capacity) = (blobs.watermarks(), blobs.usage().max.0.max(1));
        let share = u8::try_from(len.0.saturating_mul(100).div_ceil(capacity)).unwrap_or(u8::MAX);
        let Some(percent) = watermarks.high_percent.checked_sub(share) else { return Ok(false) };
        let goal = EvictionGoal::Percent(percent.min(watermarks.low_percent));
        let time_limit = EVICTION_TIME_LIMIT;
        blobs
            .evict(EvictionRequest { goal, selection: None, is_dry_run: false, prefers_used_once: false, time_limit })
            .await?;
        blobs.fits_below_high_watermark(len).await
    }

    /// Returns whether `sender` has a neighbour of its own for second copies, and this node need not keep its blobs.
    fn relieves(&self, sender: NodeId) -> bool {
        let (cluster, nodes) = (&self.core.cluster, self.core.cluster.nodes());
        let mut others = nodes.present().chain(nodes.missing()).filter(|node| node.id() != sender);
        !cluster.is_in_region(sender)
            && !is_recovery_region(&nodes.map, cluster.region(&nodes.map))
            && others.any(|node| nodes.map.region_of(sender) == Some(&node.record.region))
    }
}
