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

/// The error codes for bad credentials that do not come with status 401 or 403. The last three are OAuth's.
const BAD_CREDENTIALS: [&str; 8] = [
    "ExpiredToken",
    "InvalidAccessKeyId",
    "InvalidToken",
    "InvalidTokenId",
    "TokenRefreshRequired",
    "invalid_client",
    "invalid_grant",
    "unauthorized_client",
];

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
    Denied,
    /// The request is worth repeating at once.
    Transient,
    Other,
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
            (408 | 429 | 500 | 502..=504, _) | (_, "RequestTimeout") => (Kind::Transient, answer),
            (_, "RequestTimeTooSkewed") => (Kind::Other, format!("check this machine's clock; {answer}")),
            (401 | 403, _) => (Kind::Denied, answer),
            (_, code) if BAD_CREDENTIALS.contains(&code) => (Kind::Denied, answer),
            (_, "") => (Kind::Other, format!("{answer}, but not like a storage service: check the bucket's endpoint")),
            _ => (Kind::Other, answer),
        };
        Failure { kind, text }
    }
}

impl Failure {
    /// Finds the failure behind an error of `object_store`.
    pub(super) fn of(error: &object_store::Error) -> Self {
        let causes = || successors(Some(error as &(dyn Error + 'static)), |&error| error.source());
        if let Some(failure) = causes().find_map(|cause| cause.downcast_ref::<Self>()) {
            return failure.clone();
        }
        // The outer errors only add the URL.
        let text = printable(&causes().last().map(ToString::to_string).unwrap_or_default());
        // Azure reports the result of a deletion inside a successful reply.
        let is_missing = matches!(error, object_store::Error::NotFound { .. }) && !text.contains("container does not");
        Self { kind: if is_missing { Kind::NoObject } else { Kind::Other }, text }
    }

    /// Returns the error for a call other than reading an object.
    pub(super) fn into_error(self) -> BucketError {
        match self.kind {
            Kind::Denied => BucketError::Denied(self.text),
            _ => BucketError::Unavailable(self.text),
        }
    }
}

impl From<Failure> for HttpError {
    /// Makes `object_store` repeat exactly the requests that failed with [`Kind::Transient`].
    fn from(failure: Failure) -> Self {
        let kind = if failure.kind == Kind::Transient { HttpErrorKind::Request } else { HttpErrorKind::Unknown };
        Self::new(kind, failure)
    }
}

pub(super) fn bucket_error(error: object_store::Error) -> BucketError {
    Failure::of(&error).into_error()
}

/// Returns the first line of a server's text, shortened and without control characters.
fn printable(text: &str) -> String {
    let line = text.trim().lines().next().unwrap_or_default();
    line.chars().filter(|c| !c.is_control()).take(MAX_MESSAGE_CHARS).collect()
}
