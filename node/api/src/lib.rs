//! The AWS API (`aws`), and the web console's access to its operations (`console`). Each handler decodes a request, asks
//! `service::Access` for permission, calls the `service` or `admin` crate to do the work, and encodes the result. Start
//! reading at `routing.rs`. The tests run a whole node, and so also cover the crate `server`.
//!
//! Invariants:
//! - No handler runs before its permission is checked, and there is one table of permissions.
//! - One table maps service errors to AWS's error codes.

#![cfg_attr(test, allow(clippy::disallowed_methods, reason = "tests simulate the node's environment"))]

mod aws;
mod console;
mod routing;
#[cfg(test)]
mod tests;

pub use routing::ManagementRoutes;
