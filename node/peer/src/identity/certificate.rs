//! Reads and checks node certificates. Each contains exactly one URI, `flotilla://CLUSTER/NODE`, with both ids in
//! hexadecimal.

use aws_lc_rs::digest::{SHA256, digest};
use flotilla_base::{ClusterId, NodeId};
use rcgen::{CertificateSigningRequestParams, PublicKeyData};
use rustls_pki_types::{CertificateDer, CertificateSigningRequestDer};
use webpki::EndEntityCert;

use super::IdentityError;

const SCHEME: &str = "flotilla://";

pub(super) fn name(cluster: ClusterId, node: NodeId) -> String {
    format!("{SCHEME}{cluster}/{node}")
}

/// Returns the cluster and node that a certificate names, without checking its issuer.
pub(super) fn names(certificate: &EndEntityCert<'_>) -> Option<(ClusterId, NodeId)> {
    let mut uris = certificate.valid_uri_names();
    let (cluster, node) = uris.next()?.strip_prefix(SCHEME)?.split_once('/')?;
    if uris.next().is_some() {
        return None;
    }
    Some((ClusterId(hex64(cluster)?), NodeId(hex64(node)?)))
}

/// Parses exactly sixteen lower-case hex digits, so that each id has only one spelling.
fn hex64(text: &str) -> Option<u64> {
    let canonical = text.len() == 16 && text.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'));
    canonical.then(|| u64::from_str_radix(text, 16).ok()).flatten()
}

/// Returns the SHA-256 of the certificate's SubjectPublicKeyInfo. The cluster records this hash (the *pin*) for each
/// node, to recognize its key.
///
/// # Errors
/// [`IdentityError::NotNodeCertificate`] if the bytes are not a certificate.
pub fn spki_pin(certificate: &[u8]) -> Result<[u8; 32], IdentityError> {
    let der = CertificateDer::from(certificate);
    let parsed = EndEntityCert::try_from(&der).map_err(|_| IdentityError::NotNodeCertificate)?;
    Ok(pin(&parsed))
}

pub(super) fn pin(certificate: &EndEntityCert<'_>) -> [u8; 32] {
    sha256(certificate.subject_public_key_info().as_ref())
}

/// Returns the SHA-256 of the public key that signed a certificate request (DER).
///
/// # Errors
/// [`IdentityError::Request`] if the request is malformed or not signed by its own key.
pub fn request_pin(request: &[u8]) -> Result<[u8; 32], IdentityError> {
    Ok(sha256(&parse_request(request)?.public_key.subject_public_key_info()))
}

pub(super) fn parse_request(request: &[u8]) -> Result<CertificateSigningRequestParams, IdentityError> {
    CertificateSigningRequestParams::from_der(&CertificateSigningRequestDer::from(request))
        .map_err(IdentityError::Request)
}

/// Returns the SHA-256 of an entire certificate. A join token uses this to identify an authority.
pub fn fingerprint(certificate: &[u8]) -> [u8; 32] {
    sha256(certificate)
}

pub(super) fn sha256(bytes: &[u8]) -> [u8; 32] {
    let mut out = [0; 32];
    out.copy_from_slice(digest(&SHA256, bytes).as_ref());
    out
}
