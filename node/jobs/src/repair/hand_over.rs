//! The draining node's part of a drain. The node finds out whether the other regions need any of its copies, so that
//! its drain does not have to wait for a region that is full or silent.
//!
//! It gives up a second copy only if that is a spare one for a region that has lost a node, and no neighbour takes it.
//! That region's other blobs may have one copy for the same lack of room, and its trouble must stop no drain here.

use flotilla_base::ByteLen;
use flotilla_oci::Digest;
use flotilla_state::{BlobRecord, ClusterNode, Op, View};
use flotilla_transfer::{OBJECT_PATIENCE, keepers, stands_in};

use super::{
    drain_verification::has_no_successor,
    walk::{PAGE_SIZE, is_needed},
};
use crate::{Replicas, run_error::RunError};

/// The number of copies in the draining node's own region that make those elsewhere irrelevant.
const ENOUGH_NEAR_COPIES: usize = 2;

/// The second copies that a drain gives up.
#[derive(Default)]
struct GivenUp {
    blobs: u64,
    /// Larger ones are not offered to the neighbours, each of which would search for room again.
    smallest: Option<ByteLen>,
}

impl Replicas {
    /// Returns whether this node is draining, and has not yet reported for `epoch` that it has handed over its blobs.
    pub(super) fn must_hand_over(&self, epoch: u64) -> bool {
        let view = self.view.load();
        let own = view.cluster.get(self.node);
        view.meta.settles_by_region() && own.is_some_and(|own| own.is_draining() && own.placed() < epoch)
    }

    /// Waits until this node's region has moved its own blobs, and then reports if all other durable blobs on this disk
    /// are intact elsewhere. Returns whether a later run must try again. Cancel safe.
    pub(super) async fn hand_over(&self, epoch: u64) -> Result<bool, RunError> {
        let region = self.view.load().cluster.map.region_of(self.node).unwrap_or_default().to_owned();
        let checked = async {
            self.view.clone().wait_until(|view| view.cluster.is_placed(Some(&region))).await;
            self.are_copies_dispensable(&region).await
        };
        let mut view = self.view.clone();
        let is_dispensable = tokio::select! {
            biased;
            _ = view.wait_until(|view| view.cluster.map.epoch() != epoch || view.cluster.needs_no_leaving_node()) => {
                return Ok(false);
            }
            checked = checked => checked?,
        };
        if is_dispensable {
            self.proposer.propose(Op::Placed { node: self.node, epoch }).await?;
        }
        Ok(!is_dispensable)
    }

    async fn are_copies_dispensable(&self, region: &str) -> Result<bool, RunError> {
        let (mut after, mut given_up) = (None::<Digest>, GivenUp::default());
        loop {
            let view = self.view.load();
            let page = view.tables().blobs_page(after.as_ref(), PAGE_SIZE)?;
            let Some((last, _)) = page.last() else { break };
            after = Some(*last);
            let doubtful = page.iter().filter(|(digest, record)| is_unproven(&view, region, digest, record));
            let doubtful = Vec::from_iter(doubtful.map(|(digest, record)| (*digest, record.size.unwrap_or_default())));
            let mut irreplaceable = Vec::new();
            for (digest, record) in page.iter().filter(|_| has_no_successor(&view.cluster, region)) {
                if self.refetch.is_irreplaceable(&view, digest, record)? && self.transfer.holds(digest).await? {
                    irreplaceable.push((*digest, record.size));
                }
            }
            let mut staying = view.cluster.active(None).filter(|node| node.weight() > 0).map(ClusterNode::id).collect();
            drop(view);
            if self.transfer.census(&mut staying, &irreplaceable).await.iter().any(Vec::is_empty) {
                tracing::info!("the drain waits: no other node has a cached blob that cannot be fetched again");
                return Ok(false);
            }
            let (mut held, mut lens) = (Vec::new(), Vec::new());
            for (digest, len) in doubtful {
                if self.transfer.holds(&digest).await? {
                    held.push(digest);
                    lens.push(len);
                }
            }
            let objects = self.transfer.can_objects_replace_copies(&held, OBJECT_PATIENCE).await;
            for ((digest, len), has_object) in held.iter().zip(&lens).zip(objects) {
                if !has_object && !self.is_dispensable(region, digest, *len, &mut given_up).await? {
                    tracing::info!(%digest, "the drain waits: too few other nodes have an intact copy of a blob");
                    return Ok(false);
                }
            }
            tokio::task::yield_now().await;
        }
        if given_up.blobs > 0 {
            tracing::warn!(
                blobs = given_up.blobs,
                "this region has no room for this node's second copies of another region's blobs, which will have \
                 one copy until that region has two nodes again"
            );
        }
        Ok(true)
    }

    /// Hands over a blob if it has too few other copies, and returns whether this node may leave with its own.
    async fn is_dispensable(
        &self,
        region: &str,
        digest: &Digest,
        len: ByteLen,
        given_up: &mut GivenUp,
    ) -> Result<bool, RunError> {
        let staying = self.transfer.copies_that_stay(digest).await;
        if staying.are_enough {
            return Ok(true);
        }
        let is_spare = {
            let view = self.view.load();
            let record = view.tables().blob(digest)?;
            let is_short = |record: &BlobRecord| {
                stands_in(&view.cluster.map, view.bucket(), region, record)
                    && view.cluster.missing().any(|lost| record.homes.contains(&lost.record.region))
            };
            record.as_ref().is_some_and(is_short) && view.cluster.lacks_spare_copies(Some(region))
        };
        let may_give_up = is_spare && !staying.intact.is_empty();
        if !may_give_up || given_up.smallest.is_none_or(|smallest| len < smallest) {
            let are_enough = self.transfer.hand_over(digest, len, staying).await.are_enough;
            if are_enough || !may_give_up {
                return Ok(are_enough);
            }
            given_up.smallest = Some(len);
        }
        given_up.blobs += 1;
        Ok(true)
    }
}

/// Returns whether the blob is durable, and the reports of `region` do not prove that two of its nodes have it.
fn is_unproven(view: &View, region: &str, digest: &Digest, record: &BlobRecord) -> bool {
    let map = &view.cluster.map;
    let near_copies = || {
        let all = keepers(map, view.bucket(), digest, record).into_iter();
        all.filter(|keeper| map.region_of(*keeper) == Some(region)).count()
    };
    // A report may leave out spare copies.
    let is_proven = || near_copies() >= ENOUGH_NEAR_COPIES && !stands_in(map, view.bucket(), region, record);
    is_needed(record) && record.is_durable() && !view.is_erased(digest) && !is_proven()
}
