//! The AWS API as types, shared by the server and its clients: operations with their inputs, outputs and constraints,
//! error codes, the Query protocol, ARNs and SigV4. The crate does no I/O.
//!
//! Start at [`Operation`], then see the module of a service, such as [`ecr`]. As in AWS's models, a *shape* is an input
//! or output struct, and a *member* is one of its fields.
//!
//! Invariants:
//! - A member that is `null` or missing is absent. Absent members of an output are not written.
//! - Unknown members of an input are ignored, except those that `unknown` and `unsupported` refuse.
//! - [`Operation::check`], not deserialization, validates values. A wrong value is therefore an
//!   `InvalidParameterException`, and only a wrong JSON type is a `SerializationException`.

pub mod arn;
pub mod cbor;
pub mod cloudwatch;
pub mod ecr;
mod error;
pub mod events;
pub mod flotilla;
pub mod iam;
pub mod json;
pub mod kms;
mod member;
#[cfg(test)]
mod model;
mod operation;
pub mod other_accounts;
mod percent;
pub mod query;
mod required;
pub mod secretsmanager;
mod shape;
pub mod signer;
pub mod sigv4;
pub mod sts;
mod unknown;
mod unsupported;
pub mod validate;

pub use error::{ErrorBody, ErrorCode};
pub use operation::{AnyInput, InputOf, Operation, Service};
pub use shape::Data;
