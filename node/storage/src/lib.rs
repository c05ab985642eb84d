//! What lies on this node's disk: the ordered store over sled, vote and log of Raft in segment files, blobs by digest,
//! and the keys that open sealed secrets.
//!
//! Invariant: what a caller was told is durable survives loss of power; what is damaged is named, never skipped in
//! silence; memory grows with open readers and writers, never with what is stored.

#![cfg_attr(test, allow(clippy::disallowed_methods, reason = "tests stand in for the world around a node"))]

pub mod blob;
pub mod data_folder;
mod keyring;
mod metrics;
mod passphrase;
pub mod segment_log;
mod sled;

pub use blob::{
    Among, Amount, BadUploadId, BlobConfig, BlobReader, BlobStore, BlobUsage, Checksum, DamagedBlobs, Everything,
    Evictable, Eviction, EvictionEnd, EvictionGoal, EvictionOutcome, Found, Leaving, Part, PartialWriter, PieceCheck,
    StorageError, Upload, UploadError, UploadId, Watermarks, WrongPiece,
};
pub use keyring::{ExportedKeys, Keyring, KeyringError, OpenError};
pub use passphrase::Passphrase;
pub use segment_log::{LogError, LogReader, SegmentLog, SegmentLogConfig, Slot};
pub use sled::{Sled, lock_soon};

#[cfg(test)]
mod test_disk;
