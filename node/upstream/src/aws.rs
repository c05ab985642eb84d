//! The node's own AWS credentials, for the bucket, the key service and the roles of cache rules. Start reading at
//! [`AwsIdentity`](identity::AwsIdentity).
//!
//! `source` chooses where keys come from, in the order of the AWS SDKs. `fetch` obtains them there, and `identity`
//! caches and renews them.
//!
//! Invariants:
//! - The instance metadata service is asked only if `aws.instance_role` is set.
//! - No error quotes a key, a token, or the arguments or output of a `credential_process`.

pub(crate) mod config;
pub(crate) mod endpoints;
pub(crate) mod fetch;
pub(crate) mod identity;
pub(crate) mod metadata;
pub(crate) mod process;
pub(crate) mod profile;
pub(crate) mod source;
pub(crate) mod sts;

/// Maximum length of a service's own text in an error.
const MAX_MESSAGE_CHARS: usize = 300;

/// The reason why there are no AWS keys.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum AwsError {
    /// No source is configured, or the configured one is broken.
    #[error("no usable AWS credentials: {0}")]
    Unusable(String),
    /// The service that issues keys refuses this node.
    #[error("the AWS credentials were rejected: {0}")]
    Rejected(String),
    /// The source has an outage, so a later attempt may succeed.
    #[error("AWS credentials are not available now: {0}")]
    Unavailable(String),
    /// The service that issues keys has answered that it cannot do so now. Its address is thus no mistake.
    #[error("AWS credentials are not available now: {0}")]
    Busy(String),
}

/// Returns whether a service's error `code` says that it does not accept the keys that signed the call.
pub(crate) fn rejects_keys(code: &str) -> bool {
    matches!(
        code.strip_suffix("Exception").unwrap_or(code),
        "ExpiredToken"
            | "IncompleteSignature"
            | "InvalidClientTokenId"
            | "InvalidSignature"
            | "MissingAuthenticationToken"
            | "RequestExpired"
            | "SignatureDoesNotMatch"
            | "UnrecognizedClient"
    )
}

/// Formats a service's error for a message of ours. Some services repeat the request, so `secret` is blanked out.
pub(crate) fn quote(code: &str, message: &str, secret: Option<&flotilla_base::Secret>) -> String {
    let mut text = format!("{code} {message}");
    if let Some(secret) = secret.and_then(|secret| secret.expose_str()).filter(|secret| secret.len() >= 8) {
        text = text.replace(secret, "(hidden)");
    }
    text.trim().chars().filter(|c| !c.is_control()).take(MAX_MESSAGE_CHARS).collect()
}
