//! Sorts the errors of the source and of this cluster by what a run does about them.

use std::time::Duration;

use flotilla_base::{causes, store::StoreError};
use flotilla_registry::Refusal;
use flotilla_upstream::{EcrCallError, UpstreamError};

use super::ecr::ListingError;
use crate::{PushError, ServiceError};

/// An error of a run, with its reason for the user.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Trouble {
    /// The run waits, and then repeats the step.
    Outage { reason: String, cause: Cause, retry_after: Option<Duration> },
    /// A concurrent change, such as a collection, has undone earlier steps. The image is begun again.
    Conflict(String),
    /// The source says that it does not have the thing.
    Absent(String),
    /// The thing cannot carry over, however often that is tried.
    Unsupported(String),
    /// One image or listing has failed.
    Failure(String),
    /// No further image of the repository can succeed.
    Repository(String),
    /// The run cannot go on. The reason must not name a repository, because every reader sees it.
    Run(String),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Cause {
    /// The source has failed. It may be down, or unable to send this one thing.
    SourceFault,
    /// No request was sent, because earlier ones have failed.
    SourcePaused,
    Other,
}

impl Trouble {
    pub(super) fn outage(reason: impl Into<String>, retry_after: Option<Duration>) -> Self {
        Self::Outage { reason: reason.into(), cause: Cause::Other, retry_after }
    }

    pub(super) fn into_reason(self) -> String {
        match self {
            Self::Outage { reason, .. }
            | Self::Conflict(reason)
            | Self::Absent(reason)
            | Self::Unsupported(reason)
            | Self::Failure(reason)
            | Self::Repository(reason)
            | Self::Run(reason) => reason,
        }
    }

    /// Names the part of an image, such as a blob, that the trouble concerns. An absent part fails the image.
    pub(super) fn of_part(self, part: impl std::fmt::Display) -> Self {
        match self {
            Self::Absent(reason) | Self::Failure(reason) => Self::Failure(format!("{part}: {reason}")),
            Self::Unsupported(reason) => Self::Unsupported(format!("{part}: {reason}")),
            other => other,
        }
    }
}

impl From<UpstreamError> for Trouble {
    fn from(error: UpstreamError) -> Self {
        use UpstreamError as E;
        let (reason, retry_after) = (causes(&error), error.retry_after());
        match error {
            _ if error.credential_failure().is_some() => Self::Run(reason),
            E::Blocked { .. } | E::Loop { .. } => Self::Run(reason),
            E::Unavailable { .. } => Self::Outage { reason, cause: Cause::SourceFault, retry_after },
            E::CircuitOpen { host, .. } => {
                let reason = format!("{host} is not available: requests to it have failed repeatedly");
                Self::Outage { reason, cause: Cause::SourcePaused, retry_after }
            }
            E::Throttled { .. } | E::Reserved { .. } | E::Busy { .. } => Self::outage(reason, retry_after),
            E::NotFound { .. } => Self::Absent(reason),
            E::Schema1 { .. } => Self::Unsupported(reason),
            _ => Self::Failure(reason),
        }
    }
}

impl From<ListingError> for Trouble {
    fn from(error: ListingError) -> Self {
        match error {
            ListingError::Call(EcrCallError::Upstream(error)) => error.into(),
            error => Self::Failure(causes(&error)),
        }
    }
}

impl From<StoreError> for Trouble {
    fn from(error: StoreError) -> Self {
        ServiceError::from(error).into()
    }
}

impl From<ServiceError> for Trouble {
    fn from(error: ServiceError) -> Self {
        use ServiceError as E;
        let reason = causes(&error);
        match error {
            E::Unavailable { retry_after } => Self::outage("the cluster cannot record changes", Some(retry_after)),
            E::Busy { .. } | E::Limited { .. } | E::Push(PushError::Busy) => Self::outage("the leader is busy", None),
            E::Apart(_) | E::KeyUnreachable(_) | E::Push(PushError::OneCopy) => Self::outage(reason, None),
            E::Push(PushError::Full) => Self::Run("the leader's disk has no room".to_owned()),
            E::Denied { action, .. } => Self::Repository(format!("the migration's principal is denied {}", action.0)),
            E::KeyUnusable(_) | E::Push(PushError::RuleForbidsPush(_)) | E::Refused(Refusal::OverLimit(_)) => {
                Self::Repository(reason)
            }
            E::Blocked { .. } => Self::Unsupported(reason),
            E::Refused(
                Refusal::Moved
                | Refusal::Unlinked { .. }
                | Refusal::Condemned(_)
                | Refusal::NoRepository(_)
                | Refusal::PartsMissing(_)
                | Refusal::StaleOperation,
            )
            | E::Push(PushError::UnknownUpload | PushError::OutOfOrder { .. } | PushError::Failed(_)) => {
                Self::Conflict(reason)
            }
            _ => Self::Failure(reason),
        }
    }
}

#[cfg(test)]
mod tests {
    use flotilla_upstream::AuthFailure;

    use super::*;

    #[test]
    fn outages_are_waited_out_and_only_a_refused_credential_ends_the_run() {
        let host = || "h".into();
        let refused = |reason| Trouble::from(UpstreamError::Unauthorized { host: host(), reason });
        assert!(matches!(refused(AuthFailure::Credential), Trouble::Run(_)));
        assert!(matches!(refused(AuthFailure::NotAccepted), Trouble::Failure(_)), "this may concern one repository");
        let minute = Duration::from_secs(60);
        let throttled = Trouble::from(UpstreamError::Throttled { host: host(), retry_after: Some(minute) });
        assert_eq!(throttled, Trouble::outage("h throttles us", Some(minute)));
        for error in [ServiceError::Unavailable { retry_after: minute }, PushError::OneCopy.into()] {
            assert!(matches!(Trouble::from(error), Trouble::Outage { cause: Cause::Other, .. }));
        }
    }
}
