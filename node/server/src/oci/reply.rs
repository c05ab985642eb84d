//! Headers and helpers shared by manifest and blob responses.

use std::fmt::Write as _;

use bytes::Bytes;
use flotilla_oci::Digest;
use flotilla_service::Freshness;
use http::{HeaderMap, HeaderName, HeaderValue, Response, StatusCode, header, response};

use crate::http::Body;

const CONTENT_DIGEST: HeaderName = HeaderName::from_static("docker-content-digest");
pub(super) const CACHE_STATUS: HeaderName = HeaderName::from_static("x-flotilla-cache");
/// Room for the headers of a manifest or blob, with those that every response gets.
const USUAL_HEADERS: usize = 16;
/// The length of a quoted SHA-512 digest.
const MAX_ETAG_BYTES: usize = 137;

/// An entity tag: the digest in quotes. It is a strong tag, because the content of a digest never changes.
pub(super) struct ETag(Bytes);

impl ETag {
    pub(super) fn new(digest: &Digest) -> Self {
        let mut tag = String::with_capacity(MAX_ETAG_BYTES);
        // Writing to a string does not fail.
        let _ = write!(tag, "\"{digest}\"");
        Self(tag.into())
    }

    /// Returns whether any `If-None-Match` value matches. Weak tags match too.
    pub(super) fn matches_any(&self, values: header::GetAll<'_, HeaderValue>) -> bool {
        values
            .iter()
            .filter_map(|value| value.to_str().ok())
            .flat_map(|text| text.split(','))
            .map(str::trim)
            .any(|tag| tag == "*" || tag.strip_prefix("W/").unwrap_or(tag) == self.0)
    }

    /// Returns whether the request's `Range` header should be honoured. That is so if `If-Range` is absent or equals
    /// this ETag. A date in `If-Range` never matches, because the registry sends no `Last-Modified` header.
    pub(super) fn allows_range(&self, headers: &HeaderMap) -> bool {
        headers.get(header::IF_RANGE).is_none_or(|value| value.as_bytes() == self.0)
    }
}

/// Returns the value of `X-Flotilla-Cache`.
pub(super) fn cache_status(freshness: Freshness) -> HeaderValue {
    HeaderValue::from_static(match freshness {
        Freshness::Hit => "hit",
        Freshness::Miss => "miss",
        Freshness::Stale => "stale",
        Freshness::Passthrough => "passthrough",
    })
}

pub(super) fn content(etag: &ETag, freshness: Freshness) -> response::Builder {
    let mut headers = HeaderMap::with_capacity(USUAL_HEADERS);
    for (name, text) in [(CONTENT_DIGEST, etag.0.slice(1..etag.0.len() - 1)), (header::ETAG, etag.0.clone())] {
        // A digest is always a legal header value.
        headers.extend(HeaderValue::from_maybe_shared(text).map(|value| (name, value)));
    }
    headers.insert(CACHE_STATUS, cache_status(freshness));
    let mut response = Response::builder();
    if let Some(empty) = response.headers_mut() {
        *empty = headers;
    }
    response
}

/// Builds the response, or a 500 if a header is invalid. That should not happen: every value is generated here or was
/// validated on input.
pub(super) fn finish(builder: response::Builder, body: Body) -> Response<Body> {
    builder.body(body).unwrap_or_else(|error| {
        tracing::error!(%error, "failed to build a response");
        let mut response = Response::new(Body::Empty);
        *response.status_mut() = StatusCode::INTERNAL_SERVER_ERROR;
        response
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn conditional_headers_are_compared_with_the_digest() {
        let digest: Digest = format!("sha256:{}", "ab".repeat(32)).parse().unwrap();
        let etag = ETag::new(&digest);
        let matches = |values: &[&str]| {
            let values = values.iter().map(|value| (header::IF_NONE_MATCH, value.parse().unwrap()));
            etag.matches_any(HeaderMap::from_iter(values).get_all(header::IF_NONE_MATCH))
        };
        let other = format!("\"sha256:{}\"", "cd".repeat(32));
        let own = format!("\"{digest}\"");
        assert!(matches(&[&own]) && matches(&["*"]) && matches(&[&format!("W/{own}")]));
        assert!(matches(&[&format!("{other}, {own}")]));
        assert!(!matches(&[]) && !matches(&[&other]) && !matches(&[&digest.to_string()]));

        let allows =
            |value: &str| etag.allows_range(&HeaderMap::from_iter([(header::IF_RANGE, value.parse().unwrap())]));
        assert!(allows(&own) && etag.allows_range(&HeaderMap::new()));
        assert!(!allows(&other) && !allows(&format!("W/{own}")) && !allows("Sat, 29 Oct 1994 19:43:31 GMT"));
    }
}
