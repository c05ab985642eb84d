//! The authorities that certify the cluster's nodes. Their keys rest sealed in the replicated state, so that any node
//! issues; an opened one lives only as long as it takes.
//!
//! Invariant: a certificate that leaves here is in its node's record first, pin, serial and end: what is not recorded is
//! worth nothing (`protocols.md` §4.1).

mod http;

use std::sync::Arc;

use bytes::Bytes;
use flotilla_base::NodeId;
use flotilla_consensus::Consensus;
use flotilla_peer::{ClusterAuthority, IdentityError, Issued, is_signed};
use flotilla_registry::Refusal;
use flotilla_runtime::{Host, Published};
use flotilla_service::{Proposer, ServiceError};
use flotilla_state::{Authority, Op, Promotion, View};
use flotilla_storage::{ExportedKeys, Keyring};

/// What the keys of authorities are sealed under.
pub(crate) const PURPOSE: &str = "authority";

/// Clones share nothing but handles.
#[derive(Clone)]
pub struct Authorities {
    pub(crate) host: Host,
    pub(crate) view: Published<View>,
    pub(crate) keyring: Arc<Keyring>,
    pub(crate) proposer: Proposer,
}

/// What a node proves itself with, and whom it believes.
#[derive(Clone, Debug)]
pub struct Papers {
    /// DER.
    pub certificate: Bytes,
    /// DER, the newest first.
    pub authorities: Vec<Bytes>,
}

impl Authorities {
    /// Also of a node whose use cases do not exist yet: it needs papers before it can meet others.
    pub fn new(host: &Host, consensus: &Arc<Consensus>, keyring: &Arc<Keyring>) -> Self {
        Self {
            host: host.clone(),
            view: consensus.view(),
            keyring: keyring.clone(),
            proposer: Proposer::over(consensus.clone()),
        }
    }

    /// Makes the first authority of a cluster that has none: at its founding, or when a node that was alone gets a peer
    /// port. Once more is no change.
    ///
    /// # Errors
    /// When it cannot be made or agreed on; the cluster must speak level 3.
    pub async fn found(&self) -> Result<(), ServiceError> {
        // Another node may have made it.
        self.proposer.barrier().await?;
        if self.view.load().cluster.trusted().next().is_some() {
            return Ok(());
        }
        match self.create().await {
            Err(ServiceError::Refused(Refusal::AuthorityExists(_))) => Ok(()),
            created => created.map(|_| ()),
        }
    }

    /// Another authority, which issues from now on; those of before stay trusted. Returns its number.
    ///
    /// # Errors
    /// As [`Authorities::found`]; `Refused(Limit)`.
    pub async fn create(&self) -> Result<u64, ServiceError> {
        let view = self.view.load();
        let cluster = view.meta.cluster.ok_or(ServiceError::Unexpected("an authority before the founding"))?;
        let id =
            view.cluster.authorities.iter().map(|authority| authority.id).max().unwrap_or_default().saturating_add(1);
        let now = self.host.clock.now();
        let made = ClusterAuthority::create(cluster, id, now).map_err(ServiceError::Authority)?;
        let authority = Authority {
            id,
            certificate: Bytes::copy_from_slice(made.certificate()),
            key: self.keyring.seal(PURPOSE, made.key().expose()),
            not_after: ClusterAuthority::not_after(now),
            retired: false,
        };
        self.proposer.propose_as_node(Op::PutAuthority(Box::new(authority))).await?;
        Ok(id)
    }

    /// A certificate of a member for the key that signed `request` (PKCS #10, DER), which is pinned with it.
    ///
    /// # Errors
    /// `Authority` for a request that is none; `Refused(NoNode | NodeGone | NodeExists)`.
    pub async fn certify(&self, node: NodeId, request: &[u8]) -> Result<Papers, ServiceError> {
        let (authority, issued) = self.issue(node, request)?;
        let Issued { certificate, spki, serial, not_after } = issued;
        self.proposer.propose_as_node(Op::PutCertificate { node, spki, authority, serial, not_after }).await?;
        Ok(self.papers(certificate))
    }

    /// The word of the newest authority, which all members trust.
    pub(crate) fn sign(&self, promotion: Promotion) -> Result<Promotion, ServiceError> {
        let (authority, opened) = self.open_newest()?;
        let signature = opened.sign(&promotion.message()).map_err(ServiceError::Authority)?;
        Ok(Promotion { authority, signature, ..promotion })
    }

    /// Whether an authority that is trusted here signed it, of this cluster.
    pub(crate) fn has_signed(&self, promotion: &Promotion) -> bool {
        let view = self.view.load();
        let signer = view.cluster.trusted().find(|authority| authority.id == promotion.authority);
        view.meta.cluster == Some(promotion.cluster)
            && signer.is_some_and(|signer| is_signed(&signer.certificate, &promotion.message(), &promotion.signature))
    }

    fn open_newest(&self) -> Result<(u64, ClusterAuthority), ServiceError> {
        let view = self.view.load();
        let newest = view.cluster.trusted().max_by_key(|authority| authority.id);
        let authority = newest.ok_or(ServiceError::Unexpected("a certificate without an authority"))?;
        let key =
            self.keyring.open(PURPOSE, &authority.key).map_err(|error| ServiceError::Unseal(error.to_string()))?;
        let opened = ClusterAuthority::open(&authority.certificate, &key).map_err(ServiceError::Authority)?;
        Ok((authority.id, opened))
    }

    /// Not recorded yet: the caller does that before it leaves.
    pub(crate) fn issue(&self, node: NodeId, request: &[u8]) -> Result<(u64, Issued), ServiceError> {
        let cluster = self.view.load().meta.cluster;
        let cluster = cluster.ok_or(ServiceError::Unexpected("a certificate before the founding"))?;
        let (authority, opened) = self.open_newest()?;
        let issued = opened.issue(request, node, cluster, self.serial(), self.host.clock.now());
        Ok((authority, issued.map_err(ServiceError::Authority)?))
    }

    /// Positive, and never 0: a serial of 0 means that there is no certificate.
    fn serial(&self) -> u64 {
        (self.host.entropy.u64() >> 1).max(1)
    }

    /// The keys that open everything, for a member. They are taken first and its record is looked at then: a key that was
    /// made because a node was removed comes here after the removal.
    pub(crate) fn keys_for(&self, node: NodeId) -> Result<ExportedKeys, Refusal> {
        let keys = self.keyring.export();
        match self.view.load().cluster.get(node) {
            Some(known) if !known.record.state.is_gone() => Ok(keys),
            Some(_) => Err(Refusal::NodeGone(node)),
            None => Err(Refusal::NoNode(node)),
        }
    }

    pub(crate) fn papers(&self, certificate: Bytes) -> Papers {
        let view = self.view.load();
        let mut trusted: Vec<_> = view.cluster.trusted().collect();
        trusted.sort_by_key(|authority| std::cmp::Reverse(authority.id));
        let authorities = trusted.into_iter().map(|authority| authority.certificate.clone()).collect();
        Papers { certificate, authorities }
    }
}

/// Whether the failure is the request's.
pub(crate) fn is_bad_request(error: &ServiceError) -> bool {
    matches!(error, ServiceError::Authority(IdentityError::Request(_)))
}
