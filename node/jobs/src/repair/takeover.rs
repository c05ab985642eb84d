//! Limits the room that a node gives to another region's blobs while that region waits for a lost node. Without the
//! limit, one lost node of a large region would fill every smaller one, and end its pushes.
//!
//! Such *spare copies* hold up no change of the ring, unless a leaving node would take a blob's second copy with it.

use std::sync::Arc;

use flotilla_base::{ByteLen, NodeId};
use flotilla_oci::Digest;
use parking_lot::Mutex;

use super::{copy_check::MIN_COPIES, plan::MissingBlob, walk::PAGE_SIZE};
use crate::{Replicas, run_error::RunError};

/// The room for spare copies. Its counts only grow, so that a measurement cannot overlook a copy that is on its way.
#[derive(Default)]
pub(super) struct SpareRoom {
    /// The bytes of all copies that have begun, and of those that have ended.
    begun: u64,
    ended: u64,
    /// The value that `begun` may reach.
    limit: u64,
}

/// Permits one copy. Drop it when the copy has ended.
pub(super) struct Admission(Arc<Mutex<SpareRoom>>, u64);

impl Drop for Admission {
    fn drop(&mut self) {
        self.0.lock().ended += self.1;
    }
}

impl Replicas {
    /// Returns whether this region keeps the blob only in place of a lost node, and one of `holders` is elsewhere.
    pub(super) fn is_spare_copy(&self, digest: &Digest, holders: &[NodeId]) -> bool {
        let view = self.view.load();
        let region = |node| view.cluster.map.region_of(node);
        holders.iter().any(|holder| region(*holder) != region(self.node)) && self.stands_in(digest)
    }

    pub(super) fn stands_in(&self, digest: &Digest) -> bool {
        let view = self.view.load();
        let (Some(own), Ok(Some(record))) = (view.cluster.get(self.node), view.tables().blob(digest)) else {
            return false;
        };
        !own.is_for_recovery()
            && !record.homes.contains(&own.record.region)
            && view.cluster.missing().any(|lost| record.homes.contains(&lost.record.region))
    }

    /// Works out how many bytes of spare copies fit below the low watermark, beside this node's other durable blobs.
    pub(super) async fn measure_spare_room(&self) -> Result<(), RunError> {
        let (blobs, mut after, mut kept, mut stored) = (self.transfer.blobs(), None, 0, 0);
        let ended = self.spare_room.lock().ended;
        while self.view.load().cluster.missing().next().is_some() {
            let view = self.view.load();
            let page = view.tables().blobs_page(after.as_ref(), PAGE_SIZE)?;
            let Some((last, _)) = page.last() else { break };
            after = Some(*last);
            for (digest, record) in &page {
                match self.describe(&view.cluster.map, *digest, record) {
                    Some((blob, true)) if blob.is_durable && !self.stands_in(digest) => kept += blob.len.0,
                    Some((blob, _)) if blob.is_durable => stored += blobs.indexed_len(digest).unwrap_or_default().0,
                    _ => {}
                }
            }
            tokio::task::yield_now().await;
        }
        let limit = blobs.usage().max.0 / 100 * u64::from(blobs.watermarks().low_percent);
        self.spare_room.lock().limit = ended + limit.saturating_sub(kept + stored);
        Ok(())
    }

    /// Returns `None` if the blob must not be copied. A spare copy uses up some of the room for such copies.
    pub(super) fn admit_copy(&self, copy: &MissingBlob) -> Option<Admission> {
        let bytes = if self.needs_spare_room(copy) { copy.len.0 } else { 0 };
        let mut room = self.spare_room.lock();
        if bytes > 0 && room.begun + bytes > room.limit {
            return None;
        }
        room.begun += bytes;
        Some(Admission(self.spare_room.clone(), bytes))
    }

    /// Returns whether the copy counts against the limit. A second copy that only moves within this region does not, so
    /// that a drain can end. The region head alone takes it.
    pub(super) fn needs_spare_room(&self, copy: &MissingBlob) -> bool {
        let moves_here = || {
            let leaving = self.leaving_nodes();
            copy.holders.iter().any(|holder| leaving.contains(holder) && self.is_regional_peer(*holder))
                && self.may_lose_second_copy(copy)
                && self.transfer.is_region_head(&copy.digest)
        };
        copy.is_durable && self.is_spare_copy(&copy.digest, &copy.holders) && !moves_here()
    }

    /// Returns whether this node must have the blob before it reports that it has its share of the ring.
    pub(super) fn holds_up_ring(&self, copy: &MissingBlob) -> bool {
        !self.is_spare_copy(&copy.digest, &copy.holders) || self.may_lose_second_copy(copy)
    }

    fn may_lose_second_copy(&self, copy: &MissingBlob) -> bool {
        let leaving = self.leaving_nodes();
        let staying = copy.holders.iter().filter(|holder| !leaving.contains(holder)).count();
        !leaving.is_empty() && staying < MIN_COPIES && (staying < copy.holders.len() || !copy.is_complete)
    }

    pub(super) fn has_spare_room(&self, len: ByteLen) -> bool {
        let room = self.spare_room.lock();
        room.begun + len.0 <= room.limit
    }
}
