//! Where bytes are and how they come here: open, fill once, follow. Knows digests, origins and nodes; knows no
//! repository, no permission, no HTTP. Every pull of a blob ends here.
//!
//! Invariants: at most one fill per digest (1); nothing is published, and no last byte leaves, before the digest has
//! matched (2); what is opened without a proof consists of its own origin's bytes (6); memory is bounded by the number
//! of fills and readers (12); "nowhere" is said only when the asker's own origin said so (13); no upstream takes the
//! places of all.

#![cfg_attr(test, allow(clippy::disallowed_methods, reason = "tests stand in for the world around a node"))]

mod census;
mod cluster;
mod core;
mod credentials;
mod drive;
mod error;
mod failures;
mod fetch;
mod fill;
mod fill_origin;
mod handover;
mod holdings;
mod join;
mod lease;
mod metrics;
mod origins;
mod pump;
mod reader;
mod records;
mod recovery;
mod refetch;
mod replicate;
mod resume;
mod secure;
mod shares;
#[cfg(any(test, feature = "test-support"))]
mod simulation;
mod supplier;
#[cfg(test)]
mod tests;
mod transfer;
mod verified;
mod wanted;

pub use cluster::{
    COPIES, Surveyed, blob_key,
    owed::{Owed, PROMISED_COPIES, keepers, owed},
    remove::{Barrier, REMOVALS_MOST, Removal, Surplus, SurplusPage},
};
pub use credentials::CredentialError;
pub use error::TransferError;
pub use fetch::Fetch;
pub use handover::Handovers;
pub use holdings::Holdings;
pub use lease::{HeldBy, Lease, LeaseGuard, LeaseKey};
pub use origins::{OriginError, Origins, Resolved};
pub use reader::{Reader, Sealing};
pub use records::{NoRecords, Records};
pub use refetch::Refetch;
pub use secure::Kept;
pub use shares::Site;
#[cfg(any(test, feature = "test-support"))]
pub use simulation::{Bug, SimulatedParts};
pub use supplier::Supplier;
pub use transfer::{Blob, Delivered, Parts, Presence, Proof, Transfer};
pub use wanted::Wanted;
