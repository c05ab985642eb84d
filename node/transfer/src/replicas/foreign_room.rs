//! Keeps another region's blobs below this node's high watermark when they are sent here: as the second copy of a push
//! whose own neighbours are away or full, or by a draining neighbour. Otherwise this region's own pushes would end too.
//!
//! The repair job budgets the copies that this node fetches by itself, and makes room for them here.

use std::time::Duration;

use flotilla_base::{ByteLen, NodeId};
use flotilla_oci::Digest;
use flotilla_state::ClusterNode;
use flotilla_storage::{EvictionGoal, EvictionRequest, StorageError};
use tokio::time::Instant;

use crate::{Transfer, cluster::replica_requirement::is_recovery_region, stands_in};

const EVICTION_TIME_LIMIT: Duration = Duration::from_secs(2);

impl Transfer {
    /// Returns whether this node takes `len` bytes of a second copy from `sender`. Copies that another region should
    /// keep by itself must stay below the high watermark.
    ///
    /// # Errors
    /// Fails on a disk error.
    pub async fn takes_second_copy(&self, sender: NodeId, len: ByteLen) -> Result<bool, StorageError> {
        Ok(!self.replaces_neighbour_of(sender) || self.make_room_below_high_watermark(len).await?)
    }

    /// Like [`Transfer::takes_second_copy`], for a known blob. The limit also applies if a draining neighbour hands over
    /// a blob that this region keeps in place of its homes.
    pub(super) async fn takes_copy_of(
        &self,
        digest: &Digest,
        sender: NodeId,
        len: ByteLen,
    ) -> Result<bool, StorageError> {
        let is_handed_over = {
            let view = self.core.cluster.view.load();
            let (map, record) = (&view.cluster.map, view.tables().blob(digest).ok().flatten());
            view.cluster.get(sender).is_some_and(ClusterNode::is_draining)
                && record.is_some_and(|record| stands_in(map, view.bucket(), self.core.cluster.region(map), &record))
        };
        if is_handed_over {
            self.make_room_below_high_watermark(len).await
        } else {
            self.takes_second_copy(sender, len).await
        }
    }

    /// Evicts until `len` more bytes fit below the high watermark, and returns whether they do.
    ///
    /// # Errors
    /// Fails on a disk error.
    pub async fn make_room_below_high_watermark(&self, len: ByteLen) -> Result<bool, StorageError> {
        let (blobs, began) = (&self.core.blobs, Instant::now());
        let (watermarks, capacity) = (blobs.watermarks(), blobs.usage().max.0.max(1));
        let share = u8::try_from(len.0.saturating_mul(100).div_ceil(capacity)).unwrap_or(u8::MAX);
        let Some(percent) = watermarks.high_percent.checked_sub(share) else { return Ok(false) };
        let (goal, time_limit) = (EvictionGoal::Percent(percent.min(watermarks.low_percent)), EVICTION_TIME_LIMIT);
        let mut has_evicted = false;
        while !blobs.fits_below_high_watermark(len).await? {
            // Pushed blobs can go only after their keepers have verified their copies.
            if std::mem::replace(&mut has_evicted, true) && !blobs.wait_for_room(began).await {
                return Ok(false);
            }
            blobs
                .evict(EvictionRequest {
                    goal,
                    selection: None,
                    is_dry_run: false,
                    prefers_used_once: false,
                    time_limit,
                })
                .await?;
        }
        Ok(true)
    }

    /// Returns whether `sender` has a neighbour of its own for second copies, and this node need not keep its blobs.
    fn replaces_neighbour_of(&self, sender: NodeId) -> bool {
        let (cluster, nodes) = (&self.core.cluster, self.core.cluster.nodes());
        let mut others = nodes.present().chain(nodes.missing()).filter(|node| node.id() != sender);
        !cluster.is_in_region(sender)
            && !is_recovery_region(&nodes.map, cluster.region(&nodes.map))
            && others.any(|node| nodes.map.region_of(sender) == Some(&node.record.region))
    }
}
