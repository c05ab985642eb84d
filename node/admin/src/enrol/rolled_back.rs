//! Reaches a node that knows none of the present voters, after a long absence or from an old snapshot (see
//! `docs/protocols.md#rolled-back-disks`).
//!
//! A restored sole voter even leads by itself, and knows no node that could check its log.

use flotilla_registry::Encrypted;
use flotilla_service::ServiceError;
use flotilla_state::Promotion;

use super::{EnrolAnswer, Enrolment, Introduction, node_with_key};

impl Enrolment {
    /// Answers the introduction of a voter that has a leader, and whose epoch `promotion` began.
    ///
    /// A majority of nodes that this node has never admitted, in its own epoch, shows that it has forgotten their
    /// admission. In a later epoch, that majority has left it behind.
    pub(super) async fn introduce_majority(
        &self,
        spki: [u8; 32],
        sender: &Introduction,
        promotion: Option<&Promotion>,
        retired_keys: &[Encrypted],
    ) -> Result<EnrolAnswer, ServiceError> {
        let authorities = &self.authorities;
        let has_missed_rotation = authorities.is_own_key_retired(retired_keys);
        let is_proven = has_missed_rotation
            || node_with_key(&self.view(), &spki).is_some()
            || sender.proof.key_id == authorities.keyring.active_key_id() && self.has_cluster_key(spki, sender);
        let leads_alone = is_proven && authorities.consensus.is_sole_voter();
        if leads_alone {
            authorities.proposer.barrier().await?;
        }
        // Any other node believes the promoted side's notices.
        let needs_news = leads_alone || has_missed_rotation;
        if let Some(later) = promotion.filter(|promotion| needs_news && authorities.has_ended_epoch(promotion)) {
            if let Some(nodes) = self.introduced.get() {
                nodes.add(spki, sender);
            }
            authorities.proposer.left_behind(later).await;
            return Ok(EnrolAnswer::LeftBehind);
        }
        let view = self.view();
        if leads_alone && view.cluster.get(sender.node).is_none() && view.tables().promotion()?.as_ref() == promotion {
            authorities.consensus.halt_as_forked(sender.node);
        }
        self.introduce(spki, sender, retired_keys)
    }
}
