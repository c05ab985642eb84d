//! Headers and helpers shared by manifest and blob responses.

use flotilla_oci::Digest;
use flotilla_service::Freshness;
use http::{HeaderMap, HeaderValue, Response, StatusCode, header, response};

use crate::http::Body;

/// An entity tag: the digest in quotes. It is a strong tag, because the content of a digest never changes.
pub(super) struct ETag {
    digest: String,
    tag: String,
}

impl ETag {
    pub(super) fn new(digest: &Digest) -> Self {
        let digest = digest.to_string();
        Self { tag: format!("\"{digest}\""), digest }
    }

    /// Returns whether any `If-None-Match` value matches. Weak tags match too.
    pub(super) fn matches_any(&self, values: header::GetAll<'_, HeaderValue>) -> bool {
        values
            .iter()
            .filter_map(|value| value.to_str().ok())
            .flat_map(|text| text.split(','))
            .map(str::trim)
            .any(|tag| tag == "*" || tag.strip_prefix("W/").unwrap_or(tag) == self.tag)
    }

    /// Returns whether the request's `Range` header should be honoured. That is so if `If-Range` is absent or equals
    /// this ETag. A date in `If-Range` never matches, because the registry sends no `Last-Modified` header.
    pub(super) fn allows_range(&self, headers: &HeaderMap) -> bool {
        headers.get(header::IF_RANGE).is_none_or(|value| value.as_bytes() == self.tag.as_bytes())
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
    Response::builder()
        .header("Docker-Content-Digest", &etag.digest)
        .header(header::ETAG, &etag.tag)
        .header("X-Flotilla-Cache", cache_status(freshness))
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
