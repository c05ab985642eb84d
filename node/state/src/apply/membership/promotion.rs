//! Applies a promotion: the disaster recovery step in which one node continues without the others. It is the first
//! command of a new cluster epoch (`docs/protocols.md#losing-the-majority`).

use std::collections::BTreeSet;

use flotilla_base::Epoch;
use flotilla_registry::{Member, NodeRecord, NodeState, Refusal};

use crate::{
    ClusterNode, DesiredVoters, Outcome, Promotion,
    apply::{Applier, OpError},
    format::{KEY_PROMOTION, KEY_VOTERS, MEMBERS, META, NODES, VOTERS, node_key},
};

impl Applier<'_, '_> {
    /// Lets one surviving node take over the cluster after a disaster. It becomes the only active node and the only
    /// voter. This works even if it was draining or had a weight of 0, because no other node could take its place.
    ///
    /// All other nodes are marked as lost. They may rejoin later under new ids, with their old keys.
    ///
    /// The cluster epoch counts these takeovers. `promotion.epoch` must be the current epoch plus one, or the takeover
    /// is refused. So two takeovers can never have the same epoch (invariant 15 in `docs/invariants.md`).
    pub(in crate::apply) fn promote(&mut self, promotion: &Promotion) -> Result<Outcome, OpError> {
        let next = Epoch(self.meta.cluster_epoch.0.saturating_add(1));
        if self.meta.cluster != Some(promotion.cluster) || promotion.epoch != next {
            return Err(Refusal::Moved.into());
        }
        let id = promotion.node;
        let record = self.tables().node(id)?.ok_or(Refusal::NoNode(id))?;
        let member = self.tables().member(id)?;
        for other in self.tables().nodes()?.into_iter().filter(|node| node.id != id && !node.state.is_gone()) {
            let lost = NodeRecord { state: NodeState::Lost, ..other };
            self.put(NODES, node_key(lost.id), &lost)?;
            self.forget_replies(lost.id)?;
        }
        // The log of any other node may have void entries.
        self.end_resumable(|_| true)?;
        self.record_drain(id, false)?;
        for rejoining in self.tables().rejoining_for_recovery()? {
            self.record_rejoining(rejoining, false)?;
        }
        let member = member.map(|member| Member { weight: member.weight.max(1), maintenance_until: None, ..member });
        let survivor = ClusterNode { record: NodeRecord { state: NodeState::Active, ..record }, member };
        self.put(NODES, node_key(id), &survivor.record)?;
        if let Some(member) = &survivor.member {
            self.put(MEMBERS, node_key(id), member)?;
        }
        self.reset_ring(&survivor)?;
        let version = self.tables().desired_voters()?.version.saturating_add(1);
        self.put(VOTERS, KEY_VOTERS.to_vec(), &DesiredVoters { version, set: BTreeSet::from([id]) })?;
        self.put(META, KEY_PROMOTION.to_vec(), promotion)?;
        self.meta.cluster_epoch = promotion.epoch;
        Ok(Outcome::Done)
    }
}
