use std::{io, sync::Arc, time::Duration};

use flotilla_base::ByteLen;

use crate::BlockReason;

/// The longest pause after a 429 that a request waits out, instead of passing the 429 on to its client.
const MAX_BRIEF_PAUSE: Duration = Duration::from_secs(2);

/// The status by which nodes tell each other of an [`UpstreamError::credential_failure`]. An older node reads it as an
/// unexpected status, whereas it could not read a new kind of message.
pub const CREDENTIAL_FAILURE_STATUS: u16 = 498;

/// The reason why a request to an upstream failed. `host` is the upstream's canonical name.
#[derive(Clone, Debug, thiserror::Error)]
pub enum UpstreamError {
    /// 404 or 410: the content definitely does not exist.
    #[error("{host} does not have it")]
    NotFound { host: Arc<str> },
    /// 401, or the token service rejected the request.
    #[error("{host} rejected the sign-in: {reason}")]
    Unauthorized { host: Arc<str>, reason: AuthFailure },
    /// 403: the account may not access the content.
    #[error("{host} denies this to our account")]
    Denied { host: Arc<str> },
    /// 429: the upstream's rate limit is exceeded.
    #[error("{host} throttles us")]
    Throttled { host: Arc<str>, retry_after: Option<Duration> },
    /// This node did not send an anonymous caller's request, because the upstream's rate limit is nearly used up. What
    /// is left of the limit is reserved for signed-in callers and for revalidating cached tags.
    #[error("the rest of {host}'s rate limit is reserved for signed-in callers")]
    Reserved { host: Arc<str>, retry_after: Duration },
    /// The upstream was unreachable, timed out, closed the connection, answered 5xx, or sent a CDN's block page.
    #[error("{host} is not available")]
    Unavailable {
        host: Arc<str>,
        #[source]
        source: HttpError,
        /// How long to wait before retrying. Either the upstream asked for this wait, or this node has paused its
        /// requests after repeated failures.
        retry_after: Option<Duration>,
    },
    /// The request waited too long because this node already had the maximum number of requests to the upstream in
    /// flight.
    #[error("{host} is busy with other requests of this node")]
    Busy { host: Arc<str> },
    /// The circuit breaker is open after repeated failures, so no request was sent.
    #[error("{host} failed repeatedly; requests to it are paused for {retry_after:?}")]
    CircuitOpen { host: Arc<str>, retry_after: Duration },
    #[error("{host} does not answer like a registry: {reason}")]
    NotARegistry { host: Arc<str>, reason: &'static str },
    /// The response violates the distribution specification or HTTP.
    #[error("{host} gave an answer that cannot be used: {reason}")]
    Malformed { host: Arc<str>, reason: &'static str },
    /// The response has a status that is not expected for this request.
    #[error("{host} answered with the unexpected status {status}")]
    Status { host: Arc<str>, status: u16 },
    /// The content does not match its digest, or it contradicts an earlier response. For example, a resumed download
    /// reports a different length.
    #[error("{host} sent unexpected content: {reason}")]
    Mismatch { host: Arc<str>, reason: &'static str },
    #[error("{host} sent more than the limit of {limit}")]
    TooLarge { host: Arc<str>, limit: ByteLen },
    /// The request would need a connection to a forbidden destination. `target` may be a redirect's target, a token
    /// service, or an address that a host name resolved to.
    #[error("{host} leads to {target}, which is refused: {reason}")]
    Blocked { host: Arc<str>, target: Arc<str>, reason: BlockReason },
    /// The upstream answered 508: caches are configured in a loop. The request reached a cluster that it had already
    /// passed through.
    #[error("{host} leads back to a cluster that this request came through")]
    Loop { host: Arc<str> },
    #[error("{host} has this image only as a Docker schema 1 manifest, which is not supported")]
    Schema1 { host: Arc<str> },
}

impl UpstreamError {
    /// Returns the upstream's HTTP status, if it responded.
    pub fn status(&self) -> Option<u16> {
        match self {
            Self::NotFound { .. } => Some(404),
            Self::Unauthorized { .. } => Some(401),
            Self::Denied { .. } => Some(403),
            Self::Throttled { .. } => Some(429),
            Self::Loop { .. } => Some(508),
            Self::Status { status, .. } | Self::Unavailable { source: HttpError::Status { status, .. }, .. } => {
                Some(*status)
            }
            Self::Reserved { .. }
            | Self::Unavailable { .. }
            | Self::Busy { .. }
            | Self::CircuitOpen { .. }
            | Self::NotARegistry { .. }
            | Self::Malformed { .. }
            | Self::Mismatch { .. }
            | Self::TooLarge { .. }
            | Self::Schema1 { .. }
            | Self::Blocked { .. } => None,
        }
    }
}

/// The reason why authentication to an upstream failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum AuthFailure {
    #[error("it requires a username and a password")]
    WantsPassword,
    #[error("its token service refuses to give a token")]
    TokenService,
    #[error("it does not accept the credential or token")]
    NotAccepted,
    /// The credential itself is refused, whatever the repository.
    #[error("it refuses the credential, which may be mistyped, expired or revoked")]
    Credential,
    #[error("it answered 401 without a supported challenge")]
    NoChallenge,
    #[error("the secret holds AWS keys, but the upstream is not an Amazon ECR registry and has no ecr_endpoint")]
    NotEcr,
    #[error("Amazon ECR does not accept the AWS keys, or this node's clock is wrong")]
    AwsKeys,
    #[error("the AWS keys may not call ecr:GetAuthorizationToken")]
    AwsDenied,
    #[error("the session token of the AWS keys has expired")]
    AwsExpired,
    #[error("AWS STS does not let this node assume the rule's role; the node's log has the answer")]
    RoleDenied,
    #[error("this node has no working AWS credentials with which to assume the rule's role; its log has the cause")]
    NoAwsIdentity,
}

/// A failure at the connection or HTTP level.
#[derive(Clone, Debug, thiserror::Error)]
pub enum HttpError {
    #[error("cannot resolve {target}")]
    Resolve {
        target: Arc<str>,
        #[source]
        source: Arc<io::Error>,
    },
    #[error("cannot connect to {target}")]
    Connect {
        target: Arc<str>,
        #[source]
        source: Arc<io::Error>,
    },
    #[error("TLS handshake with {target} failed")]
    Tls {
        target: Arc<str>,
        #[source]
        source: Arc<io::Error>,
    },
    #[error("no connection to {target} in time")]
    ConnectTimeout { target: Arc<str> },
    #[error("{target} is refused: {reason}")]
    Blocked { target: Arc<str>, reason: BlockReason },
    #[error("the proxy {proxy} cannot be used")]
    Proxy {
        proxy: Arc<str>,
        #[source]
        source: Arc<io::Error>,
    },
    #[error("the proxy {proxy} refuses with status {status}")]
    ProxyStatus { proxy: Arc<str>, status: u16 },
    #[error("{target} sent no response in time")]
    HeadTimeout { target: Arc<str> },
    #[error("{target} sent nothing for too long in the middle of a body")]
    Stalled { target: Arc<str> },
    #[error("{target} accepted no bytes for too long in the middle of an upload")]
    UploadStalled { target: Arc<str> },
    #[error("connection to {target} was cut")]
    Cut {
        target: Arc<str>,
        #[source]
        source: Arc<hyper::Error>,
    },
    #[error("{target} ended a body early")]
    Short { target: Arc<str> },
    #[error("a URL at {target} cannot be sent as a request")]
    Url { target: Arc<str> },
    #[error("{target} answered with status {status}")]
    Status { target: Arc<str>, status: u16 },
    #[error("the rule's role cannot be assumed now; the node's log has the cause")]
    AwsRole,
}

impl UpstreamError {
    /// Returns whether the upstream said for certain that the content does not exist. No other error implies that.
    pub fn is_definite_absence(&self) -> bool {
        matches!(self, Self::NotFound { .. })
    }

    /// Returns why the rule's credential or role does not work, if that is the cause of this error.
    pub fn credential_failure(&self) -> Option<AuthFailure> {
        use AuthFailure::{NoChallenge, NotAccepted, TokenService, WantsPassword};
        match self {
            // Registries also answer in these ways for a repository that does not exist.
            Self::Unauthorized { reason: WantsPassword | TokenService | NotAccepted | NoChallenge, .. } => None,
            Self::Unauthorized { reason, .. } => Some(*reason),
            _ => None,
        }
    }

    /// Returns whether a GET might succeed after a HEAD failed with this error.
    pub fn may_be_specific_to_head(&self) -> bool {
        match self {
            Self::Unauthorized { reason, .. } => matches!(
                reason,
                AuthFailure::NotAccepted
                    | AuthFailure::Credential
                    | AuthFailure::NoChallenge
                    | AuthFailure::WantsPassword
                    | AuthFailure::TokenService
            ),
            Self::Unavailable { source, retry_after, .. } => {
                retry_after.is_none() && matches!(source, HttpError::Status { .. } | HttpError::Cut { .. })
            }
            Self::NotFound { .. }
            | Self::Denied { .. }
            | Self::NotARegistry { .. }
            | Self::Malformed { .. }
            | Self::Status { .. }
            | Self::Mismatch { .. } => true,
            _ => false,
        }
    }

    /// Returns how long to wait before another attempt, if that is known.
    pub fn retry_after(&self) -> Option<Duration> {
        match self {
            Self::Throttled { retry_after, .. } | Self::Unavailable { retry_after, .. } => *retry_after,
            Self::Reserved { retry_after, .. } | Self::CircuitOpen { retry_after, .. } => Some(*retry_after),
            _ => None,
        }
    }

    /// Returns the rest of the pause after a 429, if it is short enough to wait out.
    pub(crate) fn brief_pause(&self) -> Option<Duration> {
        let Self::Throttled { retry_after, .. } = self else { return None };
        retry_after.filter(|wait| *wait <= MAX_BRIEF_PAUSE)
    }

    /// Returns whether an immediate retry is worthwhile. Timeouts are not retried, because they have already taken
    /// their full time.
    pub(crate) fn is_transient(&self) -> bool {
        match self {
            Self::Unavailable { source, .. } => match source {
                HttpError::Resolve { .. }
                | HttpError::Connect { .. }
                | HttpError::Cut { .. }
                | HttpError::Short { .. } => true,
                // This 403 comes from a CDN. A registry's own 403 is `Denied`.
                HttpError::Status { status, .. } => *status >= 500 || *status == 403,
                _ => false,
            },
            _ => false,
        }
    }
}

impl HttpError {
    /// Returns the error as a metric label.
    pub(crate) fn code(&self) -> &'static str {
        match self {
            Self::Resolve { .. } => "resolve",
            Self::Connect { .. } | Self::ConnectTimeout { .. } => "connect",
            Self::Tls { .. } => "tls",
            Self::Proxy { .. } | Self::ProxyStatus { .. } => "proxy",
            Self::Blocked { .. } | Self::Url { .. } => "refused",
            Self::HeadTimeout { .. } | Self::Stalled { .. } | Self::UploadStalled { .. } => "timeout",
            Self::Cut { .. } | Self::Short { .. } => "cut",
            Self::Status { .. } | Self::AwsRole => "status",
        }
    }
}
