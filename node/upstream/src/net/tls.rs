use std::{fs::File, path::Path, sync::Arc};

use flotilla_base::{ByteLen, text};
use flotilla_tls::TrustStore;
use rustls::ClientConfig;
use rustls_pki_types::{CertificateDer, pem::PemObject};

use crate::UpstreamConfigError;

/// Maximum size of a CA file. The bundles of Linux distributions are about 200 KiB.
const CA_FILE_LIMIT: ByteLen = ByteLen::mib(4);

/// The trusted roots for outgoing TLS: the system's, plus the global `ca_file`. An upstream can add its own.
pub(crate) struct TrustedRoots {
    roots: TrustStore,
    pub(crate) system: Arc<ClientConfig>,
}

impl TrustedRoots {
    /// Loads the system's root certificates, and adds the certificates in `ca_file` if given. They are trusted for all
    /// upstreams.
    pub(crate) fn load(ca_file: Option<&Path>) -> Result<Self, UpstreamConfigError> {
        let mut roots = TrustStore::default();
        let found = rustls_native_certs::load_native_certs();
        for error in &found.errors {
            tracing::warn!(%error, "cannot read some of the system's root certificates");
        }
        // Some systems ship certificates that rustls rejects. Skip those, so that the others still work.
        let usable = roots.add_parsable_certificates(found.certs);
        if usable == 0 && ca_file.is_none() {
            tracing::warn!("this system has no root certificates: https upstreams without a ca_file cannot be reached");
        }
        if let Some(path) = ca_file {
            add(&mut roots, "ca_file", path)?;
        }
        let system = client_config(roots.clone())?;
        Ok(Self { roots, system })
    }

    pub(crate) fn with_ca(&self, host: &str, path: &Path) -> Result<Arc<ClientConfig>, UpstreamConfigError> {
        let mut roots = self.roots.clone();
        add(&mut roots, &format!("hosts.{host}.ca_file"), path)?;
        client_config(roots)
    }
}

/// Adds the certificates in a file, which must contain at least one. `key` is the configuration key to name in errors.
fn add(roots: &mut TrustStore, key: &str, path: &Path) -> Result<(), UpstreamConfigError> {
    let read = |source| UpstreamConfigError::ReadCa { key: key.to_owned(), path: path.to_owned(), source };
    let parse = || UpstreamConfigError::ParseCa { key: key.to_owned(), path: path.to_owned() };
    let pem = File::open(path).and_then(|file| text::read(file, CA_FILE_LIMIT)).map_err(read)?;
    let mut found = false;
    for certificate in CertificateDer::pem_slice_iter(pem.as_bytes()) {
        roots.add(certificate.map_err(|_| parse())?).map_err(|_| parse())?;
        found = true;
    }
    if found { Ok(()) } else { Err(parse()) }
}

fn client_config(roots: TrustStore) -> Result<Arc<ClientConfig>, UpstreamConfigError> {
    let mut config = roots.into_client_config().map_err(UpstreamConfigError::Tls)?;
    // Offer only HTTP/1.1. HTTP/2 would save connections, but that matters little for a few large blobs. Its flow
    // control and framing would cost more than it saves. With HTTP/1.1, aborting one download also cannot affect
    // another.
    config.alpn_protocols = vec![b"http/1.1".to_vec()];
    Ok(Arc::new(config))
}
