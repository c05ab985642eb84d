//! Limits the room that a node gives to the blobs of another region, which has fewer than two nodes left. Without the
//! limit, one node that leaves a large region would fill every smaller one, and end its pushes.
//!
//! A copy is *spare* if the blob has two others, or its home has shrunk. Spare copies stay below the low watermark, or
//! below the high one if the blob would have one copy without them.
//!
//! They hold up no change of the ring. A node that lacks one which a leaving node may have says so in its report, and
//! each draining node must then [check its own blobs](super::hand_over).

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use flotilla_base::ByteLen;
use flotilla_oci::Digest;
use flotilla_registry::NodeState;
use flotilla_state::{BlobRecord, View};
use flotilla_transfer::{has_had_two_nodes, keepers_in, stands_in};
use parking_lot::Mutex;
use tokio::time::sleep;

use super::{
    copy_check::MIN_COPIES,
    plan::{MissingBlob, StandIn},
    walk::PAGE_SIZE,
};
use crate::{Replicas, run_error::RunError};

/// The time after which a new blob can be evicted.
const EVICTION_DELAY: Duration = Duration::from_secs(6);

/// The room for spare copies. Its counts only grow, so that a measurement cannot overlook a copy that is on its way.
#[derive(Default)]
pub(super) struct SpareRoom {
    /// The bytes of all copies that have begun, and of those that have ended.
    begun: u64,
    ended: u64,
    /// The values that `begun` may reach, by the low and the high watermark.
    low_limit: u64,
    high_limit: u64,
    /// Whether a copy has found no room below the high watermark since the last measurement.
    is_exhausted: bool,
}

impl SpareRoom {
    fn fits(&self, len: ByteLen, is_second_copy: bool) -> bool {
        !self.is_exhausted && self.begun + len.0 <= if is_second_copy { self.high_limit } else { self.low_limit }
    }

    fn on_their_way(&self) -> ByteLen {
        ByteLen(self.begun - self.ended)
    }
}

/// Permits one copy. Drop it when the copy has ended.
pub(super) struct Admission(Arc<Mutex<SpareRoom>>, u64);

impl Drop for Admission {
    fn drop(&mut self) {
        self.0.lock().ended += self.1;
    }
}

impl Replicas {
    /// Returns `None` unless this region keeps the blob in place of its homes.
    pub(super) fn stand_in(&self, view: &View, digest: &Digest, record: &BlobRecord) -> Option<StandIn> {
        let (cluster, map) = (&view.cluster, &view.cluster.map);
        let region = map.region_of(self.node).filter(|region| stands_in(map, view.bucket(), region, record))?;
        let mut awaited = cluster.missing().chain(cluster.present().filter(|it| it.record.state != NodeState::Active));
        Some(StandIn {
            is_keeper: keepers_in(map, view.bucket(), region, digest, record).contains(&self.node),
            has_home_shrunk: record.homes.iter().any(|home| has_had_two_nodes(cluster, home))
                || awaited.any(|node| record.homes.contains(&node.record.region)),
        })
    }

    /// Works out how many bytes of spare copies fit below the watermarks, beside this node's other durable blobs.
    pub(super) async fn measure_spare_room(&self) -> Result<(), RunError> {
        let (blobs, mut after, mut used) = (self.transfer.blobs(), None, 0);
        let ended = self.spare_room.lock().ended;
        while has_short_region(&self.view.load()) {
            let view = self.view.load();
            let page = view.tables().blobs_page(after.as_ref(), PAGE_SIZE)?;
            let Some((last, _)) = page.last() else { break };
            after = Some(*last);
            for (digest, record) in &page {
                match self.describe(&view.cluster.map, *digest, record) {
                    Some((blob, true)) if blob.is_durable && blob.stand_in.is_none() => used += blob.len.0,
                    Some((blob, _)) if blob.is_durable => used += blobs.indexed_len(digest).unwrap_or_default().0,
                    _ => {}
                }
            }
            tokio::task::yield_now().await;
        }
        let limit = |percent| ended + (blobs.usage().max.0 / 100 * u64::from(percent)).saturating_sub(used);
        let (low, high) = (limit(blobs.watermarks().low_percent), limit(blobs.watermarks().high_percent));
        let mut room = self.spare_room.lock();
        (room.low_limit, room.high_limit, room.is_exhausted) = (low, high, false);
        Ok(())
    }

    /// Returns `None` if the blob must not be copied. A spare copy uses up some of the room for such copies.
    pub(super) async fn admit_copy(&self, copy: &MissingBlob) -> Option<Admission> {
        if !copy.is_spare() {
            return Some(Admission(self.spare_room.clone(), 0));
        }
        let (is_second_copy, bytes) = (self.is_second_copy(copy), copy.len.0);
        let admission = {
            let mut room = self.spare_room.lock();
            if !room.fits(copy.len, is_second_copy) {
                return None;
            }
            room.begun += bytes;
            Admission(self.spare_room.clone(), bytes)
        };
        // The measurement counts on evicting the further copies, which stay as long as their keepers lack them.
        for pause in [Duration::ZERO, EVICTION_DELAY] {
            sleep(pause).await;
            let on_their_way = self.spare_room.lock().on_their_way();
            if self.transfer.make_room_below_high_watermark(on_their_way).await.unwrap_or(false) {
                return Some(admission);
            }
        }
        self.spare_room.lock().is_exhausted = true;
        None
    }

    /// Admits a copy that no repair run has planned, if it fits below the high watermark beside those on their way.
    pub(super) async fn admit_unplanned_copy(&self, len: ByteLen) -> Option<Admission> {
        let (admission, on_their_way) = {
            let mut room = self.spare_room.lock();
            room.begun += len.0;
            (Admission(self.spare_room.clone(), len.0), room.on_their_way())
        };
        self.transfer.make_room_below_high_watermark(on_their_way).await.unwrap_or(false).then_some(admission)
    }

    pub(super) fn has_spare_room(&self, len: ByteLen, is_second_copy: bool) -> bool {
        self.spare_room.lock().fits(len, is_second_copy)
    }

    /// Returns whether the blob has two other copies that stay, so that leaving out this spare one is no fault.
    pub(super) fn is_third_copy(&self, copy: &MissingBlob) -> bool {
        copy.holders.len() >= MIN_COPIES && !self.is_required_by_drains(copy)
    }

    pub(super) fn lacks_room_for(&self, copy: &MissingBlob) -> bool {
        copy.is_spare() && !self.has_spare_room(copy.len, self.is_second_copy(copy))
    }

    /// Returns whether the blob has one copy, or will have one when a neighbour has left.
    fn is_second_copy(&self, copy: &MissingBlob) -> bool {
        let leaving = self.leaving_nodes();
        let moves_here = copy.holders.iter().any(|holder| leaving.contains(holder) && self.is_regional_peer(*holder));
        copy.holders.len() < MIN_COPIES || moves_here && self.may_lose_second_copy(copy)
    }

    /// Returns whether a leaving node may rely on this copy. If this node lacks it, its report must say so.
    pub(super) fn is_required_by_drains(&self, copy: &MissingBlob) -> bool {
        !copy.is_spare() || self.may_lose_second_copy(copy)
    }

    fn may_lose_second_copy(&self, copy: &MissingBlob) -> bool {
        let leaving = self.leaving_nodes();
        let staying = copy.holders.iter().filter(|holder| !leaving.contains(holder)).count();
        !leaving.is_empty() && staying < MIN_COPIES && (staying < copy.holders.len() || !copy.is_complete)
    }
}

/// Returns whether one of several regions has too few nodes for its blobs. Only then can there be spare copies.
fn has_short_region(view: &View) -> bool {
    let regions = BTreeSet::from_iter(view.cluster.nodes.values().map(|node| node.record.region.as_str()));
    regions.len() > 1 && regions.iter().any(|region| view.cluster.map.ring_members(region).len() < MIN_COPIES)
}
