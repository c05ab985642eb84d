//! The draining node's part of a drain. The node finds out whether the other regions need any of its copies, so that
//! its drain does not have to wait for a region that is full or silent.

use flotilla_oci::Digest;
use flotilla_state::{BlobRecord, ClusterNode, Op, View};
use flotilla_transfer::{OBJECT_PATIENCE, keepers};

use super::{
    drain_verification::has_no_successor,
    walk::{PAGE_SIZE, is_needed},
};
use crate::{Replicas, run_error::RunError};

/// The number of copies in the draining node's own region that make those elsewhere irrelevant.
const ENOUGH_NEAR_COPIES: usize = 2;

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
            _ = view.wait_until(|view| view.cluster.map.epoch() != epoch || view.cluster.is_placed(None)) => {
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
        let mut after: Option<Digest> = None;
        loop {
            let view = self.view.load();
            let page = view.tables().blobs_page(after.as_ref(), PAGE_SIZE)?;
            let Some((last, _)) = page.last() else { return Ok(true) };
            after = Some(*last);
            let doubtful =
                page.iter().filter(|(digest, record)| relies_on_other_regions(&view, region, digest, record));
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
            let objects = self.transfer.are_objects_present(&held, OBJECT_PATIENCE).await;
            for ((digest, len), has_object) in held.iter().zip(&lens).zip(objects) {
                if !has_object && !self.transfer.hand_over(digest, *len).await {
                    tracing::info!(%digest, "the drain waits: too few other nodes have an intact copy of a blob");
                    return Ok(false);
                }
            }
            tokio::task::yield_now().await;
        }
    }
}

/// Returns whether the blob is durable, and too few nodes of `region` must keep it.
fn relies_on_other_regions(view: &View, region: &str, digest: &Digest, record: &BlobRecord) -> bool {
    let map = &view.cluster.map;
    let near_copies = || {
        let all = keepers(map, view.bucket(), digest, record).into_iter();
        all.filter(|keeper| map.region_of(*keeper) == Some(region)).count()
    };
    is_needed(record) && record.is_durable() && !view.is_erased(digest) && near_copies() < ENOUGH_NEAR_COPIES
}
