//! Maintains the hash rings, which assign blobs to nodes (`docs/protocols.md#the-ring`). Each change creates a new
//! ring, with the next number (its epoch) and its own row. A ring is *settled* once all its nodes have the blobs that
//! it assigns to them. The last settled ring and all later ones are kept.
//!
//! Invariant: the newest row, if any, lists the nodes that have a share of the ring. No row is written until the
//! initial ring first changes, because cluster version 2 has no such rows.

use flotilla_base::{NodeId, store::StoreError};
use flotilla_placement::RingNode;
use flotilla_registry::{Member, NodeState, Refusal};

use crate::{
    ClusterNode, Outcome,
    apply::{Applier, OpError},
    format::{MEMBERS, RINGS, node_key, number_key},
};

/// Maximum number of ring changes whose blobs are still moving to their new owners. The limit exists because a reader
/// may have to ask the owners in each of these rings.
pub const MAX_UNSETTLED_EPOCHS: usize = 8;

/// The effect of a node change on the ring, computed before anything is written.
#[must_use]
pub(in crate::apply) struct RingChange(Option<NextRing>);

struct NextRing {
    /// The cluster's initial ring and its epoch, if that ring has not been stored yet.
    base: Option<(u64, Vec<RingNode>)>,
    /// The epoch of a ring to delete, because there are too many rings and the new one takes its place.
    merged: Option<u64>,
    nodes: Vec<RingNode>,
}

impl Applier<'_, '_> {
    /// Computes the ring that results from a node change.
    ///
    /// The change is refused while too many earlier changes are still moving blobs. A removed or lost node is the
    /// exception, because its blobs need new owners. The new ring then replaces the newest one instead of being added.
    /// Readers still find the blobs, because a blob's remaining owners in the replaced ring are among the first nodes
    /// asked in the new one.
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
                if !changed.record.state.is_gone() {
                    return Err(Refusal::RingBusy(unsettled as u64).into());
                }
                Some(*epoch)
            }
            _ => None,
        };
        Ok(RingChange(Some(NextRing { base, merged, nodes: next })))
    }

    /// Writes a ring change. Call this after writing the changed node.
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

    pub(in crate::apply) fn record_placed(&mut self, node: NodeId, epoch: u64) -> Result<Outcome, OpError> {
        let record = self.present_node(node)?;
        if epoch > self.meta.ring_epoch {
            return Err(Refusal::Moved.into());
        }
        let member = self.member_or_new(record.id)?;
        let member = Member { placed: member.placed.max(epoch), ..member };
        self.put(MEMBERS, node_key(node), &member)?;
        self.settle_rings()?;
        Ok(Outcome::Done)
    }

    /// Replaces all rings with one that contains only `node`. Used when that node is promoted for disaster recovery,
    /// and all others are lost.
    pub(in crate::apply) fn reset_ring(&mut self, node: &ClusterNode) -> Result<(), StoreError> {
        for (epoch, _) in self.tables().rings()? {
            self.remove(RINGS, number_key(epoch))?;
        }
        self.meta.ring_epoch = self.meta.ring_epoch.saturating_add(1);
        let nodes = vec![node.ring_node()];
        self.put(RINGS, number_key(self.meta.ring_epoch), &nodes)
    }

    /// Finds the newest ring whose blobs have all reached their owners, and deletes the older rings, which are no
    /// longer needed to find a blob.
    fn settle_rings(&mut self) -> Result<(), StoreError> {
        let nodes = self.tables().cluster_nodes()?;
        let sharing = nodes.values().filter(|node| node.record.state == NodeState::Active && node.weight() > 0);
        let placed = sharing.map(|node| node.member.as_ref().map_or(0, |member| member.placed)).min();
        let epochs: Vec<u64> = self.tables().rings()?.into_iter().map(|(epoch, _)| epoch).collect();
        let settled = epochs.iter().copied().filter(|epoch| Some(*epoch) <= placed).max();
        for epoch in epochs.iter().filter(|epoch| Some(**epoch) < settled) {
            self.remove(RINGS, number_key(*epoch))?;
        }
        Ok(())
    }
}
