//! Finds the blobs that this node should have according to the hash ring, but lacks. It reads the blob records page by
//! page.
//!
//! A missing blob that this region must keep permanently (a *durable* blob) may be copied from any region. A cached
//! blob is only copied within this region. The exception is a disaster recovery region, which also copies cached blobs
//! from other regions.

use std::sync::atomic::Ordering;

use flotilla_base::{ByteLen, NodeId, store::StoreError};
use flotilla_oci::Digest;
use flotilla_placement::ClusterMap;
use flotilla_state::{BlobRecord, Op, Placement, View};
use flotilla_transfer::{
    COPIES, DURABLE_COPIES, ReplicaRequirement, SurveyResult, TransferError, blob_key, keepers, replica_requirement,
};

use crate::{
    repair::{plan::MissingBlob, replicas::Replicas},
    run_error::RunError,
};

/// Number of blob records examined at a time. A larger page would not fit into one query to another node, or into one
/// Raft command.
pub(super) const PAGE_SIZE: usize = 256;

/// One page of the cluster's blob records, reduced to the blobs that this node must store or check.
#[derive(Default)]
struct Page {
    owned: Vec<MissingBlob>,
    /// The blobs that this node must keep and already has on its disk. They start out in `owned`, and are moved here
    /// when the disk is checked.
    stored: Vec<(Digest, Option<ByteLen>)>,
    /// Pushed blobs for which this node must check that all required copies exist. Each comes with the list of nodes
    /// that must keep it.
    ///
    /// Each blob is checked by just one node: the first in its list.
    to_place: Vec<(Digest, Vec<NodeId>)>,
    /// Pushed blobs that are not placed yet, and have lost a node that took their push.
    bereft: Vec<(Digest, ByteLen)>,
    next: Option<Digest>,
}

/// The position of a walk through the blob records.
pub(crate) struct Walk {
    after: Option<Digest>,
    ended: bool,
    /// The reason why placed blobs could not be recorded. The walk goes on without trying again, because copying needs
    /// no majority.
    pub(super) unrecorded: Option<RunError>,
}

impl Walk {
    pub(crate) fn new() -> Self {
        Self { after: None, ended: false, unrecorded: None }
    }

    pub(super) fn after(digest: Option<Digest>) -> Self {
        Self { after: digest, ..Self::new() }
    }

    pub(super) fn rewind(&mut self) {
        (self.after, self.ended) = (None, false);
    }
}

impl Replicas {
    /// Scans the next page of blob records. Returns the blobs that this node should have but lacks, each with the nodes
    /// that have it. Returns `None` after the last page.
    ///
    /// As a side effect, it records which pushed blobs now have all their required copies.
    pub(crate) async fn next_missing(&self, walk: &mut Walk) -> Result<Option<Vec<MissingBlob>>, RunError> {
        let Some(Page { owned: mut lacked, to_place, bereft, .. }) = self.next_page(walk).await? else {
            return Ok(None);
        };
        if walk.unrecorded.is_none() {
            walk.unrecorded = self.mark_placed(to_place).await.err();
        }
        self.give_second_copies(bereft).await?;
        self.find_holders(&mut lacked, false).await;
        Ok(Some(lacked))
    }

    /// Finds out which nodes have each blob in `lacked`.
    ///
    /// First asks the nodes that should have the blob. If none has it, asks all nodes, but only in two cases:
    /// - The blob must be kept permanently.
    /// - `is_damaged` is set, which means that this node's own copy was damaged.
    ///
    /// A spare copy need not have followed earlier changes of the ring, so all nodes are asked for it while one leaves.
    pub(crate) async fn find_holders(&self, lacked: &mut [MissingBlob], is_damaged: bool) {
        let (shared, required): (Vec<_>, Vec<_>) = lacked.iter_mut().partition(|missing| missing.is_shared);
        let surveyed = self.transfer.survey_region(&digests_of(&shared)).await;
        fill_in(shared, surveyed);
        let surveyed = self.transfer.survey(&digests_of(&required)).await;
        fill_in(required, surveyed);
        // As a last resort, ask all nodes about the blobs that are still not found, because any node may happen to have
        // a copy. Do this only for blobs that must be kept permanently, or whose local copy was damaged.
        let is_node_leaving = !self.leaving_nodes().is_empty();
        let doubtful = Vec::from_iter(lacked.iter_mut().filter(|missing| {
            (missing.is_durable || is_damaged) && missing.holders.is_empty()
                || is_node_leaving && missing.is_durable && missing.stand_in.is_some()
        }));
        let surveyed = self.transfer.survey_all_nodes(&digests_of(&doubtful)).await;
        fill_in(doubtful, surveyed);
        self.find_on_leaving_neighbours(lacked).await;
        for missing in lacked {
            missing.is_missed_by_region &= !missing.holders.iter().any(|holder| self.is_regional_peer(*holder));
            missing.is_throttled = self.limiter.is_throttled(&missing.holders);
        }
    }

    /// Looks on this region's leaving nodes for cached blobs that were not found. An edge copy may be the last one.
    async fn find_on_leaving_neighbours(&self, lacked: &mut [MissingBlob]) {
        let (mut leaving, cluster) = (self.leaving_nodes(), self.view.load().cluster.clone());
        let region = cluster.map.region_of(self.node);
        leaving.retain(|node| cluster.map.region_of(*node) == region);
        let is_unfound = |missing: &&mut MissingBlob| missing.is_shared && missing.holders.is_empty();
        let unfound = Vec::from_iter(lacked.iter_mut().filter(|_| !leaving.is_empty()).filter(is_unfound));
        // A survey, unlike a census, does not wait for a node that is down.
        let surveyed = self.transfer.survey_all_nodes(&digests_of(&unfound)).await;
        for (missing, surveyed) in unfound.into_iter().zip(surveyed) {
            missing.holders.extend(surveyed.holders.into_iter().filter(|holder| leaving.contains(holder)));
        }
    }

    /// Returns the blobs of the next page that this node must keep permanently but does not have, including those
    /// whose last copy may be on a leaving node. `holders` is empty in each result.
    pub(crate) async fn next_durable(&self, walk: &mut Walk) -> Result<Option<Vec<MissingBlob>>, RunError> {
        let Some(Page { mut owned, .. }) = self.next_page(walk).await? else { return Ok(None) };
        self.require_leaving_copies(&mut owned).await;
        Ok(Some(owned.into_iter().filter(|missing| missing.is_durable).collect()))
    }

    /// Reads the next page of blob records. Returns the digest and length of each blob that this node should have and
    /// does have.
    pub(crate) async fn next_stored(
        &self,
        walk: &mut Walk,
    ) -> Result<Option<Vec<(Digest, Option<ByteLen>)>>, RunError> {
        Ok(self.next_page(walk).await?.map(|page| page.stored))
    }

    /// Returns whether the blob is stored here with the length in its record. This detects files that were truncated
    /// while the node was down.
    pub(super) async fn has_complete_copy(&self, blob: &MissingBlob) -> Result<bool, TransferError> {
        let blobs = self.transfer.blobs();
        Ok(self.transfer.holds(&blob.digest).await?
            && (blobs.indexed_len(&blob.digest).is_none_or(|len| len == blob.len)
                || blobs.verify(&blob.digest).await?))
    }

    /// Builds a `MissingBlob` from a blob's record. Its `holders` are left empty. Also returns whether the hash ring
    /// assigns the blob to this node.
    ///
    /// Returns `None` if the blob is no longer needed, if its keys were deleted, or if its size is unknown.
    pub(crate) fn describe(
        &self,
        map: &ClusterMap,
        digest: Digest,
        record: &BlobRecord,
    ) -> Option<(MissingBlob, bool)> {
        let view = self.view.load();
        let len = record.size.filter(|_| is_needed(record) && !view.is_erased(&digest))?;
        let region = map.region_of(self.node).unwrap_or_default();
        let required = replica_requirement(map, view.bucket(), region, record);
        let (is_durable, is_shared) = (required == ReplicaRequirement::Durable, required == ReplicaRequirement::Cached);
        let copies = if is_durable { DURABLE_COPIES } else { COPIES };
        let is_owner = map.owners(region, blob_key(&digest), copies).contains(self.node);
        let (holders, is_complete, is_throttled) = (Vec::new(), true, false);
        let (has_object, stand_in) = (record.intact_object().is_some(), self.stand_in(&view, &digest, record));
        let is_durable = is_durable && stand_in.is_none_or(|it| it.is_keeper);
        // Once this process has had its whole share, the replication queue accounts for all that its region lacks.
        let is_filling = self.filled_epoch.load(Ordering::Relaxed) != map.epoch();
        let is_missed_by_region = is_durable && is_filling && stand_in.is_none();
        Some((
            MissingBlob {
                digest,
                len,
                is_durable,
                is_shared,
                holders,
                is_complete,
                is_throttled,
                has_object,
                stand_in,
                is_missed_by_region,
            },
            is_owner,
        ))
    }

    async fn next_page(&self, walk: &mut Walk) -> Result<Option<Page>, RunError> {
        if walk.ended {
            return Ok(None);
        }
        let view = self.view.load();
        let mut page = self.page(&view, walk.after.as_ref())?;
        walk.after = page.next;
        walk.ended = page.next.is_none();
        let mut lacked = Vec::new();
        for missing in page.owned {
            if self.has_complete_copy(&missing).await? {
                page.stored.push((missing.digest, Some(missing.len)));
            } else {
                lacked.push(missing);
            }
        }
        drop(view);
        self.require_irreplaceable_copies(&mut lacked).await?;
        page.owned = lacked;
        Ok(Some(page))
    }

    /// Reads one page of records, without checking yet which blobs are on this node's disk.
    fn page(&self, view: &View, after: Option<&Digest>) -> Result<Page, StoreError> {
        let records = view.tables().blobs_page(after, PAGE_SIZE)?;
        let map = &view.cluster.map;
        let next = (records.len() == PAGE_SIZE).then(|| records.last().map(|(digest, _)| *digest)).flatten();
        let mut page = Page { next, ..Page::default() };
        for (digest, record) in records.into_iter().filter(|(_, record)| is_needed(record)) {
            if matches!(record.placement, Placement::Copies(_)) || record.object().is_some() && !view.is_bucket_on() {
                let keepers = keepers(map, view.bucket(), &digest, &record);
                if keepers.first() == Some(&self.node) {
                    page.to_place.push((digest, keepers));
                }
            }
            // The blobs of a home with fewer than two nodes are taken over instead, which respects the others' room.
            let is_taken_over =
                |region: &String| record.homes.contains(region) && view.cluster.active(Some(region)).count() < 2;
            let is_gone = |node: &NodeId| {
                let known = view.cluster.get(*node).map(|known| &known.record);
                known.is_some_and(|known| known.state.is_gone() && !is_taken_over(&known.region))
            };
            if matches!(&record.placement, Placement::Copies(copies) if copies.iter().any(is_gone)) {
                page.bereft.extend(record.size.map(|len| (digest, len)));
            }
            if let Some((missing, true)) = self.describe(map, digest, &record) {
                page.owned.push(missing);
            }
        }
        Ok(page)
    }

    /// Marks pushed blobs as *placed*, which tells readers to find them through the hash ring. Until then, readers look
    /// on the nodes that received the push. A blob that has returned from a bucket that is off is marked too.
    ///
    /// `to_place` lists each blob with the nodes that must keep it. A blob is marked only if all of these nodes have
    /// it.
    async fn mark_placed(&self, to_place: Vec<(Digest, Vec<NodeId>)>) -> Result<(), RunError> {
        let (mut stored, mut keepers) = (Vec::new(), Vec::new());
        for (digest, of_blob) in to_place {
            if self.transfer.holds(&digest).await? {
                stored.push(digest);
                keepers.push(of_blob);
            }
        }
        let surveyed = self.transfer.survey(&stored).await;
        let mut placed = Vec::new();
        for ((digest, keepers), surveyed) in stored.into_iter().zip(keepers).zip(surveyed) {
            let is_stored = keepers.iter().all(|keeper| *keeper == self.node || surveyed.holders.contains(keeper));
            // Placing a blob gives up its object, which may be the last good copy.
            if is_stored && (!self.transfer.is_in_bucket(&digest) || self.transfer.are_copies_intact(&digest).await) {
                placed.push(digest);
            }
        }
        if !placed.is_empty() {
            self.proposer.propose(Op::PlaceBlobs(placed)).await?;
        }
        Ok(())
    }
}

pub(super) fn is_needed(record: &BlobRecord) -> bool {
    !record.condemned && (record.is_durable() || record.links > 0)
}

fn digests_of(missing: &[&mut MissingBlob]) -> Vec<Digest> {
    missing.iter().map(|missing| missing.digest).collect()
}

fn fill_in(missing: Vec<&mut MissingBlob>, surveyed: Vec<SurveyResult>) {
    for (missing, surveyed) in missing.into_iter().zip(surveyed) {
        missing.holders = surveyed.holders;
        missing.is_complete = surveyed.is_complete;
    }
}
