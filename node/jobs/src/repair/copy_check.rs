//! Counts the copies of the blobs that this node's region must keep. A new node is ready only once they are complete,
//! because whoever replaces machines takes the next one away then.
//!
//! The copies are counted on all nodes. A lost node's blobs move to every owner, and not only to its replacement.

use std::{collections::BTreeSet, time::Duration};

use flotilla_base::{ByteLen, NodeId, causes};
use flotilla_oci::Digest;
use flotilla_peer::Health;
use flotilla_placement::ClusterMap;
use flotilla_registry::{NodeRecord, NodeState};
use flotilla_runtime::{Backoff, Published};
use flotilla_state::{Cluster, ClusterNode, Placement, View};
use flotilla_transfer::{BucketStanding, OBJECT_PATIENCE, keepers};
use tokio::time::sleep;

use super::{
    plan::StandIn,
    walk::{PAGE_SIZE, is_needed},
};
use crate::{Replicas, run_error::RunError};

/// The number of copies that survives the loss of the next node.
pub(super) const MIN_COPIES: usize = 2;
/// The pauses between two counts of the blobs that lack copies.
const RECOUNT: Backoff = Backoff { first: Duration::from_millis(100), max: Duration::from_secs(2) };
/// The pause after a walk that has failed.
const RETRY_PAUSE: Duration = Duration::from_secs(15);
/// Number of counts of the same blobs between two warnings.
const ROUNDS_PER_WARNING: u32 = 150;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Copies {
    /// No reachable node can add a copy, and the loss of this region's next node would not take the last one.
    Enough,
    Lacking,
}

/// Holds what a new node knows of the other nodes.
pub struct OtherNodes {
    pub health: Published<Health>,
    pub voters: Published<BTreeSet<NodeId>>,
    /// The nodes that have no room for the blobs that they must keep.
    pub full: Published<BTreeSet<NodeId>>,
}

impl Replicas {
    /// Returns once every blob that this region must keep has its copies. Cancel safe.
    pub async fn wait_for_copies(&self, others: &OtherNodes) {
        let mut views = self.view.clone();
        loop {
            // A node that is lost or joining is in no region, so it would find nothing to wait for.
            let placed =
                views.wait_until(|view| view.cluster.get(self.node).is_some_and(ClusterNode::takes_part)).await;
            let Some(cluster) = placed.map(|view| view.cluster.clone()) else { return };
            match self.walk_copies(others).await {
                Ok(()) if self.view.load().cluster.map.epoch() != cluster.map.epoch() => {}
                Ok(()) => return,
                Err(error) => {
                    tracing::warn!(error = causes(&error), "failed to count the copies of this region's blobs");
                    sleep(RETRY_PAUSE).await;
                }
            }
        }
    }

    /// Returns whether this node has every blob that it must keep, or will have to once it is on the ring. It needs no
    /// majority. Cancel safe.
    pub async fn has_durable_blobs(&self) -> bool {
        self.lacks_no_durable_blob().await.unwrap_or(false)
    }

    async fn lacks_no_durable_blob(&self) -> Result<bool, RunError> {
        let (map, mut after) = (ring_after_joining(&self.view.load().cluster, self.node), None);
        while map.region_of(self.node).is_some() {
            let page = self.view.load().tables().blobs_page(after.as_ref(), PAGE_SIZE)?;
            let Some((last, _)) = page.last() else { return Ok(true) };
            for (blob, is_owner) in page.iter().filter_map(|(digest, record)| self.describe(&map, *digest, record)) {
                if is_owner && blob.is_durable && !self.has_complete_copy(&blob).await? {
                    return Ok(false);
                }
            }
            after = Some(*last);
            tokio::task::yield_now().await;
        }
        Ok(false)
    }

    /// Walks the blob records, and waits at each page until none of its blobs lacks a copy.
    async fn walk_copies(&self, others: &OtherNodes) -> Result<(), RunError> {
        let mut after = None;
        loop {
            let page = self.view.load().tables().blobs_page(after.as_ref(), PAGE_SIZE)?;
            let mut open: Vec<Digest> = page.into_iter().map(|(digest, _)| digest).collect();
            let Some(last) = open.last() else { return Ok(()) };
            after = Some(*last);
            // Only the blobs that lacked a copy are counted again, so that new pushes cannot prolong the wait.
            for round in 0.. {
                let counted = self.count_copies(others, &open).await?;
                open = counted.into_iter().filter(|(_, copies)| *copies == Copies::Lacking).map(|it| it.0).collect();
                if open.is_empty() {
                    break;
                }
                if round % ROUNDS_PER_WARNING == ROUNDS_PER_WARNING - 1 {
                    tracing::warn!(blob = %open[0], "this node is not ready, because a blob still lacks copies; \
                         remove the nodes that are gone for good");
                }
                sleep(RECOUNT.delay(round.min(10))).await;
            }
            tokio::task::yield_now().await;
        }
    }

    /// Judges those of `digests` that this region must keep, or has taken a copy of.
    async fn count_copies(&self, others: &OtherNodes, digests: &[Digest]) -> Result<Vec<(Digest, Copies)>, RunError> {
        let view = self.view.load();
        let mut kept = Vec::new();
        for digest in digests {
            kept.extend(self.kept_here(&view, digest)?);
        }
        let blobs = Vec::from_iter(kept.iter().map(|blob| (blob.digest, Some(blob.len))));
        let cluster = view.cluster.clone();
        drop(view);
        let mut answering = answering(&cluster, &others.health.load());
        let holders = self.transfer.census(&mut answering, &blobs).await;
        let in_bucket = self.kept_by_bucket(&kept, &holders).await;
        let is_near = |node: NodeId| are_neighbours(&cluster, self.node, node);
        // Another region's outage holds up no node, but without a majority the outage may be this node's own.
        let voters = others.voters.load();
        let is_cut_off = voters.intersection(&answering).count() * 2 <= voters.len();
        // A node that is away may have the last copy, and may be the next to be replaced when it is back. No wait
        // brings back a blob that no node has. The repair job reports it.
        let silent = cluster.nodes.keys().filter(|node| cluster.admits(**node) && !answering.contains(node));
        let if_not_found =
            silent.map(|node| if is_near(*node) || is_cut_off { Copies::Lacking } else { Copies::Enough }).max();
        // If all nodes of the region are new, it has no copies to protect, and no other node to serve its clients.
        let is_established = |node: &NodeId| cluster.get(*node).is_some_and(|known| known.placed() > 0);
        let has_older_node = answering.iter().any(|node| *node != self.node && is_near(*node) && is_established(node));
        let is_full = self.progress().load().phase.lacks_room();
        let (full, mut judged, mut has_room_left) = (others.full.load(), Vec::new(), true);
        for (Kept { digest, len, keepers, place, stand_in }, holders) in kept.into_iter().zip(holders) {
            let count = |is_counted: &dyn Fn(NodeId) -> bool| Count {
                held: holders.iter().filter(|node| is_counted(**node)).count(),
                reachable: keepers.iter().filter(|node| is_counted(**node) && answering.contains(node)).count(),
                keepers: keepers.iter().filter(|node| is_counted(**node)).count(),
            };
            // This node may have been added to relieve the full ones, so it must not wait for their copies.
            let has_room = |node| node == self.node || holders.contains(&node) || !full.contains(&node);
            let (near, anywhere) = (count(&|node| has_older_node && is_near(node) && has_room(node)), count(&|_| true));
            let is_not_cached_here = place == Place::Cache && !holders.iter().any(|holder| is_near(*holder));
            // The other region's trouble must not keep this one from replacing its machines, unless the next
            // replacement here would take the last copy.
            let is_last_copy = holders.len() < MIN_COPIES;
            let is_at_risk_here = is_last_copy && holders.iter().all(|holder| is_near(*holder));
            let finds_no_room = || {
                let is_out_of_room = |node| {
                    if node == self.node { is_full && !self.has_spare_room(len, true) } else { full.contains(&node) }
                };
                let mut lacking = keepers.iter().filter(|node| is_near(**node) && !holders.contains(node)).peekable();
                lacking.peek().is_some() && lacking.all(|node| is_out_of_room(*node))
            };
            let is_uninvolved = !keepers.contains(&self.node) && !holders.contains(&self.node);
            let copies = if in_bucket.contains(&digest) || is_not_cached_here {
                Copies::Enough
            } else if holders.is_empty() {
                if_not_found.unwrap_or(Copies::Enough)
            } else if stand_in.is_some_and(|it| it.is_spare_beside(&holders))
                && (!is_last_copy || !is_at_risk_here && finds_no_room())
            {
                Copies::Enough
            } else if is_last_copy && has_room_left && is_uninvolved && finds_no_room() {
                // The full keepers would never end the wait. After one failure, this count tries no further blob.
                has_room_left = self.take_second_copy_if_room(&digest, len, &holders).await;
                if has_room_left { Copies::Enough } else { Copies::Lacking }
            } else if keepers.iter().any(|keeper| is_near(*keeper)) {
                judge(near, anywhere)
            } else if self.keep_second_copy(&digest, len, &holders).await {
                Copies::Enough
            } else {
                Copies::Lacking
            };
            judged.push((digest, copies));
        }
        Ok(judged)
    }

    /// Returns the blobs that have too few `holders`, but an object that makes up for them.
    ///
    /// The next replacement may take a last copy as an eviction does, so the bucket must deliver that blob's object. For
    /// the many blobs that are on no disk, its probe suffices.
    async fn kept_by_bucket(&self, kept: &[Kept], holders: &[Vec<NodeId>]) -> BTreeSet<Digest> {
        let with_copies = |copies: usize| {
            let blobs = kept.iter().zip(holders);
            blobs
                .filter(move |(blob, holders)| blob.place == Place::Bucket && holders.len() == copies)
                .map(|it| it.0.digest)
        };
        let last_copies = Vec::from_iter(with_copies(1));
        let present = self.transfer.can_objects_replace_copies(&last_copies, OBJECT_PATIENCE).await;
        let delivered = last_copies.into_iter().zip(present).filter(|(_, is_present)| *is_present).map(|it| it.0);
        let is_trusted = self.transfer.bucket_standing() == BucketStanding::Trusted;
        delivered.chain(with_copies(0).filter(|_| is_trusted)).collect()
    }

    /// Describes the blob if this node's region must keep it. A node that took a copy of the push counts too, until
    /// the keepers have theirs.
    fn kept_here(&self, view: &View, digest: &Digest) -> Result<Option<Kept>, RunError> {
        let record = view.tables().blob(digest)?.filter(|record| is_needed(record) && !view.is_erased(digest));
        let Some((len, record)) = record.and_then(|record| Some((record.size?, record))) else { return Ok(None) };
        let is_near = |node: &NodeId| are_neighbours(&view.cluster, self.node, *node);
        let on_disks = keepers(&view.cluster.map, view.bucket(), digest, &record);
        let copies = if let Placement::Copies(copies) = &record.placement { &copies[..] } else { &[] };
        let is_on_disks = on_disks.iter().chain(copies).any(is_near);
        let place = if is_on_disks {
            Place::Disks
        } else if keepers(&view.cluster.map, None, digest, &record).iter().any(is_near) {
            Place::Bucket
        } else if self.refetch.is_irreplaceable(view, digest, &record)? {
            Place::Cache
        } else {
            return Ok(None);
        };
        Ok(Some(Kept {
            digest: *digest,
            len,
            keepers: on_disks,
            place,
            stand_in: self.stand_in(view, digest, &record),
        }))
    }
}

/// Returns the ring as it will be when `own` is on it, together with the joining nodes if it is one of them.
fn ring_after_joining(cluster: &Cluster, own: NodeId) -> ClusterMap {
    if cluster.get(own).is_some_and(ClusterNode::takes_part) {
        return cluster.map.clone();
    }
    let joining = cluster.nodes.values().filter(|node| node.id() == own || node.record.state == NodeState::Joining);
    let activated = joining.map(|node| {
        let record = NodeRecord { state: NodeState::Active, ..node.record.clone() };
        ClusterNode { record, member: node.member.clone() }.ring_node()
    });
    // The first entry of a node counts.
    ClusterMap::new(vec![(cluster.map.epoch(), activated.chain(cluster.map.nodes().iter().cloned()).collect())])
}

/// A blob that this node's region must keep.
struct Kept {
    digest: Digest,
    len: ByteLen,
    /// The nodes that must keep it, in all regions.
    keepers: Vec<NodeId>,
    place: Place,
    stand_in: Option<StandIn>,
}

/// Says where a region keeps a blob.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Place {
    Disks,
    Bucket,
    /// The blob cannot be fetched again, but the region has it only if a client there has pulled it.
    Cache,
}

/// Returns whether the nodes are in one region, or were until they left.
pub(super) fn are_neighbours(cluster: &Cluster, one: NodeId, other: NodeId) -> bool {
    let region = |node| cluster.get(node).map(|known| &known.record.region);
    region(one) == region(other)
}

pub(super) fn answering(cluster: &Cluster, health: &Health) -> BTreeSet<NodeId> {
    cluster.present().map(ClusterNode::id).filter(|node| !health.is_suspect(*node)).collect()
}

/// The numbers of nodes that have a blob, and that must keep it.
#[derive(Clone, Copy)]
struct Count {
    held: usize,
    /// The keepers that answer.
    reachable: usize,
    keepers: usize,
}

/// Judges a blob by its numbers in this node's region and in the whole cluster. Beyond two copies, only this region
/// counts, so that another one that is full does not keep the node waiting.
fn judge(near: Count, anywhere: Count) -> Copies {
    let Count { held, reachable, keepers } = anywhere;
    let up_to_two = Count { held, reachable: reachable.min(MIN_COPIES), keepers: keepers.min(MIN_COPIES) };
    judge_count(near).max(judge_count(up_to_two))
}

fn judge_count(Count { held, reachable, keepers }: Count) -> Copies {
    match held {
        _ if held >= keepers => Copies::Enough,
        // The next node to be replaced may have the last copy. Once the silent keepers are lost, others take over.
        1 => Copies::Lacking,
        _ if held < reachable => Copies::Lacking,
        _ => Copies::Enough,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_waits_for_copies_that_can_be_made_and_for_a_second_one() {
        use Copies::{Enough, Lacking};
        let count = |[held, reachable, keepers]: [usize; 3]| Count { held, reachable, keepers };
        for (near, anywhere, expected) in [
            ([3, 3, 3], [3, 3, 3], Enough),
            ([2, 3, 3], [2, 3, 3], Lacking),
            ([2, 2, 3], [2, 2, 3], Enough),
            ([1, 1, 3], [1, 1, 3], Lacking),
            ([3, 2, 3], [3, 2, 3], Enough),
            // Another region counts towards the second copy, but not for this region.
            ([1, 1, 1], [1, 4, 4], Lacking),
            ([1, 1, 1], [2, 4, 4], Enough),
            ([0, 3, 3], [3, 6, 6], Lacking),
        ] {
            let judged = judge(count(near), count(anywhere));
            assert_eq!(judged, expected, "{near:?} here, {anywhere:?} anywhere");
        }
    }
}
