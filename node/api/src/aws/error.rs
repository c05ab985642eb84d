use std::{collections::BTreeMap, time::Duration};

use flotilla_aws::{ErrorBody, ErrorCode, ecr::TagsRefused, json, validate::InvalidParameter};
use flotilla_base::causes;
use flotilla_oci::{Digest, Name};
use flotilla_registry::{
    Refusal,
    access::Resource,
    document::{DocumentId, Family, SigningProfile},
};
use flotilla_server::OciError;
use flotilla_service::{Caller, PullFailure, PushError, ServiceError};
use flotilla_transfer::TransferError;
use http::StatusCode;
use serde::Serialize;
use serde_json::Value;

pub(super) const TOO_LARGE: ErrorCode = ErrorCode("RequestEntityTooLargeException");

/// An error response of the AWS API.
#[derive(Debug)]
pub(crate) struct AwsError {
    code: ErrorCode,
    message: String,
    /// Extra JSON members that AWS defines for a few errors.
    members: BTreeMap<&'static str, Value>,
    retry_after: Option<Duration>,
    cause: Option<String>,
    /// The same error in the terms of the OCI API, which the pull log uses for both.
    pull_failure: Option<Box<PullFailure>>,
}

/// The JSON body of an error response.
#[derive(Serialize)]
struct ErrorResponse<'a> {
    #[serde(flatten)]
    error: ErrorBody,
    #[serde(flatten)]
    members: &'a BTreeMap<&'static str, Value>,
}

impl AwsError {
    pub(crate) fn new(code: ErrorCode, message: impl Into<String>) -> Self {
        Self {
            code,
            message: message.into(),
            members: BTreeMap::new(),
            retry_after: None,
            cause: None,
            pull_failure: None,
        }
    }

    pub(super) fn with(mut self, member: &'static str, value: impl Into<Value>) -> Self {
        self.members.insert(member, value.into());
        self
    }

    pub(super) fn body(&self) -> Vec<u8> {
        json::encode(&ErrorResponse { error: ErrorBody::new(self.code, self.message.as_str()), members: &self.members })
    }

    /// Replaces the code `from` with `to`, for operations that have their own name for a common error.
    pub(super) fn replace_code(self, from: ErrorCode, to: ErrorCode) -> Self {
        if self.code == from { Self { code: to, ..self } } else { self }
    }

    pub(crate) fn code(&self) -> ErrorCode {
        self.code
    }

    pub(crate) fn message(&self) -> &str {
        &self.message
    }

    pub(crate) fn retry_after(&self) -> Option<Duration> {
        self.retry_after
    }

    /// Returns the HTTP status. A server error that may be retried gets 503. SDKs would retry any 5xx status, but 503
    /// also tells proxies that the failure is temporary.
    pub(super) fn status(&self) -> StatusCode {
        if self.code == ErrorCode::SERVER && self.retry_after.is_some() {
            StatusCode::SERVICE_UNAVAILABLE
        } else {
            self.code.status()
        }
    }

    pub(super) fn pull_failure(&self) -> PullFailure {
        let reason = if self.code == ErrorCode::ACCESS_DENIED { "denied" } else { "request" };
        let own = || PullFailure { reason, message: self.message.clone(), cause: None };
        self.pull_failure.as_deref().cloned().unwrap_or_else(own)
    }

    /// Formats the error for the access log, with its internal cause if there is one.
    pub(crate) fn log_text(&self) -> String {
        format!("{}: {}", self.code, self.cause.as_deref().unwrap_or(&self.message))
    }

    /// Maps a service error to its AWS error code and message.
    pub(crate) fn from_service(error: &ServiceError, account_id: &str) -> Self {
        use ServiceError as E;
        let mapped = match error {
            E::Refused(refusal) => from_refusal(refusal, account_id),
            E::Denied { action, .. } => {
                Self::new(ErrorCode::ACCESS_DENIED, format!("not authorized to perform: {}", action.0))
            }
            // If the caller may not import the content from its upstream, report it as not found. AWS does the same.
            E::ImportDenied { absence, .. } => Self::from_service(absence, account_id),
            E::Invalid { member, why } => InvalidParameter::new(*member, why.as_str()).into(),
            E::Push(error) => from_push(error),
            E::NoManifest { repository, reference } => {
                let (digest, tag) = match reference {
                    flotilla_oci::Reference::Digest(digest) => (Some(digest.to_string()), None),
                    flotilla_oci::Reference::Tag(tag) => (None, Some(tag.to_string())),
                };
                image_not_found(repository.as_str(), digest.as_deref(), tag.as_deref(), account_id)
            }
            E::NoBlob { repository, digest } => layer_not_found(repository, digest, account_id),
            E::Filtered { repository, .. } => Self::new(
                ErrorCode::UNABLE_TO_GET_UPSTREAM_IMAGE,
                format!("The filters of its cache rule exclude '{repository}' from the upstream registry"),
            ),
            E::Offline { repository, .. } => Self::new(
                ErrorCode::UNABLE_TO_GET_UPSTREAM_IMAGE,
                format!("The content is not stored in '{repository}', and its cache rule is offline"),
            ),
            E::Gated(objection) if objection.is_temporary() => Self::new(ErrorCode::THROTTLING, error.to_string()),
            E::Blocked { .. } | E::Gated(_) => Self::new(ErrorCode::ACCESS_DENIED, error.to_string()),
            E::KeyUnusable(text) => Self::new(ErrorCode::KMS, text.clone()),
            E::KeyUnreachable(text) => {
                Self { retry_after: Some(Duration::from_secs(5)), ..Self::new(ErrorCode::SERVER, text.clone()) }
            }
            E::Unmapped(unmapped) => InvalidParameter::new("ns", unmapped.to_string()).into(),
            E::UnsupportedUpstream(url) => Self::new(
                ErrorCode::UNSUPPORTED_UPSTREAM_REGISTRY,
                format!(
                    "The upstream registry URL {url} is invalid. Specify a valid upstream registry URL and try again. \
                     A host that is not built in must be listed in rules.allowed_upstreams of the node's configuration."
                ),
            ),
            E::NoNode(_) => Self::new(ErrorCode::RESOURCE_NOT_FOUND, error.to_string()),
            E::NotNow(text) => Self::new(ErrorCode("ConflictException"), text.clone()),
            E::NoSecretVersion(_) => Self::new(ErrorCode::SECRET_NOT_FOUND, error.to_string()),
            E::SecretRequest(text) => Self::new(ErrorCode::UNABLE_TO_ACCESS_SECRET, text.clone()),
            E::Decrypt(_) => {
                Self::new(ErrorCode::UNABLE_TO_DECRYPT_SECRET_VALUE, "The secret's value cannot be decrypted")
            }
            E::Busy { .. } => Self::new(ErrorCode::THROTTLING, "Rate exceeded"),
            E::Limited { retry_after, .. } => {
                Self { retry_after: Some(*retry_after), ..Self::new(ErrorCode::THROTTLING, "Rate exceeded") }
            }
            E::Unavailable { retry_after } => {
                let text = "temporarily unavailable; the outcome of a change is unknown, retry";
                Self { retry_after: Some(*retry_after), ..Self::new(ErrorCode::SERVER, text) }
            }
            E::Apart(apart) => {
                Self { retry_after: Some(Duration::from_secs(5)), ..Self::new(ErrorCode::SERVER, apart.to_string()) }
            }
            E::Upstream(_) | E::Origin(_) | E::Transfer(TransferError::Upstream(_) | TransferError::Origin(_)) => {
                Self::new(
                    ErrorCode::UNABLE_TO_GET_UPSTREAM_IMAGE,
                    "The content could not be read from its upstream registry",
                )
            }
            E::Transfer(_) | E::State(_) | E::Authority(_) | E::Keyring(_) | E::Unexpected(_) => {
                Self::new(ErrorCode::SERVER, "internal error")
            }
        };
        let pull_failure = Some(Box::new(OciError::from_service(error, account_id).pull_failure()));
        Self { cause: Some(causes(error)), pull_failure, ..mapped }
    }

    /// Like [`Self::from_service`], but formats a denial as AWS does, naming the principal, the action and the
    /// resource.
    pub(super) fn from_denied(error: &ServiceError, caller: &Caller, account_id: &str, home_region: &str) -> Self {
        let ServiceError::Denied { action, resource } = error else { return Self::from_service(error, account_id) };
        let region = caller.region.as_deref().unwrap_or(home_region);
        let resource = match resource {
            Resource::Repository(name) => format!("arn:aws:ecr:{region}:{account_id}:repository/{name}"),
            Resource::Secret(arn) if arn.starts_with("arn:") => arn.clone(),
            Resource::Secret(name) => format!("arn:aws:secretsmanager:{region}:{account_id}:secret:{name}"),
            Resource::Key { reference, .. } if reference.contains(['/', ':']) => reference.clone(),
            Resource::Key { reference, .. } => format!("arn:aws:kms:{region}:{account_id}:key/{reference}"),
            Resource::KeyAlias(name) => format!("arn:aws:kms:{region}:{account_id}:{name}"),
            Resource::SigningProfile(name) => SigningProfile::arn_of(name, region, account_id),
            Resource::Arn(name) | Resource::Named(_, name) => name.clone(),
            Resource::Repositories(start) => format!("arn:aws:ecr:{region}:{account_id}:repository/{start}*"),
            Resource::Prefix(prefix) => format!("arn:aws:ecr:{region}:{account_id}:repository/{}*", prefix.beginning()),
            Resource::Registry | Resource::Cluster => "*".to_owned(),
        };
        let text =
            format!("User: {} is not authorized to perform: {} on resource: {resource}", caller.principal, action.0);
        Self::new(ErrorCode::ACCESS_DENIED, text)
    }
}

impl From<InvalidParameter> for AwsError {
    fn from(error: InvalidParameter) -> Self {
        Self::new(ErrorCode::INVALID_PARAMETER, error.to_string())
    }
}

impl From<TagsRefused> for AwsError {
    fn from(error: TagsRefused) -> Self {
        Self::new(error.code(), error.to_string())
    }
}

pub(super) fn image_not_found(repository: &str, digest: Option<&str>, tag: Option<&str>, account_id: &str) -> AwsError {
    let quoted = |text: Option<&str>| text.map_or_else(|| "'null'".to_owned(), |text| format!("'{text}'"));
    AwsError::new(
        ErrorCode::IMAGE_NOT_FOUND,
        format!(
            "The image with imageId {{imageDigest:{}, imageTag:{}}} does not exist within the repository with name \
             '{repository}' in the registry with id '{account_id}'",
            quoted(digest),
            quoted(tag)
        ),
    )
}

fn layer_not_found(repository: &Name, digest: &Digest, account_id: &str) -> AwsError {
    AwsError::new(
        ErrorCode("LayersNotFoundException"),
        format!(
            "The layer with digest '{digest}' does not exist in the repository with name '{repository}' in the \
             registry with id '{account_id}'"
        ),
    )
}

fn from_refusal(refusal: &Refusal, account_id: &str) -> AwsError {
    use ErrorCode as C;
    let (code, text) = match refusal {
        Refusal::NoRepository(name) => (
            C::REPOSITORY_NOT_FOUND,
            format!("The repository with name '{name}' does not exist in the registry with id '{account_id}'"),
        ),
        Refusal::NoTemplate(name) => (
            C::REPOSITORY_NOT_FOUND,
            format!(
                "The repository with name '{name}' does not exist in the registry with id '{account_id}', and no \
                 creation template covers it"
            ),
        ),
        Refusal::RepositoryExists(name) => (
            C::REPOSITORY_ALREADY_EXISTS,
            format!("The repository with name '{name}' already exists in the registry with id '{account_id}'"),
        ),
        Refusal::RepositoryNotEmpty(name) => (
            C::REPOSITORY_NOT_EMPTY,
            format!(
                "The repository with name '{name}' in registry with id '{account_id}' cannot be deleted because it \
                 still contains images"
            ),
        ),
        Refusal::NoImage { repository, digest, tag } => {
            let digest = digest.map(|digest| digest.to_string());
            let tag = tag.as_ref().map(flotilla_oci::Tag::as_str);
            return image_not_found(repository.as_str(), digest.as_deref(), tag, account_id);
        }
        Refusal::FrozenTag(name, tag) => (
            C::IMAGE_TAG_ALREADY_EXISTS,
            format!(
                "The image tag '{tag}' already exists in the '{name}' repository and cannot be overwritten because \
                 the tag is immutable."
            ),
        ),
        Refusal::RuleExists(prefix) => (
            C::PULL_THROUGH_CACHE_RULE_ALREADY_EXISTS,
            format!(
                "The pull through cache rule with prefix '{prefix}' already exists in the registry with id \
                 '{account_id}'"
            ),
        ),
        Refusal::NoRule(prefix) => (
            C::PULL_THROUGH_CACHE_RULE_NOT_FOUND,
            format!(
                "The pull through cache rule with prefix '{prefix}' does not exist in the registry with id \
                 '{account_id}'"
            ),
        ),
        Refusal::TemplateExists(prefix) => (
            C::TEMPLATE_ALREADY_EXISTS,
            format!(
                "The repository creation template with prefix '{prefix}' already exists in the registry with id \
                 '{account_id}'"
            ),
        ),
        Refusal::TemplateMissing(prefix) => (
            C::TEMPLATE_NOT_FOUND,
            format!(
                "The repository creation template with prefix '{prefix}' does not exist in the registry with id \
                 '{account_id}'"
            ),
        ),
        Refusal::Limit { .. } | Refusal::OverLimit(_) => (C::LIMIT_EXCEEDED, refusal.to_string()),
        Refusal::TooManyTags(_) => return TagsRefused::TooMany.into(),
        Refusal::BadSetting(name) => {
            let why = format!("'{name}' is not a known setting, or the value is not valid for it");
            return InvalidParameter::new("name", why).into();
        }
        Refusal::BadManifest(_) | Refusal::PartsMissing(_) => {
            (C::UNABLE_TO_GET_UPSTREAM_IMAGE, "The image could not be read from its upstream registry".to_owned())
        }
        // These are transient conflicts. SDKs retry a server error, and the retry sees the new state.
        Refusal::Moved | Refusal::Condemned(_) | Refusal::StaleOperation => {
            let error = AwsError::new(C::SERVER, "the resource changed concurrently, retry");
            return AwsError { retry_after: Some(Duration::from_secs(1)), ..error };
        }
        Refusal::NoSecret(id) => (C::SECRET_NOT_FOUND, format!("The secret '{id}' does not exist")),
        Refusal::SecretExists(_) => (C::RESOURCE_EXISTS, refusal.to_string()),
        Refusal::SecretDeleted(_) | Refusal::SecretPinned { .. } => (C::UNABLE_TO_ACCESS_SECRET, refusal.to_string()),
        Refusal::NoRobot(_) | Refusal::NoAccessKey(_) => (C::NO_SUCH_ENTITY, refusal.to_string()),
        Refusal::RobotExists(_) => (C::ENTITY_ALREADY_EXISTS, refusal.to_string()),
        Refusal::LastRootKey(_) => (C::DELETE_CONFLICT, refusal.to_string()),
        Refusal::NoNode(_) | Refusal::NoJoinToken | Refusal::NoJoinRequest | Refusal::NoAuthority(_) => {
            (C::RESOURCE_NOT_FOUND, refusal.to_string())
        }
        Refusal::NodeExists(_)
        | Refusal::NodeGone(_)
        | Refusal::NodeNameTaken(_)
        | Refusal::NodeTransition { .. }
        | Refusal::LastNode(_)
        | Refusal::AuthorityExists(_) => (C("ConflictException"), refusal.to_string()),
        Refusal::OtherKeyPair(_)
        | Refusal::JoinTokenExpired
        | Refusal::JoinTokenUsedUp
        | Refusal::JoinTokenOfAnother
        | Refusal::ApprovalNeeded => (C::ACCESS_DENIED, refusal.to_string()),
        Refusal::RingBusy(_) => {
            let error = AwsError::new(C::SERVER, refusal.to_string());
            return AwsError { retry_after: Some(Duration::from_secs(10)), ..error };
        }
        Refusal::NoDocument(DocumentId { family: Family::RegistryPolicy, .. }) => (
            not_found_code(Family::RegistryPolicy),
            format!("Registry policy does not exist in the registry with id '{account_id}'"),
        ),
        Refusal::NoDocument(id) => {
            let text = match id.family {
                Family::User => format!("The user with name {} cannot be found.", id.name),
                Family::Role => format!("The role with name {} cannot be found.", id.name),
                Family::ManagedPolicy => format!("Policy {} was not found.", id.name),
                _ => refusal.to_string(),
            };
            (not_found_code(id.family), text)
        }
        Refusal::DocumentExists(DocumentId { family: Family::PullTimeExclusion, .. }) => {
            (C("ExclusionAlreadyExistsException"), refusal.to_string())
        }
        Refusal::DocumentExists(id) => {
            let text = match id.family {
                Family::User => format!("User with name {} already exists.", id.name),
                Family::Role => format!("Role with name {} already exists.", id.name),
                Family::ManagedPolicy => {
                    format!("A policy called {} already exists. Duplicate names are not allowed.", id.name)
                }
                _ => refusal.to_string(),
            };
            (C::ENTITY_ALREADY_EXISTS, text)
        }
        Refusal::InUse { .. } => (C::DELETE_CONFLICT, refusal.to_string()),
        Refusal::NoRepositoryPolicy(name) => (
            C::REPOSITORY_POLICY_NOT_FOUND,
            format!(
                "Repository policy does not exist for the repository with name '{name}' in the registry with id \
                 '{account_id}'"
            ),
        ),
        Refusal::NoLifecyclePolicy(name) => (
            C::LIFECYCLE_POLICY_NOT_FOUND,
            format!(
                "Lifecycle policy does not exist for the repository with name '{name}' in the registry with id \
                 '{account_id}'"
            ),
        ),
        Refusal::Unlinked { .. } => (C("LayersNotFoundException"), refusal.to_string()),
        Refusal::TooEarly => (C("ConflictException"), refusal.to_string()),
        Refusal::BackfillRuns(_) => (C("ReplicationBackfillInProgressException"), refusal.to_string()),
        Refusal::NoBackfill => (C("ReplicationBackfillNotFoundException"), refusal.to_string()),
        Refusal::ScanQuota => {
            (C::LIMIT_EXCEEDED, "The scan quota per image has been exceeded. Wait and try again.".to_owned())
        }
        Refusal::BackfillOver => (C("ReplicationBackfillInvalidStatusException"), refusal.to_string()),
        Refusal::AlreadyFounded | Refusal::TimeStep | Refusal::RootDiffers(_) => {
            (C::SERVER, "internal error".to_owned())
        }
    };
    AwsError::new(code, text)
}

/// Returns AWS's not-found code for a kind of record, such as a user or a registry policy. Kinds without a specific
/// code get a generic one.
fn not_found_code(family: Family) -> ErrorCode {
    ErrorCode(match family {
        Family::RegistryPolicy => "RegistryPolicyNotFoundException",
        Family::Signing => "SigningConfigurationNotFoundException",
        Family::PullTimeExclusion => "ExclusionNotFoundException",
        Family::LifecyclePreview => "LifecyclePolicyPreviewNotFoundException",
        Family::User | Family::Role | Family::ManagedPolicy => "NoSuchEntityException",
        Family::Replication
        | Family::Scanning
        | Family::EventRule
        | Family::CacheRuleContent
        | Family::CacheRulePrefetch
        | Family::Block
        | Family::Quotas
        | Family::ByteLimit
        | Family::Remote
        | Family::ReplicationAuthor
        | Family::Stack
        | Family::SecretPolicy
        | Family::Warming
        | Family::Migration
        | Family::SigningProfile
        | Family::Recovery
        | Family::ScanGate
        | Family::Gate
        | Family::Vex
        | Family::BusRule
        | Family::ApiDestination
        | Family::Connection
        | Family::KmsKey
        | Family::KeyAlias
        | Family::BucketUse
        | Family::BackupHistory
        | Family::NextHttpAuthority
        | Family::RetiredKeys
        | Family::HttpAuthority => "ResourceNotFoundException",
    })
}

fn from_push(error: &PushError) -> AwsError {
    match error {
        PushError::UnknownUpload => AwsError::new(
            ErrorCode("UploadNotFoundException"),
            "The upload could not be found, or the specified upload ID is not valid for this repository",
        ),
        PushError::OutOfOrder { .. } | PushError::BodyTruncated => {
            AwsError::new(ErrorCode("InvalidLayerPartException"), error.to_string())
        }
        PushError::Mismatch => AwsError::new(
            ErrorCode("InvalidLayerException"),
            "The calculated digest of the layer does not match the one that was given",
        ),
        PushError::SmallPart => AwsError::new(
            ErrorCode("LayerPartTooSmallException"),
            "Layer parts must be at least 5 MiB in size, except for the last one",
        ),
        PushError::BadManifest(why) => InvalidParameter::new("imageManifest", why.as_str()).into(),
        PushError::RuleForbidsPush(_) => InvalidParameter::new("repositoryName", error.to_string()).into(),
        PushError::Busy => AwsError::new(ErrorCode::THROTTLING, "Rate exceeded"),
        PushError::Full => AwsError::new(ErrorCode::SERVER, error.to_string()),
        PushError::OneCopy | PushError::OwnerDown => {
            let retry_after = Some(Duration::from_secs(5));
            AwsError { retry_after, ..AwsError::new(ErrorCode::SERVER, error.to_string()) }
        }
        PushError::Refused(_)
        | PushError::Unavailable { .. }
        | PushError::Apart(_)
        | PushError::BlobInUse
        | PushError::Failed(_) => AwsError::new(ErrorCode::SERVER, "internal error"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn refusals_have_the_codes_and_texts_of_aws() {
        let name: Name = "a/b".parse().unwrap();
        let digest: Digest = format!("sha256:{}", "ab".repeat(32)).parse().unwrap();
        for (refusal, code, text) in [
            (
                Refusal::NoRepository(name.clone()),
                "RepositoryNotFoundException",
                "The repository with name 'a/b' does not exist in the registry with id '000000000000'".to_owned(),
            ),
            (
                Refusal::RepositoryNotEmpty(name.clone()),
                "RepositoryNotEmptyException",
                "The repository with name 'a/b' in registry with id '000000000000' cannot be deleted because it still \
                 contains images"
                    .to_owned(),
            ),
            (
                Refusal::NoImage { repository: name.clone(), digest: Some(digest), tag: None },
                "ImageNotFoundException",
                format!(
                    "The image with imageId {{imageDigest:'{digest}', imageTag:'null'}} does not exist within the \
                     repository with name 'a/b' in the registry with id '000000000000'"
                ),
            ),
            (
                Refusal::FrozenTag(name, "v1".parse().unwrap()),
                "ImageTagAlreadyExistsException",
                "The image tag 'v1' already exists in the 'a/b' repository and cannot be overwritten because the tag \
                 is immutable."
                    .to_owned(),
            ),
        ] {
            let error = AwsError::from_service(&refusal.into(), "000000000000");
            assert_eq!((error.code.0, error.message), (code, text));
        }
    }

    #[test]
    fn internal_errors_are_5xx_and_hide_their_cause() {
        let error = AwsError::from_service(&ServiceError::Unavailable { retry_after: Duration::ZERO }, "0");
        assert_eq!((error.code, error.status().as_u16()), (ErrorCode::SERVER, 503));
        let error = AwsError::from_service(&ServiceError::Unexpected("internals"), "0");
        assert_eq!(error.status().as_u16(), 500);
        assert!(!error.message.contains("internals") && error.log_text().contains("internals"));
    }
}
