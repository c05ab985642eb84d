//! The errors of opening listeners and loading their certificates.

use std::{io, net::SocketAddr, path::PathBuf};

use flotilla_peer::IdentityError;

use super::public_url::InvalidHost;

/// An error in setting up the listeners. The message names what the operator must change.
#[derive(Debug, thiserror::Error)]
pub enum BindError {
    #[error("no address to listen on")]
    NoAddress,
    /// `max_connections` is too low. Each listener reserves one connection while it waits to accept, so the limit must
    /// exceed the number of listeners.
    #[error("max_connections is {max}: it must be more than the {addresses} addresses to listen on")]
    TooFewConnections { max: usize, addresses: usize },
    #[error("{0} is in use by another process")]
    Busy(SocketAddr),
    #[error("cannot listen on {address}")]
    Listen { address: SocketAddr, source: io::Error },
    #[error("cannot read {}", path.display())]
    ReadPem { path: PathBuf, source: rustls_pki_types::pem::Error },
    #[error("{} holds no certificate", .0.display())]
    NoCertificate(PathBuf),
    #[error("the certificate and its key cannot be used")]
    Tls(#[source] rustls::Error),
    #[error("cannot create a certificate")]
    Certificate(#[source] IdentityError),
    #[error("http.tls cannot be switched on or off, or between files and \"internal\", without a restart")]
    TlsSwitched,
    #[error(transparent)]
    Host(#[from] InvalidHost),
}
