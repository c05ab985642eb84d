//! The IAM operations that a registry needs: users, roles, policies and access keys. They use the Query protocol (see
//! [`crate::query`]).
//!
//! Features that Flotilla would not enforce, such as permissions boundaries, are rejected rather than ignored.

mod common;
mod keys;
mod other_credentials;
mod policies;
mod principal_operations;
mod roles;
pub mod trust;
mod users;

pub use common::*;
pub use keys::*;
pub use other_credentials::*;
pub use policies::*;
pub use principal_operations::{role, user};
pub use roles::*;
pub use users::*;

#[cfg(test)]
mod model_tests;
