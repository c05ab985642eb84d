//! Keeps another region's blobs below this node's high watermark while it cannot evict them. They come as the second
//! copy of a push whose own neighbours are away or full, from a draining neighbour, or with a pull. Otherwise this
//! region's own pushes would end too.
//!
//! The repair job budgets the copies that this node fetches by itself, and makes room for them here.

use std::time::Duration;

use flotilla_base::{ByteLen, NodeId};
use flotilla_oci::Digest;
use flotilla_state::{Cluster, ClusterNode};
use flotilla_storage::{EvictionGoal, EvictionRequest, StorageError};
use tokio::time::Instant;

use super::handover::COPIES_FOR_EVICTION;
use crate::{Transfer, cluster::replica_requirement::is_recovery_region, core::Core, stands_in};

const EVICTION_TIME_LIMIT: Duration = Duration::from_secs(2);

/// Returns whether nodes of different names have ever belonged to `region`.
pub fn has_had_two_nodes(cluster: &Cluster, region: &str) -> bool {
    let mut names = cluster.nodes.values().filter(|node| node.record.region == region).map(|node| &node.record.name);
    names.next().is_some_and(|first| names.any(|name| name != first))
}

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
        let Some(goal) = self.core.goal_with_room_for(len) else { return Ok(false) };
        let mut has_evicted = false;
        while !blobs.fits_below_high_watermark(len).await? {
            // Pushed blobs can go only after their keepers have verified their copies.
            if std::mem::replace(&mut has_evicted, true) && !blobs.wait_for_room(began).await {
                return Ok(false);
            }
            self.core.evict_to(goal).await?;
        }
        Ok(true)
    }

    /// Returns whether `sender` has or had a neighbour for its second copies, and this node need not keep its blobs.
    fn replaces_neighbour_of(&self, sender: NodeId) -> bool {
        let (cluster, nodes) = (&self.core.cluster, self.core.cluster.nodes());
        !cluster.is_in_region(sender)
            && !is_recovery_region(&nodes.map, cluster.region(&nodes.map))
            && nodes.get(sender).is_some_and(|sender| has_had_two_nodes(&nodes, &sender.record.region))
    }
}

impl Core {
    /// Returns whether a fill may store the blob. It waits for no other node, because a client may be waiting.
    pub(crate) async fn may_store_foreign(&self, digest: &Digest, len: ByteLen) -> Result<bool, StorageError> {
        if !self.is_pinned_by_its_homes(digest) || self.blobs.fits_below_high_watermark(len).await? {
            return Ok(true);
        }
        let Some(goal) = self.goal_with_room_for(len) else { return Ok(false) };
        self.evict_to(goal).await?;
        self.blobs.fits_below_high_watermark(len).await
    }

    /// Returns whether the blob belongs to other regions, in which too few nodes answer to permit an eviction here.
    fn is_pinned_by_its_homes(&self, digest: &Digest) -> bool {
        let view = self.cluster.view.load();
        let (nodes, region) = (&view.cluster, self.cluster.region(&view.cluster.map));
        let Some(record) = view.tables().blob(digest).ok().flatten() else { return false };
        if record.homes.is_empty() || record.homes.iter().any(|home| home == region) {
            return false;
        }
        let at_home = nodes.active(None).filter(|node| record.homes.contains(&node.record.region));
        at_home.filter(|node| !self.cluster.is_suspect(node.id())).count() < COPIES_FOR_EVICTION
            && !is_recovery_region(&nodes.map, region)
            && record.intact_object().is_none()
    }

    /// Returns how far to evict for `len` more bytes below the high watermark, or `None` if they can never fit.
    fn goal_with_room_for(&self, len: ByteLen) -> Option<EvictionGoal> {
        let (watermarks, capacity) = (self.blobs.watermarks(), self.blobs.usage().max.0.max(1));
        let share = u8::try_from(len.0.saturating_mul(100).div_ceil(capacity)).unwrap_or(u8::MAX);
        Some(EvictionGoal::Percent(watermarks.high_percent.checked_sub(share)?.min(watermarks.low_percent)))
    }

    async fn evict_to(&self, goal: EvictionGoal) -> Result<(), StorageError> {
        let time_limit = EVICTION_TIME_LIMIT;
        let request =
            EvictionRequest { goal, selection: None, is_dry_run: false, prefers_used_once: false, time_limit };
        self.blobs.evict(request).await.map(drop)
    }
}
