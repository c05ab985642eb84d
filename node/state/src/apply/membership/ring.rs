//! Maintains the rings in use, one row per ring epoch: the last settled ring and all later ones. An epoch is settled
//! when every node with a share has all the blobs that it owns in that ring (`docs/protocols.md#the-ring`).
//!
//! Invariant: the newest row, if any, lists the nodes that have a share. There is no row until the founding ring first
//! changes, so that a state of cluster version 2 keeps the same rows.

use flotilla_base::{NodeId, store::StoreError};
use flotilla_placement::RingNode;
use flotilla_registry::{Member, NodeState, Refusal};

use crate::{
    ClusterNode, Outcome,
    apply::{Applier, OpError},
    format::{MEMBERS, RINGS, node_key, number_key},
};

/// Maximum number of unsettled ring epochs. Each one adds nodes that a reader has to ask.
pub const MAX_UNSETTLED_EPOCHS: usize = 8;

/// The effect of a node change on the ring, computed before anything is written.
#[must_use]
pub(in crate::apply) struct RingChange(Option<NextRing>);

struct NextRing {
    /// The founding ring, if it has no row yet.
    base: Option<(u64, Vec<RingNode>)>,
    /// The epoch that the new one replaces.
    merged: Option<u64>,
    nodes: Vec<RingNode>,
}

impl Applier<'_, '_> {
    /// Computes the ring that results from a node change. Refused while too many epochs are unsettled, unless the node
    /// is removed or lost. Its keys need new owners, so the newest epoch is then replaced. The remaining owners of a
    /// key in that epoch are among its first candidates in the new one.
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

    /// Replaces all rings with one that contains only `node`, after a promotion. The other nodes of the old rings are
    /// gone.
    pub(in crate::apply) fn reset_ring(&mut self, node: &ClusterNode) -> Result<(), StoreError> {
        for (epoch, _) in self.tables().rings()? {
            self.remove(RINGS, number_key(epoch))?;
        }
        self.meta.ring_epoch = self.meta.ring_epoch.saturating_add(1);
        let nodes = vec![node.ring_node()];
        self.put(RINGS, number_key(self.meta.ring_epoch), &nodes)
    }

    /// Deletes the rings older than the newest settled one, because no data is placed by them any more.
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
