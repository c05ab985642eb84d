//! Stores blobs by digest. A blob is absent, partial (readable while it is being written) or complete. `store`
//! describes the life cycle and the locks.

mod begin;
mod buffers;
mod checksum;
mod copies;
mod count;
mod damage;
mod early;
mod error;
mod eviction;
mod ghosts;
mod lane;
mod layout;
mod leaving;
mod live;
mod marks;
mod partial;
mod pieces;
mod reader;
mod resume;
mod room;
mod seal;
mod space;
mod store;
mod sums;
mod table;
mod tail;
mod uploads;
mod uses;
mod verify;

pub use checksum::Checksum;
pub use damage::DamagedBlobs;
pub use error::StorageError;
pub use eviction::{Among, Amount, Eviction, EvictionEnd, EvictionGoal, EvictionOutcome, Watermarks};
pub use leaving::Leaving;
pub use partial::PartialWriter;
pub use pieces::{Part, PieceCheck, WrongPiece};
pub use reader::BlobReader;
pub use room::{Everything, Evictable};
pub(crate) use space::StorageClass;
pub use store::{BlobConfig, BlobStore, BlobUsage, Found};
pub use uploads::{BadUploadId, Upload, UploadError, UploadId};

#[cfg(test)]
mod tests;
