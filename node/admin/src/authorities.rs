//! The certificate authorities that issue node certificates. Their keys are stored encrypted in the replicated state,
//! so that any node can issue a certificate. A key is decrypted only while it is in use.
//!
//! Invariant: a certificate is handed out only for a key that the replicated state records, because peers reject any
//! other. The record also holds the serial and the expiry. See `docs/protocols.md#connections`.

mod http;
pub(crate) mod http_rotation;
mod retired_keys;

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use flotilla_base::NodeId;
use flotilla_consensus::Consensus;
use flotilla_peer::{ClusterAuthority, IdentityError, IssuedCertificate};
use flotilla_registry::Refusal;
use flotilla_runtime::{Host, Published};
use flotilla_service::{Proposer, ServiceError};
use flotilla_state::{Authority, Op, Promotion, View};
use flotilla_storage::{ExportedKeys, Keyring};
use serde::{Deserialize, Serialize};

/// How long a request for keys waits for this node to catch up. It is shorter than the requester's deadline.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(2);

/// The purpose label with which the keyring encrypts the authorities' private keys. Decrypting them requires the same
/// label.
pub(crate) const PURPOSE: &str = "authority";

/// Creates certificate authorities and issues certificates. Cheap to clone.
#[derive(Clone)]
pub struct Authorities {
    pub(crate) host: Host,
    pub(crate) consensus: Arc<Consensus>,
    pub(crate) view: Published<View>,
    pub(crate) keyring: Arc<Keyring>,
    pub(crate) proposer: Proposer,
}

/// A node's certificate and the authorities that it trusts.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeCredentials {
    /// The node's certificate, in DER.
    pub certificate: Bytes,
    /// The certificates of the trusted authorities, in DER, newest first.
    pub authorities: Vec<Bytes>,
}

impl Authorities {
    /// Creates the service, without using the node's other services. They do not exist yet: they start after the node
    /// has connected to its peers, and the node needs a certificate from this service to connect.
    pub fn new(host: &Host, consensus: &Arc<Consensus>, keyring: &Arc<Keyring>) -> Self {
        Self {
            host: host.clone(),
            consensus: consensus.clone(),
            view: consensus.view(),
            keyring: keyring.clone(),
            proposer: Proposer::from_consensus(consensus.clone()),
        }
    }

    /// Creates the cluster's first certificate authority, unless one exists. This is needed when the cluster is
    /// founded, and when a standalone node is first configured to accept other nodes.
    ///
    /// # Errors
    /// Fails if the authority cannot be generated or committed.
    pub async fn create_first(&self) -> Result<(), ServiceError> {
        // Catch up with the leader first, because another node may have created the authority already.
        self.proposer.barrier().await?;
        if self.view.load().cluster.trusted().next().is_some() {
            return Ok(());
        }
        match self.create().await {
            Err(ServiceError::Refused(Refusal::AuthorityExists(_))) => Ok(()),
            created => created.map(|_| ()),
        }
    }

    /// Creates a new authority, which issues all certificates from then on, and returns its id. Older authorities stay
    /// trusted.
    ///
    /// # Errors
    /// Fails like [`Authorities::create_first`], or with `Refused(Limit)` if there are too many authorities.
    pub async fn create(&self) -> Result<u64, ServiceError> {
        let view = self.view.load();
        let cluster = view
            .meta
            .cluster
            .ok_or(ServiceError::Unexpected("creating an authority before the cluster was founded"))?;
        let id =
            view.cluster.authorities.iter().map(|authority| authority.id).max().unwrap_or_default().saturating_add(1);
        let now = self.host.clock.now();
        let generated = ClusterAuthority::create(cluster, id, now).map_err(ServiceError::Authority)?;
        let authority = Authority {
            id,
            certificate: Bytes::copy_from_slice(generated.certificate()),
            key: self.keyring.encrypt(PURPOSE, generated.key().expose()),
            not_after: ClusterAuthority::not_after(now),
            retired: false,
        };
        self.proposer.propose_as_node(Op::PutAuthority(Box::new(authority))).await?;
        Ok(id)
    }

    /// Issues a certificate to a member. `request` is its certificate signing request (PKCS #10, DER). Also stores the
    /// hash of the request's key in the member's record, so that peers accept that key.
    ///
    /// # Errors
    /// Fails if the request is invalid, or if another node already uses the key. Also fails if the node is unknown
    /// or removed, or is lost and may not resume.
    pub async fn certify(&self, node: NodeId, request: &[u8]) -> Result<NodeCredentials, ServiceError> {
        let (authority, issued) = self.issue(node, request)?;
        let IssuedCertificate { certificate, spki, serial, not_after } = issued;
        self.proposer.propose_as_node(Op::PutCertificate { node, spki, authority, serial, not_after }).await?;
        Ok(self.credentials(certificate))
    }

    /// Issues a certificate for the key that is already recorded for `node`. That needs no majority. The record keeps
    /// describing the previous certificate, so the node renews once more when it has a leader.
    ///
    /// # Errors
    /// Fails if the request is invalid or has another key, or if the cluster does not admit the node.
    pub fn certify_recorded_key(&self, node: NodeId, request: &[u8]) -> Result<NodeCredentials, ServiceError> {
        let cluster = self.view.load().cluster.clone();
        let known = cluster.get(node).filter(|_| cluster.admits(node)).ok_or(Refusal::NoNode(node))?;
        let (_, issued) = self.issue(node, request)?;
        if known.member.as_ref().is_none_or(|member| member.spki != issued.spki) {
            return Err(Refusal::OtherKeyPair(node).into());
        }
        Ok(self.credentials(issued.certificate))
    }

    /// Signs a promotion with the newest authority, because nodes up to 0.3.0 believe no other.
    pub(crate) fn sign(&self, promotion: Promotion) -> Result<Promotion, ServiceError> {
        let (authority, opened) = self.decrypt_newest()?;
        let signature = opened.sign(&promotion.message()).map_err(ServiceError::Authority)?;
        Ok(Promotion { authority, signature, ..promotion })
    }

    fn decrypt_newest(&self) -> Result<(u64, ClusterAuthority), ServiceError> {
        let view = self.view.load();
        let newest = view.cluster.trusted().max_by_key(|authority| authority.id);
        let authority = newest.ok_or(ServiceError::Unexpected("issuing a certificate without an authority"))?;
        let key =
            self.keyring.decrypt(PURPOSE, &authority.key).map_err(|error| ServiceError::Decrypt(error.to_string()))?;
        let opened = ClusterAuthority::open(&authority.certificate, &key).map_err(ServiceError::Authority)?;
        Ok((authority.id, opened))
    }

    /// Issues a certificate for `node`, and returns it with the id of the signing authority. The certificate's key must be
    /// recorded in the replicated state before the node gets it.
    pub(crate) fn issue(&self, node: NodeId, request: &[u8]) -> Result<(u64, IssuedCertificate), ServiceError> {
        let view = self.view.load();
        // With a slow clock, this node would issue certificates that have already expired.
        let (cluster, now) = (view.meta.cluster, self.host.clock.now().max(view.meta.time));
        let cluster =
            cluster.ok_or(ServiceError::Unexpected("issuing a certificate before the cluster was founded"))?;
        let (authority, opened) = self.decrypt_newest()?;
        let issued = opened.issue(request, node, cluster, self.serial(), now);
        Ok((authority, issued.map_err(ServiceError::Authority)?))
    }

    /// Returns a random positive serial number. It is never 0, which stands for "no certificate".
    fn serial(&self) -> u64 {
        (self.host.entropy.u64() >> 1).max(1)
    }

    /// Exports the cluster's encryption keys for `node`, if it is still a member.
    ///
    /// The keys must be read before the membership is checked. Otherwise a compromised node could pass the check, be
    /// removed, and then receive the new key that was created to lock it out. The order used here is safe, because this
    /// node learns of the removal before it encrypts with the new key. It may have fetched newer keys ahead of its log,
    /// so it hands those out only after catching up.
    pub(crate) async fn keys_for(&self, node: NodeId) -> Result<ExportedKeys, Refusal> {
        let mut keys = self.keyring.export();
        let active = keys.sealing;
        if keys.keys.iter().any(|(id, _)| *id > active)
            && !tokio::time::timeout(CATCH_UP_TIMEOUT, self.proposer.barrier()).await.is_ok_and(|it| it.is_ok())
        {
            keys.keys.retain(|(id, _)| *id <= active);
        }
        let cluster = &self.view.load().cluster;
        match cluster.get(node) {
            Some(_) if cluster.admits(node) => Ok(keys),
            Some(_) => Err(Refusal::NodeGone(node)),
            None => Err(Refusal::NoNode(node)),
        }
    }

    pub(crate) fn credentials(&self, certificate: Bytes) -> NodeCredentials {
        let view = self.view.load();
        let mut trusted: Vec<_> = view.cluster.trusted().collect();
        trusted.sort_by_key(|authority| std::cmp::Reverse(authority.id));
        let authorities = trusted.into_iter().map(|authority| authority.certificate.clone()).collect();
        NodeCredentials { certificate, authorities }
    }
}

/// Returns whether the error was caused by an invalid certificate request.
pub(crate) fn is_bad_request(error: &ServiceError) -> bool {
    matches!(error, ServiceError::Authority(IdentityError::Request(_)))
}
