//! Limits the room that a node gives to the blobs of another region, which has fewer than two nodes left. Without the
//! limit, one node that leaves a large region would fill every smaller one, and end its pushes.
//!
//! Such *spare copies* stay below the low watermark, and second copies get that room first. They hold up no change of
//! the ring, unless a leaving node would take a blob's second copy with it.
//!
//! A second copy has no limit if its home waits for no lost or draining node, because no other copy can turn up.

use std::{collections::BTreeSet, sync::Arc};

use flotilla_base::NodeId;
use flotilla_oci::Digest;
use flotilla_state::{BlobRecord, View};
use flotilla_transfer::{blob_key, stands_in};
use parking_lot::Mutex;

use super::{
    copy_check::MIN_COPIES,
    plan::{MissingBlob, Spare},
    walk::PAGE_SIZE,
};
use crate::{Replicas, run_error::RunError};

#[derive(Default)]
pub(super) struct SpareRoom {
    second: Arc<Mutex<Room>>,
    further: Arc<Mutex<Room>>,
}

impl SpareRoom {
    fn of(&self, spare: Spare) -> &Arc<Mutex<Room>> {
        match spare {
            Spare::Second => &self.second,
            Spare::Further => &self.further,
        }
    }
}

/// The room for one kind of copies. Its counts only grow, so that a measurement cannot overlook a copy that is on its
/// way.
#[derive(Default)]
struct Room {
    /// The bytes of all copies that have begun, and of those that have ended.
    begun: u64,
    ended: u64,
    /// The value that `begun` may reach.
    limit: u64,
}

impl Room {
    fn fits(&self, bytes: u64) -> bool {
        self.begun + bytes <= self.limit
    }
}

/// Permits one copy. Drop it when the copy has ended.
pub(super) struct Admission(Option<Arc<Mutex<Room>>>, u64);

impl Drop for Admission {
    fn drop(&mut self) {
        if let Some(room) = &self.0 {
            room.lock().ended += self.1;
        }
    }
}

impl Replicas {
    /// Returns whether this region keeps the blob in place of its homes.
    pub(super) fn stands_in(&self, digest: &Digest) -> bool {
        let view = self.view.load();
        let map = &view.cluster.map;
        let (Some(region), Ok(Some(record))) = (map.region_of(self.node), view.tables().blob(digest)) else {
            return false;
        };
        stands_in(map, view.bucket(), region, &record)
    }

    /// Returns the kind of spare copy that this node would keep of the blob, or `None` if its copy has no limit.
    pub(super) fn spare_kind(&self, view: &View, digest: &Digest, record: &BlobRecord) -> Option<Spare> {
        let (cluster, map) = (&view.cluster, &view.cluster.map);
        let region = map.region_of(self.node).filter(|region| stands_in(map, view.bucket(), region, record))?;
        let at_home: usize = record.homes.iter().map(|home| map.ring_members(home).len()).sum();
        if !map.owners(region, blob_key(digest), MIN_COPIES.saturating_sub(at_home)).contains(self.node) {
            return Some(Spare::Further);
        }
        let mut awaited = cluster.missing().chain(cluster.present().filter(|node| node.is_draining()));
        awaited.any(|node| record.homes.contains(&node.record.region)).then_some(Spare::Second)
    }

    /// Returns whether a copy of this kind is a spare one. A blob that only this region has is treated like its own.
    pub(super) fn is_spare_copy(&self, kind: Option<Spare>, holders: &[NodeId]) -> bool {
        let map = &self.view.load().cluster.map;
        kind.is_some() && holders.iter().any(|holder| map.region_of(*holder) != map.region_of(self.node))
    }

    /// Works out how many bytes of spare copies fit below the low watermark, beside this node's other durable blobs.
    pub(super) async fn measure_spare_room(&self) -> Result<(), RunError> {
        let (blobs, mut after, mut used, mut lacked_seconds) = (self.transfer.blobs(), None, 0, 0);
        let ended = [Spare::Second, Spare::Further].map(|kind| self.spare_room.of(kind).lock().ended);
        while has_short_region(&self.view.load()) {
            let view = self.view.load();
            let page = view.tables().blobs_page(after.as_ref(), PAGE_SIZE)?;
            let Some((last, _)) = page.last() else { break };
            after = Some(*last);
            let described =
                page.iter().filter_map(|(digest, record)| self.describe(&view.cluster.map, *digest, record));
            for (blob, is_owner) in described.filter(|(blob, _)| blob.is_durable) {
                match (blobs.indexed_len(&blob.digest), blob.spare) {
                    (Some(len), _) => used += len.0,
                    (None, None) if is_owner => used += blob.len.0,
                    (None, Some(Spare::Second)) => lacked_seconds += blob.len.0,
                    (None, _) => {}
                }
            }
            tokio::task::yield_now().await;
        }
        let free = (blobs.usage().max.0 / 100 * u64::from(blobs.watermarks().low_percent)).saturating_sub(used);
        self.spare_room.second.lock().limit = ended[0] + free;
        self.spare_room.further.lock().limit = ended[1] + free.saturating_sub(lacked_seconds);
        Ok(())
    }

    /// Returns `None` if the blob must not be copied. A spare copy uses up some of the room for such copies.
    pub(super) fn admit_copy(&self, copy: &MissingBlob) -> Option<Admission> {
        let Some(kind) = self.room_taken_by(copy) else { return Some(Admission(None, 0)) };
        let shared = self.spare_room.of(kind);
        let mut room = shared.lock();
        room.fits(copy.len.0).then(|| {
            room.begun += copy.len.0;
            Admission(Some(shared.clone()), copy.len.0)
        })
    }

    pub(super) fn has_room_for(&self, copy: &MissingBlob) -> bool {
        self.room_taken_by(copy).is_none_or(|kind| self.spare_room.of(kind).lock().fits(copy.len.0))
    }

    /// Returns the room that the copy counts against. A second copy that only moves within this region needs none, so
    /// that a drain can end. The region head alone takes it.
    fn room_taken_by(&self, copy: &MissingBlob) -> Option<Spare> {
        let moves_here = || {
            let leaving = self.leaving_nodes();
            copy.holders.iter().any(|holder| leaving.contains(holder) && self.is_regional_peer(*holder))
                && self.may_lose_second_copy(copy)
                && self.transfer.is_region_head(&copy.digest)
        };
        copy.spare.filter(|_| self.is_spare_copy(copy.spare, &copy.holders) && !moves_here())
    }

    /// Returns whether this node must have the blob before it reports that it has its share of the ring.
    pub(super) fn holds_up_ring(&self, copy: &MissingBlob) -> bool {
        !self.is_spare_copy(copy.spare, &copy.holders) || self.may_lose_second_copy(copy)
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
