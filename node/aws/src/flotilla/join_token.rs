//! The text form of a join token, which an operator copies from the cluster to a new node.
//!
//! A token has three parts:
//! - The fingerprint of the cluster's certificate authority, so that the new node can detect an impostor.
//! - The secret that admits the node.
//! - A checksum, so that a typing mistake is reported as such.

use std::{fmt, str::FromStr};

use aws_lc_rs::digest::{SHA256, digest};
use base64::{Engine, prelude::BASE64_URL_SAFE_NO_PAD};
use flotilla_base::Secret;

/// The prefix that identifies a join token and the version of its format.
const PREFIX: &str = "flt1-";
const AUTHORITY_BYTES: usize = 32;
const SECRET_BYTES: usize = 16;
const CHECKSUM_BYTES: usize = 4;
const BYTES: usize = AUTHORITY_BYTES + SECRET_BYTES + CHECKSUM_BYTES;

/// A parsed join token. `Debug` and `Display` omit the secret; only [`JoinTokenText::encode`] includes it in text.
#[derive(Clone, Debug)]
pub struct JoinTokenText {
    /// The SHA-256 of the DER certificate of the authority that issues the nodes' certificates.
    pub authority: [u8; AUTHORITY_BYTES],
    secret: Secret,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum InvalidJoinToken {
    #[error("a join token begins with {PREFIX}")]
    MissingPrefix,
    #[error("the join token is truncated or has extra characters")]
    Length,
    #[error("the join token is mistyped")]
    Checksum,
}

impl JoinTokenText {
    pub fn new(authority: [u8; AUTHORITY_BYTES], secret: [u8; SECRET_BYTES]) -> Self {
        Self { authority, secret: Secret::new(secret) }
    }

    /// Returns the secret that a new node presents in order to join.
    pub fn secret(&self) -> &Secret {
        &self.secret
    }

    /// Returns the SHA-256 of the secret, under which the cluster stores the token.
    pub fn hash(&self) -> [u8; 32] {
        Self::hash_of(self.secret.expose())
    }

    /// Computes [`JoinTokenText::hash`] for a secret that a joining node has presented.
    pub fn hash_of(secret: &[u8]) -> [u8; 32] {
        let mut hash = [0; 32];
        hash.copy_from_slice(digest(&SHA256, secret).as_ref());
        hash
    }

    /// Encodes the complete token, including the secret. It is shown only once, when the token is created.
    pub fn encode(&self) -> String {
        let body = [self.authority.as_slice(), self.secret.expose()].concat();
        let bytes = [body.as_slice(), &checksum(&body)].concat();
        format!("{PREFIX}{}", BASE64_URL_SAFE_NO_PAD.encode(bytes))
    }
}

impl FromStr for JoinTokenText {
    type Err = InvalidJoinToken;

    fn from_str(text: &str) -> Result<Self, InvalidJoinToken> {
        let body = text.trim().strip_prefix(PREFIX).ok_or(InvalidJoinToken::MissingPrefix)?;
        if body.len() != (BYTES * 8).div_ceil(6) {
            return Err(InvalidJoinToken::Length);
        }
        let bytes = BASE64_URL_SAFE_NO_PAD.decode(body).map_err(|_| InvalidJoinToken::Checksum)?;
        let (body, sum) = bytes.split_last_chunk::<CHECKSUM_BYTES>().ok_or(InvalidJoinToken::Length)?;
        if checksum(body) != *sum {
            return Err(InvalidJoinToken::Checksum);
        }
        let (authority, secret) = body.split_first_chunk::<AUTHORITY_BYTES>().ok_or(InvalidJoinToken::Length)?;
        Ok(Self { authority: *authority, secret: Secret::new(secret) })
    }
}

impl fmt::Display for JoinTokenText {
    /// Shows the start of the authority's fingerprint, but not the secret.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "join token for the cluster of authority {}", hex::encode(&self.authority[..8]))
    }
}

fn checksum(body: &[u8]) -> [u8; CHECKSUM_BYTES] {
    let hash = digest(&SHA256, &[PREFIX.as_bytes(), body].concat());
    let mut sum = [0; CHECKSUM_BYTES];
    sum.copy_from_slice(&hash.as_ref()[..CHECKSUM_BYTES]);
    sum
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn token() -> JoinTokenText {
        JoinTokenText::new([7; 32], *b"sixteen of them!")
    }

    #[test]
    fn the_token_encoding_is_stable() {
        // Tokens may be read by later releases, so this encoding must never change.
        let text = "flt1-BwcHBwcHBwcHBwcHBwcHBwcHBwcHBwcHBwcHBwcHBwdzaXh0ZWVuIG9mIHRoZW0h";
        assert!(token().encode().starts_with(text), "{}", token().encode());
        let read: JoinTokenText = token().encode().parse().unwrap();
        assert_eq!((read.authority, read.secret().expose()), ([7; 32], b"sixteen of them!".as_slice()));
        assert_eq!(read.hash(), JoinTokenText::hash_of(b"sixteen of them!"));
    }

    #[test]
    fn typos_and_truncation_are_detected() {
        let text = token().encode();
        for at in PREFIX.len()..text.len() {
            let letter = if text.as_bytes()[at] == b'A' { "B" } else { "A" };
            let mut wrong = text.clone();
            wrong.replace_range(at..=at, letter);
            assert!(wrong.parse::<JoinTokenText>().is_err(), "{wrong}");
            assert!(text[..at].parse::<JoinTokenText>().is_err());
        }
        assert_eq!(format!("{text}A").parse::<JoinTokenText>().err(), Some(InvalidJoinToken::Length));
        assert_eq!("AKIA0000".parse::<JoinTokenText>().err(), Some(InvalidJoinToken::MissingPrefix));
    }

    #[test]
    fn debug_and_display_hide_the_secret() {
        let secret = "sixteen of them!";
        let told = format!("{:?} {}", token(), token());
        assert!(!told.contains(secret) && !told.contains(&token().encode()), "{told}");
    }

    proptest! {
        #[test]
        fn tokens_round_trip(authority: [u8; 32], secret: [u8; 16]) {
            let token = JoinTokenText::new(authority, secret);
            let read: JoinTokenText = format!(" {}\n", token.encode()).parse().unwrap();
            prop_assert_eq!(read.authority, authority);
            prop_assert_eq!(read.secret().expose(), secret);
        }

        #[test]
        fn any_text_is_read_without_panic(text: String) {
            let _ = text.parse::<JoinTokenText>();
            let _ = format!("{PREFIX}{text}").parse::<JoinTokenText>();
        }
    }
}
