//! Detects and handles damaged blobs: piece hashes, block checksums, verification and quarantine.

pub(super) mod block_checksums;
pub(super) mod checksum;
pub(super) mod damage;
#[cfg(feature = "test-support")]
mod known_blobs;
pub(super) mod pieces;
pub(super) mod quarantine;
pub(super) mod units;
pub(super) mod verify;
