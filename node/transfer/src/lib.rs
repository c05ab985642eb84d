//! The data plane: opens blobs, fetches each missing blob once per cluster, and streams it to clients while it arrives.
//! This crate deals in digests, origins and nodes. It knows nothing about repositories, permissions or HTTP.
//!
//! A *fill* is the download of a blob into this node's store, and its *followers* are the clients and nodes that read
//! the blob meanwhile. Start reading at [`Transfer::open`], then `fill/join.rs` and `fill/task.rs`. See also
//! `docs/protocols.md#fills`.
//!
//! Invariants:
//! - There is at most one fill per digest (invariant 1).
//! - A blob is not published, and its last byte is not sent, until its digest has matched (invariant 2).
//! - A repository without a link to a blob only gets bytes that its own origin sent (invariant 6).
//! - Memory use is bounded by the number of fills and readers (invariant 12).
//! - A blob is reported as missing only if the requester's own origin said so (invariant 13).
//! - A single upstream cannot occupy all fill slots.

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
