//! The node's HTTP server and its three APIs: OCI distribution (`oci`), AWS (`aws`), and health and metrics
//! (`operations`). Each handler decodes a request, asks `service::Access` for permission, calls the `service` or
//! `admin` crate to do the work, and encodes the result. `oci` and `aws` do not depend on each other; they share
//! [`AppState`]. The web console (`console`) calls the operations of `aws`. Start reading at `routing.rs`.
//!
//! Invariants:
//! - No handler runs before its permission is checked, and each API has one table of permissions.
//! - Each API has one table that maps service errors to its own error codes.
//! - A truncated response never looks complete (invariant 2 in `docs/invariants.md`).
//! - Every request produces one log line, without credentials.

#![cfg_attr(test, allow(clippy::disallowed_methods, reason = "tests simulate the node's environment"))]

mod app_state;
mod aws;
mod console;
mod http;
mod metrics;
mod oci;
mod operations;
mod routing;
#[cfg(test)]
mod tests;

pub use app_state::AppState;
pub use http::{
    AdminConfig, BindError, BoundListeners, HttpConfig, InvalidHost, ListenersConfig, MirrorConfig, Server, TlsConfig,
    TlsFiles,
};
pub use metrics::ApiMetrics;
