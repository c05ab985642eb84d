//! The cluster's certificate authority. Its key is created when the cluster is founded or the authority is rotated, and
//! is stored encrypted in the replicated state.

use std::time::Duration;

use bytes::Bytes;
use flotilla_base::{ClusterId, NodeId, Secret, Timestamp};
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    KeyUsagePurpose, PublicKeyData as _, SanType, SerialNumber, SigningKey as _,
};
use rustls_pki_types::{CertificateDer, PrivatePkcs8KeyDer};
use time::OffsetDateTime;

use super::{IdentityError, certificate};

const DAY: Duration = Duration::from_secs(24 * 3600);
const AUTHORITY_LIFETIME: Duration = DAY.saturating_mul(3650);
/// The lifetime of a node certificate. A node renews it well before it expires, and can still renew an expired one.
const NODE_LIFETIME: Duration = DAY.saturating_mul(90);
/// How far a certificate's start is backdated, because it is used immediately and the nodes' clocks differ slightly.
const CLOCK_SLACK: Duration = Duration::from_secs(3600);

/// An authority that can issue node certificates. It holds the private key, so keep it only as long as needed.
pub struct ClusterAuthority {
    pub(super) certificate: CertificateDer<'static>,
    pub(super) key: KeyPair,
}

/// A newly issued node certificate, with the values to store in the node's record.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct IssuedCertificate {
    /// The certificate in DER.
    pub certificate: Bytes,
    pub spki: [u8; 32],
    pub serial: u64,
    pub not_after: Timestamp,
}

impl ClusterAuthority {
    /// Creates an authority with a new P-256 key and a self-signed certificate that is valid for ten years. `id`
    /// becomes part of the certificate's name, to tell the cluster's authorities apart.
    ///
    /// # Errors
    /// [`IdentityError::Make`] if the key or the certificate cannot be generated.
    pub fn create(cluster: ClusterId, id: u64, now: Timestamp) -> Result<Self, IdentityError> {
        Self::create_named(format!("flotilla {cluster} authority {id}"), now)
    }

    pub(super) fn create_named(name: String, now: Timestamp) -> Result<Self, IdentityError> {
        let key = KeyPair::generate().map_err(IdentityError::Make)?;
        let mut params = CertificateParams::default();
        params.distinguished_name = common_name(name);
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::DigitalSignature];
        params.not_before = backdated(now);
        params.not_after = date(now.plus(AUTHORITY_LIFETIME));
        let certificate = params.self_signed(&key).map_err(IdentityError::Make)?;
        Ok(Self { certificate: certificate.der().clone(), key })
    }

    /// Restores an authority from the results of [`ClusterAuthority::certificate`] and [`ClusterAuthority::key`].
    ///
    /// # Errors
    /// [`IdentityError::Make`] if the key is invalid, or [`IdentityError::KeyMismatch`] if it does not match the
    /// certificate.
    pub fn open(certificate: &[u8], key: &Secret) -> Result<Self, IdentityError> {
        let der = PrivatePkcs8KeyDer::from(key.expose());
        let key = KeyPair::try_from(&der).map_err(IdentityError::Make)?;
        if certificate::spki_pin(certificate)? != certificate::sha256(&key.subject_public_key_info()) {
            return Err(IdentityError::KeyMismatch);
        }
        Ok(Self { certificate: CertificateDer::from(certificate.to_vec()), key })
    }

    /// Returns the authority's certificate in DER.
    pub fn certificate(&self) -> &[u8] {
        &self.certificate
    }

    /// Returns the private key in PKCS#8. The caller must encrypt it before storing it.
    pub fn key(&self) -> Secret {
        Secret::new(self.key.serialize_der())
    }

    /// Returns the expiry time of an authority that is created at `now`.
    pub fn not_after(now: Timestamp) -> Timestamp {
        now.plus(AUTHORITY_LIFETIME)
    }

    pub fn fingerprint(&self) -> [u8; 32] {
        certificate::fingerprint(&self.certificate)
    }

    /// Signs `message` with the key of the authority's certificate.
    ///
    /// # Errors
    /// [`IdentityError::Make`] if the cryptography library fails to sign.
    pub fn sign(&self, message: &[u8]) -> Result<Bytes, IdentityError> {
        self.key.sign(message).map(Bytes::from).map_err(IdentityError::Make)
    }

    /// Issues a 90-day certificate to `node`. `request` is a certificate signing request in DER. Only its public key is
    /// used, so a node cannot choose the names in its certificate.
    ///
    /// # Errors
    /// - [`IdentityError::Request`] if the request is not signed with the key that it contains.
    /// - [`IdentityError::Make`] if the cryptography library fails.
    pub fn issue(
        &self,
        request: &[u8],
        node: NodeId,
        cluster: ClusterId,
        serial: u64,
        now: Timestamp,
    ) -> Result<IssuedCertificate, IdentityError> {
        let key = certificate::parse_request(request)?.public_key;
        let not_after = now.plus(NODE_LIFETIME);
        let mut params = CertificateParams::default();
        params.distinguished_name = common_name(format!("flotilla node {node}"));
        let uri = certificate::name(cluster, node).try_into().map_err(IdentityError::Make)?;
        params.subject_alt_names = vec![SanType::URI(uri)];
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
        params.serial_number = Some(SerialNumber::from(serial));
        params.not_before = backdated(now);
        params.not_after = date(not_after);
        params.use_authority_key_identifier_extension = true;
        let issuer = Issuer::from_ca_cert_der(&self.certificate, &self.key).map_err(IdentityError::Make)?;
        let issued = params.signed_by(&key, &issuer).map_err(IdentityError::Make)?;
        Ok(IssuedCertificate {
            certificate: Bytes::copy_from_slice(issued.der()),
            spki: certificate::sha256(&key.subject_public_key_info()),
            serial,
            not_after: Timestamp(not_after.0 / 1000 * 1000),
        })
    }
}

pub(super) fn common_name(name: String) -> DistinguishedName {
    let mut out = DistinguishedName::new();
    out.push(DnType::CommonName, name);
    out
}

pub(super) fn backdated(now: Timestamp) -> OffsetDateTime {
    date(Timestamp(now.0.saturating_sub(CLOCK_SLACK.as_millis() as u64)))
}

/// Converts a timestamp to a certificate date, which has a precision of one second.
pub(super) fn date(at: Timestamp) -> OffsetDateTime {
    let seconds = i64::try_from(at.0 / 1000).unwrap_or(i64::MAX);
    // This fails only for a time after the year 9999, which means that the clock is wrong. Falling back to 1970 is
    // safe: the certificate is then expired, so no node accepts it.
    OffsetDateTime::from_unix_timestamp(seconds).unwrap_or(OffsetDateTime::UNIX_EPOCH)
}
