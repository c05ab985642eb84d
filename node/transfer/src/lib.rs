//! The data plane: opens blobs, fetches each missing blob once per cluster, and streams it to clients while it arrives.
//! This crate deals in digests, origins and nodes. It knows nothing about repositories, permissions or HTTP.
//!
//! A *fill* is the download of a blob into this node's store, and its *followers* are the clients and nodes that read
//! the blob meanwhile. An *origin* says where to fetch a blob: a cache rule, and a repository name at that rule's
//! upstream. Start reading at [`Transfer::open`], then `fill/join.rs` and `fill/task.rs`. See also
//! `docs/protocols.md#fills`.
//!
//! Invariants, numbered as in `docs/invariants.md`:
//! - There is at most one fill per digest (invariant 1).
//! - A blob is not published, and its last byte is not sent, until its digest has matched (invariant 2).
//! - A repository that is not yet recorded as having a blob only gets bytes that its own origin sent (invariant 6).
//! - Memory use is bounded by the number of fills and readers (invariant 12).
//! - A blob is reported as missing only if the requester's own origin said so (invariant 13).
//! - A single upstream cannot occupy all fill slots.

#![cfg_attr(test, allow(clippy::disallowed_methods, reason = "tests simulate the node's environment"))]

mod cluster;
mod core;
mod error;
mod fill;
mod lease;
mod metrics;
mod origins;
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
