//! The certificate authority that clients trust when `http.tls` is `"internal"`. It is one record in the replicated
//! state, created by the first node that needs it. After that, any node can issue its own server certificate, even
//! without a leader.
//!
//! Invariant: the authority's key only leaves a node in encrypted form.

use flotilla_base::Timestamp;
use flotilla_peer::{ServerAuthority, ServerCertificate, certificate_pem};
use flotilla_registry::{
    Refusal,
    document::{HTTP_AUTHORITY_PURPOSE, HttpAuthority},
};
use flotilla_service::{Permit, ServiceError};
use flotilla_state::{Op, View};

use super::{Authorities, http_rotation::next_authority};

/// How far in the past the validity of the authority's certificate begins.
///
/// This protects against a clock that is hours ahead, as on a freshly booted machine with the wrong time zone. Clients
/// would otherwise reject the certificate as not yet valid. Correcting the clock would not help, because the
/// certificate is created only once.
const BACKDATE_MS: u64 = 24 * 3600 * 1000;

impl Authorities {
    /// Issues this node's server certificate for `names`, which are host names or addresses. The certificate gets a new
    /// private key, which is only returned and not stored. Creates the certificate authority if there is none yet.
    ///
    /// # Errors
    /// - `Unavailable` if the authority cannot be created, because there is no leader or this node's clock is wrong.
    /// - `Decrypt` if this node does not have the cluster's newest encryption key yet.
    pub async fn certify_server(&self, names: Vec<String>) -> Result<ServerCertificate, ServiceError> {
        let authority = self.open_http_authority(&self.http_authority().await?)?;
        authority.issue(names, self.serial(), self.host.clock.now()).map_err(ServiceError::Authority)
    }

    /// Returns the certificate, in DER, of the authority that [`Authorities::certify_server`] uses, if there is one.
    pub fn http_issuer(&self) -> Option<Vec<u8>> {
        issuer(&self.view.load()).map(<[u8]>::to_vec)
    }

    /// Waits until [`Authorities::http_issuer`] differs from `known`. Cancel safe.
    pub async fn http_issuer_changed(&self, known: Option<&[u8]>) {
        if self.view.clone().wait_until(|view| issuer(view) != known).await.is_none() {
            std::future::pending::<()>().await;
        }
    }

    /// Returns the certificates that clients have to trust, in PEM: the authority's, and during a rotation the next
    /// one's. Creates the authority if no node has needed it yet.
    ///
    /// # Errors
    /// `Unavailable` if the authority has to be created while there is no leader.
    pub async fn export_http_authority(&self, _: Permit<'_>) -> Result<String, ServiceError> {
        // A node that lags might leave out the next authority. Without a leader, its own state is the best answer.
        if !self.proposer.is_isolated() {
            let _ = self.proposer.barrier().await;
        }
        self.http_authority().await?;
        let view = self.view.load();
        let next = next_authority(&view).map(|next| next.certificate.as_slice());
        Ok(issuer(&view).into_iter().chain(next).map(certificate_pem).collect())
    }

    pub(super) fn open_http_authority(&self, stored: &HttpAuthority) -> Result<ServerAuthority, ServiceError> {
        let key = self.keyring.decrypt(HTTP_AUTHORITY_PURPOSE, &stored.key);
        let key = key.map_err(|error| ServiceError::Decrypt(error.to_string()))?;
        ServerAuthority::open(&stored.certificate, &key).map_err(ServiceError::Authority)
    }

    async fn http_authority(&self) -> Result<HttpAuthority, ServiceError> {
        let stored = || self.view.load().documents.only::<HttpAuthority>().cloned();
        if let Some(stored) = stored() {
            return Ok(stored);
        }
        // Catch up with the leader first, because another node may have created the authority already.
        self.proposer.barrier().await?;
        if let Some(stored) = stored() {
            return Ok(stored);
        }
        let authority = self.generate_http_authority()?;
        let op = Op::PutDocument { expect_revision: 0, document: Box::new(authority.into()) };
        match self.proposer.propose_as_node(op).await {
            Ok(_) => tracing::info!(
                "created the certificate authority for clients; `flotilla ca export` prints its certificate"
            ),
            // Another node created the authority concurrently.
            Err(ServiceError::Refused(Refusal::DocumentExists(_))) => {
                self.proposer.barrier().await?;
            }
            Err(error) => return Err(error),
        }
        stored().ok_or(ServiceError::Unexpected("reading the newly created authority"))
    }

    pub(super) fn generate_http_authority(&self) -> Result<HttpAuthority, ServiceError> {
        let cluster = self.view.load().meta.cluster;
        let cluster =
            cluster.ok_or(ServiceError::Unexpected("creating an authority before the cluster was founded"))?;
        self.proposer.check_clock()?;
        // Check that this node has the current cluster key, by decrypting with it. A node that missed a rotation would
        // encrypt the new authority with an old key. The other nodes have dropped that key, so they could never decrypt
        // the authority.
        if self.view.load().cluster.trusted().next().is_some() {
            self.decrypt_newest()?;
        }
        let valid_from = Timestamp(self.host.clock.now().0.saturating_sub(BACKDATE_MS));
        let generated = ServerAuthority::create(cluster, valid_from).map_err(ServiceError::Authority)?;
        let key = self.keyring.encrypt(HTTP_AUTHORITY_PURPOSE, generated.key().expose());
        Ok(HttpAuthority { certificate: generated.certificate().to_vec(), key })
    }
}

fn issuer(view: &View) -> Option<&[u8]> {
    view.documents.only::<HttpAuthority>().map(|authority| authority.certificate.as_slice())
}
