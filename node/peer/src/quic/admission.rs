//! Decides after the TLS handshake whether to admit a peer. Its key must be the one that the cluster has recorded for a
//! current member.
//!
//! A connection [by key](crate::Class::ByKey) needs only a valid certificate for an expected key. Its refusal is always
//! `Unknown`, because a node acts on being called lost or removed, and the other side's state may be void.

use std::{any::Any, time::Duration};

use flotilla_base::NodeId;
use quinn::{Connection, crypto::rustls::HandshakeData};
use rustls_pki_types::CertificateDer;
use tokio::time::{Instant, timeout};

use super::{serve::CLOSE_REDIAL, shared::QuicShared};
use crate::{
    PeerRefusal, ProvenIdentity,
    identity::{BY_KEY_ALPN, UnverifiedCertificate, VerifiedCertificate},
};

const MIN_REFRESH_INTERVAL: Duration = Duration::from_secs(1);
const REFRESH_TIMEOUT: Duration = Duration::from_secs(2);

/// Returns the certificate that the other side presented.
pub(crate) fn peer_certificate(connection: &Connection) -> Option<CertificateDer<'static>> {
    let identity: Box<dyn Any> = connection.peer_identity()?;
    let chain = identity.downcast::<Vec<CertificateDer<'static>>>().ok()?;
    chain.into_iter().next()
}

/// Returns whether the handshake has agreed on the protocol `alpn`.
pub(super) fn speaks(connection: &Connection, alpn: &[u8]) -> bool {
    let data = connection.handshake_data().and_then(|data| data.downcast::<HandshakeData>().ok());
    data.and_then(|data| data.protocol).is_some_and(|protocol| protocol == alpn)
}

pub(super) fn is_by_key(connection: &Connection) -> bool {
    speaks(connection, BY_KEY_ALPN)
}

impl QuicShared {
    /// Checks the certificate against the trusted authorities and this node's current list of members, which may be out
    /// of date.
    pub(super) fn check_certificate(
        &self,
        certificate: &CertificateDer<'_>,
    ) -> Result<VerifiedCertificate, PeerRefusal> {
        let proof = self.credentials().trust.check(certificate)?;
        self.check_record(proof.node, proof.spki)?;
        Ok(proof)
    }

    fn check_record(&self, node: NodeId, spki: [u8; 32]) -> Result<(), PeerRefusal> {
        let known = self.context.get().and_then(|context| context.directory.lookup(node));
        match known {
            None => Err(PeerRefusal::Unknown),
            Some(known) if known.spki != spki => Err(PeerRefusal::WrongKey),
            Some(known) => known.gone.map_or(Ok(()), |gone| Err(gone.into())),
        }
    }

    fn expects_key(&self, proof: &VerifiedCertificate) -> bool {
        self.context.get().is_some_and(|context| context.directory.expects_key(&proof.spki))
    }

    /// Closes the connection if the peer is no longer a member or its certificate has expired. Returns whether the
    /// connection stays open.
    pub(super) fn recheck_admission(&self, connection: &Connection, proof: &VerifiedCertificate) -> bool {
        if self.credentials().trust.is_expired(proof) {
            // Ask the peer to reconnect, because it may already have a new certificate. If it still has the expired
            // one, the next handshake is refused and tells it why.
            connection.close(CLOSE_REDIAL, b"the certificate it was made with ran out");
            return false;
        }
        match self.check_record(proof.node, proof.spki) {
            Err(_) if is_by_key(connection) => {
                let is_expected = self.expects_key(proof);
                if !is_expected {
                    self.refuse_connection(connection, PeerRefusal::Unknown);
                }
                is_expected
            }
            // Disconnect only if the state says that the peer has left or has another key. An unknown peer stays
            // connected, because it may be a new member. Installing a snapshot can briefly put this node's state back
            // to before that member joined.
            Ok(()) | Err(PeerRefusal::Unknown) => true,
            Err(refusal) => {
                self.refuse_connection(connection, refusal);
                false
            }
        }
    }

    /// Identifies a client that wants to join the cluster or to renew its certificate.
    ///
    /// An existing member only has to use the key that the cluster has recorded for it. Its certificate is not
    /// verified, because that may have become invalid while the member was away. The certificate may have expired, or
    /// its issuer may have been retired.
    pub(super) fn identify_for_enrolment(&self, connection: &Connection) -> Result<ProvenIdentity, PeerRefusal> {
        let certificate = peer_certificate(connection).ok_or(PeerRefusal::NoCertificate)?;
        let UnverifiedCertificate { names, spki } =
            UnverifiedCertificate::parse(&certificate).ok_or(PeerRefusal::Malformed)?;
        let node = match names {
            Some((cluster, node)) if cluster == self.credentials().identity.cluster => Some(node),
            _ => None,
        };
        match node.map_or(Ok(()), |node| self.check_record(node, spki)) {
            Ok(()) | Err(PeerRefusal::Lost) => Ok(ProvenIdentity { node, spki }),
            Err(refusal) => Err(refusal),
        }
    }

    /// Checks the peer's certificate and membership. An unknown peer may have only just joined. So this node catches up
    /// with the Raft log and checks once more before refusing the peer.
    pub(super) async fn admit(&self, connection: &Connection) -> Result<VerifiedCertificate, PeerRefusal> {
        let certificate = peer_certificate(connection).ok_or(PeerRefusal::NoCertificate)?;
        if is_by_key(connection) {
            let proof = self.credentials().trust.check(&certificate)?;
            return if self.expects_key(&proof) { Ok(proof) } else { Err(PeerRefusal::Unknown) };
        }
        match self.check_certificate(&certificate) {
            Err(PeerRefusal::Unknown) if self.may_refresh() => {
                if let Some(context) = self.context.get() {
                    let _ = timeout(REFRESH_TIMEOUT, context.directory.refresh()).await;
                }
                self.check_certificate(&certificate)
            }
            decided => decided,
        }
    }

    fn may_refresh(&self) -> bool {
        let now = Instant::now();
        let mut last = self.last_refresh.lock();
        let may = last.is_none_or(|last| now.duration_since(last) >= MIN_REFRESH_INTERVAL);
        if may {
            *last = Some(now);
        }
        may
    }
}
