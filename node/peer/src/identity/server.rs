//! The certificate authority for the TLS certificates that nodes present to registry clients. Connections between nodes
//! use a separate authority, so a certificate for one purpose is never accepted for the other.

use std::time::Duration;

use bytes::Bytes;
use flotilla_base::{ClusterId, Secret, Timestamp};
use rcgen::{CertificateParams, ExtendedKeyUsagePurpose, Issuer, KeyPair, KeyUsagePurpose, SerialNumber};

use super::{
    ClusterAuthority, IdentityError,
    authority::{backdated, common_name, date},
    pem,
};

/// The lifetime of a server certificate. It is short because there is no revocation. Each node renews its own.
const LIFETIME: Duration = Duration::from_secs(90 * 24 * 3600);

/// An authority that can issue server certificates. It holds the private key, so keep it only as long as needed.
pub struct ServerAuthority(ClusterAuthority);

/// The certificate and key that one server presents to its clients.
#[derive(Clone, Debug)]
pub struct ServerCertificate {
    /// The certificate in DER.
    pub certificate: Bytes,
    /// The private key in PKCS#8.
    pub key: Secret,
    pub not_after: Timestamp,
}

impl ServerAuthority {
    /// Creates a new certificate authority, like [`ClusterAuthority::create`]. Its name includes `now`, because clients
    /// look an issuer up by name, and trust two authorities during a rotation.
    ///
    /// # Errors
    /// [`IdentityError::Make`] if the key or the certificate cannot be generated.
    pub fn create(cluster: ClusterId, now: Timestamp) -> Result<Self, IdentityError> {
        ClusterAuthority::create_named(format!("flotilla {cluster} authority for clients {}", now.0), now).map(Self)
    }

    /// Restores an authority from its certificate and key.
    ///
    /// # Errors
    /// As [`ClusterAuthority::open`].
    pub fn open(certificate: &[u8], key: &Secret) -> Result<Self, IdentityError> {
        ClusterAuthority::open(certificate, key).map(Self)
    }

    /// Returns the authority's certificate in DER.
    pub fn certificate(&self) -> &[u8] {
        self.0.certificate()
    }

    /// Returns the private key in PKCS#8. The caller must encrypt it before storing it.
    pub fn key(&self) -> Secret {
        self.0.key()
    }

    /// Creates a P-256 key and a 90-day certificate for `names`, which are host names and IP addresses.
    ///
    /// # Errors
    /// [`IdentityError::Make`], for example if a name is not ASCII.
    pub fn issue(&self, names: Vec<String>, serial: u64, now: Timestamp) -> Result<ServerCertificate, IdentityError> {
        let not_after = now.plus(LIFETIME);
        let mut params = CertificateParams::new(names).map_err(IdentityError::Make)?;
        params.distinguished_name = common_name("flotilla registry".to_owned());
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
        params.serial_number = Some(SerialNumber::from(serial));
        params.not_before = backdated(now);
        params.not_after = date(not_after);
        params.use_authority_key_identifier_extension = true;
        let key = KeyPair::generate().map_err(IdentityError::Make)?;
        let issuer = Issuer::from_ca_cert_der(&self.0.certificate, &self.0.key).map_err(IdentityError::Make)?;
        let issued = params.signed_by(&key, &issuer).map_err(IdentityError::Make)?;
        let certificate = Bytes::copy_from_slice(issued.der());
        Ok(ServerCertificate { certificate, key: Secret::new(key.serialize_der()), not_after })
    }
}

/// Converts a certificate from DER to PEM.
pub fn certificate_pem(der: &[u8]) -> String {
    pem::write("CERTIFICATE", der)
}
