//! Everything that a node stores on its disk: blobs by digest ([`BlobStore`]), Raft's vote and log ([`SegmentLog`]),
//! the ordered key-value store ([`Sled`]), and the keys that decrypt secrets ([`Keyring`]). For blobs, start reading at
//! `blob/store.rs`.
//!
//! Invariants:
//! - Data that was reported as durable survives a power loss.
//! - Damage is always reported, never skipped silently.
//! - Memory use grows with the number of open readers and writers, not with the amount of stored data.

#![cfg_attr(test, allow(clippy::disallowed_methods, reason = "tests simulate the environment of a node"))]

pub mod blob;
pub mod data_folder;
mod keyring;
mod metrics;
mod passphrase;
pub mod segment_log;
mod sled;

pub use blob::{
    AlwaysEvictable, BadUploadId, Begun, BlobChunk, BlobConfig, BlobKeys, BlobLookup, BlobReader, BlobSelection,
    BlobStore, BlobTotals, BlobUsage, Checksum, DamagedBlobs, Decryptor, DiskHealth, EarlierBytes, EncryptedFile,
    Encryptor, Evictable, EvictionEnd, EvictionGoal, EvictionOutcome, EvictionRequest, HiddenBlob, PIECE_BYTES,
    PartialWriter, Piece, PieceMismatch, PieceVerifier, StorageError, UNIT_BYTES, Upload, UploadError, UploadId,
    UploadReader, Watermarks, public_key_of,
};
pub use keyring::{DecryptError, ExportedKeys, Keyring, KeyringError};
pub use passphrase::Passphrase;
pub use segment_log::{LogError, LogReader, SegmentLog, SegmentLogConfig, Slot};
pub use sled::{Sled, lock_with_retry};

#[cfg(test)]
mod test_disk;
