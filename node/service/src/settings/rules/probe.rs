//! Probes a rule's upstream for `ValidatePullThroughCacheRule`, and words the failures of that probe and of a remote's.
//! A message names the failed step and then the cause.

use flotilla_base::causes;
use flotilla_transfer::{CredentialError, OriginError, ResolvedOrigin};
use flotilla_upstream::{AuthFailure, BlockReason, HttpError, UpstreamError};

/// Tests the connection to the upstream. It signs in with the rule's credential instead of reusing a cached token.
pub(super) async fn probe_upstream(resolved: Result<ResolvedOrigin, OriginError>) -> Result<(), String> {
    let resolved = resolved.map_err(|error| match error {
        OriginError::Credential { source, .. } => describe_credential(&source),
        error @ OriginError::NoRule(_) => format!("rule: {error}"),
    })?;
    resolved.upstream.probe().await.map(drop).map_err(|error| describe(&error))
}

pub(crate) fn describe_credential(error: &CredentialError) -> String {
    match error {
        CredentialError::RoleNotAllowed(_) | CredentialError::RoleTooEarly => format!("role: {error}"),
        _ => format!("secret: {error}"),
    }
}

pub(crate) fn describe(error: &UpstreamError) -> String {
    format!("{}: {}", failed_step(error), causes(error))
}

fn failed_step(error: &UpstreamError) -> &'static str {
    use UpstreamError as E;
    match error {
        E::Unavailable { source, .. } => match source {
            HttpError::Resolve { .. } => "resolve",
            HttpError::Connect { .. } | HttpError::ConnectTimeout { .. } => "connect",
            HttpError::Tls { .. } => "tls",
            HttpError::AwsRole => "role",
            _ => "answer",
        },
        E::Blocked { reason, .. } => match reason {
            BlockReason::RealmUrl
            | BlockReason::RealmDowngrade
            | BlockReason::RealmPlain
            | BlockReason::RealmUnlisted => "realm",
            BlockReason::Address { .. } | BlockReason::Metadata { .. } | BlockReason::Own | BlockReason::Drill => {
                "connect"
            }
            BlockReason::Downgrade | BlockReason::Userinfo | BlockReason::Fragment | BlockReason::TooManyRedirects => {
                "redirect"
            }
        },
        E::Loop { .. } => "loop",
        E::Unauthorized { reason: AuthFailure::RoleDenied | AuthFailure::NoAwsIdentity, .. } => "role",
        E::Unauthorized { .. } | E::Denied { .. } => "login",
        E::NotARegistry { .. } | E::Malformed { .. } | E::Status { .. } | E::NotFound { .. } => "not a registry",
        E::Throttled { .. } | E::Reserved { .. } | E::Busy { .. } | E::CircuitOpen { .. } => "throttled",
        E::Mismatch { .. } | E::TooLarge { .. } | E::Schema1 { .. } => "answer",
    }
}
