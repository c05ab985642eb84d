//! Lets members without a leader connect although one of them has missed changes (see
//! `docs/protocols.md#introductions`). Nothing here is committed, because these nodes may be needed for the majority.
//!
//! Invariant: an introduction makes nobody a member, and its answer holds none of the cluster's keys.

use std::{collections::BTreeMap, sync::Arc};

use flotilla_base::NodeId;
use flotilla_peer::NodeKey;
use flotilla_registry::{Encrypted, Refusal};
use flotilla_service::ServiceError;
use parking_lot::RwLock;

use super::{EnrolAnswer, EnrolledMember, Enrolment, Introduction, RETRY_AFTER};
use crate::Authorities;

/// The purpose label with which the keyring encrypts the proof.
const PURPOSE: &str = "introduction";

/// The nodes that have introduced themselves since this node's state was last current. Cheap to clone.
#[derive(Clone, Default)]
pub struct IntroducedNodes(Arc<RwLock<BTreeMap<NodeId, EnrolledMember>>>);

impl IntroducedNodes {
    pub fn get(&self, node: NodeId) -> Option<EnrolledMember> {
        self.0.read().get(&node).cloned()
    }

    pub fn list(&self) -> Vec<EnrolledMember> {
        self.0.read().values().cloned().collect()
    }

    pub fn clear(&self) {
        self.0.write().clear();
    }

    /// Adds the sender of an introduction, which holds the key `spki`.
    pub(super) fn add(&self, spki: [u8; 32], sender: &Introduction) {
        let peer_addresses = sender.peer_addresses.iter().take(EnrolledMember::MAX_ADDRESSES).cloned().collect();
        let member = EnrolledMember { node: sender.node, peer_addresses, spki };
        let mut nodes = self.0.write();
        if nodes.len() < EnrolledMember::MAX || nodes.contains_key(&member.node) {
            nodes.insert(member.node, member);
        }
    }
}

impl Authorities {
    /// Returns the introduction of `node`, which has `key` and listens at `peer_addresses`.
    ///
    /// # Errors
    /// Fails if the state does not list the node, or the key cannot sign.
    pub fn introduction(
        &self,
        node: NodeId,
        key: &NodeKey,
        peer_addresses: Vec<String>,
    ) -> Result<Introduction, ServiceError> {
        let own = self.view.load().cluster.get(node).cloned().ok_or(Refusal::NoNode(node))?;
        Ok(Introduction {
            node,
            joined_at: own.record.joined_at,
            peer_addresses,
            authority: own.member.map_or(0, |member| member.authority),
            certificate_request: key.request().map_err(ServiceError::Authority)?.into(),
            proof: self.keyring.encrypt(PURPOSE, &key.pin()),
        })
    }
}

impl Enrolment {
    /// Accepts introductions from now on, and lists their senders in `nodes`.
    pub fn list_introductions_in(&self, nodes: IntroducedNodes) {
        let _set_once = self.introduced.set(nodes);
    }

    /// Returns the introduced nodes that have joined since this node's state was last current.
    pub(crate) fn newcomers(&self) -> Vec<EnrolledMember> {
        let (view, introduced) = (self.view(), self.introduced.get().map(IntroducedNodes::list));
        introduced.into_iter().flatten().filter(|member| view.cluster.get(member.node).is_none()).collect()
    }

    /// Answers an introduction whose sender holds the key `spki`. A node that has a leader needs none.
    pub(super) fn introduce(
        &self,
        spki: [u8; 32],
        sender: &Introduction,
        retired_keys: &[Encrypted],
    ) -> Result<EnrolAnswer, ServiceError> {
        match self.introduced.get().filter(|_| self.authorities.consensus.is_isolated()) {
            Some(nodes) => self.accept_introduction(nodes, spki, sender, retired_keys),
            None => Err(ServiceError::Unavailable { retry_after: RETRY_AFTER }),
        }
    }

    pub(super) fn accept_introduction(
        &self,
        nodes: &IntroducedNodes,
        spki: [u8; 32],
        sender: &Introduction,
        retired_keys: &[Encrypted],
    ) -> Result<EnrolAnswer, ServiceError> {
        let (view, node) = (self.view(), sender.node);
        let known = view.cluster.get(node);
        let is_member = match known {
            Some(known) => view.cluster.admits(node) && known.member.as_ref().is_some_and(|it| it.spki == spki),
            // An unknown node that joined earlier was removed, and the state has forgotten it.
            None => {
                sender.joined_at >= view.meta.time
                    && (self.has_cluster_key(spki, sender) || self.authorities.is_own_key_retired(retired_keys))
            }
        };
        if !is_member {
            return Ok(EnrolAnswer::Unproven);
        }
        nodes.add(spki, sender);
        let has_missed_rotation = known.is_some() && view.cluster.trusted().any(|it| it.id > sender.authority);
        let certify = || self.authorities.certify_recorded_key(node, &sender.certificate_request);
        Ok(EnrolAnswer::Introduced(has_missed_rotation.then(certify).transpose()?))
    }

    /// The proof names the sender's key, so that nobody else can use it.
    pub(super) fn has_cluster_key(&self, spki: [u8; 32], sender: &Introduction) -> bool {
        self.authorities.keyring.decrypt(PURPOSE, &sender.proof).is_ok_and(|named| named.expose() == spki)
    }
}
