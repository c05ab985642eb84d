//! A node's background jobs: replica repair, scrubbing, cross-region replication, uploads to the bucket, eviction,
//! garbage collection, lifecycle policies, cache warming, scanning, signing, encrypting stored blobs and event
//! delivery. Start reading at [`Replicas`], the repair job.
//!
//! Most jobs read a page of records, plan with pure functions and then execute the plan. A job can be interrupted
//! anywhere, because the next run finds the remaining work.
//!
//! Invariants (numbered as in `docs/invariants.md`):
//! - A change of the hash ring completes only when every node has the permanent blobs assigned to it (invariant 17).
//! - Before a node leaves, the nodes that take over its blobs verify their copies (invariant 7).
//! - A copy comes from a node that has the blob, and is verified like any other fill (invariant 2).
//! - Nothing that is still referenced is deleted (invariant 8).
//! - Only cache warming, scanning, migrations and replication to remotes contact an upstream.
//! - Work is throttled so that pulls come first. A job keeps only one page of records in memory (invariant 12).

#![cfg_attr(test, allow(clippy::disallowed_methods, reason = "tests simulate the node's environment"))]

mod bandwidth;
mod bucket;
mod collection;
mod config;
mod encryption;
mod events;
mod eviction;
mod expiry;
mod leader;
mod lifecycle;
mod metrics;
mod migration;
mod proposer;
mod remotes;
mod repair;
mod replication;
mod retention;
mod run_error;
mod scanning;
mod signing;
#[cfg(test)]
mod tests;
mod warming;

pub use bandwidth::CrossRegionLimiter;
pub use bucket::{BucketJob, BucketParts};
pub use collection::{Collection, CollectionParts};
pub use config::{CollectionConfig, EventsConfig, RepairConfig, ReplicationConfig};
pub use encryption::{Conversion, ConversionParts, spawn_key_rotation};
pub use events::{Deliver, DeliveryError, Events, EventsParts, Post};
pub use eviction::{spawn_budget_eviction, spawn_watermark_eviction};
pub use expiry::spawn_expiry_job;
pub use lifecycle::spawn_lifecycle_job;
pub use metrics::register_job_metrics;
pub use migration::spawn_migration_job;
pub use proposer::{Propose, RaftGroup};
pub use remotes::{Remotes, RemotesParts};
pub use repair::{
    copy_check::OtherNodes,
    progress::{CopyCounts, RepairPhase, RepairProgress},
    replicas::{Replicas, ReplicasParts},
    scrub::Scrub,
};
pub use replication::{Replication, ReplicationParts};
pub use retention::spawn_retention_job;
pub use scanning::{ScanningParts, spawn_scanning_jobs};
pub use signing::{SigningParts, spawn_signing_job};
pub use warming::spawn_warming_job;
