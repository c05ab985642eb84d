//! Verifies copies before a node is drained from the cluster. The remaining nodes read their own copies of that node's
//! blobs. A damaged copy can then still be repaired from the draining node, which may have the last good one.

use std::collections::BTreeSet;

use flotilla_base::{NodeId, causes};
use flotilla_oci::Digest;
use flotilla_placement::RingNode;
use flotilla_registry::NodeState;
use flotilla_runtime::Throttle;
use flotilla_state::{Cluster, ClusterNode};
use flotilla_transfer::OBJECT_PATIENCE;

use crate::{
    RepairPhase, Replicas,
    repair::{plan::MissingBlob, walk::Walk},
    run_error::RunError,
};

/// How far this node has verified its copies for the `leaving` nodes. That is slow, so it outlasts the changes of the
/// ring in other regions.
#[derive(Default)]
pub(super) struct Verified {
    leaving: BTreeSet<NodeId>,
    /// The ring of this node's region.
    neighbours: Vec<RingNode>,
    up_to: Option<Digest>,
    is_done: bool,
}

impl Replicas {
    /// Finds damaged blobs on this node while a leaving node can still supply a good copy. Reads every blob that both
    /// nodes store. A damaged copy is then treated as missing, so it gets repaired. Returns `false` if some copies were
    /// not checked.
    ///
    /// This can take hours. Call it only after the missing blobs have been copied, so that it does not delay those
    /// urgent repairs. It stops early when the hash ring changes, because new repairs may be due, and continues in the
    /// next run.
    pub(crate) async fn verify_before_drain(&self, epoch: u64) -> Result<bool, RunError> {
        let leaving = self.leaving_nodes();
        let (after, is_done) = {
            let map = &self.view.load().cluster.map;
            let neighbours = map.ring_members(map.region_of(self.node).unwrap_or_default()).to_vec();
            let mut verified = self.verified.lock();
            if (&verified.leaving, &verified.neighbours) != (&leaving, &neighbours) {
                *verified = Verified { leaving: leaving.clone(), neighbours, ..Verified::default() };
            }
            (verified.up_to, verified.is_done)
        };
        if leaving.is_empty() || is_done {
            return Ok(true);
        }
        self.update_progress(|progress| progress.phase = RepairPhase::Verifying);
        let throttle = Throttle::new(self.config.scrub_bytes_per_second);
        let (mut walk, mut answering) = (Walk::after(after), leaving.clone());
        while let Some(stored) = self.next_stored(&mut walk).await? {
            let holders = self.transfer.census(&mut answering, &stored).await;
            for ((digest, _), holders) in stored.iter().zip(holders) {
                if self.epoch() != epoch {
                    return Ok(false);
                }
                // Verify this node's copy if a node that is leaving the cluster has the blob too. If one of the leaving
                // nodes does not respond, its blobs are unknown, so verify every blob.
                if !holders.is_empty() || answering != leaving {
                    if let Err(error) = self.transfer.blobs().scrub(digest, &throttle).await {
                        tracing::warn!(%digest, error = causes(&error), "failed to verify a blob; the drain cannot finish yet");
                        self.update_progress(|progress| progress.failed_blobs += 1);
                        return Ok(false);
                    }
                    self.update_progress(|progress| progress.verified_blobs += 1);
                }
                self.verified.lock().up_to = Some(*digest);
            }
        }
        self.verified.lock().is_done = true;
        self.update_progress(|progress| progress.phase = RepairPhase::Copying);
        Ok(true)
    }

    /// Marks those `lacked` blobs as durable that a leaving node may have, and whose objects the bucket does not
    /// deliver.
    pub(super) async fn require_leaving_copies(&self, lacked: &mut [MissingBlob]) {
        let leaving = self.leaving_nodes();
        let cached = Vec::from_iter(lacked.iter_mut().filter(|missing| missing.has_object && !missing.is_durable));
        if cached.is_empty() || leaving.is_empty() {
            return;
        }
        let asked = Vec::from_iter(cached.iter().map(|missing| (missing.digest, Some(missing.len))));
        let mut answering = leaving.clone();
        let holders = self.transfer.census(&mut answering, &asked).await;
        let is_unknown = answering != leaving;
        let held =
            Vec::from_iter(cached.into_iter().zip(holders).filter(|(_, holders)| is_unknown || !holders.is_empty()));
        let digests = Vec::from_iter(held.iter().map(|(missing, _)| missing.digest));
        let present = self.transfer.can_objects_replace_copies(&digests, OBJECT_PATIENCE).await;
        for ((missing, _), is_present) in held.into_iter().zip(present) {
            missing.is_durable = !is_present;
        }
    }

    /// Marks those `lacked` cached blobs as durable that cannot be fetched again, and that a draining node may have.
    /// Another region's node counts only if that region has no node left to take them.
    pub(super) async fn require_irreplaceable_copies(&self, lacked: &mut [MissingBlob]) -> Result<(), RunError> {
        let view = self.view.load();
        let (cluster, own_region) = (&view.cluster, view.cluster.map.region_of(self.node));
        let hands_over_here = |node: &&ClusterNode| {
            let region = node.record.region.as_str();
            node.is_draining() && (Some(region) == own_region || has_no_successor(cluster, region))
        };
        let draining = cluster.present().filter(hands_over_here).filter(|node| !cluster.has_handed_over(node));
        let draining = BTreeSet::from_iter(draining.map(ClusterNode::id));
        if draining.is_empty() {
            return Ok(());
        }
        let mut precious = Vec::new();
        for missing in lacked.iter_mut().filter(|missing| !missing.is_durable) {
            if let Some(record) = view.tables().blob(&missing.digest)?
                && self.refetch.is_irreplaceable(&view, &missing.digest, &record)?
            {
                precious.push(missing);
            }
        }
        drop(view);
        let asked = Vec::from_iter(precious.iter().map(|missing| (missing.digest, Some(missing.len))));
        let mut answering = draining.clone();
        let holders = self.transfer.census(&mut answering, &asked).await;
        for (missing, holders) in precious.into_iter().zip(holders) {
            missing.is_durable = !holders.is_empty() || answering != draining;
        }
        Ok(())
    }

    /// Returns the nodes that are giving up their blobs, because they are being drained or their weight was set to 0.
    pub(super) fn leaving_nodes(&self) -> BTreeSet<NodeId> {
        let cluster = &self.view.load().cluster;
        let leaving = cluster.present().filter(|node| node.weight() == 0 && node.record.state != NodeState::Joining);
        leaving.map(|node| node.id()).collect()
    }
}

/// Returns whether no node of `region` has a share of the ring, so that a draining node's blobs must leave the region.
pub(super) fn has_no_successor(cluster: &Cluster, region: &str) -> bool {
    cluster.active(Some(region)).all(|node| node.weight() == 0)
}
