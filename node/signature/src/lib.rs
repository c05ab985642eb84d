//! Writes and verifies the signatures of images, in Notation's format and in cosign's two. See `docs/signing.md`. The
//! crate does no I/O, and takes the time as a parameter. Only Sigstore's verifier reads the clock, to refuse log
//! entries from the future.
//!
//! A [`NewKey`] signs with [`sign`]. To verify, list the [`envelopes`] of a manifest, read each one's layer into a
//! [`Signature`], and pass that to [`Trust::verify`].

mod authority;
mod certificate;
mod cosign;
mod envelope;
mod key;
mod keyless;
mod notation;
pub mod pem;
mod signature;
mod signing;
#[cfg(test)]
mod tests;
mod trust;

pub use certificate::validity;
pub use cosign::{BUNDLE, PREDICATE, PREDICATE_ANNOTATION};
pub use envelope::{Envelope, Format, MAX_ENVELOPE_BYTES, MAX_ENVELOPES, envelopes};
pub use keyless::check_trusted_root;
pub use signature::{Invalid, Signature};
pub use signing::{Artifact, NewKey, OwnSignatures, TAG_ANNOTATION, add_to_tag, remove_from_tag, sign};
pub use trust::{Distrust, Trust, describe};

/// The reason why a key, a certificate or a trusted root cannot be used, as a clause for users.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct Error(pub String);

/// The most characters of foreign text that a message quotes.
const MAX_QUOTED_CHARS: usize = 300;

/// Shortens foreign text, and replaces the characters on which a terminal would act.
fn printable(text: impl ToString) -> String {
    let shown = |c| if flotilla_base::terminal::is_control(c) { char::REPLACEMENT_CHARACTER } else { c };
    text.to_string().chars().take(MAX_QUOTED_CHARS).map(shown).collect()
}

fn sha256(bytes: &[u8]) -> [u8; 32] {
    let mut hash = [0; 32];
    hash.copy_from_slice(aws_lc_rs::digest::digest(&aws_lc_rs::digest::SHA256, bytes).as_ref());
    hash
}
