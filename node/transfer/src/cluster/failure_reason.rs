//! The format in which one node tells another why an upstream request failed. With it, a client gets the same error
//! whichever node contacted the upstream.

use std::{sync::Arc, time::Duration};

use flotilla_oci::Digest;
use flotilla_registry::cache_rule::Origin;
use flotilla_upstream::{AuthFailure, CREDENTIAL_FAILURE_STATUS, HttpError, UpstreamError};
use serde::{Deserialize, Serialize};

use crate::TransferError;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum FailureReason {
    /// The upstream answered 404 or 410.
    Absent,
    Unauthorized,
    Denied,
    Throttled {
        retry_after_ms: Option<u64>,
    },
    /// The upstream's rate limit is nearly used up, and the remaining requests are reserved for authenticated callers.
    Reserved {
        retry_after_ms: u64,
    },
    /// The upstream has failed, and will not be contacted again for `retry_after_ms`.
    CircuitOpen {
        retry_after_ms: u64,
    },
    /// The upstream was unreachable, dropped the connection or answered 5xx.
    Unavailable {
        status: Option<u16>,
    },
    /// The upstream answered with an unexpected status.
    Status {
        status: u16,
    },
    /// The bytes did not match the expected digest or length.
    Mismatch,
    /// The request would loop back to a cluster that it came through.
    Loop,
    /// The node is overloaded.
    Busy,
    /// The upstream cannot be used with the cache rule's current configuration.
    Unusable,
}

fn ms(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

impl FailureReason {
    pub(crate) fn from_error(error: &TransferError) -> Self {
        match error {
            TransferError::NotFound(_) | TransferError::Lost(_) => Self::Absent,
            TransferError::Mismatch(_) => Self::Mismatch,
            TransferError::Origin(_) => Self::Unusable,
            TransferError::Busy | TransferError::SlowClient(_) => Self::Busy,
            TransferError::Storage(_) | TransferError::Stopping | TransferError::Bucket(_) => {
                Self::Unavailable { status: None }
            }
            TransferError::Upstream(error) => match &**error {
                UpstreamError::NotFound { .. } => Self::Absent,
                error if error.credential_failure().is_some() => Self::Status { status: CREDENTIAL_FAILURE_STATUS },
                UpstreamError::Unauthorized { .. } => Self::Unauthorized,
                UpstreamError::Denied { .. } => Self::Denied,
                UpstreamError::Throttled { retry_after, .. } => Self::Throttled { retry_after_ms: retry_after.map(ms) },
                UpstreamError::Reserved { retry_after, .. } => Self::Reserved { retry_after_ms: ms(*retry_after) },
                UpstreamError::CircuitOpen { retry_after, .. }
                | UpstreamError::Unavailable { retry_after: Some(retry_after), .. } => {
                    Self::CircuitOpen { retry_after_ms: ms(*retry_after) }
                }
                UpstreamError::Busy { .. } => Self::Busy,
                UpstreamError::Mismatch { .. } | UpstreamError::TooLarge { .. } => Self::Mismatch,
                UpstreamError::Loop { .. } => Self::Loop,
                UpstreamError::NotARegistry { .. } | UpstreamError::Blocked { .. } => Self::Unusable,
                UpstreamError::Status { status, .. } => Self::Status { status: *status },
                error => Self::Unavailable { status: error.status() },
            },
        }
    }

    /// Converts the reason into the error for a client that requested the blob through `origin`.
    pub(crate) fn into_error(self, digest: &Digest, origin: &Origin) -> TransferError {
        let host: Arc<str> = origin.rule.as_str().into();
        let after = Duration::from_millis;
        let upstream = |error| TransferError::Upstream(Arc::new(error));
        match self {
            Self::Absent => TransferError::NotFound(*digest),
            Self::Mismatch => TransferError::Mismatch(*digest),
            Self::Busy => TransferError::Busy,
            Self::Unauthorized => upstream(UpstreamError::Unauthorized { host, reason: AuthFailure::NotAccepted }),
            Self::Denied => upstream(UpstreamError::Denied { host }),
            Self::Throttled { retry_after_ms } => {
                upstream(UpstreamError::Throttled { host, retry_after: retry_after_ms.map(after) })
            }
            Self::Reserved { retry_after_ms } => {
                upstream(UpstreamError::Reserved { host, retry_after: after(retry_after_ms) })
            }
            Self::CircuitOpen { retry_after_ms } => {
                upstream(UpstreamError::CircuitOpen { host, retry_after: after(retry_after_ms) })
            }
            Self::Loop => upstream(UpstreamError::Loop { host }),
            Self::Unusable => upstream(UpstreamError::NotARegistry { host, reason: "another node could not use it" }),
            Self::Status { status: CREDENTIAL_FAILURE_STATUS } => {
                upstream(UpstreamError::Unauthorized { host, reason: AuthFailure::Credential })
            }
            Self::Status { status } => upstream(UpstreamError::Status { host, status }),
            Self::Unavailable { status } => {
                let target = host.clone();
                let source = match status {
                    Some(status) => HttpError::Status { target, status },
                    None => HttpError::Short { target },
                };
                upstream(UpstreamError::Unavailable { host, source, retry_after: None })
            }
        }
    }
}
