//! Content discovery: listing tags, repositories and referrers.

use std::collections::BTreeSet;

use bytes::Bytes;
use flotilla_oci::{Digest, ErrorCode, MediaType, Name, Tag};
use flotilla_registry::cache_rule::Target;
use flotilla_service::{Caller, Freshness, Permit, Referrer, ReferrerFilter, ServiceError};
use http::{HeaderValue, Response, StatusCode, Uri, header, request};
use serde_json::json;

use super::{OciError, lookup::is_cosign, reply::cache_status};
use crate::{AppState, http::Body};

/// The default and maximum number of entries per page. Pages are built in memory.
const MAX_PAGE_SIZE: usize = 1000;

const CATALOG: &str = "/v2/_catalog";

/// The paging parameter `?last=` holds either a repository name or an encrypted token. A token starts with this
/// character, which no repository name does.
const TOKEN_PREFIX: char = '~';

/// The paging parameters `?n=` and `?last=`.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct PageParams {
    limit: usize,
    last: Option<String>,
    /// The request's `ns` parameter, repeated in the link to the next page.
    ns: Option<String>,
}

impl PageParams {
    /// Parses the paging parameters of `uri`.
    ///
    /// # Errors
    /// Fails with 400 if `n` is not a number.
    pub(super) fn read(uri: &Uri) -> Result<Self, OciError> {
        let mut page = Self { limit: MAX_PAGE_SIZE, last: None, ns: None };
        for (name, value) in url::form_urlencoded::parse(uri.query().unwrap_or_default().as_bytes()) {
            match name.as_ref() {
                "n" => {
                    let digits = !value.is_empty() && value.bytes().all(|c| c.is_ascii_digit());
                    if !digits {
                        let text = "n is not a number of entries";
                        let code = ErrorCode::PaginationNumberInvalid;
                        return Err(OciError::new(StatusCode::BAD_REQUEST, code, text));
                    }
                    // A number that overflows is treated as the maximum page size.
                    page.limit = value.parse().unwrap_or(usize::MAX).min(MAX_PAGE_SIZE);
                }
                "ns" => page.ns = Some(value.into_owned()),
                "last" if !value.is_empty() => page.last = Some(value.into_owned()),
                _ => {}
            }
        }
        Ok(page)
    }

    /// Returns how many entries to fetch: one more than the page size, to detect a next page. `n=0` lists nothing
    /// (distribution spec, "Listing Tags").
    fn fetch_count(&self) -> usize {
        if self.limit == 0 { 0 } else { self.limit + 1 }
    }

    fn link(&self, path: &str, last: &str) -> Option<HeaderValue> {
        let mut query = url::form_urlencoded::Serializer::new(String::new());
        query.append_pair("n", &self.limit.to_string()).append_pair("last", last);
        if let Some(ns) = &self.ns {
            query.append_pair("ns", ns);
        }
        let query = query.finish();
        HeaderValue::from_str(&format!("<{path}?{query}>; rel=\"next\"")).ok()
    }

    /// Truncates `entries` to the page size, and returns the `Link` header for the next page if there were more.
    fn truncate(&self, entries: &mut Vec<String>, path: &str) -> Option<HeaderValue> {
        let more = entries.len() > self.limit;
        entries.truncate(self.limit);
        entries.last().filter(|_| more).and_then(|last| self.link(path, last))
    }

    pub(super) fn last<T: std::str::FromStr>(&self, what: &str) -> Result<Option<T>, OciError> {
        let parse = |text: &String| text.parse().map_err(|_| invalid_cursor(format!("last is not a {what}")));
        self.last.as_ref().map(parse).transpose()
    }
}

pub(super) async fn tags(
    app: &AppState,
    permit: Permit<'_>,
    target: &Target,
    page: &PageParams,
    after: Option<&Tag>,
) -> Result<Response<Body>, ServiceError> {
    let name = &target.repository;
    // Query even for `n=0`, so that an unknown repository always gets 404.
    let found = app.services.pull.tag_list(permit, target, after, page.fetch_count().max(1)).await?;
    let mut tags: Vec<String> = found.tags.iter().map(ToString::to_string).collect();
    let link = page.truncate(&mut tags, &format!("/v2/{name}/tags/list"));
    let mut response = list_response(&json!({ "name": name.as_str(), "tags": tags }), link);
    response.headers_mut().insert("x-flotilla-cache", cache_status(found.freshness));
    Ok(response)
}

/// Lists the repositories that the caller may see.
///
/// The link to the next page names the repository at which the search stopped. If the caller may not see that
/// repository, its name is encrypted.
pub(super) async fn catalog(
    app: &AppState,
    permit: Permit<'_>,
    caller: &Caller,
    page: &PageParams,
) -> Result<Response<Body>, OciError> {
    let access = &app.services.access;
    let after: Option<Name> = match page.last.as_deref().and_then(|last| last.strip_prefix(TOKEN_PREFIX)) {
        Some(token) => {
            let name = access.open_page_token(caller, CATALOG, token).and_then(|name| name.parse().ok());
            Some(name.ok_or_else(|| invalid_cursor("last is not a token that this registry issued"))?)
        }
        None => page.last("repository name")?,
    };
    if page.limit == 0 {
        return Ok(list_response(&json!({ "repositories": [] }), None));
    }
    let found = app.services.repositories.list(permit, after.as_ref(), page.limit).await;
    let (found, next) = found.map_err(|error| service_error(app, &error))?;
    let names: Vec<&str> = found.iter().map(|repository| repository.name.as_str()).collect();
    let link = match next {
        Some(next) if names.last() == Some(&next.as_str()) => page.link(CATALOG, next.as_str()),
        Some(next) => {
            let token =
                access.page_token(caller, CATALOG, next.as_str()).map_err(|error| service_error(app, &error))?;
            page.link(CATALOG, &format!("{TOKEN_PREFIX}{token}"))
        }
        None => None,
    };
    Ok(list_response(&json!({ "repositories": names }), link))
}

fn invalid_cursor(text: impl Into<String>) -> OciError {
    OciError::new(StatusCode::BAD_REQUEST, ErrorCode::PaginationNumberInvalid, text)
}

pub(super) async fn referrers(
    app: &AppState,
    permit: Permit<'_>,
    target: &Target,
    digest: &Digest,
    head: &request::Parts,
) -> Result<Response<Body>, ServiceError> {
    let uri = &head.uri;
    let query = uri.query().unwrap_or_default();
    let artifact_type = url::form_urlencoded::parse(query.as_bytes())
        .find_map(|(name, value)| (name == "artifactType" && !value.is_empty()).then_some(value));
    let last = url::form_urlencoded::parse(query.as_bytes()).find(|(name, _)| name == "last");
    let last: Option<Digest> = last.and_then(|(_, last)| last.parse().ok());
    let types = artifact_type.iter().map(ToString::to_string).collect();
    // Look up archived referrers too, so that they can be hidden. The upstream's list may still contain them, and
    // `merge_referrers` must know which entries to remove from that list.
    let filter = ReferrerFilter { types, archived: None };
    let (images, repository) = (&app.services.images, &target.repository);
    // The upstream's referrers are added to the first page.
    let (index, freshness) = match last {
        None => app.services.pull.referrers(permit, target, digest).await.map(|list| (list.index, list.freshness))?,
        Some(_) => (Bytes::new(), Freshness::Hit),
    };
    // Only its size ends a page, because cosign and other users of go-containerregistry never ask for a second one.
    let (mut local, next) = images.referrers(permit, repository, digest, &filter, last.as_ref(), usize::MAX)?;
    if is_cosign(head) {
        let (moved, _) = app.services.signing.moved_bundles(permit, repository, digest).await?;
        local.retain(|referrer| !moved.contains(&referrer.digest));
    }
    let comes_later =
        |other: &Digest| next.is_some_and(|end| images.is_later_referrer(repository, digest, other, &end));
    let index = if local.is_empty() && last.is_none() { index } else { merge_referrers(&index, &local, comes_later) };
    // The upstream's list contains all artifact types, so filter it here.
    let filtered = artifact_type.and_then(|wanted| filtered(&index, &wanted));
    let is_filtered = filtered.is_some();
    let mut response = Response::new(filtered.map_or(Body::Full(index), Body::from));
    let media_type = HeaderValue::from_static("application/vnd.oci.image.index.v1+json");
    response.headers_mut().insert(header::CONTENT_TYPE, media_type);
    response.headers_mut().insert("x-flotilla-cache", cache_status(freshness));
    if let Some(next) = next {
        let mut query = url::form_urlencoded::Serializer::new(String::new());
        query.extend_pairs(filter.types.iter().map(|wanted| ("artifactType", wanted)));
        query.extend_pairs(
            url::form_urlencoded::parse(uri.query().unwrap_or_default().as_bytes()).filter(|(name, _)| name == "ns"),
        );
        let query = query.append_pair("last", &next.to_string()).finish();
        let link = format!("</v2/{}/referrers/{digest}?{query}>; rel=\"next\"", target.repository);
        response.headers_mut().extend(HeaderValue::from_str(&link).ok().map(|link| (header::LINK, link)));
    }
    if is_filtered {
        response.headers_mut().insert("OCI-Filters-Applied", HeaderValue::from_static("artifactType"));
    }
    Ok(response)
}

/// Builds one page of referrers by merging two lists: `local` is stored here, and `index` comes from the upstream.
/// Archived referrers are left out.
///
/// A referrer that is both stored here and listed by the upstream must appear only once, so the upstream's entry is
/// dropped. `local` holds only the current page. For the later pages, `comes_later` tells whether they contain a given
/// digest.
fn merge_referrers(index: &[u8], local: &[Referrer], comes_later: impl Fn(&Digest) -> bool) -> Bytes {
    let mut seen: BTreeSet<String> = local.iter().map(|referrer| referrer.digest.to_string()).collect();
    let active = local.iter().filter(|referrer| !referrer.is_archived);
    let mut manifests: Vec<serde_json::Value> = active.map(Referrer::descriptor).collect();
    let index: serde_json::Value = serde_json::from_slice(index).unwrap_or_default();
    for other in index["manifests"].as_array().into_iter().flatten() {
        let Some(digest) = other["digest"].as_str() else { continue };
        if seen.insert(digest.to_owned()) && !digest.parse().is_ok_and(|digest| comes_later(&digest)) {
            manifests.push(other.clone());
        }
    }
    let media_type = MediaType::OCI_INDEX;
    json!({ "schemaVersion": 2, "mediaType": media_type, "manifests": manifests }).to_string().into()
}

/// Returns `index` with only the referrers of `artifact_type`, or `None` if it is not a valid index.
fn filtered(index: &[u8], artifact_type: &str) -> Option<Vec<u8>> {
    let mut index: serde_json::Value = serde_json::from_slice(index).ok()?;
    let referrers = index.get_mut("manifests")?.as_array_mut()?;
    referrers.retain(|referrer| referrer["artifactType"] == artifact_type);
    serde_json::to_vec(&index).ok()
}

fn service_error(app: &AppState, error: &ServiceError) -> OciError {
    OciError::from_service(error, &app.account_id())
}

fn list_response(list: &serde_json::Value, link: Option<HeaderValue>) -> Response<Body> {
    let mut response = super::json(list);
    if let Some(link) = link {
        response.headers_mut().insert(header::LINK, link);
    }
    response
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(query: &str) -> Result<PageParams, OciError> {
        PageParams::read(&format!("/v2/a/tags/list?{query}").parse().unwrap())
    }

    #[test]
    fn page_parameters_are_parsed_and_capped() {
        assert_eq!(read("").unwrap(), PageParams { limit: MAX_PAGE_SIZE, last: None, ns: None });
        assert_eq!(read("n=3&last=v1").unwrap(), PageParams { limit: 3, last: Some("v1".into()), ns: None });
        assert_eq!(read("n=99999999999999999999999").unwrap().limit, MAX_PAGE_SIZE);
        assert_eq!(read("n=0").unwrap().fetch_count(), 0);
        for bad in ["n=-1", "n=", "n=x", "n=1.5"] {
            assert_eq!(read(bad).unwrap_err().status(), 400, "{bad}");
        }
        assert!(read("last=%2F").unwrap().last::<Name>("repository name").is_err());
    }

    #[test]
    fn a_page_has_a_next_link_only_if_more_entries_follow() {
        let entries = |n: usize| (0..n).map(|i| format!("t/{i}")).collect::<Vec<_>>();
        let page = read("n=2").unwrap();
        let mut found = entries(3);
        let link = page.truncate(&mut found, "/v2/a/tags/list").unwrap();
        assert_eq!(link, "</v2/a/tags/list?n=2&last=t%2F1>; rel=\"next\"");
        assert_eq!(found, entries(2));
        assert_eq!(page.truncate(&mut entries(2), "/x"), None);
        let link = read("n=1&ns=quay.io").unwrap().truncate(&mut entries(2), "/v2/quay/a/tags/list").unwrap();
        assert_eq!(link, "</v2/quay/a/tags/list?n=1&last=t%2F0&ns=quay.io>; rel=\"next\"");
        let none = read("n=0").unwrap();
        let mut found = entries(1);
        assert_eq!((none.truncate(&mut found, "/x"), found.len()), (None, 0));
    }
}
