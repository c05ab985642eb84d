//! Sends the enrolment requests of a node that already has a certificate.
//!
//! Invariant: such a node trusts only servers whose public keys it already knows. No response can move it to another
//! cluster or change its keyring.

use std::{collections::BTreeSet, sync::Arc};

use flotilla_admin::{EnrolAnswer, EnrolRequest, IntroducedNodes, RejoinParams};
use flotilla_base::NodeId;
use flotilla_consensus::Consensus;
use flotilla_peer::{Health, NodeIdentity, Quic, enrol};
use flotilla_runtime::Published;

use super::{
    Addresses, MemberError, NodeCredentials, SeedPeer,
    seed_peers::{self, KnownPeers},
};

#[derive(Clone)]
pub(crate) struct EnrolmentClient {
    pub(super) consensus: Arc<Consensus>,
    pub(super) quic: Arc<Quic>,
    pub(super) health: Published<Health>,
    pub(super) known_peers: KnownPeers,
    pub(super) introduced: IntroducedNodes,
    pub(super) addresses: Addresses,
    /// Further addresses at which members may be reached, from the configuration.
    pub(super) configured: Vec<String>,
}

impl EnrolmentClient {
    /// Returns the nodes that this node takes for members. Those that follow a leader come first, and silent ones last.
    pub(super) fn members(&self) -> Vec<SeedPeer> {
        let (view, health, own) = (self.consensus.view().load(), self.health.load(), self.quic.identity().node);
        let admitted = view.cluster.nodes.values().filter(|node| node.id() != own && view.cluster.admits(node.id()));
        let mut members: Vec<SeedPeer> = admitted.filter_map(SeedPeer::of).collect();
        let is_member = |peer: &&SeedPeer| view.cluster.get(peer.node).is_none() || view.cluster.admits(peer.node);
        members.extend(self.known_peers.read().iter().filter(is_member).cloned());
        let newcomers = self.introduced.list().into_iter().filter(|it| view.cluster.get(it.node).is_none());
        members.extend(newcomers.map(|it| SeedPeer { node: it.node, addresses: it.peer_addresses, spki: it.spki }));
        members.sort_by_key(|member| {
            let has_leader = health.get(member.node).is_some_and(|peer| peer.sample.leader.is_some());
            (view.cluster.may_resume(member.node), health.is_suspect(member.node), !has_leader)
        });
        members
    }

    /// Describes this node under the id `node`.
    pub(super) fn describe(&self, node: NodeId) -> Result<Box<RejoinParams>, MemberError> {
        Ok(Box::new(RejoinParams {
            node,
            certificate_request: self.quic.identity().key().request()?.into(),
            peer_addresses: self.addresses.peer.clone(),
            http_addresses: self.addresses.http.clone(),
            max_level: self.consensus.max_level(),
        }))
    }

    /// Sends `request` to `servers` until one answers, and returns the certificate and the members in its answer.
    ///
    /// # Errors
    /// [`MemberError::Enrol`] if no node answers. Another [`MemberError`] if the request is refused, or yields no usable
    /// certificate.
    pub(super) async fn ask(
        &self,
        request: &EnrolRequest,
        servers: &[SeedPeer],
    ) -> Result<NodeCredentials, MemberError> {
        let (identity, request) = (self.quic.identity(), request.encode().map_err(MemberError::Answer)?);
        let (addresses, pins) = self.addresses_and_keys(servers);
        let answer = enrol::renew(&addresses, &pins, &identity, request).await.map_err(MemberError::Enrol)?;
        admitted(&identity, &answer)
    }

    /// Like [`Self::ask`], but sends `if_unknown` to the servers that have never heard of this node.
    pub(super) async fn ask_even_if_unknown(
        &self,
        request: &EnrolRequest,
        if_unknown: &EnrolRequest,
        servers: &[SeedPeer],
    ) -> Result<NodeCredentials, MemberError> {
        let encode = |request: &EnrolRequest| request.encode().map_err(MemberError::Answer);
        let (identity, requests) = (self.quic.identity(), [encode(request)?, encode(if_unknown)?]);
        let (addresses, pins) = self.addresses_and_keys(servers);
        let answer = enrol::renew_or_introduce(&addresses, &pins, &identity, requests).await;
        admitted(&identity, &answer.map_err(MemberError::Enrol)?)
    }

    fn addresses_and_keys(&self, servers: &[SeedPeer]) -> (Vec<String>, Vec<[u8; 32]>) {
        let mut seen = BTreeSet::from_iter(&self.addresses.peer);
        let addresses = servers.iter().flat_map(|server| &server.addresses).chain(&self.configured);
        let addresses = addresses.filter(|address| seen.insert(address)).cloned().collect();
        (addresses, Vec::from_iter(BTreeSet::from_iter(servers.iter().map(|server| server.spki))))
    }
}

/// Decodes an enrolment response, and checks that the new certificate belongs to this node's own cluster.
fn admitted(identity: &NodeIdentity, answer: &[u8]) -> Result<NodeCredentials, MemberError> {
    match EnrolAnswer::decode(answer).map_err(MemberError::Answer)? {
        EnrolAnswer::Admitted(admitted) => {
            let renewed = identity.renewed(&admitted.certificate, &admitted.authorities)?;
            match renewed.cluster == identity.cluster {
                true => Ok(NodeCredentials { identity: renewed, seed_peers: seed_peers::from_admission(&admitted) }),
                false => Err(MemberError::OtherCluster),
            }
        }
        EnrolAnswer::Refused(refusal) => Err(MemberError::Refused(refusal)),
        EnrolAnswer::Waiting { .. }
        | EnrolAnswer::Unproven
        | EnrolAnswer::LeftBehind
        | EnrolAnswer::Seed { .. }
        | EnrolAnswer::Introduced(_)
        | EnrolAnswer::Promotion(_) => Err(MemberError::Unproven),
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use flotilla_admin::Admitted;
    use flotilla_base::ClusterId;
    use flotilla_peer::{ClusterAuthority, NodeKey};
    use flotilla_runtime::Host;
    use flotilla_storage::ExportedKeys;

    use super::*;

    #[test]
    fn credentials_of_another_cluster_are_rejected() {
        let now = Host::system().clock.now();
        let key = Arc::new(NodeKey::generate().unwrap());
        let answer = |cluster: u64| {
            let cluster = ClusterId(cluster);
            let authority = ClusterAuthority::create(cluster, 1, now).unwrap();
            let issued = authority.issue(&key.request().unwrap(), NodeId(7), cluster, 1, now).unwrap();
            Admitted {
                cluster,
                node: NodeId(7),
                level: flotilla_state::MAX_LEVEL,
                account_id: String::new(),
                home_region: String::new(),
                certificate: issued.certificate,
                authorities: vec![Bytes::copy_from_slice(authority.certificate())],
                members: vec![],
                keys: ExportedKeys { sealing: 1, keys: vec![] },
            }
        };
        let own = answer(1);
        let identity = NodeIdentity::new(key.clone(), &own.certificate, &own.authorities).unwrap();
        let stored = |answer: Admitted| EnrolAnswer::Admitted(Box::new(answer)).encode().unwrap();
        assert!(admitted(&identity, &stored(answer(1))).is_ok());
        assert!(matches!(admitted(&identity, &stored(answer(2))), Err(MemberError::OtherCluster)));
    }
}
