//! Counts the copies of the blobs that this node's region must keep. A new node is ready only once they are complete,
//! because whoever replaces machines takes the next one away then.
//!
//! The copies are counted on all nodes. A lost node's blobs move to every owner, and not only to its replacement.

use std::{collections::BTreeSet, time::Duration};

use flotilla_base::{ByteLen, NodeId};
use flotilla_oci::Digest;
use flotilla_peer::Health;
use flotilla_runtime::{Backoff, Published};
use flotilla_state::View;
use flotilla_transfer::keepers;
use tokio::time::sleep;

use super::walk::{PAGE_SIZE, is_needed};
use crate::{Replicas, run_error::RunError};

/// The number of copies that survives the loss of the next node.
const MIN_COPIES: usize = 2;
/// The pauses between two counts of the blobs that lack copies.
const RECOUNT: Backoff = Backoff { first: Duration::from_millis(100), max: Duration::from_secs(2) };
/// The pause after a walk that could not judge every blob.
const WALK_PAUSE: Duration = Duration::from_secs(15);
/// Number of counts of the same blobs between two warnings.
const ROUNDS_PER_WARNING: u32 = 150;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Copies {
    Enough,
    /// Only silent nodes could add a copy, and the loss of the next node would not take the last one.
    Unknown,
    Lacking,
}

impl Replicas {
    /// Returns once every blob that this region must keep has its copies. Until then, tells `report` whenever it finds
    /// that this node must wait for a copy (`true`), or that it need not (`false`). Cancel safe.
    pub async fn wait_for_copies(&self, health: &Published<Health>, report: &(dyn Fn(bool) + Sync)) {
        loop {
            match self.walk_copies(health, report).await {
                Ok(true) => return,
                Ok(false) => report(false),
                Err(error) => {
                    let error = &error as &dyn std::error::Error;
                    tracing::warn!(error, "failed to count the copies of this region's blobs");
                }
            }
            sleep(WALK_PAUSE).await;
        }
    }

    /// Walks the blob records, and waits at each page until none of its blobs lacks a copy. Returns whether all blobs
    /// could be judged.
    async fn walk_copies(&self, health: &Published<Health>, report: &(dyn Fn(bool) + Sync)) -> Result<bool, RunError> {
        let (mut after, mut is_certain) = (None, true);
        loop {
            let page = self.view.load().tables().blobs_page(after.as_ref(), PAGE_SIZE)?;
            let mut open: Vec<Digest> = page.into_iter().map(|(digest, _)| digest).collect();
            let Some(last) = open.last() else { return Ok(is_certain) };
            after = Some(*last);
            // Only the blobs that lacked a copy are counted again, so that new pushes cannot prolong the wait.
            for round in 0.. {
                let counted = self.count_copies(health, &open).await?;
                is_certain &= counted.iter().all(|(_, copies)| *copies != Copies::Unknown);
                open = counted.into_iter().filter(|(_, copies)| *copies == Copies::Lacking).map(|it| it.0).collect();
                if open.is_empty() {
                    break;
                }
                report(true);
                if round % ROUNDS_PER_WARNING == ROUNDS_PER_WARNING - 1 {
                    tracing::warn!(blob = %open[0], "this new node is not ready, because a pushed blob still lacks copies");
                }
                sleep(RECOUNT.delay(round.min(10))).await;
            }
            tokio::task::yield_now().await;
        }
    }

    /// Judges those of `digests` that this region must keep.
    async fn count_copies(
        &self,
        health: &Published<Health>,
        digests: &[Digest],
    ) -> Result<Vec<(Digest, Copies)>, RunError> {
        let view = self.view.load();
        let (mut blobs, mut keeping) = (Vec::new(), Vec::new());
        for digest in digests {
            if let Some((len, keepers)) = self.kept_here(&view, digest)? {
                blobs.push((*digest, len));
                keeping.push(keepers);
            }
        }
        let cluster = view.cluster.clone();
        drop(view);
        let present = cluster.present().map(|node| node.id());
        let mut answering: BTreeSet<NodeId> = present.filter(|node| !health.load().is_suspect(*node)).collect();
        let holders = self.transfer.census(&mut answering, &blobs).await;
        let is_near = |node: NodeId| cluster.map.region_of(node) == cluster.map.region_of(self.node);
        let have_all_answered = answering.len() == cluster.present().count();
        let health = health.load();
        let is_other_full = |node| node != self.node && health.get(node).is_some_and(|peer| peer.sample.disk_full);
        let judged = blobs.iter().zip(keeping).zip(holders).map(|(((digest, _), keepers), holders)| {
            let count = |is_counted: &dyn Fn(NodeId) -> bool| Count {
                held: holders.iter().filter(|node| is_counted(**node)).count(),
                reachable: keepers.iter().filter(|node| is_counted(**node) && answering.contains(node)).count(),
                keepers: keepers.iter().filter(|node| is_counted(**node)).count(),
            };
            // This node may have been added to relieve the full ones, so it must not wait for their copies.
            let near = count(&|node| is_near(node) && (holders.contains(&node) || !is_other_full(node)));
            (*digest, judge(near, count(&|_| true), have_all_answered))
        });
        Ok(judged.collect())
    }

    /// Returns the blob's length and all nodes that must keep it, if one of them is in this node's region.
    fn kept_here(&self, view: &View, digest: &Digest) -> Result<Option<KeptBlob>, RunError> {
        let record = view.tables().blob(digest)?.filter(|record| is_needed(record) && !view.is_erased(digest));
        let Some(record) = record.filter(|record| record.size.is_some()) else { return Ok(None) };
        let map = &view.cluster.map;
        let keepers = keepers(map, view.bucket(), digest, &record);
        let is_kept_here = keepers.iter().any(|keeper| map.region_of(*keeper) == map.region_of(self.node));
        Ok(is_kept_here.then_some((record.size, keepers)))
    }
}

type KeptBlob = (Option<ByteLen>, Vec<NodeId>);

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
fn judge(near: Count, anywhere: Count, have_all_answered: bool) -> Copies {
    let Count { held, reachable, keepers } = anywhere;
    let up_to_two = Count { held, reachable: reachable.min(MIN_COPIES), keepers: keepers.min(MIN_COPIES) };
    match held {
        // No wait brings back a blob that is lost. The repair job reports it.
        0 if have_all_answered => Copies::Enough,
        0 => Copies::Unknown,
        _ => judge_count(near).max(judge_count(up_to_two)),
    }
}

fn judge_count(Count { held, reachable, keepers }: Count) -> Copies {
    match held {
        _ if held >= keepers => Copies::Enough,
        // The next node to be replaced may have the last copy. Once the silent keepers are lost, others take over.
        1 => Copies::Lacking,
        _ if held < reachable => Copies::Lacking,
        _ => Copies::Unknown,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_waits_for_copies_that_can_be_made_and_for_a_second_one() {
        use Copies::{Enough, Lacking, Unknown};
        let count = |[held, reachable, keepers]: [usize; 3]| Count { held, reachable, keepers };
        for (near, anywhere, have_all_answered, expected) in [
            ([3, 3, 3], [3, 3, 3], true, Enough),
            ([2, 3, 3], [2, 3, 3], true, Lacking),
            ([2, 2, 3], [2, 2, 3], false, Unknown),
            ([1, 1, 3], [1, 1, 3], false, Lacking),
            ([3, 2, 3], [3, 2, 3], false, Enough),
            ([0, 2, 3], [0, 2, 3], false, Unknown),
            ([0, 3, 3], [0, 3, 3], true, Enough),
            // Another region counts towards the second copy, but not for this region.
            ([1, 1, 1], [1, 4, 4], true, Lacking),
            ([1, 1, 1], [2, 4, 4], true, Enough),
            ([0, 3, 3], [3, 6, 6], true, Lacking),
        ] {
            let judged = judge(count(near), count(anywhere), have_all_answered);
            assert_eq!(judged, expected, "{near:?} here, {anywhere:?} anywhere");
        }
    }
}
