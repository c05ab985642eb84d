//! All outgoing HTTP traffic of the node: requests to upstream registries, webhook receivers, a key service, buckets
//! and the issuers of AWS keys. Start reading at [`Upstreams`] and [`Upstream`].
//!
//! The caller chooses the upstream, the credentials and the repository. This crate handles tokens, redirects, resumed
//! downloads, concurrency limits and the circuit breaker.
//!
//! Invariants:
//! - A credential or token is sent only to the upstream itself, and to the token services that are allowed for it.
//! - Only a [`Writer`] asks for a token with write actions, and no other client gets its tokens.
//! - Migrations and writers take no slots from a cache rule, and never open its circuit breaker or pause it.
//! - The query string of a redirect never appears in a log or an error.

#![cfg_attr(test, allow(clippy::disallowed_methods, reason = "tests simulate the node's environment"))]

mod auth;
mod aws;
mod bucket;
mod config;
mod error;
mod hosts;
mod key_service;
mod limits;
mod lru_map;
mod metrics;
mod net;
mod requests;
mod session;
mod upstream;
mod upstreams;
mod webhook;
mod writer;

#[cfg(test)]
mod tests;

pub use auth::{
    account::{Account, Credential},
    challenge::Challenge,
};
pub use aws::{
    AwsError,
    config::{AwsConfig, AwsVariables},
    identity::{AwsIdentity, AwsRole},
};
pub use bucket::{
    BUCKET_KEY_VARIABLES, BucketAccess, BucketUrl, JOB_PATIENCE, ServerSideEncryption, command_line_buckets,
    is_bucket_busy,
};
pub use config::{HostConfig, UpstreamConfig, UpstreamConfigError};
pub use error::{AuthFailure, CREDENTIAL_FAILURE_STATUS, HttpError, UpstreamError};
pub use flotilla_aws::sigv4::Credentials as AwsKeys;
pub use hosts::Hosts;
pub use key_service::{KeyService, KeyServiceError};
pub use limits::{
    contact::Reachability,
    priority::{Priority, SharedPriority},
};
pub use net::{
    blocked::{AddressKind, BlockReason},
    environment::EnvironmentProxies,
    resolver::Resolver,
};
pub use requests::ecr_api::EcrCallError;
pub use upstream::{BlobHead, Download, FetchedManifest, ManifestHead, Probe, Upstream};
pub use upstreams::Upstreams;
pub use webhook::{WebhookAuth, WebhookError, Webhooks};
pub use writer::{
    BlobPut, REPLICA_HEADER, Stored, Writer,
    cluster::{INVENTORY_HEADER, KEPT_TAG_HEADER, NOTE_HEADER},
    error::{WriteError, WriteRefusal},
};
