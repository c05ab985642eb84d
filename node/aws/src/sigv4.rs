//! Signs and verifies requests with AWS Signature Version 4.
//!
//! The server verifies a request in two steps, so that it can look up the key in between:
//! 1. [`claim`] parses the signature headers. Its result must not be trusted yet.
//! 2. [`Claim::verify`] checks the signature with the key.
//!
//! Invariants:
//! - Signing and verifying use the same canonical form of the request.
//! - The signature must cover the host, date, target and session token headers, because they determine what a request
//!   means. Otherwise the request is rejected.
//! - The payload hash is always computed from the received body. If a signed header states a different hash, the
//!   request is rejected.
//! - Signatures are compared in constant time.

mod canonical;
mod claim;
mod sign;
pub(crate) mod time;

use aws_lc_rs::hmac;
pub use claim::{Claim, Scope, claim};
use flotilla_base::Secret;
pub use sign::{Credentials, Unsignable, sign};

use crate::ErrorCode;

pub(crate) const ALGORITHM: &str = "AWS4-HMAC-SHA256";
/// Maximum difference between a signature's time and the node's clock, as in ECR. It tolerates inaccurate clocks while
/// limiting replays.
pub const MAX_SKEW: std::time::Duration = std::time::Duration::from_secs(15 * 60);

/// Why a signature is rejected. The messages are sent to the client and reveal nothing secret.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SignatureError {
    #[error("Missing Authentication Token: the request carries no Authorization header of signature version 4")]
    Missing,
    #[error("Signed URLs are not accepted here: sign with the Authorization header")]
    QueryString,
    #[error("The signature is incomplete: {0}")]
    Incomplete(&'static str),
    #[error("'{0}' must be among the SignedHeaders")]
    Unsigned(&'static str),
    #[error("Credential should be scoped to a valid {0}")]
    Scope(&'static str),
    #[error(
        "Signature expired or not yet current: {signed} is more than 15 min from this node's time {now}; check both clocks"
    )]
    Skew { signed: String, now: String },
    #[error(
        "The request signature we calculated does not match the signature you provided. Check your AWS Secret Access Key \
         and signing method. A proxy in front of this node must preserve the Host header."
    )]
    Mismatch,
    #[error("The signed 'x-amz-content-sha256' header is not the SHA-256 of the request's body")]
    ContentHash,
}

impl SignatureError {
    pub fn code(&self) -> ErrorCode {
        match self {
            Self::Missing => ErrorCode::MISSING_AUTHENTICATION_TOKEN,
            Self::QueryString | Self::Incomplete(_) | Self::Unsigned(_) => ErrorCode::INCOMPLETE_SIGNATURE,
            Self::Scope(_) | Self::Skew { .. } | Self::Mismatch | Self::ContentHash => ErrorCode::INVALID_SIGNATURE,
        }
    }
}

/// Derives the signing key for one day, region and service.
fn signing_key(secret: &Secret, scope: &Scope) -> hmac::Key {
    let mut start = Vec::with_capacity(4 + secret.expose().len());
    start.extend_from_slice(b"AWS4");
    start.extend_from_slice(secret.expose());
    let start = Secret::new(start);
    [scope.date.as_str(), &scope.region, &scope.service, "aws4_request"]
        .into_iter()
        .fold(hmac::Key::new(hmac::HMAC_SHA256, start.expose()), |key, part| {
            hmac::Key::new(hmac::HMAC_SHA256, hmac::sign(&key, part.as_bytes()).as_ref())
        })
}

#[cfg(test)]
mod hostile_tests;
#[cfg(test)]
mod vector_tests;
