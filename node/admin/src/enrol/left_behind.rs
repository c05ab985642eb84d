//! Tells nodes that a promotion has left them behind, and admits those that the promoted node has never heard of (see
//! `docs/protocols.md#losing-the-majority`).
//!
//! Invariant: a node believes a promotion only if its presenter is a known node or has the cluster key. So a stolen
//! authority key alone cannot stop a cluster. The signature adds nothing, since such a presenter has full access, and a
//! node that was away cannot know the authorities that were created meanwhile.

use std::net::SocketAddr;

use bytes::Bytes;
use flotilla_base::{ClusterId, Epoch, NodeId};
use flotilla_peer::NodeKey;
use flotilla_registry::{NodeState, Refusal};
use flotilla_service::ServiceError;
use flotilla_state::{ClusterNode, Promotion};

use super::{
    EnrolAnswer, Enrolment, Introduction, JoinParams, RETRY_AFTER, Reapplication, RejoinParams, node_with_key, pin,
};
use crate::Authorities;

/// The purpose label with which the keyring encrypts the proof.
const PURPOSE: &str = "reapplication";

impl Authorities {
    /// Stops this node from acknowledging changes if `promotion` has ended its epoch, and returns whether it has.
    /// `presenter` is the key of the node that has presented the promotion.
    pub async fn obey_promotion(&self, presenter: &[u8; 32], promotion: &Promotion) -> bool {
        let view = self.view.load();
        let is_known =
            view.cluster.nodes.values().any(|node| node.record.state != NodeState::Removed && has_key(node, presenter));
        let is_valid = is_known && self.has_ended_epoch(promotion);
        if is_valid {
            self.proposer.left_behind(promotion).await;
        }
        is_valid
    }

    pub(super) fn has_ended_epoch(&self, promotion: &Promotion) -> bool {
        let view = self.view.load();
        view.meta.cluster == Some(promotion.cluster) && promotion.epoch > view.meta.cluster_epoch
    }

    /// Returns the request with which `node`, which has `key`, asks for the place that `params` describes.
    ///
    /// # Errors
    /// `Refused` if the state does not list the node.
    pub fn reapplication(
        &self,
        node: NodeId,
        key: &NodeKey,
        params: RejoinParams,
    ) -> Result<Reapplication, ServiceError> {
        let view = self.view.load();
        let own = view.cluster.get(node).cloned().ok_or(Refusal::NoNode(node))?;
        let (weight, dr) = own.member.map_or((1, false), |member| (member.weight, member.dr));
        let params = JoinParams {
            secret: Bytes::new(),
            node: params.node,
            name: own.record.name,
            region: own.record.region,
            zone: own.record.zone,
            certificate_request: params.certificate_request,
            peer_addresses: params.peer_addresses,
            http_addresses: params.http_addresses,
            max_level: params.max_level,
            weight,
            dr,
        };
        Ok(self.reapplication_with(key, params))
    }

    /// Like [`Self::reapplication`], for a node that has no state to describe it.
    pub fn reapplication_with(&self, key: &NodeKey, params: JoinParams) -> Reapplication {
        let params = JoinParams { secret: Bytes::copy_from_slice(&self.host.entropy.bytes::<16>()), ..params };
        let epoch = self.view.load().meta.cluster_epoch;
        Reapplication { epoch, proof: self.keyring.encrypt(PURPOSE, &key.pin()), params }
    }
}

impl Enrolment {
    pub(super) async fn handle_promotion_notice(&self, sender: &[u8; 32], promotion: &Promotion) -> EnrolAnswer {
        match self.authorities.obey_promotion(sender, promotion).await {
            true => EnrolAnswer::LeftBehind,
            false => EnrolAnswer::Unproven,
        }
    }

    /// Handles a notice whose sender holds the key `spki`. If all nodes that this one knew have been replaced since the
    /// promotion, the sender is its only way back.
    pub(super) async fn handle_introducing_notice(
        &self,
        spki: [u8; 32],
        sender: &Introduction,
        promotion: &Promotion,
    ) -> EnrolAnswer {
        let (authorities, cluster) = (&self.authorities, self.view().cluster.clone());
        if cluster.nodes.values().any(|node| node.id() == sender.node || has_key(node, &spki)) {
            return self.handle_promotion_notice(&spki, promotion).await;
        }
        // A key that is being replaced proves nothing, because the rotation may be meant to lock a removed node out.
        let is_proven = sender.proof.key_id == authorities.keyring.active_key_id()
            && self.has_cluster_key(spki, sender)
            && authorities.has_ended_epoch(promotion);
        let Some(introduced) = self.introduced.get().filter(|_| is_proven) else { return EnrolAnswer::Unproven };
        // A promoted node stops answering the others, so no stranger can stop a cluster whose members all answer.
        let misses_a_node = match cluster.present().any(|node| node.id() == promotion.node) {
            true => authorities.consensus.misses(promotion.node).await,
            false => cluster.missing().next().is_some() || authorities.consensus.is_isolated(),
        };
        if !misses_a_node {
            return EnrolAnswer::Unproven;
        }
        introduced.add(spki, sender);
        authorities.proposer.left_behind(promotion).await;
        EnrolAnswer::LeftBehind
    }

    /// Needs no proof from the sender, who may have another cluster key. A promotion holds no secret.
    pub(super) fn answer_inquiry(&self, cluster: ClusterId, epoch: Epoch) -> Result<EnrolAnswer, ServiceError> {
        let later = self.view().tables().promotion()?.filter(|it| it.cluster == cluster && it.epoch > epoch);
        Ok(EnrolAnswer::Promotion(later.map(Box::new)))
    }

    /// Admits a node of an earlier epoch that holds the key `spki` and the cluster key.
    pub(super) async fn reapply(
        &self,
        from: SocketAddr,
        spki: [u8; 32],
        sender: Reapplication,
    ) -> Result<EnrolAnswer, ServiceError> {
        let Reapplication { epoch, proof, params } = sender;
        let view = self.view();
        // This node was left behind too, or no promotion has happened.
        if view.tables().promotion()?.is_none_or(|promotion| promotion.epoch <= epoch) {
            return Err(ServiceError::Unavailable { retry_after: RETRY_AFTER });
        }
        // A key that is being replaced proves nothing, because the rotation may be meant to lock a removed node out.
        let keyring = &self.authorities.keyring;
        let has_cluster_key = proof.key_id == keyring.active_key_id()
            && keyring.decrypt(PURPOSE, &proof).is_ok_and(|named| named.expose() == spki);
        if !has_cluster_key || pin(&params.certificate_request)? != spki {
            return Ok(EnrolAnswer::Unproven);
        }
        self.authorities.proposer.barrier().await?;
        let view = self.view();
        // An earlier attempt may have been admitted, and the operator may have removed that node since.
        if let Some(known) = view.cluster.nodes.values().find(|node| has_key(node, &spki))
            && node_with_key(&view, &spki).is_none()
        {
            return Err(Refusal::NodeGone(known.id()).into());
        }
        match self.join_with_temporary_token(from, spki, params).await {
            // The sender asks several nodes at once, which then take each other's tokens away.
            Err(ServiceError::Refused(
                Refusal::NoJoinToken | Refusal::JoinTokenUsedUp | Refusal::JoinTokenExpired | Refusal::BadSetting(_),
            )) => Err(ServiceError::Unavailable { retry_after: RETRY_AFTER }),
            answered => answered,
        }
    }
}

fn has_key(node: &ClusterNode, spki: &[u8; 32]) -> bool {
    node.member.as_ref().is_some_and(|member| member.spki == *spki)
}
