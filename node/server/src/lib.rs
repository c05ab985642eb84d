//! The node's HTTP server (`http`), with the OCI distribution API (`oci`) and health and metrics (`operations`). Each
//! handler decodes a request, asks `service::Access` for permission, calls `service` to do the work, and encodes the
//! result. Start reading at `routing.rs`.
//!
//! Every pull passes through this crate, so it is optimised for speed. The much larger AWS API is in the crate `api`.
//!
//! Invariants:
//! - No handler runs before its permission is checked, and there is one table of permissions.
//! - One table maps service errors to OCI error codes.
//! - A truncated response never looks complete (invariant 2 in `docs/invariants.md`).
//! - Every request produces one log line, without credentials.

#![cfg_attr(test, allow(clippy::disallowed_methods, reason = "tests simulate the node's environment"))]

mod app_state;
mod http;
mod metrics;
mod oci;
pub mod operations;
mod routing;

pub use app_state::{AppState, LAYER_TOKEN};
#[cfg(any(test, feature = "test-support"))]
pub use http::test_client;
pub use http::{
    AdminConfig, BindError, BoundListeners, HttpConfig, InvalidHost, ListenerKind, ListenersConfig, MirrorConfig,
    PublicUrl, RequestContext, Server, TlsConfig, TlsFiles,
    body::{Body, slice},
    request_body::{CollectError, collect, discard},
};
pub use metrics::ApiMetrics;
pub use oci::OciError;
pub use routing::OtherRoutes;
