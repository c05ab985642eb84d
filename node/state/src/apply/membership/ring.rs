//! Maintains the hash rings, which assign blobs to nodes. See `docs/protocols.md#the-ring`.
//!
//! Whenever the nodes change, a new version of the ring is stored as one row. Versions are numbered, and the number is
//! called the *epoch*. Blobs then move to their new nodes. Once all have arrived, the version is *settled*, and all
//! older versions are deleted. Each region settles by itself, so that one that cannot holds up no other.
//!
//! Invariant: the newest row lists the nodes that currently own a part of the ring.
//!
//! No rows exist until the ring first changes.

use std::collections::BTreeSet;

use flotilla_base::{NodeId, store::StoreError};
use flotilla_placement::RingNode;
use flotilla_registry::{Member, Refusal};

use crate::{
    ClusterNode, Outcome,
    apply::{Applier, OpError},
    format::{KEY_LACKING, MEMBERS, META, RINGS, node_key, number_key},
};

/// Maximum number of hash ring changes that may be unfinished at once. A change is unfinished while its blobs are still
/// moving between nodes. Until then, a reader must look for a blob on both its old and its new nodes.
pub const MAX_UNSETTLED_EPOCHS: usize = 8;

/// A change of the hash ring that has been computed but not stored yet. Holds `None` if the ring stays the same.
#[must_use]
pub(in crate::apply) struct RingChange(Option<NextRing>);

struct NextRing {
    /// The previous ring and its version number (epoch), if that ring still has to be stored. This is the case only
    /// when the ring changes for the first time, because the state stores no ring before then.
    base: Option<(u64, Vec<RingNode>)>,
    /// The version (epoch) of the stored ring that the new ring replaces. Normally this is `None`, and the earlier
    /// rings are all kept. The newest stored ring is replaced only if there are too many.
    merged: Option<u64>,
    nodes: Vec<RingNode>,
}

impl Applier<'_, '_> {
    /// Computes the new hash ring after a node has changed.
    ///
    /// Old rings are kept until their blobs have moved. If too many are kept already, the new ring overwrites the
    /// latest one. That loses no blob: a read or a repair that finds no holder by the rings asks all nodes.
    ///
    /// Below level 17, only the removal or loss of a node may overwrite a ring, and other changes are refused.
    pub(in crate::apply) fn plan_ring_change(&self, changed: &ClusterNode) -> Result<RingChange, OpError> {
        let mut nodes = self.tables().cluster_nodes()?;
        let rings = self.tables().rings()?;
        let sharing = |node: &ClusterNode| Some(node.ring_node()).filter(|node| node.weight > 0);
        let base = rings.is_empty().then(|| (self.meta.ring_epoch, nodes.values().filter_map(sharing).collect()));
        nodes.insert(changed.id(), changed.clone());
        let next: Vec<RingNode> = nodes.values().filter_map(sharing).collect();
        if rings.last().or(base.as_ref()).is_some_and(|(_, current)| *current == next) {
            return Ok(RingChange(None));
        }
        if next.is_empty() {
            return Err(Refusal::LastNode(changed.id()).into());
        }
        let unsettled = rings.len().saturating_sub(1);
        let merged = match rings.last() {
            Some((epoch, _)) if unsettled >= MAX_UNSETTLED_EPOCHS => {
                if !changed.record.state.is_gone() && !self.meta.settles_by_region() {
                    return Err(Refusal::RingBusy(unsettled as u64).into());
                }
                Some(*epoch)
            }
            _ => None,
        };
        Ok(RingChange(Some(NextRing { base, merged, nodes: next })))
    }

    /// Stores a new version of the hash ring, if `change` has one, and deletes old versions that are no longer needed.
    /// Call this after storing the record of the node that caused the change.
    pub(in crate::apply) fn change_ring(&mut self, change: RingChange) -> Result<(), StoreError> {
        let Some(NextRing { base, merged, nodes }) = change.0 else { return self.settle_rings() };
        if let Some((epoch, nodes)) = base {
            self.put(RINGS, number_key(epoch), &nodes)?;
        }
        if let Some(epoch) = merged {
            self.remove(RINGS, number_key(epoch))?;
        }
        self.meta.ring_epoch = self.meta.ring_epoch.saturating_add(1);
        self.put(RINGS, number_key(self.meta.ring_epoch), &nodes)?;
        self.settle_rings()
    }

    pub(in crate::apply) fn record_placed(
        &mut self,
        node: NodeId,
        epoch: u64,
        lacks_spare_copies: bool,
    ) -> Result<Outcome, OpError> {
        let record = self.present_node(node)?;
        if epoch > self.meta.ring_epoch {
            return Err(Refusal::Moved.into());
        }
        let member = self.member_or_new(record.id)?;
        let mut lacking = self.tables().lacking_spare_copies()?;
        // A late report about an earlier ring says nothing about the later one.
        if epoch >= member.placed && if lacks_spare_copies { lacking.insert(node) } else { lacking.remove(&node) } {
            self.put(META, KEY_LACKING.to_vec(), &lacking)?;
        }
        let member = Member { placed: member.placed.max(epoch), ..member };
        self.put(MEMBERS, node_key(node), &member)?;
        self.settle_rings()?;
        Ok(Outcome::Done)
    }

    /// Replaces all versions of the hash ring with a ring that contains only `node`. Used in a disaster recovery, when
    /// `node` takes over the cluster and all other nodes count as lost.
    pub(in crate::apply) fn reset_ring(&mut self, node: &ClusterNode) -> Result<(), StoreError> {
        for (epoch, _) in self.tables().rings()? {
            self.remove(RINGS, number_key(epoch))?;
        }
        self.meta.ring_epoch = self.meta.ring_epoch.saturating_add(1);
        let nodes = vec![node.ring_node()];
        self.put(RINGS, number_key(self.meta.ring_epoch), &nodes)
    }

    /// Deletes the versions of the hash ring that are no longer needed. Old versions help to find blobs that have not
    /// moved yet. Once every node has copied the blobs that one version assigns to it, all earlier versions can go.
    fn settle_rings(&mut self) -> Result<(), StoreError> {
        let nodes = self.tables().cluster_nodes()?;
        let placed_in = |region: Option<&str>| {
            let sharing = nodes.values().filter(|node| node.weight() > 0);
            let of_region = sharing.filter(|node| region.is_none_or(|region| node.record.region == region));
            of_region.map(ClusterNode::placed).min()
        };
        let stored = self.tables().rings()?;
        let mut rings = stored.clone();
        rings.drain(..last_up_to(&rings, placed_in(None)));
        if self.meta.settles_by_region() {
            // A region without nodes settles only with the whole cluster, to which its blobs have to move.
            let regions: BTreeSet<&str> = nodes.values().map(|node| node.record.region.as_str()).collect();
            for region in regions {
                let settled = last_up_to(&rings, placed_in(Some(region)));
                forget_region_before(&mut rings, settled, region);
            }
            drop_repeated(&mut rings);
        }
        for (epoch, before) in &stored {
            match rings.iter().find(|(kept, _)| kept == epoch) {
                Some((_, ring)) if ring == before => {}
                Some((_, ring)) => self.put(RINGS, number_key(*epoch), ring)?,
                None => self.remove(RINGS, number_key(*epoch))?,
            }
        }
        Ok(())
    }
}

/// A ring's epoch and its nodes, sorted by id.
type StoredRing = (u64, Vec<RingNode>);

/// Returns the position of the last ring whose epoch is at most `placed`, or 0 if there is none.
fn last_up_to(rings: &[StoredRing], placed: Option<u64>) -> usize {
    rings.iter().rposition(|(epoch, _)| Some(*epoch) <= placed).unwrap_or(0)
}

/// Gives `region` the same nodes in all earlier rings as in the one at position `settled`.
fn forget_region_before(rings: &mut [StoredRing], settled: usize, region: &str) {
    let (earlier, [(_, settled), ..]) = rings.split_at_mut(settled) else { return };
    for (_, ring) in earlier {
        ring.retain(|node| node.region != region);
        ring.extend(settled.iter().filter(|node| node.region == region).cloned());
        ring.sort_by_key(|node| node.id);
    }
}

/// Drops each ring that has the same nodes as the next one.
fn drop_repeated(rings: &mut Vec<StoredRing>) {
    rings.reverse();
    rings.dedup_by(|(_, earlier), (_, later)| earlier == later);
    rings.reverse();
}
