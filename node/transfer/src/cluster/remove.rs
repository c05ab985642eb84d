//! Deletes blobs that this node no longer needs. See `docs/protocols.md#deleting-a-blob`. The only other code that
//! removes blobs is eviction, which removes only cached blobs.
//!
//! A deletion has these steps:
//! 1. Hide the blob from readers, unless it is needed, or unreferenced and still in its grace period.
//! 2. Wait until the local state is up to date.
//! 3. Decide from that state whether the blob may go.
//! 4. Delete the file.
//!
//! Invariant: a copy that the cluster relies on is never deleted. If a repository refers to a blob, this node deletes
//! its copy only if all of these hold:
//! - The blob is durable.
//! - This node is not an owner, and the blob's record does not list it as having a copy.
//! - This node has finished joining the cluster.
//! - Every owner has verified its own copy.
//! - After the blob was hidden here, every owner has confirmed that it still has its copy.
//!
//! A blob that only the bucket or other regions must store is treated like a cached blob. It stays until its space is
//! needed.

use std::{collections::BTreeMap, time::Duration};

use flotilla_base::{NodeId, Timestamp, store::StoreError};
use flotilla_oci::Digest;
use flotilla_placement::ClusterMap;
use flotilla_registry::document::BucketUse;
use flotilla_runtime::BoxFuture;
use flotilla_state::{BlobRecord, Placement, View};
use flotilla_storage::{HiddenBlob, StorageError};

use super::{
    SurveyScope, blob_key,
    protocol::MAX_HAVE_DIGESTS,
    replica_requirement::{DURABLE_COPIES, ReplicaRequirement, keepers, replica_requirement},
};
use crate::Transfer;

/// Maximum number of blobs that are deleted in one batch. The node catches up with the leader once per batch.
pub const MAX_REMOVAL_BATCH: usize = MAX_HAVE_DIGESTS;

/// Lets this node catch up with the Raft leader before it deletes blobs. The caller implements it, because this crate
/// does not depend on consensus.
pub trait RemovalBarrier: Send + Sync {
    /// Waits until this node has applied every change that was acknowledged before the call. Returns `false` if that
    /// cannot be confirmed. Cancel safe.
    fn pass(&self) -> BoxFuture<'_, bool>;

    /// Returns the grace period. An unreferenced blob that was stored or used within this period is not deleted,
    /// because a reference to it may be about to be recorded.
    fn grace(&self) -> Duration {
        Duration::from_secs(3_600)
    }
}

/// The reason why a blob may be deleted from this node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Surplus {
    /// Nothing needs the blob: its record in the replicated state is deleted, or marked for deletion.
    Unreferenced,
    /// The blob now belongs on other nodes of this region. No hash ring that is still in use assigns it to this node.
    Moved,
}

/// One page of the local blobs that may be deleted.
pub struct SurplusPage {
    pub blobs: Vec<(Digest, Surplus)>,
    /// The position of the next page, or `None` if this is the last page.
    pub next: Option<u64>,
}

/// The outcome of trying to delete one blob.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Removal {
    Removed,
    /// The blob is not stored on this node.
    Absent,
    /// The blob is being read or written.
    InUse,
    /// Nothing refers to the blob, but it is too early to delete it. Either it was stored or used recently, or it may
    /// be needed to repeat a push that a disaster recovery lost.
    TooRecent,
    /// The cluster relies on this copy.
    Needed,
    /// The blob was kept because something failed. For example, this node could not catch up with the leader, another
    /// node did not confirm that it has a copy, or the disk reported an error.
    Unconfirmed,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum RemovalDecision {
    Delete,
    Keep(Removal),
    /// Delete the blob only if each of these nodes has it.
    DeleteIfStoredOn(Vec<NodeId>),
}

impl Transfer {
    /// Finds blobs that this node probably no longer needs. This is cheap, because it only reads the local copy of the
    /// replicated state. It contacts no node and reads no blob.
    ///
    /// Checks at most `limit` stored blobs. `from` is 0, or the `next` of the previous page.
    ///
    /// # Errors
    /// Fails if the state cannot be read.
    pub fn surplus(&self, from: u64, limit: usize) -> Result<SurplusPage, StoreError> {
        let cluster = &self.core.cluster;
        let view = cluster.view.load();
        let (held, next) = self.core.blobs.digests_page(from, limit);
        let mut blobs = Vec::new();
        for digest in held {
            let placement = BlobPlacement::of(&view, cluster.node, &digest);
            let record = view.tables().blob(&digest)?;
            // Skip the layers of pushes that a disaster recovery lost. Their removal would be refused, but would still
            // hide them from readers for a moment.
            if self.is_guarded(&digest, record.as_ref()) {
                continue;
            }
            if let Some(surplus) = placement.surplus(record.as_ref()) {
                blobs.push((digest, surplus));
            }
        }
        Ok(SurplusPage { blobs, next })
    }

    /// Deletes partial blobs that have not been written to for `age`. Cancel safe.
    pub async fn remove_stale_partials(&self, age: Duration) {
        let age = u64::try_from(age.as_millis()).unwrap_or(u64::MAX);
        let before = Timestamp(self.core.host.clock.now().0.saturating_sub(age));
        match self.core.blobs.remove_stale_partials(before).await {
            Ok(0) => {}
            Ok(removed) => tracing::info!(removed, "removed abandoned partial blobs"),
            Err(error) => tracing::warn!(%error, "failed to remove abandoned partial blobs"),
        }
    }

    /// Deletes the given blobs from this node where that is safe, and returns one outcome per blob, in order. Only the
    /// first [`MAX_REMOVAL_BATCH`] digests are handled.
    ///
    /// Cancel safe: the blobs are kept, unless the deletion of their files has begun.
    pub async fn remove_local(&self, digests: &[Digest], barrier: &dyn RemovalBarrier) -> Vec<Removal> {
        let digests = &digests[..digests.len().min(MAX_REMOVAL_BATCH)];
        // Have the other nodes verify their copies first. If they find damage, they may need this node's copy for the
        // repair. They could not read it later, because the loop below hides it in preparation for deleting it.
        let verified = self.verified_by_keepers(digests).await;
        let mut hidden: Vec<Result<HiddenBlob, Removal>> = Vec::new();
        for digest in digests {
            if verified.get(digest).is_some_and(Option::is_none) {
                hidden.push(Err(Removal::Unconfirmed));
                continue;
            }
            let grace = match self.surplus_of(digest) {
                Some(Surplus::Unreferenced) => barrier.grace(),
                Some(Surplus::Moved) => Duration::ZERO,
                // A push may have recorded the blob since it was listed. Hiding it would fail that push, or its pulls.
                None => {
                    hidden.push(Err(Removal::Needed));
                    continue;
                }
            };
            hidden.push(match self.core.blobs.hide(digest, grace).await {
                Ok(Some(leaving)) => Ok(leaving),
                Ok(None) => Err(Removal::Absent),
                Err(StorageError::Recent { .. }) => Err(Removal::TooRecent),
                Err(StorageError::Pinned { .. } | StorageError::Busy { .. }) => Err(Removal::InUse),
                Err(error) => {
                    tracing::warn!(%digest, %error, "failed to check a blob for removal");
                    Err(Removal::Unconfirmed)
                }
            });
        }
        let is_state_current = barrier.pass().await;
        let decisions: Vec<Result<(HiddenBlob, RemovalDecision), Removal>> =
            hidden.into_iter().map(|hidden| self.decide_removal(hidden?, is_state_current, barrier.grace())).collect();
        let held = self.held_by_owners(&decisions).await;
        let (mut removals, mut doomed) = (Vec::with_capacity(decisions.len()), Vec::new());
        let mut remove = |leaving| {
            doomed.push(leaving);
            Removal::Removed
        };
        for decisions in decisions {
            removals.push(match decisions {
                Ok((leaving, RemovalDecision::Delete)) => remove(leaving),
                Ok((leaving, RemovalDecision::DeleteIfStoredOn(owners))) => {
                    let lists = [held.get(leaving.digest()), verified.get(leaving.digest()).and_then(Option::as_ref)];
                    let is_held =
                        |owner: &NodeId| lists.iter().all(|nodes| nodes.is_some_and(|nodes| nodes.contains(owner)));
                    if owners.iter().all(is_held) { remove(leaving) } else { Removal::Unconfirmed }
                }
                Ok((_, RemovalDecision::Keep(why))) | Err(why) => why,
            });
        }
        let failures = self.core.blobs.remove_all(doomed).await;
        for (digest, removal) in digests.iter().zip(&mut removals) {
            if let Some(error) = failures.get(digest) {
                tracing::warn!(%digest, %error, "failed to remove a blob");
                *removal = Removal::Unconfirmed;
            }
        }
        removals
    }

    /// Checks that it is safe to delete this node's copies of blobs that were reassigned to other nodes. Each of those
    /// nodes must confirm that its own copy is intact.
    ///
    /// Returns one entry per reassigned blob: the nodes that now keep it, or `None` if any of them did not confirm.
    /// Other blobs in `digests` get no entry.
    async fn verified_by_keepers(&self, digests: &[Digest]) -> BTreeMap<Digest, Option<Vec<NodeId>>> {
        let mut verified = BTreeMap::new();
        for digest in digests {
            if self.surplus_of(digest) == Some(Surplus::Moved) && self.holds(digest).await.unwrap_or(false) {
                let view = self.core.cluster.view.load();
                let record = view.tables().blob(digest).ok().flatten();
                let placement = BlobPlacement::of(&view, self.core.cluster.node, digest);
                let keepers = record.map(|record| placement.successors(&record)).unwrap_or_default();
                drop(view);
                let are_intact = self.verify_on(&keepers, digest).await.len() == keepers.len();
                verified.insert(*digest, are_intact.then_some(keepers));
            }
        }
        verified
    }

    /// Returns why the blob may be deleted, according to the local state. That state may be outdated.
    fn surplus_of(&self, digest: &Digest) -> Option<Surplus> {
        let view = self.core.cluster.view.load();
        let record = view.tables().blob(digest).ok().flatten();
        BlobPlacement::of(&view, self.core.cluster.node, digest).surplus(record.as_ref())
    }

    fn decide_removal(
        &self,
        leaving: HiddenBlob,
        is_state_current: bool,
        grace: Duration,
    ) -> Result<(HiddenBlob, RemovalDecision), Removal> {
        let cluster = &self.core.cluster;
        let view = cluster.view.load();
        let record = view.tables().blob(leaving.digest()).map_err(|error| {
            tracing::error!(digest = %leaving.digest(), %error, "failed to read the replicated state, keeping the blob");
            Removal::Unconfirmed
        })?;
        let placement = BlobPlacement::of(&view, cluster.node, leaving.digest());
        let is_recent = cluster.host.clock.now().since(leaving.used_at()) < grace
            || self.is_guarded(leaving.digest(), record.as_ref());
        let decision = placement.decide(record.as_ref(), is_recent, is_state_current);
        Ok((leaving, decision))
    }

    /// Returns whether a blob without a record must be kept, to repeat a push that a disaster recovery lost.
    fn is_guarded(&self, digest: &Digest, record: Option<&BlobRecord>) -> bool {
        record.is_none() && self.core.blobs.is_retained(digest)
    }

    /// Asks which other nodes have a copy of each blob whose decision is `DeleteIfStoredOn`.
    ///
    /// The caller must already have hidden this node's own copies from other nodes. Otherwise two nodes could each see
    /// the other's copy, and both delete their own.
    async fn held_by_owners(
        &self,
        decisions: &[Result<(HiddenBlob, RemovalDecision), Removal>],
    ) -> BTreeMap<Digest, Vec<NodeId>> {
        let digests = decisions.iter().filter_map(|decisions| match decisions {
            Ok((leaving, RemovalDecision::DeleteIfStoredOn(_))) => Some(*leaving.digest()),
            _ => None,
        });
        let digests: Vec<Digest> = digests.collect();
        let surveyed = self.core.cluster.survey(&digests, SurveyScope::ReadSet).await;
        digests.into_iter().zip(surveyed.into_iter().map(|surveyed| surveyed.holders)).collect()
    }
}

/// Tells whether the hash rings assign a blob to this node.
struct BlobPlacement<'a> {
    map: &'a ClusterMap,
    bucket: Option<&'a BucketUse>,
    node: NodeId,
    /// Whether this node is joining or lost. The ring assigns no blobs to such a node, but the node must not delete the
    /// ones it has. The cluster may have only one other copy, and the ring may soon assign the blob to this node.
    is_off_ring: bool,
    digest: &'a Digest,
}

impl<'a> BlobPlacement<'a> {
    fn of(view: &'a View, node: NodeId, digest: &'a Digest) -> Self {
        let is_off_ring = view.cluster.get(node).is_some_and(|known| !known.takes_part());
        Self { map: &view.cluster.map, bucket: view.bucket(), node, is_off_ring, digest }
    }

    /// Returns why this node's copy of the blob may be deleted, or `None` if it must stay. The result is always `None`
    /// for a cached blob that is still referenced. Only eviction removes such blobs.
    fn surplus(&self, record: Option<&BlobRecord>) -> Option<Surplus> {
        let Some(record) = record.filter(|record| !record.condemned) else { return Some(Surplus::Unreferenced) };
        let is_named = matches!(&record.placement, Placement::Copies(copies) if copies.contains(&self.node));
        let here = self.map.region_of(self.node).unwrap_or_default();
        let is_kept = replica_requirement(self.map, self.bucket, here, record) == ReplicaRequirement::Durable;
        let is_moved = is_kept && !is_named && !self.is_off_ring && !self.is_owner();
        is_moved.then_some(Surplus::Moved)
    }

    fn decide(&self, record: Option<&BlobRecord>, is_recent: bool, is_state_current: bool) -> RemovalDecision {
        if !is_state_current {
            return RemovalDecision::Keep(Removal::Unconfirmed);
        }
        match self.surplus(record) {
            None => RemovalDecision::Keep(Removal::Needed),
            Some(Surplus::Unreferenced) if is_recent => RemovalDecision::Keep(Removal::TooRecent),
            Some(Surplus::Unreferenced) => RemovalDecision::Delete,
            Some(Surplus::Moved) => {
                let keepers = record.map(|record| self.successors(record)).unwrap_or_default();
                // Keep the blob if no other node is there to store it.
                if keepers.is_empty() {
                    RemovalDecision::Keep(Removal::Needed)
                } else {
                    RemovalDecision::DeleteIfStoredOn(keepers)
                }
            }
        }
    }

    /// Returns the nodes that must have a moved blob before this node deletes it. If this region has all the copies
    /// that it needs, a full or silent region elsewhere does not matter.
    fn successors(&self, record: &BlobRecord) -> Vec<NodeId> {
        let all = keepers(self.map, self.bucket, self.digest, record);
        let is_near = |keeper: &NodeId| self.map.region_of(*keeper) == self.map.region_of(self.node);
        let near: Vec<NodeId> = all.iter().copied().filter(is_near).collect();
        if near.len() >= DURABLE_COPIES { near } else { all }
    }

    fn is_owner(&self) -> bool {
        self.map.nodes().len() <= 1 || self.map.is_owner(self.node, blob_key(self.digest), DURABLE_COPIES)
    }
}

#[cfg(test)]
mod tests;
