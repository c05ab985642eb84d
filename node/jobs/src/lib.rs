//! Work that nobody asked for: what must become true again after the cluster has changed. Each job gathers a page of
//! facts, plans purely, executes step by step, and may be cut anywhere: the next run finds what is left.
//!
//! Invariants: a ring epoch settles only after its owners hold what was promised to be kept, and have verified what a leaving
//! node holds too (7, 17); a copy comes from
//! a node that holds the blob and is verified like any other (2); nothing goes that is referred to (8); no upstream is
//! asked but for what somebody wants fetched ahead; work is paced, so that pulls come first; memory is bounded by a page (12).

#![cfg_attr(test, allow(clippy::disallowed_methods, reason = "tests stand in for the world around a node"))]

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
