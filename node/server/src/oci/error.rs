mod table;

use std::time::Duration;

use flotilla_base::ByteLen;
use flotilla_oci::{Digest, ErrorCode};
use flotilla_registry::access::PrincipalArn;
use flotilla_service::PullFailure;
use http::{HeaderName, HeaderValue, Response, StatusCode, header};
use hyper::ext::ReasonPhrase;
use serde_json::json;

use crate::http::{Body, RequestContext};

/// An error response of the OCI distribution API. Besides the standard code and message, it has a stable `reason` for
/// programs and an optional `hint` for people. Only signed-in callers see those two.
#[derive(Debug)]
pub struct OciError(Box<ErrorDetails>);

#[derive(Debug)]
struct ErrorDetails {
    status: StatusCode,
    code: ErrorCode,
    message: String,
    reason: &'static str,
    /// The text of the status line in HTTP/1.1. containerd asks with HEAD, and shows nothing else.
    status_phrase: Option<&'static str>,
    hint: Option<&'static str>,
    /// The permission that the caller lacks.
    action: Option<&'static str>,
    retry_after: Option<Duration>,
    challenge: Option<String>,
    headers: Vec<(HeaderName, String)>,
    /// The blobs or child images that a pushed manifest needs but the repository lacks. If this is not empty, the
    /// response lists one error per digest and omits `message`.
    missing: Vec<Digest>,
    upstream_status: Option<u16>,
    cause: Option<String>,
}

impl OciError {
    pub(super) fn new(status: StatusCode, code: ErrorCode, message: impl Into<String>) -> Self {
        Self(Box::new(ErrorDetails {
            status,
            code,
            message: message.into(),
            reason: "request",
            status_phrase: None,
            hint: None,
            action: None,
            retry_after: None,
            challenge: None,
            headers: Vec::new(),
            missing: Vec::new(),
            upstream_status: None,
            cause: None,
        }))
    }

    pub(super) fn status(&self) -> StatusCode {
        self.0.status
    }

    pub fn pull_failure(&self) -> PullFailure {
        let ErrorDetails { status, reason, message, cause, .. } = &*self.0;
        // The cause of a refusal only repeats its message.
        PullFailure { reason, message: message.clone(), cause: cause.clone().filter(|_| status.is_server_error()) }
    }

    pub(super) fn unauthorized(message: &str, challenge: String) -> Self {
        let mut error = Self::new(StatusCode::UNAUTHORIZED, ErrorCode::Unauthorized, message).reason("sign-in");
        error.0.challenge = Some(challenge);
        error
    }

    /// Returns the error for a request to the registry mirror that cannot be answered while the cluster has no leader.
    /// The status is 404, so that the client falls back to the upstream registry.
    pub(super) fn mirror_without_leader() -> Self {
        let text = "this mirror cannot currently determine whether it has the image";
        Self::new(StatusCode::NOT_FOUND, ErrorCode::NameUnknown, text).reason("mirror-no-leader")
    }

    /// Returns the error for a client that might skip the push of an image that cannot be pulled. Clients would retry
    /// a 5xx.
    pub(super) fn lost_layers() -> Self {
        let text = "no reachable node has some layers of this image: push it again, or remove it with \
                    `flotilla image delete`";
        Self::new(StatusCode::CONFLICT, ErrorCode::ManifestBlobUnknown, text).reason("lost-layers")
    }

    pub(super) fn unsatisfiable(len: u64) -> Self {
        let text = "the blob has nothing in that range";
        let error = Self::new(StatusCode::RANGE_NOT_SATISFIABLE, ErrorCode::RangeInvalid, text);
        error.with(header::CONTENT_RANGE, format!("bytes */{len}"))
    }

    pub(super) fn with(mut self, name: HeaderName, value: String) -> Self {
        self.0.headers.push((name, value));
        self
    }

    pub(super) fn reason(mut self, reason: &'static str) -> Self {
        self.0.reason = reason;
        self
    }

    fn hint(mut self, hint: &'static str) -> Self {
        self.0.hint = Some(hint);
        self
    }

    fn action(mut self, action: &'static str) -> Self {
        self.0.action = Some(action);
        self
    }

    fn retry_after(mut self, after: Duration) -> Self {
        self.0.retry_after = Some(after);
        self
    }

    pub(super) fn into_response(self, context: &RequestContext, principal: Option<&PrincipalArn>) -> Response<Body> {
        let details = *self.0;
        let mut error = json!({ "code": details.code.as_str(), "message": details.message });
        if principal.is_some_and(|principal| !principal.is_anonymous()) {
            error["detail"] =
                json!({ "requestId": context.request_id.to_string(), "reason": details.reason, "hint": details.hint });
            if let Some(action) = details.action {
                error["detail"]["action"] = action.into();
            }
        }
        let missing = details.missing.iter().map(|digest| {
            let mut error = error.clone();
            error["message"] = format!("{digest} is not in this repository").into();
            if error["detail"].is_object() {
                error["detail"]["digest"] = digest.to_string().into();
            }
            error
        });
        let mut errors: Vec<_> = missing.collect();
        if errors.is_empty() {
            errors.push(error);
        }
        let mut response = Response::new(Body::from(json!({ "errors": errors }).to_string()));
        *response.status_mut() = details.status;
        if let Some(phrase) = details.status_phrase {
            response.extensions_mut().insert(ReasonPhrase::from_static(phrase.as_bytes()));
        }
        let headers = response.headers_mut();
        headers.insert(header::CONTENT_TYPE, HeaderValue::from_static("application/json"));
        if let Some(after) = details.retry_after {
            // Round up to whole seconds, and to at least 1, because 0 would mean "retry at once".
            headers.insert(header::RETRY_AFTER, HeaderValue::from(after.as_secs_f64().ceil().max(1.0) as u64));
        }
        let challenge = details.challenge.map(|challenge| (header::WWW_AUTHENTICATE, challenge));
        for (name, value) in details.headers.into_iter().chain(challenge) {
            if let Ok(value) = HeaderValue::from_str(&value) {
                headers.insert(name, value);
            }
        }
        context.log.update(|fields| {
            fields.upstream_status = details.upstream_status;
            fields.error = Some(details.cause.unwrap_or(details.message));
        });
        response
    }
}

/// Formats the `Range` header that reports how many bytes of an upload have arrived.
pub(super) fn received_range(len: ByteLen) -> String {
    format!("0-{}", len.0.saturating_sub(1))
}
