//! TLS between agents. Each process has a certificate of its own making, and a node tells a partner its fingerprint.
//! That partner proves nothing in the handshake, because its ticket follows.

use std::sync::Arc;

use flotilla_fleet::Key;
use rustls::{
    CertificateError, ClientConfig, DigitallySignedStruct, Error, ServerConfig, SignatureScheme,
    client::{
        Resumption,
        danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
    },
    crypto::{CryptoProvider, aws_lc_rs, verify_tls13_signature},
    pki_types::{CertificateDer, PrivatePkcs8KeyDer, ServerName, UnixTime},
    version::TLS13,
};

const ALPN: &[u8] = b"flotilla-agent/3";

pub(super) struct Identity {
    pub server: Arc<ServerConfig>,
    pub fingerprint: Key,
    provider: Arc<CryptoProvider>,
}

impl Identity {
    pub(super) fn generate() -> Result<Self, Error> {
        let failed = |error: rcgen::Error| Error::General(error.to_string());
        let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ED25519).map_err(failed)?;
        let certificate = rcgen::CertificateParams::default().self_signed(&key).map_err(failed)?.der().clone();
        let fingerprint = Key(blake3::hash(&certificate).into());
        let provider = Arc::new(aws_lc_rs::default_provider());
        let mut server = ServerConfig::builder_with_provider(provider.clone())
            .with_protocol_versions(&[&TLS13])?
            .with_no_client_auth()
            .with_single_cert(vec![certificate], PrivatePkcs8KeyDer::from(key.serialize_der()).into())?;
        (server.alpn_protocols, server.send_tls13_tickets) = (vec![ALPN.to_vec()], 0);
        Ok(Self { server: Arc::new(server), fingerprint, provider })
    }

    /// Returns a configuration that accepts only the certificate with `fingerprint`.
    pub(super) fn client_for(&self, fingerprint: Key) -> Result<Arc<ClientConfig>, Error> {
        let mut client = ClientConfig::builder_with_provider(self.provider.clone())
            .with_protocol_versions(&[&TLS13])?
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(Pinned { fingerprint, provider: self.provider.clone() }))
            .with_no_client_auth();
        (client.alpn_protocols, client.resumption) = (vec![ALPN.to_vec()], Resumption::disabled());
        Ok(Arc::new(client))
    }
}

#[derive(Debug)]
struct Pinned {
    fingerprint: Key,
    provider: Arc<CryptoProvider>,
}

impl ServerCertVerifier for Pinned {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let is_expected = blake3::hash(certificate) == self.fingerprint.0;
        is_expected.then(ServerCertVerified::assertion).ok_or(CertificateError::UnknownIssuer.into())
    }

    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Err(CertificateError::BadSignature.into())
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13_signature(message, certificate, signature, &self.provider.signature_verification_algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.provider.signature_verification_algorithms.supported_schemes()
    }
}
