//! Checks that a node serves an image, by pulling it without storing anything.

use std::net::SocketAddr;

use base64::{Engine, engine::general_purpose::STANDARD};
use flotilla_base::Secret;
use futures_util::future::try_join_all;

use super::registry::RegistryClient;
use crate::{
    client::transport::{Endpoint, Transport},
    error::CliError,
};

/// Number of blobs of an image that are requested concurrently.
const BLOBS_AT_ONCE: usize = 8;

/// A registry client for test pulls from a node on this machine. The node is expected to have every layer already.
pub struct Puller(RegistryClient);

impl Puller {
    /// Creates a client that signs in as `docker login` does, with the access key id as user name and its secret as
    /// password.
    ///
    /// # Errors
    /// Fails if the client cannot be set up. No request is sent.
    pub fn new(address: SocketAddr, access_key_id: &str, secret: &Secret) -> Result<Self, CliError> {
        let endpoint: Endpoint = format!("http://{address}").parse().expect("an address is an endpoint");
        let login = STANDARD.encode([access_key_id.as_bytes(), b":", secret.expose()].concat());
        Ok(Self(RegistryClient::with_login(Transport::new(endpoint, None)?, &login)?))
    }

    /// Fetches the manifest and verifies its digest, then the first byte of every blob that is not `skipped`.
    ///
    /// # Errors
    /// Returns [`CliError::Copy`] if the node does not serve a part of the image. Any other error means that the node
    /// did not answer.
    pub async fn pull(&self, repository: &str, digest: &str, skipped: impl Fn(&str) -> bool) -> Result<(), CliError> {
        let found = self.0.manifest(repository, digest).await?;
        let blobs: Vec<_> = found.manifest.blobs.iter().filter(|blob| !skipped(&blob.digest.to_string())).collect();
        for some in blobs.chunks(BLOBS_AT_ONCE) {
            try_join_all(some.iter().map(|blob| self.0.first_byte(repository, blob))).await?;
        }
        Ok(())
    }
}
