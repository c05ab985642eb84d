//! Node identities: the cluster's certificate authorities, this node's key and certificate, and the verification of
//! other nodes' certificates. [`NodeKey::open_or_create`] and loading and saving a [`NodeIdentity`] do blocking I/O.
//!
//! Invariant: a certificate alone never admits a node. It only names a node and a cluster. The caller must also check
//! that its key is the one recorded (*pinned*) for that node in the replicated state. A stolen authority key therefore
//! does not give access.

mod authority;
mod bootstrap;
mod certificate;
mod key;
mod node;
mod pem;
mod server;
mod tls;
mod trust;

pub use authority::{ClusterAuthority, IssuedCertificate};
pub use bootstrap::BootstrapSecret;
pub use certificate::{fingerprint, request_pin, spki_pin};
use flotilla_runtime::Host;
pub use key::NodeKey;
pub use node::NodeIdentity;
pub use server::{ServerAuthority, ServerCertificate, certificate_pem};
pub(crate) use tls::{
    client_config, empty_server_config, introduction_client_config, join_client_config, probe_client_config,
    renew_client_config, server_config,
};
pub(crate) use trust::{TrustStore, UnverifiedCertificate, VerifiedCertificate};

/// The ALPN for requests between members.
pub(crate) const PEER_ALPN: &[u8] = b"flotilla-peer/1";
/// The ALPN for the reads of [`Class::ByKey`](crate::Class::ByKey).
pub(crate) const BY_KEY_ALPN: &[u8] = b"flotilla-by-key/1";
/// The ALPN for joining a cluster or renewing a certificate.
pub(crate) const JOIN_ALPN: &[u8] = b"flotilla-join/1";

#[derive(Debug, thiserror::Error)]
pub enum IdentityError {
    #[error("cannot {operation} {}", path.display())]
    Io { operation: &'static str, path: std::path::PathBuf, source: std::io::Error },
    #[error("{} is accessible to other users (mode {mode:o}): remove their access with chmod go= {}", path.display(), path.display())]
    Exposed { path: std::path::PathBuf, mode: u32 },
    #[error("{} is malformed: {reason}", path.display())]
    Malformed { path: std::path::PathBuf, reason: &'static str },
    #[error("cannot create a key or certificate")]
    Make(#[source] rcgen::Error),
    #[error("the certificate request is malformed or not signed by its own key")]
    Request(#[source] rcgen::Error),
    #[error("not a node certificate")]
    NotNodeCertificate,
    #[error("the certificate does not match this node's key")]
    KeyMismatch,
    #[error("none of the authorities issued the certificate")]
    NoAuthority,
    #[error("TLS rejected the certificate or its key")]
    Tls(#[source] rustls::Error),
}

/// The subfolder of the data folder that holds the files of `NodeKey` and `NodeIdentity`.
pub const IDENTITY_FOLDER: &str = "identity";

/// Maximum size of a file in the identity folder. A dozen certificates are far smaller.
const FILE_LIMIT_BYTES: u64 = 64 << 10;

fn read(host: &Host, path: &std::path::Path) -> Result<Option<Vec<u8>>, IdentityError> {
    flotilla_runtime::read_file(&*host.disk, path, FILE_LIMIT_BYTES).map_err(|source| IdentityError::Io {
        operation: "read",
        path: path.to_owned(),
        source,
    })
}
