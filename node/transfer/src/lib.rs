//! Opens blobs, fetches each missing blob once per cluster, and streams it to clients while it arrives. Permissions,
//! local repositories and HTTP are left to other crates.
//!
//! `Fill` in `fill.rs` defines *fill*, *follower* and *proof fill*, and [`Lease`] defines *lease*. An *origin* names a
//! cache rule and a repository at that rule's upstream. A *pass-through* download streams a blob to one client without
//! storing it.
//!
//! Start reading at [`Transfer::open`], then `fill/join.rs` and `fill/task.rs`. See also `docs/protocols.md#fills`.
//!
//! Invariants, numbered as in `docs/invariants.md`:
//! - There is at most one fill per digest (invariant 1).
//! - A blob's digest must match before the blob counts as complete, and before its last byte is sent (invariant 2).
//! - A caller that needs a proof gets bytes only from its own origin (invariant 6).
//! - Memory use is bounded by the number of fills and readers (invariant 12).
//! - A caller that names an origin gets "not found" only if that origin said so (invariant 13).
//! - A single upstream cannot take all of the allowed concurrent fills.

#![cfg_attr(test, allow(clippy::disallowed_methods, reason = "tests simulate the node's environment"))]

mod blocks;
mod bucket;
mod cluster;
mod core;
mod error;
mod fill;
mod lease;
mod metrics;
mod origins;
mod progress;
mod ranges;
mod read_through;
mod reader;
mod records;
mod replicas;
#[cfg(any(test, feature = "test-support"))]
mod simulation;
mod stored_delivery;
#[cfg(test)]
mod tests;
mod transfer;
mod wanted;

pub use blocks::{Blocks, MAX_BLOCK_BYTES, STRIPES, Selection};
pub use bucket::{
    BucketReport, HeldBack, keep_lists,
    landmarks::{Landmarks, Sighting},
    object_len,
    presence::OBJECT_PATIENCE,
    standing::{BucketStanding, PROBE_PAUSE, ProbeReport},
    verify_object,
};
pub use cluster::{
    COPIES, SurveyResult, blob_key,
    remove::{MAX_REMOVAL_BATCH, Removal, RemovalBarrier, Surplus, SurplusPage},
    replica_requirement::{
        DURABLE_COPIES, ReplicaRequirement, keepers, keepers_in, replica_requirement, stands_in, uses_bucket,
    },
};
pub use error::TransferError;
pub use fill::supplier::Supplier;
pub use lease::{HeldBy, Lease, LeaseGuard, LeaseKey};
pub use origins::{
    OriginError, Origins, ResolvedOrigin, credentials::CredentialError, fetch::Fetch, limits::UpstreamHost,
};
pub use progress::{LISTED_FOR, Meter, Progress, Supplied};
pub use reader::{FillCompletion, Reader};
pub use records::{NoRecords, Records};
pub use replicas::{
    availability::Availability,
    eviction_policy::EvictionPolicy,
    foreign_room::has_had_two_nodes,
    handover::{Handovers, StayingCopies},
    holdings::Holdings,
    refetch::Refetch,
    write_quorum::StoreOutcome,
};
#[cfg(any(test, feature = "test-support"))]
pub use simulation::{Bug, SimulatedParts};
pub use transfer::{Blob, OnDelivered, Presence, Proof, Transfer, TransferParts};
pub use wanted::BlobRequest;
