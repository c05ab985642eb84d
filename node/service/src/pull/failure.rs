use std::time::Duration;

use flotilla_base::store::StoreError;
use flotilla_oci::{Digest, Name, Reference};
use flotilla_registry::{Prefix, Refusal};
use flotilla_transfer::{OriginError, TransferError};
use flotilla_upstream::UpstreamError;

use crate::{ServiceError, limits::Limited};

/// The failure of a pull, shared with all requests that waited for the same work. It is a cloneable subset of
/// [`ServiceError`].
#[derive(Clone, Debug)]
pub(super) enum Failure {
    Refused(Refusal),
    /// The content definitely does not exist.
    Absent,
    /// The cache rule's allow or deny list excludes the requested name. The list must have changed during the pull,
    /// because the name was allowed when the pull began.
    Filtered(Prefix),
    /// The requested name is allowed, but the upstream resolved it to a blocked image.
    Blocked {
        what: String,
        reason: String,
    },
    Upstream(UpstreamError),
    Origin(OriginError),
    Transfer(TransferError),
    Limited(Limited),
    Busy,
    Unavailable(Duration),
    Unexpected(&'static str),
}

/// The default retry delay.
const RETRY_AFTER: Duration = Duration::from_secs(1);

impl Failure {
    pub(super) fn into_manifest_error(self, repository: &Name, reference: &Reference) -> ServiceError {
        match self {
            Self::Absent => ServiceError::NoManifest { repository: repository.clone(), reference: reference.clone() },
            Self::Filtered(rule) => ServiceError::Filtered { repository: repository.clone(), rule },
            other => other.into_error(),
        }
    }

    pub(super) fn into_blob_error(self, repository: &Name, digest: &Digest) -> ServiceError {
        match self {
            Self::Absent => ServiceError::NoBlob { repository: repository.clone(), digest: *digest },
            Self::Filtered(rule) => ServiceError::Filtered { repository: repository.clone(), rule },
            other => other.into_error(),
        }
    }

    /// Formats the failure with its chain of causes, for operators.
    pub(super) fn explain(&self) -> String {
        if let Self::Filtered(rule) = self {
            return format!("the filters of cache rule '{rule}' exclude this name");
        }
        let error = self.clone().into_error();
        let mut text = error.to_string();
        let mut cause = std::error::Error::source(&error);
        while let Some(error) = cause {
            text.push_str(": ");
            text.push_str(&error.to_string());
            cause = error.source();
        }
        text
    }

    /// Returns the upstream's HTTP status, if it responded.
    pub(super) fn upstream_status(&self) -> Option<u16> {
        match self {
            Self::Upstream(error) => error.status(),
            Self::Absent => Some(404),
            _ => None,
        }
    }

    pub(super) fn into_error(self) -> ServiceError {
        match self {
            Self::Refused(refusal) => ServiceError::Refused(refusal),
            Self::Absent => ServiceError::Unexpected("absence"),
            Self::Filtered(_) => ServiceError::Unexpected("a filter"),
            Self::Blocked { what, reason } => ServiceError::Blocked { what, reason },
            Self::Upstream(error) => ServiceError::Upstream(error),
            Self::Origin(error) => ServiceError::Origin(error),
            Self::Transfer(error) => ServiceError::Transfer(error),
            Self::Limited(limited) => limited.into(),
            Self::Busy => ServiceError::Busy { retry_after: Some(RETRY_AFTER) },
            Self::Unavailable(retry_after) => ServiceError::Unavailable { retry_after },
            Self::Unexpected(what) => ServiceError::Unexpected(what),
        }
    }

    /// Returns whether the failure depends on the request's priority, so that a higher-priority request might succeed.
    pub(super) fn is_priority_specific(&self) -> bool {
        matches!(self, Self::Busy | Self::Upstream(UpstreamError::Reserved { .. } | UpstreamError::Busy { .. }))
    }

    /// Returns whether the upstream request was refused because caches are forwarding it to each other in a loop.
    ///
    /// Several client requests may share one upstream request. Only the one that started it is known to be in the loop,
    /// so the others may retry.
    pub(super) fn is_loop(&self) -> bool {
        matches!(self, Self::Upstream(UpstreamError::Loop { .. }))
    }

    /// Returns the failure for a request that waited for another task's result, when that task ended without one.
    pub(super) fn abandoned() -> Self {
        Self::Unavailable(RETRY_AFTER)
    }
}

impl From<Limited> for Failure {
    fn from(limited: Limited) -> Self {
        Self::Limited(limited)
    }
}

impl From<UpstreamError> for Failure {
    fn from(error: UpstreamError) -> Self {
        if error.is_definite_absence() { Self::Absent } else { Self::Upstream(error) }
    }
}

impl From<TransferError> for Failure {
    fn from(error: TransferError) -> Self {
        match error {
            TransferError::NotFound(_) => Self::Absent,
            TransferError::Origin(error) => Self::Origin(error),
            TransferError::Upstream(error) => Self::Upstream((*error).clone()),
            TransferError::Busy => Self::Busy,
            TransferError::Stopping => Self::Unavailable(RETRY_AFTER),
            error => Self::Transfer(error),
        }
    }
}

impl From<OriginError> for Failure {
    fn from(error: OriginError) -> Self {
        Self::Origin(error)
    }
}

impl From<StoreError> for Failure {
    fn from(error: StoreError) -> Self {
        tracing::error!(error = %error, "failed to read the replicated state");
        Self::Unexpected("a read of the replicated state")
    }
}

impl From<ServiceError> for Failure {
    fn from(error: ServiceError) -> Self {
        match error {
            ServiceError::Refused(refusal) => Self::Refused(refusal),
            ServiceError::Blocked { what, reason } => Self::Blocked { what, reason },
            ServiceError::Unavailable { retry_after } => Self::Unavailable(retry_after),
            ServiceError::Busy { .. } => Self::Busy,
            ServiceError::Limited { what, retry_after } => Self::Limited(Limited { what, retry_after }),
            ServiceError::Upstream(error) => error.into(),
            ServiceError::Origin(error) => Self::Origin(error),
            ServiceError::Transfer(error) => error.into(),
            ServiceError::State(error) => error.into(),
            _ => Self::Unexpected("a proposal"),
        }
    }
}
