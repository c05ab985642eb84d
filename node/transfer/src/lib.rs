//! Opens blobs, fetches each missing blob once per cluster, and streams it to clients while it arrives. Permissions,
//! local repositories and HTTP are left to other crates.
//!
//! Terms:
//! - A *fill* is the download of a blob into this node's store.
//! - A fill's *followers* are the clients and nodes that read the blob while it arrives.
//! - An *origin* says where to fetch a blob. It names a cache rule and a repository at that rule's upstream.
//!
//! Start reading at [`Transfer::open`], then `fill/join.rs` and `fill/task.rs`. See also `docs/protocols.md#fills`.
//!
//! Invariants, numbered as in `docs/invariants.md`:
//! - There is at most one fill per digest (invariant 1).
//! - A blob's digest must match before the blob counts as complete, and before its last byte is sent (invariant 2).
//! - A caller can demand bytes from its own origin only. It does so while it is unproven that this origin has the blob,
//!   because knowing a digest must not give access to another origin's blob (invariant 6).
//! - Memory use is bounded by the number of fills and readers (invariant 12).
//! - A caller that names an origin gets "not found" only if that origin said so. Another origin's answer does not count
//!   (invariant 13).
//! - A single upstream cannot take all of the allowed concurrent fills.

#![cfg_attr(test, allow(clippy::disallowed_methods, reason = "tests simulate the node's environment"))]

mod cluster;
mod core;
mod error;
mod fill;
mod lease;
mod metrics;
mod origins;
mod ranges;
mod reader;
mod records;
mod replicas;
#[cfg(any(test, feature = "test-support"))]
mod simulation;
#[cfg(test)]
mod tests;
mod transfer;
mod wanted;

pub use cluster::{
    COPIES, SurveyResult, blob_key,
    remove::{MAX_REMOVAL_BATCH, Removal, RemovalBarrier, Surplus, SurplusPage},
    replica_requirement::{DURABLE_COPIES, ReplicaRequirement, keepers, replica_requirement},
};
pub use error::TransferError;
pub use fill::supplier::Supplier;
pub use lease::{HeldBy, Lease, LeaseGuard, LeaseKey};
pub use origins::{
    OriginError, Origins, ResolvedOrigin, credentials::CredentialError, fetch::Fetch, limits::UpstreamHost,
};
pub use reader::{FillCompletion, Reader};
pub use records::{NoRecords, Records};
pub use replicas::{
    eviction_policy::EvictionPolicy, handover::Handovers, holdings::Holdings, write_quorum::StoreOutcome,
};
#[cfg(any(test, feature = "test-support"))]
pub use simulation::{Bug, SimulatedParts};
pub use transfer::{Blob, OnDelivered, Presence, Proof, Transfer, TransferParts};
pub use wanted::BlobRequest;
