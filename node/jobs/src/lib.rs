//! A node's background jobs: replica repair, scrubbing, cross-region replication, eviction, garbage collection,
//! lifecycle policies, cache warming and event delivery. Start at [`Replicas`], the repair job. Most jobs read a page
//! of records, plan with pure functions and then execute the plan. A job can be interrupted anywhere, because the next
//! run finds the remaining work.
//!
//! Invariants:
//! - A ring epoch settles only after its owners have their durable blobs, and have verified those that a leaving node
//!   also has (invariants 7 and 17).
//! - A copy comes from a node that has the blob, and is verified like any other download (invariant 2).
//! - Nothing that is still referenced is deleted (invariant 8).
//! - Only cache warming contacts an upstream.
//! - Work is throttled so that pulls come first, and memory use is bounded by a page (invariant 12).

#![cfg_attr(test, allow(clippy::disallowed_methods, reason = "tests simulate the node's environment"))]

mod afar;
mod collection;
mod config;
mod damage;
mod events;
mod eviction;
mod lifecycle;
mod link;
mod metrics;
mod plan;
mod progress;
mod prompt;
mod proposer;
mod replicas;
mod replication;
mod retention;
mod rounds;
mod run;
mod run_error;
mod scrub;
mod successors;
#[cfg(test)]
mod tests;
mod walk;
mod warming;

pub use collection::{Collection, CollectionParts};
pub use config::{CollectionConfig, EventsConfig, RepairConfig, ReplicationConfig};
pub use events::{Deliver, DeliveryError, Events, EventsParts, Post};
pub use eviction::{keep_budgets, keep_watermarks};
pub use lifecycle::obey_lifecycles;
pub use link::Link;
pub use progress::{Moves, Phase, Progress};
pub use proposer::{Govern, Propose};
pub use replicas::{Parts, Replicas};
pub use replication::{Replication, ReplicationParts};
pub use retention::forget_abandoned;
pub use scrub::Scrub;
pub use warming::fetch_ahead;
