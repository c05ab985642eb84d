//! The bootstrap secret, which lets identical nodes form a cluster without join tokens. See
//! `docs/protocols.md#bootstrap`.
//!
//! The secret itself is never sent. Everything that is sent is derived from it, for one purpose each.

use std::{io, path::Path};

use aws_lc_rs::{hmac, signature::Ed25519KeyPair};
use flotilla_base::{ByteLen, text};
use flotilla_runtime::{Host, read_file};

use super::{IdentityError, NodeKey};

/// Minimum length of the secret. Any server that a node dials can test guesses offline, so it must be long.
const MIN_CHARACTERS: usize = 32;
const FILE_LIMIT: ByteLen = ByteLen::kib(4);

pub struct BootstrapSecret(hmac::Key);

impl BootstrapSecret {
    /// Reads the secret from `path`. Callers read it at each use, so that it can be replaced without a restart.
    ///
    /// # Errors
    /// Fails if the file cannot be read, or if the secret is too short.
    pub async fn read(host: &Host, path: &Path) -> Result<Self, IdentityError> {
        let (disk, file) = (host.disk.clone(), path.to_owned());
        let text = host.blocking.run(move || {
            let bytes = read_file(&*disk, &file, FILE_LIMIT.0)?.ok_or(io::ErrorKind::NotFound)?;
            text::decode_secret(&bytes)
        });
        let path = path.to_owned();
        match text.await {
            Err(source) => Err(IdentityError::Io { operation: "read", path, source }),
            Ok(text) => {
                // A long secret may be wrapped, as `openssl rand -base64` does, with any kind of line ending.
                let secret: String = text.split_whitespace().collect();
                if secret.chars().count() < MIN_CHARACTERS {
                    let reason = "a bootstrap secret needs at least 32 characters; try `openssl rand -hex 32`";
                    return Err(IdentityError::Malformed { path, reason });
                }
                Ok(Self(hmac::Key::new(hmac::HMAC_SHA256, secret.as_bytes())))
            }
        }
    }

    /// Returns the TLS key with which a node proves, as a client, that it has the secret.
    ///
    /// # Errors
    /// [`IdentityError::Make`] if the cryptography library fails.
    pub fn client_key(&self) -> Result<NodeKey, IdentityError> {
        let seed: [u8; 32] = self.derive("client key", &[]);
        let pkcs8 = Ed25519KeyPair::from_seed_unchecked(&seed).ok().and_then(|pair| pair.to_pkcs8v1().ok());
        NodeKey::from_pkcs8(pkcs8.ok_or(IdentityError::Make(rcgen::Error::CouldNotParseKeyPair))?.as_ref())
    }

    /// Returns the value with which a server proves that it has the secret. Send it only to a client that has presented
    /// [`BootstrapSecret::client_key`]. Nobody else can then obtain it, or relay it.
    pub fn server_proof(&self, nonce: &[u8; 16]) -> [u8; 32] {
        self.derive("server proof", nonce)
    }

    /// Returns the join token secret that admits only the node whose key has the hash `spki`.
    pub fn join_secret(&self, spki: &[u8; 32]) -> [u8; 16] {
        self.derive("join secret", spki)
    }

    fn derive<const N: usize>(&self, purpose: &str, input: &[u8]) -> [u8; N] {
        let tag = hmac::sign(&self.0, &[b"flotilla bootstrap ", purpose.as_bytes(), b"\0", input].concat());
        std::array::from_fn(|index| tag.as_ref()[index])
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn pin_of(content: &[u8]) -> Result<[u8; 32], String> {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(file.path(), content).unwrap();
        let secret = BootstrapSecret::read(&Host::system(), file.path()).await.map_err(|error| error.to_string())?;
        Ok(secret.client_key().unwrap().pin())
    }

    #[tokio::test]
    async fn the_same_secret_gives_the_same_key_however_it_was_saved() {
        let clean = pin_of(b"0123456789abcdef0123456789abcdef").await.unwrap();
        let saved = "\u{feff}0123456789abcdef\r\n0123456789abcdef \r\n";
        let utf16: Vec<u8> = saved.encode_utf16().flat_map(u16::to_le_bytes).collect();
        assert_eq!(pin_of(saved.as_bytes()).await, Ok(clean));
        assert_eq!(pin_of(&utf16).await, Ok(clean));
        assert_ne!(pin_of(b"0123456789abcdef0123456789abcdeF").await, Ok(clean));
    }

    #[tokio::test]
    async fn a_short_secret_is_refused_without_being_shown() {
        let error = pin_of(b"hunter2                                     \n").await.unwrap_err();
        assert!(error.contains("at least 32 characters") && !error.contains("hunter2"), "{error}");
    }
}
