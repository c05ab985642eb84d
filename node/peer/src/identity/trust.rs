//! Verifies node certificates. Everything here is a pure function of the certificate, the authorities and the time.

use flotilla_base::{ClusterId, NodeId, Timestamp};
use flotilla_runtime::Clock;
use rustls_pki_types::{CertificateDer, TrustAnchor, UnixTime};
use webpki::{ALL_VERIFICATION_ALGS, EndEntityCert, Error, KeyUsage, anchor_from_trusted_cert};

use super::certificate::{names, pin};
use crate::PeerRefusal;

/// A node's id and key, from a certificate that a trusted authority issued.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct VerifiedCertificate {
    pub(crate) node: NodeId,
    pub(crate) cluster: ClusterId,
    pub(crate) spki: [u8; 32],
    pub(crate) not_after: Timestamp,
}

/// The contents of a certificate whose issuer was not checked.
///
/// The TLS handshake proves that the peer owns the key, but anyone could have written the `names`. Believe them only if
/// the cluster has recorded this key for the named node.
pub(crate) struct UnverifiedCertificate {
    pub(crate) names: Option<(ClusterId, NodeId)>,
    pub(crate) spki: [u8; 32],
}

/// The trusted authorities and the expected cluster, with a clock for checking expiry.
pub(crate) struct TrustStore {
    cluster: ClusterId,
    authorities: Vec<CertificateDer<'static>>,
    clock: Clock,
}

impl VerifiedCertificate {
    /// Verifies the certificate, and returns `None` if none of the authorities issued it. An expired certificate is
    /// accepted, so the caller must check `not_after`.
    pub(super) fn verify(certificate: &CertificateDer<'_>, authorities: &[CertificateDer<'_>]) -> Option<Self> {
        let parsed = EndEntityCert::try_from(certificate).ok()?;
        let anchors: Vec<TrustAnchor<'_>> =
            authorities.iter().filter_map(|authority| anchor_from_trusted_cert(authority).ok()).collect();
        let verify = |at: Timestamp| {
            let at = UnixTime::since_unix_epoch(std::time::Duration::from_millis(at.0));
            let usage = KeyUsage::client_auth();
            parsed.verify_for_usage(ALL_VERIFICATION_ALGS, &anchors, &[], at, usage, None, None).map(|_| ())
        };
        // webpki reveals the expiry date in its "expired" error. So first provoke that error, by verifying at a time in
        // the far future. Then verify as of the expiry date, which checks everything except the certificate's age.
        let not_after = match verify(Timestamp(u64::MAX)) {
            Err(Error::CertExpired { not_after, .. }) => Timestamp(not_after.as_secs().saturating_mul(1000)),
            _ => return None,
        };
        verify(not_after).ok()?;
        let (cluster, node) = names(&parsed)?;
        Some(Self { node, cluster, spki: pin(&parsed), not_after })
    }
}

impl UnverifiedCertificate {
    pub(crate) fn parse(certificate: &CertificateDer<'_>) -> Option<Self> {
        let parsed = EndEntityCert::try_from(certificate).ok()?;
        Some(Self { names: names(&parsed), spki: pin(&parsed) })
    }
}

impl TrustStore {
    pub(crate) fn new(cluster: ClusterId, authorities: Vec<CertificateDer<'static>>, clock: Clock) -> Self {
        Self { cluster, authorities, clock }
    }

    /// Checks the certificate's issuer and cluster, but not its expiry.
    pub(crate) fn identify(&self, certificate: &CertificateDer<'_>) -> Result<VerifiedCertificate, PeerRefusal> {
        let proof = VerifiedCertificate::verify(certificate, &self.authorities).ok_or(PeerRefusal::ForeignAuthority)?;
        if proof.cluster != self.cluster {
            return Err(PeerRefusal::ForeignCluster);
        }
        Ok(proof)
    }

    pub(crate) fn check(&self, certificate: &CertificateDer<'_>) -> Result<VerifiedCertificate, PeerRefusal> {
        let proof = self.identify(certificate)?;
        if self.is_expired(&proof) {
            return Err(PeerRefusal::Expired);
        }
        Ok(proof)
    }

    pub(crate) fn is_expired(&self, proof: &VerifiedCertificate) -> bool {
        self.clock.now() > proof.not_after
    }
}
