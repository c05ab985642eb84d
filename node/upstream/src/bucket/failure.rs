//! Says why a request to a bucket failed.
//!
//! Invariant: a message has only the server's error code and message. The rest of a reply can repeat the signed
//! request, and a URL can hold a token.

use std::{error::Error, iter::successors};

use flotilla_runtime::BucketError;
use http::{HeaderMap, StatusCode};
use object_store::client::{HttpError, HttpErrorKind};

/// Maximum length of a server's or a library's text in an error.
const MAX_MESSAGE_CHARS: usize = 300;

/// The error codes for keys that the server does not know. MinIO also sends them for a session that has ended.
const BAD_KEYS: [&str; 3] = ["InvalidAccessKeyId", "InvalidToken", "InvalidTokenId"];
/// OAuth's error codes for bad credentials, which come with status 400.
const BAD_GRANTS: [&str; 3] = ["invalid_client", "invalid_grant", "unauthorized_client"];
/// Parts of the error codes that ask for another attempt, whatever their status. S3 passes on those of KMS.
const BUSY: [&str; 9] = [
    "DependencyTimeout",
    "InternalError",
    "KMSInternal",
    "OperationAborted",
    "RequestLimitExceeded",
    "RequestTimeout",
    "ServiceUnavailable",
    "SlowDown",
    "Throttl",
];
/// How the text of a [`BucketError`] ends if its cause is [`Kind::Busy`].
const BUSY_ENDING: &str = " (try again later)";

/// A failed request. It passes through `object_store` as the source of that crate's error.
#[derive(Clone, Debug, thiserror::Error)]
#[error("{text}")]
pub(super) struct Failure {
    pub(super) kind: Kind,
    pub(super) text: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    NoObject,
    NoUpload,
    /// The requested range begins at or after the object's end.
    BeyondEnd,
    /// The server objects to the form of the request, for example to a missing checksum.
    BadRequest,
    Denied,
    /// The keys are missing or unknown, as they also are while another program replaces them.
    BadKeys,
    /// The keys must be renewed.
    Expired,
    /// The storage service, or the issuer of its keys, asks for a later attempt.
    Busy,
    /// No connection was made, or a proxy reports that.
    Unreachable,
    Cut,
    TimedOut,
    Other,
}

impl Kind {
    /// Returns whether the failure can end without a change of the settings or the permissions.
    pub(super) fn may_pass(self) -> bool {
        matches!(self, Self::BadKeys | Self::Expired | Self::Busy | Self::Unreachable | Self::Cut | Self::TimedOut)
    }

    pub(super) fn is_denial(self) -> bool {
        matches!(self, Self::Denied | Self::BadKeys | Self::Expired)
    }
}

/// The reply to a request that a server refused.
pub(super) struct Refusal {
    status: StatusCode,
    code: String,
    message: String,
    /// The bucket's region, if the server names it.
    region: Option<String>,
}

impl Refusal {
    /// Reads the XML of a storage service, or the JSON of a token service.
    pub(super) fn read(status: StatusCode, headers: &HeaderMap, body: &str) -> Self {
        let json: serde_json::Value = serde_json::from_str(body).unwrap_or_default();
        let header = |name: &str| headers.get(name)?.to_str().ok();
        let element = |name: &str| Some(body.split_once(&format!("<{name}>"))?.1.split_once('<')?.0);
        let code = element("Code").or(header("x-ms-error-code")).or(json["error"].as_str());
        let message = element("Message").or(json["error_description"].as_str()).unwrap_or_default();
        let message = message.replace("&#39;", "'").replace("&apos;", "'").replace("&quot;", "'").replace("&#34;", "'");
        let region = header("x-amz-bucket-region").or(element("Region")).map(printable);
        Self { status, code: printable(code.unwrap_or_default()), message: printable(&message), region }
    }

    /// Returns whether the reply has an error code, as those of every storage service do.
    pub(super) fn has_code(&self) -> bool {
        !self.code.is_empty()
    }

    /// Only an error code can say that an object is missing. A bare 404 comes from a proxy or a wrong endpoint, and
    /// must not make every object count as lost.
    pub(super) fn into_failure(self, server: &str, bucket: &str) -> Failure {
        let Self { status, code, message, region } = self;
        let answer = format!("{server} answered {} {code}", status.as_u16());
        let answer = if message.is_empty() { answer.trim_end().to_owned() } else { format!("{answer}: {message}") };
        let (kind, text) = match (status.as_u16(), code.as_str()) {
            (404, "NoSuchKey" | "BlobNotFound") => (Kind::NoObject, answer),
            (404, "NoSuchUpload") => (Kind::NoUpload, answer),
            (416, _) => (Kind::BeyondEnd, answer),
            (_, "NoSuchBucket" | "ContainerNotFound") => {
                (Kind::Other, format!("{server} has no bucket '{bucket}': create it, or correct the URL"))
            }
            (301 | 307, _) | (_, "AuthorizationHeaderMalformed" | "IllegalLocationConstraintException") => {
                let advice = region.map(|region| format!("set the bucket's region to '{region}'"));
                let advice = advice.as_deref().unwrap_or("check the bucket's region and endpoint");
                (Kind::Other, format!("{advice}; {answer}"))
            }
            (500 | 502..=504 | 520..=530, "") => (Kind::Unreachable, answer),
            (408 | 429 | 500 | 502..=504, _) => (Kind::Busy, answer),
            (_, code) if BUSY.iter().any(|part| code.contains(part)) => (Kind::Busy, answer),
            (_, "IncompleteBody") => (Kind::Cut, answer),
            (_, "ExpiredToken" | "TokenRefreshRequired") => (Kind::Expired, answer),
            (_, code) if BAD_KEYS.contains(&code) => (Kind::BadKeys, answer),
            (_, "RequestTimeTooSkewed") => (Kind::Other, format!("check this machine's clock; {answer}")),
            (401, _) => (Kind::BadKeys, answer),
            (403, _) => (Kind::Denied, answer),
            (_, code) if BAD_GRANTS.contains(&code) => (Kind::Denied, answer),
            (_, "") => (Kind::Other, format!("{answer}, but not like a storage service: check the bucket's endpoint")),
            (400, _) => (Kind::BadRequest, answer),
            _ => (Kind::Other, answer),
        };
        Failure { kind, text }
    }
}

impl Failure {
    /// Finds the failure behind an error of `object_store`.
    pub(super) fn of(error: &object_store::Error) -> Self {
        if let Some(failure) = Self::behind(error) {
            return failure.clone();
        }
        // The outer errors only add the URL.
        let text = printable(&causes(error).last().map(ToString::to_string).unwrap_or_default());
        // Azure reports the result of a deletion inside a successful reply.
        let is_missing = matches!(error, object_store::Error::NotFound { .. }) && !text.contains("container does not");
        Self { kind: if is_missing { Kind::NoObject } else { Kind::Other }, text }
    }

    pub(super) fn behind<'a>(error: &'a (dyn Error + 'static)) -> Option<&'a Self> {
        causes(error).find_map(|cause| cause.downcast_ref())
    }

    /// Returns the error for a call other than reading an object.
    pub(super) fn into_error(self) -> BucketError {
        match self.kind {
            kind if kind.is_denial() => BucketError::Denied(self.text),
            Kind::Busy => BucketError::Unavailable(self.text + BUSY_ENDING),
            _ => BucketError::Unavailable(self.text),
        }
    }
}

impl From<Failure> for HttpError {
    fn from(failure: Failure) -> Self {
        Self::new(HttpErrorKind::Unknown, failure)
    }
}

impl From<object_store::Error> for Failure {
    fn from(error: object_store::Error) -> Self {
        Self::of(&error)
    }
}

/// Returns whether the bucket has asked for a later attempt. A node passes that on to a backup, which can wait.
pub fn is_bucket_busy(error: &BucketError) -> bool {
    matches!(error, BucketError::Unavailable(text) if text.ends_with(BUSY_ENDING))
}

fn causes<'a>(error: &'a (dyn Error + 'static)) -> impl Iterator<Item = &'a (dyn Error + 'static)> {
    successors(Some(error), |&error| error.source())
}

/// Returns the first line of a server's text, shortened and without control characters.
fn printable(text: &str) -> String {
    let line = text.trim().lines().next().unwrap_or_default();
    line.chars().filter(|c| !c.is_control()).take(MAX_MESSAGE_CHARS).collect()
}
