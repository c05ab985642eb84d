//! The Secrets Manager operations needed to store the credentials of upstream registries.
//!
//! A missing required member deserializes as empty, and the operation's `check` rejects it. Members that matter only
//! with several accounts, rotation or replicas are omitted from outputs and ignored in inputs.

mod common;
mod policies;
mod secrets;
mod tags;
mod values;

pub use common::*;
pub use policies::*;
pub use secrets::*;
pub use tags::*;
pub use values::*;

#[cfg(test)]
mod model_tests;
