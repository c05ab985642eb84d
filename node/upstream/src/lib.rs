//! All outgoing HTTP traffic of the node: requests to upstream registries and to webhook receivers. This crate handles
//! tokens, redirects, resumption, concurrency limits and the circuit breaker; the caller chooses the upstream, the
//! credentials and the name. Start reading at [`Upstreams`] and [`Upstream`].
//!
//! Invariant: a credential or token is only sent to the upstream's own origin, and to token services allowed for it.
//! The query string of a redirect never appears in a log or an error.

#![cfg_attr(test, allow(clippy::disallowed_methods, reason = "tests simulate the node's environment"))]

mod account;
mod address;
mod blocked;
mod bounded;
mod breaker;
mod challenge;
mod class;
mod config;
mod connector;
mod destinations;
mod document;
mod download;
mod ecr;
mod error;
mod exchange;
mod gate;
mod gzip;
mod headers;
mod listing;
mod metrics;
mod origin;
mod pauses;
mod pool;
mod probe;
mod proxy;
mod quota;
mod realm;
mod redirect;
mod resolver;
mod scan;
mod session;
mod sign_in;
mod stat;
mod tls;
mod token_service;
mod tokens;
mod tunnel;
mod upstream;
mod upstreams;
mod webhook;
mod wire;

#[cfg(test)]
mod tests;

pub use account::{Account, Credential};
pub use blocked::{AddressKind, BlockReason};
pub use breaker::Reachability;
pub use challenge::Challenge;
pub use class::{Class, Turn};
pub use config::{HostConfig, UpstreamConfig, UpstreamConfigError};
pub use error::{HttpError, Refusal, UpstreamError};
pub use flotilla_aws::sigv4::Credentials as AwsKeys;
pub use resolver::Resolver;
pub use upstream::{BlobHead, Download, FetchedManifest, ManifestHead, Probe, Upstream};
pub use upstreams::Upstreams;
pub use webhook::{WebhookError, Webhooks};
