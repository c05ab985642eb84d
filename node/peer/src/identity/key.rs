//! This node's private key. It is created once, stored in its own file, and kept when the node's id changes.

use std::path::Path;

use flotilla_runtime::{Host, write_private_file};
use rcgen::{CertificateParams, KeyPair, PublicKeyData as _};
use rustls_pki_types::{CertificateDer, PrivateKeyDer, PrivatePkcs8KeyDer, pem::PemObject as _};

use super::{IdentityError, certificate, pem, read};

const LABEL: &str = "PRIVATE KEY";
/// The permission bits for group and others.
const GROUP_OTHER_BITS: u32 = 0o077;

pub struct NodeKey(KeyPair);

impl NodeKey {
    /// Generates a P-256 key without storing it.
    ///
    /// # Errors
    /// [`IdentityError::Make`] if the cryptography library fails.
    pub fn generate() -> Result<Self, IdentityError> {
        KeyPair::generate().map(Self).map_err(IdentityError::Make)
    }

    pub(super) fn from_pkcs8(der: &[u8]) -> Result<Self, IdentityError> {
        KeyPair::try_from(&PrivatePkcs8KeyDer::from(der)).map(Self).map_err(IdentityError::Make)
    }

    /// Loads the key from `folder`, or creates it there. A crash never leaves a partial key file. Does blocking I/O.
    ///
    /// # Errors
    /// Fails on a disk error or a malformed key file. Fails with [`IdentityError::Exposed`] if other users have access
    /// to the file.
    pub fn open_or_create(host: &Host, folder: &Path) -> Result<Self, IdentityError> {
        let path = folder.join("key.pem");
        let failed = |operation, path: &Path| {
            let path = path.to_owned();
            move |source| IdentityError::Io { operation, path, source }
        };
        host.disk.create_private_dir(folder).map_err(failed("create", folder))?;
        if let Some(content) = read(host, &path)? {
            let mode = host.disk.stat(&path).map_err(failed("examine", &path))?.mode;
            if mode & GROUP_OTHER_BITS != 0 {
                return Err(IdentityError::Exposed { path, mode });
            }
            let malformed = |reason| IdentityError::Malformed { path: path.clone(), reason };
            let key = PrivatePkcs8KeyDer::from_pem_slice(&content).map_err(|_| malformed("no PKCS#8 key in PEM"))?;
            return KeyPair::try_from(&key).map(Self).map_err(|_| malformed("not a supported type of key"));
        }
        let key = Self::generate()?;
        let text = pem::write(LABEL, key.0.serialized_der());
        write_private_file(&*host.disk, &path, text.as_bytes()).map_err(failed("write", &path))?;
        tracing::info!(path = %path.display(), "node key created");
        Ok(key)
    }

    /// Returns the SHA-256 of the public key. The cluster records this hash to recognize the node.
    pub fn pin(&self) -> [u8; 32] {
        certificate::sha256(&self.0.subject_public_key_info())
    }

    /// Returns a certificate request (DER), which proves that its sender owns the key.
    ///
    /// # Errors
    /// [`IdentityError::Make`] if the request cannot be encoded or signed.
    pub fn request(&self) -> Result<Vec<u8>, IdentityError> {
        let request = CertificateParams::default().serialize_request(&self.0).map_err(IdentityError::Make)?;
        Ok(request.der().to_vec())
    }

    /// Returns a self-signed certificate without names. It lets a joining node prove in the handshake that it owns the
    /// key.
    pub(super) fn self_signed_certificate(&self) -> Result<CertificateDer<'static>, IdentityError> {
        let made = CertificateParams::default().self_signed(&self.0).map_err(IdentityError::Make)?;
        Ok(made.der().clone())
    }

    pub(super) fn tls(&self) -> PrivateKeyDer<'static> {
        PrivatePkcs8KeyDer::from(self.0.serialize_der()).into()
    }
}
