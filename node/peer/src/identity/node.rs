//! A member's credentials: its key, its certificate, and the authorities whose certificates it accepts.

use std::{path::Path, sync::Arc};

use bytes::Bytes;
use flotilla_base::{ClusterId, NodeId, Timestamp};
use flotilla_runtime::{Host, write_private_file};
use rustls_pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject as _};

use super::{
    IdentityError, NodeKey, TrustStore, VerifiedCertificate,
    certificate::{self, fingerprint},
    pem, read,
};

const LABEL: &str = "CERTIFICATE";
const FILE: &str = "certificates.pem";

/// A node's credentials. They are immutable, so a renewal or rotation creates a new value. Cheap to clone.
#[derive(Clone)]
pub struct NodeIdentity {
    pub node: NodeId,
    pub cluster: ClusterId,
    key: Arc<NodeKey>,
    certificate: CertificateDer<'static>,
    not_after: Timestamp,
    /// The trusted authorities, with the issuer of `certificate` first.
    authorities: Vec<CertificateDer<'static>>,
}

impl NodeIdentity {
    /// Creates an identity from a certificate and authorities in DER. The authorities may be in any order.
    ///
    /// # Errors
    /// [`IdentityError`] if the certificate does not match the key, or none of the authorities issued it. An expired
    /// certificate is accepted, because it can be renewed.
    pub fn new(key: Arc<NodeKey>, certificate: &[u8], authorities: &[Bytes]) -> Result<Self, IdentityError> {
        if certificate::spki_pin(certificate)? != key.pin() {
            return Err(IdentityError::KeyMismatch);
        }
        let certificate = CertificateDer::from(certificate.to_vec());
        let mut authorities: Vec<_> = authorities.iter().map(|der| CertificateDer::from(der.to_vec())).collect();
        let proven = |authority: &CertificateDer<'static>| {
            VerifiedCertificate::verify(&certificate, std::slice::from_ref(authority))
        };
        let issuer = authorities.iter().position(|authority| proven(authority).is_some());
        let issuer = issuer.ok_or(IdentityError::NoAuthority)?;
        authorities.swap(0, issuer);
        let proof = proven(&authorities[0]).ok_or(IdentityError::NoAuthority)?;
        Ok(Self { node: proof.node, cluster: proof.cluster, key, not_after: proof.not_after, certificate, authorities })
    }

    /// Loads the certificates from `folder`. Returns `None` if the node has not joined a cluster. Does blocking I/O.
    ///
    /// # Errors
    /// Fails if the file cannot be read or parsed. Also fails if the node's certificate does not match `key`, or was
    /// issued by none of the authorities in the file.
    pub fn load(host: &Host, folder: &Path, key: Arc<NodeKey>) -> Result<Option<Self>, IdentityError> {
        let path = folder.join(FILE);
        let Some(content) = read(host, &path)? else { return Ok(None) };
        let malformed = |reason| IdentityError::Malformed { path: path.clone(), reason };
        let all: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(&content).collect();
        let all = all.map_err(|_| malformed("not certificates in PEM"))?;
        let (own, authorities) = all.split_first().ok_or_else(|| malformed("no certificate"))?;
        let authorities: Vec<_> = authorities.iter().map(|der| Bytes::copy_from_slice(der)).collect();
        Self::new(key, own, &authorities).map(Some)
    }

    /// Replaces the certificates in `folder`. Blocks until they are synced.
    ///
    /// # Errors
    /// [`IdentityError::Io`]. The old certificates are then unchanged.
    pub fn save(&self, host: &Host, folder: &Path) -> Result<(), IdentityError> {
        let path = folder.join(FILE);
        let mut text = pem::write(LABEL, &self.certificate);
        for authority in &self.authorities {
            text.push_str(&pem::write(LABEL, authority));
        }
        let failed = |source| IdentityError::Io { operation: "write", path: path.clone(), source };
        host.disk.create_private_dir(folder).map_err(failed)?;
        write_private_file(&*host.disk, &path, text.as_bytes()).map_err(failed)
    }

    /// Returns an identity with the same key, and a new certificate or new authorities.
    ///
    /// # Errors
    /// As [`NodeIdentity::new`].
    pub fn renewed(&self, certificate: &[u8], authorities: &[Bytes]) -> Result<Self, IdentityError> {
        Self::new(self.key.clone(), certificate, authorities)
    }

    pub fn key(&self) -> &Arc<NodeKey> {
        &self.key
    }

    /// Returns the node's certificate in DER.
    pub fn certificate(&self) -> &[u8] {
        &self.certificate
    }

    pub fn not_after(&self) -> Timestamp {
        self.not_after
    }

    /// Returns the authorities' certificates in DER, with the issuer of this node's certificate first.
    pub fn authorities(&self) -> impl Iterator<Item = &[u8]> {
        self.authorities.iter().map(|authority| &**authority)
    }

    /// Returns the fingerprint of the authority that issued this node's certificate. Join tokens created on this node
    /// must contain this fingerprint. A joining node uses it to verify this node's certificate.
    pub fn fingerprint(&self) -> [u8; 32] {
        fingerprint(&self.authorities[0])
    }

    /// Returns the certificate chain. It includes the authority, for clients that only know its fingerprint.
    pub(super) fn chain(&self) -> Vec<CertificateDer<'static>> {
        vec![self.certificate.clone(), self.authorities[0].clone()]
    }

    pub(super) fn private_key(&self) -> PrivateKeyDer<'static> {
        self.key.tls()
    }

    pub(crate) fn trust(&self, host: &Host) -> TrustStore {
        TrustStore::new(self.cluster, self.authorities.clone(), host.clock.clone())
    }
}
