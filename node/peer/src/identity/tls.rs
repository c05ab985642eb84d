//! The TLS 1.3 configurations for connections between nodes. Both sides present a certificate.
//!
//! During the handshake, the client verifies that the server's certificate comes from a trusted authority and names
//! this cluster. All other checks run right after the handshake, for two reasons:
//! - They need the cluster's records of its nodes, which are not available during the handshake.
//! - An open connection makes it possible to tell a node why it is refused.
//!
//! Invariant: TLS sessions are never resumed, so every connection has its certificates checked again.

use std::sync::Arc;

use rustls::{
    CertificateError, ClientConfig, DigitallySignedStruct, DistinguishedName, Error, InvalidMessage, OtherError,
    ServerConfig, SignatureScheme,
    client::{
        Resumption,
        danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
    },
    crypto::{CryptoProvider, aws_lc_rs, verify_tls13_signature},
    server::{
        NoServerSessionStorage,
        danger::{ClientCertVerified, ClientCertVerifier},
    },
    version::TLS13,
};
use rustls_pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};

use super::{
    BY_KEY_ALPN, IdentityError, JOIN_ALPN, NodeIdentity, NodeKey, PEER_ALPN, TrustStore, fingerprint, spki_pin,
};
use crate::{PeerRefusal, metrics::RefusalCounter};

fn provider() -> Arc<CryptoProvider> {
    let mut provider = aws_lc_rs::default_provider();
    // Prefer AES-128, which takes less CPU time than AES-256. QUIC requires every node to support it.
    provider.cipher_suites.sort_by_key(|suite| *suite != aws_lc_rs::cipher_suite::TLS13_AES_128_GCM_SHA256);
    Arc::new(provider)
}

/// Returns the server configuration for both members and joining nodes. In the handshake, the client only proves that
/// it owns a key. That key is compared with the node records afterwards.
pub(crate) fn server_config(identity: &NodeIdentity) -> Result<ServerConfig, IdentityError> {
    server((identity.chain(), identity.private_key()), &[PEER_ALPN, BY_KEY_ALPN, JOIN_ALPN])
}

/// Returns the server configuration for a node that belongs to no cluster yet.
pub(crate) fn empty_server_config(key: &NodeKey) -> Result<ServerConfig, IdentityError> {
    server((vec![key.self_signed_certificate()?], key.tls()), &[JOIN_ALPN])
}

fn server((chain, key): ChainAndKey, protocols: &[&[u8]]) -> Result<ServerConfig, IdentityError> {
    let mut config = ServerConfig::builder_with_provider(provider())
        .with_protocol_versions(&[&TLS13])
        .map_err(IdentityError::Tls)?
        .with_client_cert_verifier(Arc::new(AnyKey(provider())))
        .with_single_cert(chain, key)
        .map_err(IdentityError::Tls)?;
    config.alpn_protocols = protocols.iter().map(|protocol| protocol.to_vec()).collect();
    config.session_storage = Arc::new(NoServerSessionStorage {});
    config.send_tls13_tickets = 0;
    Ok(config)
}

/// Returns the client configuration for a member that dials another member.
pub(crate) fn client_config(
    identity: &NodeIdentity,
    trust: Arc<TrustStore>,
    refusals: RefusalCounter,
) -> Result<ClientConfig, IdentityError> {
    client(ServerTrust::Members(trust), refusals, (identity.chain(), identity.private_key()), PEER_ALPN)
}

/// Returns the client configuration for a joining node, which only knows an authority's fingerprint.
pub(crate) fn join_client_config(
    authority: [u8; 32],
    key: &NodeKey,
    clock: flotilla_runtime::Clock,
    refusals: RefusalCounter,
) -> Result<ClientConfig, IdentityError> {
    let own = (vec![key.self_signed_certificate()?], key.tls());
    client(ServerTrust::IssuedBy { authority, clock }, refusals, own, JOIN_ALPN)
}

/// Returns the client configuration for probing a seed. It accepts any server, so the caller must authenticate the
/// answer, and must send nothing secret.
pub(crate) fn probe_client_config(key: &NodeKey, refusals: RefusalCounter) -> Result<ClientConfig, IdentityError> {
    client(ServerTrust::Any, refusals, (vec![key.self_signed_certificate()?], key.tls()), JOIN_ALPN)
}

/// Returns the TLS client configuration for a node that reconnects to its cluster after an absence.
///
/// The node accepts a server only if the hash of the server's public key is in `pins`. It does not rely on certificate
/// authorities, because those may have been replaced or had their keys stolen in the meantime.
pub(crate) fn renew_client_config(
    identity: &NodeIdentity,
    pins: &[[u8; 32]],
    refusals: RefusalCounter,
) -> Result<ClientConfig, IdentityError> {
    client(ServerTrust::Pinned(pins.to_vec()), refusals, (identity.chain(), identity.private_key()), JOIN_ALPN)
}

/// Returns the client configuration for a member that the server may not know. It shows only its key, because a server
/// refuses a certificate that names an unknown node.
pub(crate) fn introduction_client_config(
    key: &NodeKey,
    pins: &[[u8; 32]],
    refusals: RefusalCounter,
) -> Result<ClientConfig, IdentityError> {
    client(ServerTrust::Pinned(pins.to_vec()), refusals, (vec![key.self_signed_certificate()?], key.tls()), JOIN_ALPN)
}

type ChainAndKey = (Vec<CertificateDer<'static>>, PrivateKeyDer<'static>);

fn client(
    trust: ServerTrust,
    refusals: RefusalCounter,
    (chain, key): ChainAndKey,
    alpn: &[u8],
) -> Result<ClientConfig, IdentityError> {
    let verifier = Arc::new(Verifier { provider: provider(), trust, refusals });
    let mut config = ClientConfig::builder_with_provider(provider())
        .with_protocol_versions(&[&TLS13])
        .map_err(IdentityError::Tls)?
        .dangerous()
        .with_custom_certificate_verifier(verifier)
        .with_client_auth_cert(chain, key)
        .map_err(IdentityError::Tls)?;
    config.alpn_protocols = vec![alpn.to_vec()];
    config.resumption = Resumption::disabled();
    config.enable_sni = false;
    Ok(config)
}

enum ServerTrust {
    Members(Arc<TrustStore>),
    IssuedBy { authority: [u8; 32], clock: flotilla_runtime::Clock },
    Pinned(Vec<[u8; 32]>),
    Any,
}

struct Verifier {
    provider: Arc<CryptoProvider>,
    trust: ServerTrust,
    refusals: RefusalCounter,
}

impl std::fmt::Debug for Verifier {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Verifier")
    }
}

impl Verifier {
    fn verify(&self, own: &CertificateDer<'_>, rest: &[CertificateDer<'_>]) -> Result<(), Error> {
        let decided = match &self.trust {
            ServerTrust::Members(trust) => trust.identify(own).map(|_| ()),
            ServerTrust::Any => Ok(()),
            ServerTrust::Pinned(pins) => match spki_pin(own) {
                Ok(pin) if pins.contains(&pin) => Ok(()),
                _ => Err(PeerRefusal::WrongKey),
            },
            ServerTrust::IssuedBy { authority, clock } => {
                let named = rest.iter().find(|found| fingerprint(found) == *authority);
                named.ok_or(PeerRefusal::ForeignAuthority).and_then(|named| {
                    let proof = super::VerifiedCertificate::verify(own, std::slice::from_ref(named))
                        .ok_or(PeerRefusal::ForeignAuthority)?;
                    if clock.now() > proof.not_after { Err(PeerRefusal::Expired) } else { Ok(()) }
                })
            }
        };
        decided.map_err(|refusal| {
            self.refusals.count(refusal);
            let error = match refusal {
                PeerRefusal::ForeignAuthority => CertificateError::UnknownIssuer,
                PeerRefusal::Expired => CertificateError::Expired,
                other => CertificateError::Other(OtherError(Arc::new(other))),
            };
            Error::InvalidCertificate(error)
        })
    }
}

fn verify_signature(
    provider: &CryptoProvider,
    message: &[u8],
    certificate: &CertificateDer<'_>,
    signed: &DigitallySignedStruct,
) -> Result<HandshakeSignatureValid, Error> {
    verify_tls13_signature(message, certificate, signed, &provider.signature_verification_algorithms)
}

/// The error for the TLS 1.2 methods, which the traits require although TLS 1.2 is disabled.
const TLS12_UNSUPPORTED: Error = Error::InvalidMessage(InvalidMessage::UnexpectedMessage("a TLS 1.2 message"));

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        own: &CertificateDer<'_>,
        rest: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        self.verify(own, rest).map(|()| ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Err(TLS12_UNSUPPORTED)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_signature(&self.provider, message, certificate, signed)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.provider.signature_verification_algorithms.supported_schemes()
    }
}

/// Accepts any client certificate whose key the client owns.
#[derive(Debug)]
struct AnyKey(Arc<CryptoProvider>);

impl ClientCertVerifier for AnyKey {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    /// Returns `false`, so that a client without a certificate can be told the reason after the handshake.
    fn client_auth_mandatory(&self) -> bool {
        false
    }

    fn verify_client_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        Ok(ClientCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Err(TLS12_UNSUPPORTED)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_signature(&self.0, message, certificate, signed)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.0.signature_verification_algorithms.supported_schemes()
    }
}
