//! The authority that clients trust where `http.tls` is `"internal"`: one record of the replicated state, which the first node
//! that needs it makes. Any node certifies itself with it, also without a leader.
//!
//! Invariant: its key leaves a node only sealed, as it is in the record.

use flotilla_base::Timestamp;
use flotilla_peer::{ServerAuthority, ServerCertificate, certificate_pem};
use flotilla_registry::{
    Refusal,
    document::{HTTP_AUTHORITY_PURPOSE, HttpAuthority},
};
use flotilla_service::{Permit, ServiceError};
use flotilla_state::Op;

use super::Authorities;

/// The authority is dated back by so much: the clock of a machine that has just begun may be that of another time zone, and what it
/// dates is made once.
const DATED_BACK_MS: u64 = 24 * 3600 * 1000;

impl Authorities {
    /// What this node shows to clients that call it by one of `names`, host names or addresses. With a new key, which is
    /// nowhere else.
    ///
    /// # Errors
    /// `Unavailable` when there is no authority yet, and no leader or no right clock; `Unseal` while this node lacks a new key of
    /// the cluster.
    pub async fn certify_server(&self, names: Vec<String>) -> Result<ServerCertificate, ServiceError> {
        let held = self.http_authority().await?;
        let key = self.keyring.open(HTTP_AUTHORITY_PURPOSE, &held.key);
        let key = key.map_err(|error| ServiceError::Unseal(error.to_string()))?;
        let authority = ServerAuthority::open(&held.certificate, &key).map_err(ServiceError::Authority)?;
        authority.issue(names, self.serial(), self.host.clock.now()).map_err(ServiceError::Authority)
    }

    /// The certificate that clients have to trust, in PEM. It may be asked for before any node needs it.
    ///
    /// # Errors
    /// `Unavailable` when there is no authority yet, and no leader.
    pub async fn export_http_authority(&self, _: Permit<'_>) -> Result<String, ServiceError> {
        Ok(certificate_pem(&self.http_authority().await?.certificate))
    }

    async fn http_authority(&self) -> Result<HttpAuthority, ServiceError> {
        let held = || self.view.load().documents.only::<HttpAuthority>().cloned();
        if let Some(held) = held() {
            return Ok(held);
        }
        // Another node may have made it.
        self.proposer.barrier().await?;
        if let Some(held) = held() {
            return Ok(held);
        }
        let cluster = self.view.load().meta.cluster;
        let cluster = cluster.ok_or(ServiceError::Unexpected("an authority before the founding"))?;
        self.proposer.check_clock()?;
        // A node that missed a new key of the cluster would seal with one that the others have forgotten, and nobody open it ever.
        if self.view.load().cluster.trusted().next().is_some() {
            self.open_newest()?;
        }
        let made_at = Timestamp(self.host.clock.now().0.saturating_sub(DATED_BACK_MS));
        let made = ServerAuthority::create(cluster, made_at).map_err(ServiceError::Authority)?;
        let key = self.keyring.seal(HTTP_AUTHORITY_PURPOSE, made.key().expose());
        let authority = HttpAuthority { certificate: made.certificate().to_vec(), key };
        let op = Op::PutDocument { expect_revision: 0, document: Box::new(authority.into()) };
        match self.proposer.propose_as_node(op).await {
            Ok(_) => tracing::info!("an authority for clients was made: `flotilla ca export` shows it"),
            // At this very moment.
            Err(ServiceError::Refused(Refusal::DocumentExists(_))) => {
                self.proposer.barrier().await?;
            }
            Err(error) => return Err(error),
        }
        held().ok_or(ServiceError::Unexpected("an authority after it was made"))
    }
}
