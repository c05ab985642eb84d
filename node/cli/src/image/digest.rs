//! Computes and verifies digests.

use aws_lc_rs::digest::{self, Context, SHA256, SHA512};
use flotilla_oci::{Algorithm, Digest};

pub(super) fn sha256(bytes: &[u8]) -> Digest {
    Digest::from_hash(Algorithm::Sha256, digest::digest(&SHA256, bytes).as_ref()).expect("SHA-256 has 32 bytes")
}

pub(super) fn hasher_for(digest: &Digest) -> Context {
    Context::new(if digest.algorithm() == Algorithm::Sha512 { &SHA512 } else { &SHA256 })
}

pub(super) fn has_digest(bytes: &[u8], digest: &Digest) -> bool {
    let mut hasher = hasher_for(digest);
    hasher.update(bytes);
    hasher.finish().as_ref() == digest.hash()
}
