use std::fmt;

use serde::{Deserialize, Serialize};

/// An AWS error code. Clients decide by this code how to handle an error. The error's message is only shown to the
/// user.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct ErrorCode(pub &'static str);

impl ErrorCode {
    pub const ACCESS_DENIED: Self = Self("AccessDeniedException");
    pub const DECRYPTION_FAILURE: Self = Self("DecryptionFailure");
    pub const OUTDATED_VERSION: Self = Self("OutdatedVersionException");
    pub const DELETE_CONFLICT: Self = Self("DeleteConflictException");
    pub const ENTITY_ALREADY_EXISTS: Self = Self("EntityAlreadyExistsException");
    /// An expired web identity token. Clients distinguish this from an expired session ([`Self::EXPIRED_TOKEN`]).
    pub const EXPIRED_IDENTITY_TOKEN: Self = Self("ExpiredIdentityTokenException");
    pub const EXPIRED_TOKEN: Self = Self("ExpiredTokenException");
    pub const IDP_COMMUNICATION: Self = Self("IDPCommunicationErrorException");
    pub const IMAGE_ALREADY_EXISTS: Self = Self("ImageAlreadyExistsException");
    pub const IMAGE_NOT_FOUND: Self = Self("ImageNotFoundException");
    pub const IMAGE_TAG_ALREADY_EXISTS: Self = Self("ImageTagAlreadyExistsException");
    pub const INCOMPLETE_SIGNATURE: Self = Self("IncompleteSignatureException");
    pub const INVALID_IDENTITY_TOKEN: Self = Self("InvalidIdentityTokenException");
    pub const INVALID_PARAMETER: Self = Self("InvalidParameterException");
    pub const INVALID_REQUEST: Self = Self("InvalidRequestException");
    pub const INVALID_SIGNATURE: Self = Self("InvalidSignatureException");
    pub const INVALID_TAG_PARAMETER: Self = Self("InvalidTagParameterException");
    pub const KMS: Self = Self("KmsException");
    pub const LIFECYCLE_POLICY_NOT_FOUND: Self = Self("LifecyclePolicyNotFoundException");
    pub const LIMIT_EXCEEDED: Self = Self("LimitExceededException");
    pub const MALFORMED_POLICY_DOCUMENT: Self = Self("MalformedPolicyDocumentException");
    pub const MISSING_AUTHENTICATION_TOKEN: Self = Self("MissingAuthenticationTokenException");
    pub const NO_SUCH_ENTITY: Self = Self("NoSuchEntityException");
    pub const PULL_THROUGH_CACHE_RULE_ALREADY_EXISTS: Self = Self("PullThroughCacheRuleAlreadyExistsException");
    pub const PULL_THROUGH_CACHE_RULE_NOT_FOUND: Self = Self("PullThroughCacheRuleNotFoundException");
    pub const REPOSITORY_ALREADY_EXISTS: Self = Self("RepositoryAlreadyExistsException");
    pub const REPOSITORY_NOT_EMPTY: Self = Self("RepositoryNotEmptyException");
    pub const REPOSITORY_NOT_FOUND: Self = Self("RepositoryNotFoundException");
    pub const REPOSITORY_POLICY_NOT_FOUND: Self = Self("RepositoryPolicyNotFoundException");
    pub const RESOURCE_EXISTS: Self = Self("ResourceExistsException");
    pub const RESOURCE_NOT_FOUND: Self = Self("ResourceNotFoundException");
    pub const SECRET_NOT_FOUND: Self = Self("SecretNotFoundException");
    pub const SERIALIZATION: Self = Self("SerializationException");
    pub const SERVER: Self = Self("ServerException");
    pub const TEMPLATE_ALREADY_EXISTS: Self = Self("TemplateAlreadyExistsException");
    pub const TEMPLATE_NOT_FOUND: Self = Self("TemplateNotFoundException");
    pub const THROTTLING: Self = Self("ThrottlingException");
    pub const TOO_MANY_TAGS: Self = Self("TooManyTagsException");
    pub const UNABLE_TO_ACCESS_SECRET: Self = Self("UnableToAccessSecretException");
    pub const UNABLE_TO_DECRYPT_SECRET_VALUE: Self = Self("UnableToDecryptSecretValueException");
    pub const UNABLE_TO_GET_UPSTREAM_IMAGE: Self = Self("UnableToGetUpstreamImageException");
    pub const UNKNOWN_OPERATION: Self = Self("UnknownOperationException");
    pub const UNRECOGNIZED_CLIENT: Self = Self("UnrecognizedClientException");
    pub const UNSUPPORTED_UPSTREAM_REGISTRY: Self = Self("UnsupportedUpstreamRegistryException");
    pub const VALIDATION: Self = Self("ValidationException");

    /// Returns the HTTP status for the JSON protocol. Clients identify errors by their code, and use the status only to
    /// retry 5xx responses.
    pub fn status(self) -> http::StatusCode {
        if self == Self::SERVER { http::StatusCode::INTERNAL_SERVER_ERROR } else { http::StatusCode::BAD_REQUEST }
    }

    /// Returns the code as the Query protocol (STS, IAM) writes it. Most codes lose their `Exception` suffix, and some
    /// have a different name.
    pub fn query_code(self) -> &'static str {
        match self {
            Self::INVALID_SIGNATURE => "SignatureDoesNotMatch",
            Self::UNRECOGNIZED_CLIENT => "InvalidClientTokenId",
            Self::UNKNOWN_OPERATION => "InvalidAction",
            Self::ACCESS_DENIED => "AccessDenied",
            Self::EXPIRED_TOKEN => "ExpiredToken",
            Self::EXPIRED_IDENTITY_TOKEN => "ExpiredTokenException",
            Self::INVALID_PARAMETER => "ValidationError",
            Self::SERVER => "InternalFailure",
            Self(name) => name.strip_suffix("Exception").unwrap_or(name),
        }
    }
}

impl ErrorCode {
    /// Returns the HTTP status for the Query protocol's XML errors.
    pub fn query_status(self) -> http::StatusCode {
        match self {
            Self::ACCESS_DENIED
            | Self::EXPIRED_TOKEN
            | Self::INVALID_SIGNATURE
            | Self::MISSING_AUTHENTICATION_TOKEN
            | Self::UNRECOGNIZED_CLIENT => http::StatusCode::FORBIDDEN,
            Self::NO_SUCH_ENTITY => http::StatusCode::NOT_FOUND,
            Self::DELETE_CONFLICT | Self::ENTITY_ALREADY_EXISTS | Self::LIMIT_EXCEEDED => http::StatusCode::CONFLICT,
            _ => self.status(),
        }
    }
}

impl fmt::Display for ErrorCode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.0)
    }
}

/// Body of every JSON error.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ErrorBody {
    /// The error code, written as `<Code>` or `prefix#<Code>`.
    #[serde(rename = "__type", default)]
    pub code: String,
    #[serde(default, alias = "Message")]
    pub message: String,
}

impl ErrorBody {
    pub fn new(code: ErrorCode, message: impl Into<String>) -> Self {
        Self { code: code.0.to_owned(), message: message.into() }
    }

    /// Returns the error code without any `prefix#`.
    pub fn bare_code(&self) -> &str {
        self.code.rsplit('#').next().unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_error_code_is_the_part_after_the_hash_sign() {
        let body: ErrorBody =
            serde_json::from_str(r#"{"__type":"com.amazonaws.ecr#ServerException","Message":"no"}"#).unwrap();
        assert_eq!((body.bare_code(), body.message.as_str()), ("ServerException", "no"));
        let written = serde_json::to_string(&ErrorBody::new(ErrorCode::SERVER, "no")).unwrap();
        assert_eq!(written, r#"{"__type":"ServerException","message":"no"}"#);
    }

    #[test]
    fn server_exceptions_are_500_and_limit_errors_400() {
        assert_eq!(ErrorCode::SERVER.status(), 500);
        assert_eq!(ErrorCode::LIMIT_EXCEEDED.status(), 400);
    }

    #[test]
    fn query_services_use_different_error_codes() {
        assert_eq!(ErrorCode::INVALID_SIGNATURE.query_code(), "SignatureDoesNotMatch");
        assert_eq!(ErrorCode::INCOMPLETE_SIGNATURE.query_code(), "IncompleteSignature");
        assert_eq!(ErrorCode::MISSING_AUTHENTICATION_TOKEN.query_code(), "MissingAuthenticationToken");
    }
}
