//! Maps service errors to the statuses and error codes of the distribution specification.

use std::time::Duration;

use flotilla_base::causes;
use flotilla_oci::ErrorCode;
use flotilla_registry::{Refusal, mapping::MappingError};
use flotilla_service::{DisasterRecoveryError, Limit, Objection, ObjectionKind, PushError, ServiceError};
use flotilla_transfer::{CredentialError, OriginError, TransferError};
use flotilla_upstream::{AuthFailure, BlockReason, UpstreamError};
use http::{StatusCode, header};

use super::{OciError, received_range};

/// ECR's message for any image that is not found.
const NO_IMAGE: &str = "Requested image not found";

impl OciError {
    pub fn from_service(error: &ServiceError, account_id: &str) -> Self {
        use ServiceError as E;
        let mut mapped = match error {
            E::Refused(refusal) => from_refusal(refusal, account_id),
            E::Denied { action, .. } => {
                Self::new(StatusCode::FORBIDDEN, ErrorCode::Denied, format!("{} is not allowed here", action.0))
                    .reason("denied")
                    .action(action.0)
            }
            E::ImportDenied { absence, action } => Self::from_service(absence, account_id)
                .reason("not-imported")
                .hint(
                    "the image is not stored here yet, and you may not import it: attach a policy that allows the \
                     action, or set the account setting PULL_THROUGH_IMPORT_PERMISSION to RULE",
                )
                .action(action.0),
            E::Invalid { why, .. } => Self::new(StatusCode::BAD_REQUEST, ErrorCode::NameInvalid, why.clone()),
            E::Push(error) => from_push(error),
            E::NoManifest { .. } => no_manifest(),
            E::NoBlob { .. } => no_blob(),
            E::Filtered { .. } => {
                let text = "the filters of its cache rule exclude this name from the upstream registry";
                Self::new(StatusCode::FORBIDDEN, ErrorCode::Denied, text)
                    .reason("rule-filter")
                    .hint("the rule's allow and deny filters exclude this name: flotilla rule list")
            }
            E::Offline { .. } => {
                let text = "the image is not stored here, and its cache rule is offline";
                Self::new(StatusCode::NOT_FOUND, ErrorCode::ManifestUnknown, text)
                    .reason("rule-offline")
                    .hint("to fetch it from the upstream registry: flotilla rule update PREFIX --offline=false")
            }
            E::Blocked { reason, .. } => {
                Self::new(StatusCode::FORBIDDEN, ErrorCode::Denied, format!("this image is blocked: {reason}"))
                    .reason("blocked")
                    .hint("flotilla image list --blocked shows who blocked it; flotilla image unblock lifts it")
            }
            E::Gated(objection) => from_objection(objection),
            E::KeyUnusable(why) => Self::new(StatusCode::FORBIDDEN, ErrorCode::Denied, why.clone())
                .reason("kms-key")
                .hint("aws kms describe-key shows the key's state; aws kms enable-key enables it"),
            E::KeyUnreachable(why) => Self::new(StatusCode::SERVICE_UNAVAILABLE, ErrorCode::Unavailable, why.clone())
                .retry_after(Duration::from_secs(5))
                .reason("kms-unreachable")
                .hint("the repository opens again as soon as the service in kms.endpoint answers"),
            E::Unmapped(unmapped) => from_unmapped(unmapped),
            E::Busy { retry_after } => {
                Self::new(StatusCode::TOO_MANY_REQUESTS, ErrorCode::TooManyRequests, "too many requests, retry later")
                    .reason("busy")
                    .retry_after(retry_after.unwrap_or(Duration::from_secs(1)))
            }
            E::Limited { what, retry_after } => limited(*what, *retry_after),
            E::Unavailable { retry_after } => unavailable("no-leader", *retry_after),
            E::Apart(apart) => from_dr_unavailable(*apart),
            E::Upstream(error) => from_upstream(error),
            E::Origin(error) => from_origin(error),
            E::Transfer(error) => from_transfer(error),
            // These errors come only from administrative calls or internal failures.
            E::UnsupportedUpstream(_)
            | E::NoSecretVersion(_)
            | E::NoNode(_)
            | E::NotNow(_)
            | E::SecretRequest(_)
            | E::Decrypt(_)
            | E::State(_)
            | E::Authority(_)
            | E::Keyring(_)
            | E::Unexpected(_) => internal(),
        };
        mapped.0.cause = Some(causes(error));
        mapped
    }
}

fn from_objection(objection: &Objection) -> OciError {
    let denied = || OciError::new(StatusCode::FORBIDDEN, ErrorCode::Denied, objection.reason.clone());
    // containerd repeats a request after 429, but not after 503.
    let later = || {
        OciError::new(StatusCode::TOO_MANY_REQUESTS, ErrorCode::TooManyRequests, objection.reason.clone())
            .retry_after(Duration::from_secs(5))
    };
    let signers = "flotilla explain shows who signed the image; flotilla gate show lists the trusted signers";
    match objection.kind {
        ObjectionKind::Pending | ObjectionKind::Postponed if objection.is_about_signatures => {
            later().reason("signature-pending").hint(signers)
        }
        ObjectionKind::Pending | ObjectionKind::Postponed => later()
            .reason("scan-pending")
            .hint("flotilla image scan --wait waits for the scan; flotilla status shows the scanners"),
        ObjectionKind::Unsigned => denied().reason("unsigned").hint(signers),
        ObjectionKind::Unchecked => denied()
            .reason("unchecked")
            .hint("flotilla image scan shows why; flotilla gate update can accept unsupported images"),
        ObjectionKind::Vulnerable => denied()
            .reason("vulnerable")
            .hint("flotilla image scan lists the findings; flotilla gate update can accept them"),
    }
}

fn from_refusal(refusal: &Refusal, account_id: &str) -> OciError {
    match refusal {
        Refusal::NoRepository(name) => OciError::new(
            StatusCode::NOT_FOUND,
            ErrorCode::NameUnknown,
            format!("The repository with name '{name}' does not exist in the registry with id '{account_id}'"),
        )
        .reason("no-repository")
        .hint(
            "create it with `aws ecr create-repository` or a creation template for pushes; to pull, add a cache rule",
        ),
        Refusal::NoTemplate(_) => OciError::new(StatusCode::NOT_FOUND, ErrorCode::NameUnknown, "repository not found")
            .reason("no-template")
            .hint("pulls create repositories only if a creation template covers the name"),
        Refusal::NoImage { .. } | Refusal::BadManifest(_) => no_manifest(),
        Refusal::FrozenTag(name, tag) => OciError::new(
            StatusCode::BAD_REQUEST,
            ErrorCode::TagInvalid,
            format!(
                "The image tag '{tag}' already exists in the '{name}' repository and cannot be overwritten because \
                 the tag is immutable."
            ),
        )
        .reason("frozen-tag"),
        Refusal::NoRule(_) => bad_gateway("rule-gone"),
        // These are transient conflicts, which a retry resolves.
        Refusal::Moved | Refusal::PartsMissing(_) | Refusal::Condemned(_) | Refusal::StaleOperation => {
            unavailable("changed-meanwhile", Duration::from_secs(1))
        }
        Refusal::Limit { .. } => {
            OciError::new(StatusCode::FORBIDDEN, ErrorCode::Denied, refusal.to_string()).reason("limit")
        }
        // Clients print this error at once, whereas they retry most others.
        Refusal::OverLimit(_) => {
            OciError::new(StatusCode::FORBIDDEN, ErrorCode::Denied, refusal.to_string()).reason("quota")
        }
        Refusal::Unlinked { digests, .. } => {
            let code = ErrorCode::ManifestBlobUnknown;
            let mut error = OciError::new(StatusCode::NOT_FOUND, code, refusal.to_string())
                .reason("missing-content")
                .hint("push the image again; a blob also counts as missing while no reachable node has it");
            error.0.missing = digests.clone();
            error
        }
        Refusal::TooEarly => unavailable("upgrading", Duration::from_secs(60)),
        // A pull or push cannot cause any of these refusals.
        Refusal::RepositoryExists(_)
        | Refusal::RepositoryNotEmpty(_)
        | Refusal::RuleExists(_)
        | Refusal::TemplateExists(_)
        | Refusal::TemplateMissing(_)
        | Refusal::TooManyTags(_)
        | Refusal::AlreadyFounded
        | Refusal::TimeStep
        | Refusal::BadSetting(_)
        | Refusal::NoSecret(_)
        | Refusal::SecretExists(_)
        | Refusal::SecretDeleted(_)
        | Refusal::SecretPinned { .. }
        | Refusal::NoRobot(_)
        | Refusal::RobotExists(_)
        | Refusal::NoAccessKey(_)
        | Refusal::LastRootKey(_)
        | Refusal::NoNode(_)
        | Refusal::NodeExists(_)
        | Refusal::NodeGone(_)
        | Refusal::NodeNameTaken(_)
        | Refusal::OtherKeyPair(_)
        | Refusal::NodeTransition { .. }
        | Refusal::LastNode(_)
        | Refusal::RingBusy(_)
        | Refusal::NoJoinToken
        | Refusal::JoinTokenExpired
        | Refusal::JoinTokenUsedUp
        | Refusal::JoinTokenOfAnother
        | Refusal::ApprovalNeeded
        | Refusal::NoJoinRequest
        | Refusal::NoAuthority(_)
        | Refusal::AuthorityExists(_)
        | Refusal::NoDocument(_)
        | Refusal::DocumentExists(_)
        | Refusal::InUse { .. }
        | Refusal::NoRepositoryPolicy(_)
        | Refusal::NoLifecyclePolicy(_)
        | Refusal::BackfillRuns(_)
        | Refusal::NoBackfill
        | Refusal::BackfillOver
        | Refusal::ScanQuota
        | Refusal::RootDiffers(_) => internal(),
    }
}

/// Builds the client's error for an image name that maps to no repository.
///
/// The message does not name the cache rules involved, because not every client is allowed to see them. Operators find
/// them in the log, or with `flotilla rule check`.
fn from_unmapped(unmapped: &MappingError) -> OciError {
    let unknown = |text: String| OciError::new(StatusCode::NOT_FOUND, ErrorCode::NameUnknown, text);
    let why = |reason, error: OciError| {
        error.reason(reason).hint("flotilla rule check NAME --ns HOST shows the conflicting rules")
    };
    match unmapped {
        MappingError::NoRule { .. } => unknown(unmapped.to_string())
            .reason("mirror-no-rule")
            .hint("flotilla rule update PREFIX --mirror makes a cache rule mirror its upstream host"),
        MappingError::Ambiguous { host, name, .. } => {
            why("mirror-ambiguous", unknown(format!("more than one cache rule mirrors '{name}' of '{host}'")))
        }
        MappingError::Shadowed { host, name, .. } => why(
            "mirror-shadowed",
            unknown(format!("the repository name for '{name}' of '{host}' belongs to another cache rule")),
        ),
        MappingError::CreatedHere { host, name, .. } => why(
            "mirror-created-here",
            unknown(format!("'{name}' of '{host}' has the name of a repository that was created here")),
        ),
    }
}

fn from_push(error: &PushError) -> OciError {
    match error {
        PushError::UnknownUpload => {
            let text = "unknown upload: it was finished, cancelled, or idle for an hour";
            OciError::new(StatusCode::NOT_FOUND, ErrorCode::BlobUploadUnknown, text).reason("no-upload")
        }
        PushError::OutOfOrder { at } => {
            let text = format!("the upload continues at byte {}", at.0);
            OciError::new(StatusCode::RANGE_NOT_SATISFIABLE, ErrorCode::BlobUploadInvalid, text)
                .reason("upload-order")
                .with(header::RANGE, received_range(*at))
        }
        PushError::Mismatch => {
            let text = "the bytes that arrived do not have this digest";
            OciError::new(StatusCode::BAD_REQUEST, ErrorCode::DigestInvalid, text).reason("upload-digest")
        }
        PushError::BodyTruncated => {
            let text = "the body ended early, or came too slowly";
            OciError::new(StatusCode::BAD_REQUEST, ErrorCode::SizeInvalid, text).reason("upload-cut")
        }
        PushError::BadManifest(why) => {
            OciError::new(StatusCode::BAD_REQUEST, ErrorCode::ManifestInvalid, why.clone()).reason("bad-manifest")
        }
        PushError::BlobInUse => {
            let text = "an image still uses this blob: delete the image first";
            OciError::new(StatusCode::CONFLICT, ErrorCode::Denied, text).reason("blob-in-use")
        }
        PushError::RuleForbidsPush(_) => {
            let text = "a cache rule covers this name and does not allow pushes";
            OciError::new(StatusCode::FORBIDDEN, ErrorCode::Denied, text)
                .reason("rule-no-push")
                .hint("to allow them: flotilla rule update PREFIX --allow-push")
        }
        PushError::Full => {
            let text = "no disk space left for pushed images";
            OciError::new(StatusCode::INSUFFICIENT_STORAGE, ErrorCode::Unavailable, text)
                .reason("disk-full")
                .hint("flotilla status shows the disks; [storage] of the configuration sets their limits")
        }
        PushError::OneCopy => unavailable("one-copy", Duration::from_secs(5))
            .hint("a push is acknowledged when two nodes hold it, and no other node can take a copy now"),
        PushError::Busy => unavailable("upload-busy", Duration::from_secs(1)),
        PushError::OwnerDown => unavailable("upload-away", Duration::from_secs(5)).hint(
            "the node where the upload began does not answer; the upload can continue if it returns within two minutes",
        ),
        PushError::SmallPart
        | PushError::Refused(_)
        | PushError::Unavailable { .. }
        | PushError::Apart(_)
        | PushError::Failed(_) => internal(),
    }
}

/// Returns the 503 error for a change that failed because the disaster recovery regions could not be reached. The cause
/// goes into the error's message rather than its hint, because `docker push` shows only the message.
fn from_dr_unavailable(apart: DisasterRecoveryError) -> OciError {
    let error = OciError::new(StatusCode::SERVICE_UNAVAILABLE, ErrorCode::Unavailable, apart.to_string())
        .retry_after(Duration::from_secs(5));
    match apart {
        DisasterRecoveryError::Unheard => error
            .reason("dr-fence")
            .hint("the cluster is set to accept no changes without them: flotilla dr update --fence"),
        DisasterRecoveryError::Behind => {
            error.reason("dr-sync").hint("the cluster is set to wait until they have a copy: flotilla dr update --sync")
        }
    }
}

fn from_transfer(error: &TransferError) -> OciError {
    match error {
        TransferError::NotFound(_) => no_blob(),
        // The upstream sent wrong bytes, and is soon asked again unless it keeps doing that.
        TransferError::Mismatch(_) => bad_gateway("mismatch").retry_after(Duration::from_secs(5)),
        TransferError::Origin(error) => from_origin(error),
        TransferError::Lost(_) => {
            let text = "no reachable node has this blob";
            OciError::new(StatusCode::BAD_GATEWAY, ErrorCode::Unavailable, text)
                .reason("lost")
                .hint(
                    "flotilla status shows unreachable nodes; a blob that came through a cache rule can \
                     only be fetched again through that rule",
                )
                .retry_after(Duration::from_secs(5))
        }
        TransferError::Bucket(_) => {
            let text = "no reachable node has this blob, and the bucket did not deliver it";
            OciError::new(StatusCode::BAD_GATEWAY, ErrorCode::Unavailable, text)
                .reason("bucket")
                .hint("flotilla status shows the state of the bucket")
                .retry_after(Duration::from_secs(5))
        }
        TransferError::Storage(_) => internal(),
        TransferError::Upstream(error) if matches!(**error, UpstreamError::Mismatch { .. }) => {
            from_upstream(error).retry_after(Duration::from_secs(5))
        }
        TransferError::Upstream(error) => from_upstream(error),
        TransferError::Busy => OciError::new(
            StatusCode::TOO_MANY_REQUESTS,
            ErrorCode::TooManyRequests,
            "too many blobs are being fetched, retry later",
        )
        .reason("busy")
        .retry_after(Duration::from_secs(1)),
        TransferError::Stopping => unavailable("stopping", Duration::from_secs(1)),
        // This error occurs while the body is being sent, so no client sees the status.
        TransferError::SlowClient(_) => unavailable("slow-client", Duration::from_secs(1)),
    }
}

/// Returns the error for a cache rule that cannot be used. Anonymous callers read it too, so it names no role or
/// secret.
fn from_origin(error: &OriginError) -> OciError {
    let text = match error {
        OriginError::Credential { source: CredentialError::RoleNotAllowed(_), .. } => {
            "the cache rule has no secret, and aws.allowed_roles does not allow its role"
        }
        OriginError::Credential { source: CredentialError::RoleTooEarly, .. } => {
            "the cache rule has no secret, and its role is not assumed until the cluster's upgrade is finished"
        }
        OriginError::Credential { source: CredentialError::Required(_), .. } => {
            "the cache rule needs a secret or a role, because Amazon ECR allows no anonymous pulls"
        }
        _ => return bad_gateway("origin").hint("see the cache rule of this repository and its credential"),
    };
    let mut mapped = bad_gateway("origin").hint("`flotilla rule validate` gives details");
    mapped.0.message = format!("{}: {text}", mapped.0.message);
    mapped
}

fn from_upstream(error: &UpstreamError) -> OciError {
    let mut mapped = map_upstream_error(error);
    mapped.0.upstream_status = error.status();
    mapped
}

fn map_upstream_error(error: &UpstreamError) -> OciError {
    use UpstreamError as E;
    if let Some(failure) = error.credential_failure() {
        return credential_refused(failure);
    }
    match error {
        E::NotFound { .. } => no_manifest(),
        E::Unauthorized { .. } | E::Denied { .. } => upstream_denied(),
        E::Throttled { retry_after, .. } => {
            let text = "the upstream registry limits our rate";
            OciError::new(StatusCode::TOO_MANY_REQUESTS, ErrorCode::TooManyRequests, text)
                .reason("upstream-throttles")
                .hint("a credential on the cache rule raises the limit of most registries")
                .retry_after(retry_after.unwrap_or(Duration::from_secs(60)))
        }
        E::Reserved { retry_after, .. } => {
            let text =
                "the upstream registry's rate limit is nearly used up; the rest is reserved for signed-in callers";
            OciError::new(StatusCode::TOO_MANY_REQUESTS, ErrorCode::TooManyRequests, text)
                .reason("upstream-reserved")
                .hint("sign in, or give the cache rule a credential")
                .retry_after(*retry_after)
        }
        E::Busy { .. } => unavailable("upstream-busy", Duration::from_secs(1)),
        E::CircuitOpen { retry_after, .. } => unavailable("upstream-circuit-open", *retry_after),
        E::Unavailable { retry_after, .. } => {
            bad_gateway("upstream-unavailable").retry_after(retry_after.unwrap_or(Duration::from_secs(5)))
        }
        E::Schema1 { .. } => {
            let text =
                "the upstream registry has this image only as a Docker schema 1 manifest, which is not supported";
            OciError::new(StatusCode::BAD_REQUEST, ErrorCode::ManifestInvalid, text)
                .reason("upstream-schema-1")
                .hint("use a newer image, or convert this one: skopeo copy --format v2s2")
        }
        E::Status { .. } => bad_gateway("upstream-status"),
        E::NotARegistry { .. } | E::Malformed { .. } => bad_gateway("upstream-malformed"),
        E::Mismatch { .. } => bad_gateway("mismatch"),
        E::TooLarge { .. } => bad_gateway("upstream-too-large"),
        E::Blocked { reason: BlockReason::Own, .. } => {
            bad_gateway("upstream-is-this-node").hint("the upstream of the cache rule leads back to this node")
        }
        E::Blocked { .. } => bad_gateway("upstream-blocked")
            .hint("an address, a redirect or a token realm of the upstream is not allowed; the log names it"),
        E::Loop { .. } => {
            let text = "the upstream registry leads back to a cluster that this request came through";
            OciError::new(StatusCode::LOOP_DETECTED, ErrorCode::Unsupported, text)
                .reason("upstream-loop")
                .hint("two caches have rules that lead to each other for this name")
        }
    }
}

/// Returns the 429 error for an exceeded rate limit. Cached content is still served meanwhile.
fn limited(what: Limit, after: Duration) -> OciError {
    let (reason, text) = match what {
        Limit::Misses => ("limit-misses", "too many pulls of images that are not cached yet"),
        Limit::NewRepositories => ("limit-new-repositories", "too many pulls from repositories that are new here"),
        Limit::Revalidations => ("limit-revalidations", "too many pulls of tags that have to be checked upstream"),
        Limit::UpstreamBytes => ("limit-upstream-bytes", "too many bytes of images that are not cached yet"),
    };
    OciError::new(StatusCode::TOO_MANY_REQUESTS, ErrorCode::TooManyRequests, format!("{text}, retry later"))
        .reason(reason)
        .hint("the limits are in [limits] of the configuration; images that are already cached are not limited")
        .retry_after(after)
}

fn no_manifest() -> OciError {
    OciError::new(StatusCode::NOT_FOUND, ErrorCode::ManifestUnknown, NO_IMAGE).reason("no-manifest")
}

fn no_blob() -> OciError {
    OciError::new(StatusCode::NOT_FOUND, ErrorCode::BlobUnknown, "blob unknown to this repository").reason("no-blob")
}

/// Returns the error for a denial by the upstream. Docker Hub also denies requests for images that do not exist, so the
/// message names both causes.
fn upstream_denied() -> OciError {
    let text = "the upstream registry denies this: it does not exist there, or the cache rule needs a credential";
    OciError::new(StatusCode::FORBIDDEN, ErrorCode::Denied, text).reason("upstream-denied")
}

/// Returns the error for a cache rule whose credential or role does not work. Anonymous callers may read it, so it
/// names no secret. The code is not `DENIED`, to which docker adds that the repository "does not exist".
fn credential_refused(failure: AuthFailure) -> OciError {
    let text = format!("the cache rule cannot sign in to the upstream registry: {failure}");
    let mut error = OciError::new(StatusCode::FORBIDDEN, ErrorCode::Unauthorized, text)
        .reason("upstream-credential")
        .hint("an administrator must replace the rule's credential; signing in to this registry does not help");
    error.0.status_phrase = Some("Forbidden (the upstream registry refuses the cache rule's credential)");
    error
}

fn unavailable(reason: &'static str, after: Duration) -> OciError {
    OciError::new(StatusCode::SERVICE_UNAVAILABLE, ErrorCode::Unavailable, "temporarily unavailable, retry")
        .reason(reason)
        .retry_after(after)
}

fn bad_gateway(reason: &'static str) -> OciError {
    OciError::new(StatusCode::BAD_GATEWAY, ErrorCode::Unavailable, "the upstream registry did not deliver")
        .reason(reason)
        .retry_after(Duration::from_secs(5))
}

fn internal() -> OciError {
    OciError::new(StatusCode::INTERNAL_SERVER_ERROR, ErrorCode::Unknown, "internal error").reason("internal")
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use flotilla_oci::Digest;

    use super::*;

    fn table(error: &ServiceError) -> (u16, &'static str, String) {
        let error = OciError::from_service(error, "000000000000");
        (error.0.status.as_u16(), error.0.code.as_str(), error.0.message)
    }

    #[test]
    fn failures_have_the_codes_and_texts_of_ecr() {
        let host: Arc<str> = "quay.io".into();
        let name: flotilla_oci::Name = "a/b".parse().unwrap();
        let reference = "latest".parse().unwrap();
        for (error, status, code) in [
            (Refusal::NoTemplate(name.clone()).into(), 404, "NAME_UNKNOWN"),
            (ServiceError::NoManifest { repository: name.clone(), reference }, 404, "MANIFEST_UNKNOWN"),
            (ServiceError::Busy { retry_after: None }, 429, "TOOMANYREQUESTS"),
            (ServiceError::Unavailable { retry_after: Duration::ZERO }, 503, "UNAVAILABLE"),
            (ServiceError::Upstream(UpstreamError::NotFound { host: host.clone() }), 404, "MANIFEST_UNKNOWN"),
            (ServiceError::Upstream(UpstreamError::Schema1 { host: host.clone() }), 400, "MANIFEST_INVALID"),
            (ServiceError::Upstream(UpstreamError::Denied { host: host.clone() }), 403, "DENIED"),
            (
                ServiceError::Upstream(UpstreamError::Throttled { host: host.clone(), retry_after: None }),
                429,
                "TOOMANYREQUESTS",
            ),
            (
                ServiceError::Upstream(UpstreamError::Reserved { host, retry_after: Duration::ZERO }),
                429,
                "TOOMANYREQUESTS",
            ),
            (ServiceError::Limited { what: Limit::Misses, retry_after: Duration::ZERO }, 429, "TOOMANYREQUESTS"),
            (ServiceError::Apart(DisasterRecoveryError::Unheard), 503, "UNAVAILABLE"),
            (ServiceError::Push(PushError::UnknownUpload), 404, "BLOB_UPLOAD_UNKNOWN"),
            (ServiceError::Push(PushError::OwnerDown), 503, "UNAVAILABLE"),
            (ServiceError::Push(PushError::BodyTruncated), 400, "SIZE_INVALID"),
            (ServiceError::Push(PushError::Full), 507, "UNAVAILABLE"),
            (ServiceError::Transfer(TransferError::Stopping), 503, "UNAVAILABLE"),
            (ServiceError::Transfer(TransferError::Lost(Digest::Sha256([0; 32]))), 502, "UNAVAILABLE"),
            (ServiceError::Unexpected("x"), 500, "UNKNOWN"),
        ] {
            let found = table(&error);
            assert_eq!((found.0, found.1), (status, code), "{found:?}");
        }
        let (status, code, text) = table(&Refusal::NoRepository(name).into());
        assert_eq!((status, code), (404, "NAME_UNKNOWN"));
        assert_eq!(text, "The repository with name 'a/b' does not exist in the registry with id '000000000000'");
    }

    #[test]
    fn internal_causes_are_logged_but_not_sent_to_the_client() {
        let error = OciError::from_service(&ServiceError::Unexpected("internals"), "000000000000");
        assert!(!error.0.message.contains("internals"));
        assert!(error.0.cause.unwrap().contains("internals"));
    }
}
