//! Decides which server certificates a client trusts. A certificate is trusted if a trusted authority issued it, or if
//! it is itself in the [`TrustStore`].
//!
//! The second case is for self-signed certificates. `openssl req -x509` marks them as certificate authorities, and
//! rustls by default rejects such a certificate from a server. curl and the container engines accept it if the operator
//! trusts exactly that certificate. This crate does the same.

use std::sync::Arc;

use rustls::{
    CertificateError, ClientConfig, DigitallySignedStruct, Error, RootCertStore, SignatureScheme,
    client::{
        danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
        verify_server_cert_signed_by_trust_anchor, verify_server_name,
    },
    crypto::{WebPkiSupportedAlgorithms, aws_lc_rs, verify_tls12_signature, verify_tls13_signature},
    pki_types::{CertificateDer, ServerName, UnixTime},
    server::ParsedCertificate,
};

/// A set of trusted certificates. Each is accepted both as an authority and as a server's own certificate.
#[derive(Clone, Debug)]
pub struct TrustStore {
    roots: RootCertStore,
    certificates: Vec<CertificateDer<'static>>,
    algorithms: WebPkiSupportedAlgorithms,
}

impl Default for TrustStore {
    fn default() -> Self {
        let algorithms = aws_lc_rs::default_provider().signature_verification_algorithms;
        Self { roots: RootCertStore::empty(), certificates: Vec::new(), algorithms }
    }
}

impl TrustStore {
    /// Adds a trusted certificate.
    ///
    /// # Errors
    /// Fails if the certificate cannot be parsed.
    pub fn add(&mut self, certificate: CertificateDer<'static>) -> Result<(), Error> {
        self.roots.add(certificate.clone())?;
        self.certificates.push(certificate);
        Ok(())
    }

    /// Adds the certificates that can be parsed, and returns their number.
    pub fn add_parsable_certificates(&mut self, certificates: Vec<CertificateDer<'static>>) -> usize {
        certificates.into_iter().filter_map(|certificate| self.add(certificate).ok()).count()
    }

    /// Builds a rustls client configuration that verifies servers with this store.
    ///
    /// # Errors
    /// Fails if the cryptography provider supports none of the default protocol versions.
    pub fn into_client_config(self) -> Result<ClientConfig, Error> {
        let builder = ClientConfig::builder_with_provider(Arc::new(aws_lc_rs::default_provider()))
            .with_safe_default_protocol_versions()?;
        Ok(builder.dangerous().with_custom_certificate_verifier(Arc::new(self)).with_no_client_auth())
    }
}

impl ServerCertVerifier for TrustStore {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let parsed = ParsedCertificate::try_from(end_entity)?;
        let verify = |intermediates: &[CertificateDer<'_>]| {
            verify_server_cert_signed_by_trust_anchor(&parsed, &self.roots, intermediates, now, self.algorithms.all)
        };
        if let Err(error) = verify(intermediates) {
            let is_trusted_itself = self.certificates.iter().any(|trusted| **trusted == **end_entity);
            if !is_trusted_itself || !verify(&[]).is_err_and(|error| is_chain_error(&error)) {
                return Err(error);
            }
        }
        verify_server_name(&parsed, server_name)?;
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls12_signature(message, certificate, signature, &self.algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13_signature(message, certificate, signature, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}

/// Returns whether `error` can be ignored for a certificate that is itself in the trust store. There are two such
/// errors:
/// - The issuer is unknown.
/// - The certificate is marked as a certificate authority.
///
/// Ignoring them does not let an expired certificate pass, because webpki checks the expiry first. A test below
/// verifies that.
fn is_chain_error(error: &Error) -> bool {
    match error {
        Error::InvalidCertificate(CertificateError::UnknownIssuer) => true,
        Error::InvalidCertificate(CertificateError::Other(other)) => {
            matches!(other.0.downcast_ref(), Some(webpki::Error::CaUsedAsEndEntity))
        }
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair, date_time_ymd};

    use super::*;

    const NAME: &str = "registry.test";

    /// Returns the parameters of a certificate for `NAME` that is valid from 2020 to 2030.
    fn params(is_ca: IsCa) -> CertificateParams {
        let mut params = CertificateParams::new([NAME.to_owned()]).unwrap();
        (params.is_ca, params.not_before, params.not_after) =
            (is_ca, date_time_ymd(2020, 1, 1), date_time_ymd(2030, 1, 1));
        params
    }

    fn self_signed(is_ca: IsCa) -> CertificateDer<'static> {
        params(is_ca).self_signed(&KeyPair::generate().unwrap()).unwrap().der().clone()
    }

    fn accepts(trusted: &CertificateDer<'static>, shown: &CertificateDer<'_>, name: &str, year: u64) -> bool {
        let mut store = TrustStore::default();
        store.add(trusted.clone()).unwrap();
        let now = UnixTime::since_unix_epoch(Duration::from_secs((year - 1970) * 365 * 86_400));
        store.verify_server_cert(shown, &[], &ServerName::try_from(name).unwrap(), &[], now).is_ok()
    }

    #[test]
    fn a_directly_trusted_certificate_is_accepted_only_for_its_name_and_dates() {
        let authority = IsCa::Ca(BasicConstraints::Unconstrained);
        let mut issuer = params(authority);
        issuer.distinguished_name.push(DnType::CommonName, "an authority that is not trusted");
        let issuer = Issuer::new(issuer, KeyPair::generate().unwrap());
        let issued = params(IsCa::NoCa).signed_by(&KeyPair::generate().unwrap(), &issuer).unwrap().der().clone();
        for certificate in [self_signed(authority), self_signed(IsCa::ExplicitNoCa), issued] {
            assert!(accepts(&certificate, &certificate, NAME, 2025));
            assert!(!accepts(&certificate, &certificate, "other.test", 2025));
            assert!(!accepts(&certificate, &certificate, NAME, 2015));
            assert!(!accepts(&certificate, &certificate, NAME, 2035));
            assert!(
                !accepts(&self_signed(authority), &certificate, NAME, 2025),
                "another certificate with the same name must be refused"
            );
        }
    }
}
