//! The operations of Amazon ECR, with one submodule per topic.
//!
//! Timestamps are fractional seconds since the Unix epoch. A missing required member deserializes as empty, and the
//! operation's `check` rejects it.

mod account;
mod authorization;
mod cache_rules;
mod common;
mod images;
mod layers;
mod lifecycle;
mod policies;
mod replication;
mod repositories;
mod scanning;
mod signing;
mod tags;
mod templates;
mod usage;

pub use account::*;
pub use authorization::*;
pub use cache_rules::*;
pub use common::*;
pub use images::*;
pub use layers::*;
pub use lifecycle::*;
pub use policies::*;
pub use replication::*;
pub use repositories::*;
pub use scanning::*;
pub use signing::*;
pub use tags::*;
pub use templates::*;
pub use usage::*;

#[cfg(test)]
mod model_tests;
