//! The Secrets Manager operations that are needed to store the credentials of upstream registries.
//!
//! If a request lacks a required field, the field is deserialized as empty. The operation's `check` then rejects it.
//!
//! Flotilla does not support multiple accounts, secret rotation or secret replicas. Fields for those features are
//! ignored in inputs and left out of outputs.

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
