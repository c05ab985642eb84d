//! Stores blobs by digest. A blob is absent, partial (readable while it is being written) or complete. `store`
//! describes the life cycle and the locks.

mod deletion;
mod disk_health;
mod encryption;
mod error;
mod eviction;
mod integrity;
mod layout;
mod open_blob;
mod queries;
mod read;
mod removal;
mod space;
mod startup_scan;
mod store;
mod table;
mod uploads;
mod write;

pub use deletion::HiddenBlob;
pub use disk_health::DiskHealth;
pub use encryption::{BlobKeys, Decryptor, EncryptedFile, Encryptor, public_key_of};
pub use error::StorageError;
pub use eviction::{
    BlobSelection, BlobTotals, EvictionEnd, EvictionGoal, EvictionOutcome, EvictionRequest, Watermarks,
    on_demand::{AlwaysEvictable, Evictable},
};
pub use integrity::{
    checksum::Checksum,
    damage::DamagedBlobs,
    pieces::{BlobChunk, PIECE_BYTES, PieceMismatch, PieceVerifier},
    units::{Piece, UNIT_BYTES},
};
pub use read::reader::BlobReader;
pub(crate) use space::StorageClass;
pub use store::{BlobConfig, BlobLookup, BlobStore, BlobUsage};
pub use uploads::{BadUploadId, Upload, UploadError, UploadId, UploadReader};
pub use write::{
    begin::{Begun, EarlierBytes},
    writer::PartialWriter,
};

#[cfg(test)]
mod tests;
