mod limit;
mod objection;
mod push;

use std::time::Duration;

use flotilla_base::store::StoreError;
use flotilla_consensus::{DisasterRecoveryError, ProposeError};
use flotilla_oci::{Digest, Name, Reference};
use flotilla_peer::IdentityError;
use flotilla_registry::{
    Prefix, Refusal,
    access::{Action, Resource},
    mapping::MappingError,
};
use flotilla_storage::KeyringError;
use flotilla_transfer::{OriginError, TransferError};
use flotilla_upstream::UpstreamError;

pub use self::{
    limit::Limit,
    objection::{Objection, ObjectionKind},
    push::PushError,
};

/// The error type of all services. Each API maps it to its own error codes in one table.
#[derive(Debug, thiserror::Error)]
pub enum ServiceError {
    #[error(transparent)]
    Refused(#[from] Refusal),
    #[error("{action:?} is not allowed on {resource:?}")]
    Denied { action: Action, resource: Resource },
    /// The content is not stored, and the caller lacks the permission to import it.
    #[error("{absence}, and {} is not allowed", action.0)]
    ImportDenied { absence: Box<Self>, action: Action },
    /// The request violates a constraint of its protocol. The text is shown to the caller.
    #[error("invalid '{member}': {why}")]
    Invalid { member: &'static str, why: String },
    #[error(transparent)]
    Push(PushError),
    /// The manifest is not stored, and the repository's upstream, if it has one, confirmed that it does not exist.
    #[error("'{reference}' is not in repository '{repository}'")]
    NoManifest { repository: Name, reference: Reference },
    #[error("blob {digest} is not in repository '{repository}'")]
    NoBlob { repository: Name, digest: Digest },
    /// No node of the cluster has this name or id.
    #[error("no node is named '{0}'")]
    NoNode(String),
    /// The operation is unsafe or impossible in the current state. The text says what to do first.
    #[error("{0}")]
    NotNow(String),
    #[error("upstream registry URL '{0}' is not allowed")]
    UnsupportedUpstream(String),
    /// The content is not stored, and the filters of the repository's cache rule exclude its name.
    #[error("cache rule '{rule}' does not let repository '{repository}' through")]
    Filtered { repository: Name, rule: Prefix },
    /// The content is not stored, and an operator has set the cache rule offline.
    #[error("cache rule '{rule}' is offline, and '{repository}' does not have it")]
    Offline { repository: Name, rule: Prefix },
    /// An operator has blocked the content.
    #[error("'{what}' is blocked: {reason}")]
    Blocked { what: String, reason: String },
    /// A gate objects to the image.
    #[error("{}", .0.reason)]
    Gated(Box<Objection>),
    /// A KMS key is disabled, deleted or unknown. The text names it, and is shown to the caller.
    #[error("{0}")]
    KeyUnusable(String),
    /// The service that holds a KMS key cannot be asked. The text names the key, and is shown to the caller.
    #[error("{0}")]
    KeyUnreachable(String),
    #[error(transparent)]
    Unmapped(#[from] MappingError),
    /// The secret has no such version. The text names the requested version.
    #[error("a secret has no value for {0}")]
    NoSecretVersion(String),
    /// The request conflicts with the current state of the secret. The text is shown to the caller.
    #[error("{0}")]
    SecretRequest(String),
    #[error("failed to decrypt a secret with this node's keyring: {0}")]
    Decrypt(String),
    #[error("failed to create a certificate")]
    Authority(#[source] IdentityError),
    #[error("failed to change the keyring")]
    Keyring(#[source] KeyringError),
    /// The node is overloaded. The same call will succeed later.
    #[error("busy, retry")]
    Busy { retry_after: Option<Duration> },
    /// The caller has reached a rate limit. The request itself is valid.
    #[error("limit of {} reached", what.as_str())]
    Limited { what: Limit, retry_after: Duration },
    /// There is no quorum, the node is stopping, or the outcome of a write is unknown.
    #[error("unavailable, retry")]
    Unavailable { retry_after: Duration },
    /// The change cannot be acknowledged. The regions that must also store it for disaster recovery are unreachable or
    /// lag behind.
    #[error(transparent)]
    Apart(DisasterRecoveryError),
    #[error("upstream did not deliver")]
    Upstream(#[source] UpstreamError),
    #[error("upstream cannot be asked")]
    Origin(#[source] OriginError),
    #[error("blob cannot be served")]
    Transfer(#[source] TransferError),
    #[error("replicated state cannot be read")]
    State(#[from] StoreError),
    /// An internal bug, reported as an error instead of a panic.
    #[error("unexpected outcome of {0}")]
    Unexpected(&'static str),
}

impl From<ProposeError> for ServiceError {
    fn from(error: ProposeError) -> Self {
        match error {
            ProposeError::Refused(refusal) => Self::Refused(refusal),
            ProposeError::Unavailable(unavailable) => Self::Unavailable { retry_after: unavailable.retry_after },
            ProposeError::Level { .. } => Self::Refused(Refusal::TooEarly),
            ProposeError::DisasterRecovery(apart) => Self::Apart(apart),
            // A retry cannot help, so report a client error rather than an outage.
            ProposeError::TooLarge { limit, .. } => {
                Self::Invalid { member: "request", why: format!("is too large: one change may take {limit} at most") }
            }
            _ => Self::Unavailable { retry_after: Duration::from_secs(1) },
        }
    }
}
