//! The cursor over lists that an upstream may send in pages, and the list of the referrers of a manifest.

use std::{collections::HashSet, time::Duration};

use bytes::Bytes;
use flotilla_base::ByteLen;
use flotilla_oci::{Digest, MANIFEST_LIMIT, MediaType, Name, Reference};
use flotilla_runtime::Backoff;
use http::{HeaderMap, Method, StatusCode, header};
use serde_json::Value;
use tokio::time::{Instant, sleep};
use url::Url;

use crate::{
    AuthFailure, Challenge, Upstream, UpstreamError,
    net::origin::UrlOrigin,
    requests::{catalog, exchange::RegistryRequest},
};

/// Maximum number of pages in one list. It is high because some registries send only 50 or 100 tags per page.
const MAX_PAGES: usize = 2_000;
/// Maximum total size of all pages of a tag list. It is large because Google's registries add details about every
/// manifest to their tag lists.
const TAGS_LIMIT: ByteLen = ByteLen::mib(32);
/// How long a repository counts as one without the referrers API after a 401, each of which costs a token.
const NO_REFERRERS_TTL: Duration = Duration::from_secs(60);
/// How long a page after the first is tried again. Giving up costs all earlier pages, which the next attempt would
/// request again.
const PAGE_PATIENCE: Duration = Duration::from_secs(30);
const PAGE_RETRY: Backoff = Backoff { first: Duration::from_secs(1), max: Duration::from_secs(8) };

/// A cursor over a paged list.
pub(super) struct Pages<'a> {
    upstream: &'a Upstream,
    /// The repository, or `None` for the catalogue.
    name: Option<&'a Name>,
    /// The part of the URL path after the repository's name, such as `/tags/list`. It is the same for every page.
    endpoint: String,
    accept: &'static str,
    /// Maximum bytes of all pages together.
    limit: ByteLen,
    received: u64,
    /// Path and query of the next page.
    next: Option<String>,
    visited: HashSet<String>,
}

impl Upstream {
    /// Lists all referrers of `subject` as one index of at most 4 MiB, and calls `on_page` after each page. Returns
    /// `None` if the upstream has no referrers API.
    ///
    /// # Errors
    /// As [`Upstream::tags`].
    pub async fn referrers(
        &self,
        name: &Name,
        subject: &Digest,
        on_page: impl Fn(),
    ) -> Result<Option<Bytes>, UpstreamError> {
        self.list_referrers(name, subject, on_page, is_unsupported).await
    }

    /// Like [`Upstream::referrers`], but fails for a status that no registry is known to send for a missing API. A copy
    /// would otherwise leave signatures behind without saying so.
    ///
    /// # Errors
    /// As [`Upstream::tags`].
    pub async fn referrers_to_copy(&self, name: &Name, subject: &Digest) -> Result<Option<Bytes>, UpstreamError> {
        let lacks_api = |error: &UpstreamError| match error {
            UpstreamError::Status { status, .. } => matches!(status, 400 | 405 | 406 | 501),
            error => is_unsupported(error),
        };
        self.list_referrers(name, subject, || {}, lacks_api).await
    }

    async fn list_referrers(
        &self,
        name: &Name,
        subject: &Digest,
        on_page: impl Fn(),
        lacks_api: fn(&UpstreamError) -> bool,
    ) -> Result<Option<Bytes>, UpstreamError> {
        if self.session().without_referrers.get(name).is_some() {
            return Ok(None);
        }
        let mut pages = Pages::new(self, name, format!("/referrers/{subject}"), MediaType::OCI_INDEX, MANIFEST_LIMIT);
        let mut first_page: Option<Value> = None;
        let (mut manifests, mut earlier) = (Vec::new(), HashSet::new());
        loop {
            let bytes = match pages.next().await {
                Ok(Some(bytes)) => bytes,
                Ok(None) => break,
                Err(error) if first_page.is_none() && lacks_api(&error) => return Ok(None),
                Err(UpstreamError::Unauthorized {
                    reason: AuthFailure::NotAccepted | AuthFailure::NoChallenge,
                    ..
                }) if first_page.is_none() && Box::pin(self.refuses_referrers_path(name, subject)).await? => {
                    self.session().without_referrers.put(name.clone(), (), NO_REFERRERS_TTL);
                    return Ok(None);
                }
                Err(error) => return Err(error),
            };
            let mut page: Value = serde_json::from_slice(&bytes).unwrap_or_default();
            let is_version_2 = page["schemaVersion"] == 2;
            let mut entries = match page.get_mut("manifests").filter(|_| is_version_2).map(Value::take) {
                Some(Value::Array(entries)) => entries,
                Some(Value::Null) => Vec::new(),
                _ => return Err(pages.malformed("its list of referrers is not an index")),
            };
            // Drop entries that were already on an earlier page. Such duplicates occur if the upstream adds a referrer
            // between two page requests.
            entries.retain(|entry| entry["digest"].as_str().is_none_or(|digest| !earlier.contains(digest)));
            earlier.extend(entries.iter().filter_map(|entry| entry["digest"].as_str().map(str::to_owned)));
            manifests.append(&mut entries);
            first_page.get_or_insert(page);
            on_page();
        }
        Ok(first_page.map(|mut index| {
            index["manifests"] = manifests.into();
            index.to_string().into()
        }))
    }

    /// Returns whether a 401 means an unknown path: it offers no way to sign in, and the account may read the subject.
    async fn refuses_referrers_path(&self, name: &Name, subject: &Digest) -> Result<bool, UpstreamError> {
        match self.head(name, &Reference::Digest(*subject)).await {
            Ok(_) | Err(UpstreamError::NotFound { .. }) => {}
            Err(error) => return Err(error),
        }
        let (status, headers) = self.probe_referrers(name, subject).await?;
        Ok(status == StatusCode::UNAUTHORIZED && Challenge::choose(&headers).is_none())
    }

    /// Returns whether the registry itself, rather than a proxy, says that it has no path for referrers.
    /// docker-registry says that in plain text, whereas its 404 for a manifest or a repository is JSON.
    pub async fn lacks_referrers_route(&self, name: &Name, subject: &Digest) -> bool {
        let Ok((status, headers)) = self.probe_referrers(name, subject).await else { return false };
        status == StatusCode::NOT_FOUND
            && headers.contains_key("docker-distribution-api-version")
            && headers.get("content-type").is_some_and(|kind| kind.as_bytes().starts_with(b"text/plain"))
    }

    async fn probe_referrers(&self, name: &Name, subject: &Digest) -> Result<(StatusCode, HeaderMap), UpstreamError> {
        let _permit = self.acquire_slot().await?;
        let request = RegistryRequest::new(Method::GET, format!("/v2/{name}/referrers/{subject}"));
        let answer = self.session().exchange(&RegistryRequest { name: Some(name.clone()), ..request }).await?;
        answer.body.discard().await;
        Ok((answer.status, answer.headers))
    }
}

/// Returns whether `error` means that the registry does not implement the referrers API. A 404 counts, because a
/// registry that implements it answers 200 even for a digest that has no referrers.
fn is_unsupported(error: &UpstreamError) -> bool {
    matches!(error, UpstreamError::NotFound { .. } | UpstreamError::Status { .. } | UpstreamError::NotARegistry { .. })
        || error.status() == Some(501)
}

fn may_pass(error: &UpstreamError) -> bool {
    matches!(
        error,
        UpstreamError::Throttled { .. } | UpstreamError::Unavailable { .. } | UpstreamError::CircuitOpen { .. }
    )
}

impl<'a> Pages<'a> {
    fn new(upstream: &'a Upstream, name: &'a Name, endpoint: String, accept: &'static str, limit: ByteLen) -> Self {
        let next = Some(format!("/v2/{name}{endpoint}"));
        Self { upstream, name: Some(name), endpoint, accept, limit, received: 0, next, visited: HashSet::new() }
    }

    pub(super) fn tags(upstream: &'a Upstream, name: &'a Name) -> Self {
        Self::new(upstream, name, "/tags/list".to_owned(), "application/json", TAGS_LIMIT)
    }

    /// Returns a cursor over the catalogue, whose first page has the path and query `first`.
    pub(super) fn catalog(upstream: &'a Upstream, first: String) -> Self {
        let (endpoint, accept, next) = ("/_catalog".to_owned(), "application/json", Some(first));
        Self { upstream, name: None, endpoint, accept, limit: TAGS_LIMIT, received: 0, next, visited: HashSet::new() }
    }

    pub(super) fn has_next(&self) -> bool {
        self.next.is_some()
    }

    pub(super) fn continue_at(&mut self, path: String) {
        self.next = Some(path);
    }

    pub(super) async fn next(&mut self) -> Result<Option<Bytes>, UpstreamError> {
        let Some(path) = self.next.take() else { return Ok(None) };
        if !self.visited.insert(path.clone()) {
            return Err(self.malformed("the pages of its list form a loop"));
        }
        if self.visited.len() > MAX_PAGES {
            return Err(self.malformed("its list has more than 2,000 pages"));
        }
        let (upstream, limit) = (self.upstream, self.limit);
        let request = RegistryRequest {
            name: self.name.cloned(),
            scope: self.name.is_none().then(|| catalog::SCOPE.to_owned()),
            accept: Some(self.accept),
            ..RegistryRequest::new(Method::GET, path)
        };
        let (headers, bytes) = match self.fetch(&request).await {
            Err(UpstreamError::NotFound { .. }) if self.visited.len() > 1 => {
                return Err(self.malformed("a page of its list is missing"));
            }
            answer => answer?,
        };
        self.received += bytes.len() as u64;
        if self.received > limit.0 {
            return Err(UpstreamError::TooLarge { host: upstream.session().site.name.clone(), limit });
        }
        self.next = next_link(&headers).map(|link| self.resolve(&request.path, link)).transpose()?;
        Ok(Some(bytes))
    }

    /// Fetches one page. Each attempt waits for its own turn under the upstream's concurrency limit, so a long list
    /// does not hold up pulls.
    async fn fetch(&self, request: &RegistryRequest) -> Result<(HeaderMap, Bytes), UpstreamError> {
        let (upstream, begun, mut backoff) = (self.upstream, Instant::now(), PAGE_RETRY.first);
        loop {
            let permit = upstream.acquire_slot().await?;
            let error = match upstream.session().with_retries(|| upstream.fetch_body(request, self.limit)).await {
                Err(error) if self.visited.len() > 1 && may_pass(&error) => error,
                outcome => return outcome,
            };
            drop(permit);
            let wait = error.retry_after().unwrap_or_default().max(backoff);
            if wait > PAGE_PATIENCE.saturating_sub(begun.elapsed()) {
                return Err(error);
            }
            sleep(wait).await;
            backoff = PAGE_RETRY.next(backoff);
        }
    }

    /// Returns the path and query of the next page. `link` comes from the `Link` header of the page at `current`.
    ///
    /// The result always refers to this upstream, even if `link` names another host.
    fn resolve(&self, current: &str, link: &str) -> Result<String, UpstreamError> {
        let (base, origin) = self.upstream.session().base()?;
        let url = Url::parse(&format!("{}{current}", base.as_str().trim_end_matches('/')));
        let url = url.and_then(|url| url.join(link)).map_err(|_| self.malformed("its Link header is not a URL"))?;
        let query = url.query().map(|query| format!("?{query}")).unwrap_or_default();
        // Use only the link's query string, which says where the next page starts. Do not use its host or repository
        // name. A registry behind a proxy or a redirect may put names there that do not work from this node.
        if url.path().ends_with(&self.endpoint) {
            let name = self.name.map(|name| format!("/{name}")).unwrap_or_default();
            return Ok(format!("/v2{name}{}{query}", self.endpoint));
        }
        let path = url.path().strip_prefix(base.path().trim_end_matches('/'));
        match path.filter(|path| path.starts_with('/') && UrlOrigin::of(&url).as_ref() == Some(origin)) {
            Some(path) => Ok(format!("{path}{query}")),
            None => Err(self.malformed("its Link header points outside the registry")),
        }
    }

    pub(super) fn malformed(&self, reason: &'static str) -> UpstreamError {
        UpstreamError::Malformed { host: self.upstream.session().site.name.clone(), reason }
    }
}

/// Finds the target of the link with `rel="next"` (RFC 8288).
fn next_link(headers: &HeaderMap) -> Option<&str> {
    let values = headers.get_all(header::LINK).iter().filter_map(|value| value.to_str().ok());
    let mut links = values.flat_map(|value| value.split('<')).filter_map(|link| link.split_once('>'));
    let is_next = |parameter: &str| {
        parameter.split_once('=').is_some_and(|(name, value)| {
            name.trim().eq_ignore_ascii_case("rel")
                && value.split(['"', ' ']).any(|relation| relation.eq_ignore_ascii_case("next"))
        })
    };
    links.find(|(_, parameters)| parameters.split([';', ',']).any(is_next)).map(|(target, _)| target)
}
