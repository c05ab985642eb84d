//! A client for the parts of the OCI distribution API that copying images needs.

use std::time::Duration;

use bytes::Bytes;
use flotilla_aws::ecr::{GetAuthorizationToken, GetAuthorizationTokenInput};
use flotilla_oci::{Digest, Manifest, Tag};
use http::{HeaderMap, HeaderName, HeaderValue, Method, Request, Response, StatusCode, header, uri::PathAndQuery};
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use serde::{Deserialize, de::DeserializeOwned};

use super::{
    digest::has_digest,
    error::CopyError,
    layout::{Descriptor, Entries},
};
use crate::{access::login, client::transport::Transport, error::CliError, output::plain, session::Session};

/// The `Accept` header for manifest requests: the four media types that all clients accept.
pub(crate) const ACCEPT: &str = "application/vnd.oci.image.index.v1+json, application/vnd.oci.image.manifest.v1+json, \
    application/vnd.docker.distribution.manifest.list.v2+json, application/vnd.docker.distribution.manifest.v2+json";
/// Timeout of one request. It is long because the node may first have to fetch an image from its upstream. Sending an
/// upload chunk over a slow link also takes time.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(300);
/// Maximum time between two frames of a response body.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// Maximum attempts when the node answers 429 or 503 with `Retry-After`.
const MAX_ATTEMPTS: u32 = 6;
const MAX_RETRY_DELAY: Duration = Duration::from_secs(30);

pub(super) struct RegistryClient {
    transport: Transport,
    authorization: HeaderValue,
}

/// A fetched manifest whose digest has been verified.
#[derive(Clone, Debug)]
pub(super) struct FetchedManifest {
    pub(super) digest: Digest,

    pub(super) bytes: Bytes,
    pub(super) manifest: Manifest,
}

/// The location to which the next request of an upload is sent.
#[derive(Clone, Debug)]
pub(super) struct Upload(PathAndQuery);

impl RegistryClient {
    pub(super) async fn sign_in(session: &Session) -> Result<Self, CliError> {
        let output = session.call::<GetAuthorizationToken>(&GetAuthorizationTokenInput::default()).await?;
        let token = output.authorization_data.first().map(|data| data.authorization_token.as_str());
        let token = token.filter(|token| login::password(token).is_some()).ok_or(CliError::Token)?;
        Self::with_login(session.client.transport().clone(), token)
    }

    /// Creates a client with Basic authentication. `login` is `user:password` in base64.
    pub(super) fn with_login(transport: Transport, login: &str) -> Result<Self, CliError> {
        let mut authorization = HeaderValue::from_str(&format!("Basic {login}")).map_err(|_| CliError::Token)?;
        authorization.set_sensitive(true);
        Ok(Self { transport, authorization })
    }

    pub(super) async fn manifest(&self, repository: &str, reference: &str) -> Result<FetchedManifest, CliError> {
        let what = format!("{repository} {reference}");
        let target = format!("/v2/{repository}/manifests/{reference}");
        let reply = self.send_with_retries(Method::GET, &target, &[(header::ACCEPT, ACCEPT)], Bytes::new()).await?;
        let (head, bytes) = expect(&what, &[StatusCode::OK], reply)?.into_parts();
        let named = reference.parse().ok().or_else(|| text(&head.headers, "docker-content-digest").parse().ok());
        let digest = named.filter(|digest| has_digest(&bytes, digest));
        let digest = digest.ok_or_else(|| CopyError::Mismatch { what: what.clone() })?;
        let manifest = Manifest::parse(Some(text(&head.headers, "content-type")), &bytes)
            .map_err(|source| CopyError::Manifest { what, source })?;
        Ok(FetchedManifest { digest, bytes, manifest })
    }

    /// Returns whether the repository has the manifest or can fetch it from its upstream.
    pub(super) async fn has_manifest(&self, repository: &str, digest: &Digest) -> Result<bool, CliError> {
        let target = format!("/v2/{repository}/manifests/{digest}");
        let reply = self.send_with_retries(Method::HEAD, &target, &[(header::ACCEPT, ACCEPT)], Bytes::new()).await?;
        Ok(reply.status() == StatusCode::OK)
    }

    /// Returns whether the repository has a tag or can fetch it from its upstream. Fails if that is not known.
    pub(super) async fn has_tag(&self, repository: &str, tag: &str) -> Result<bool, CliError> {
        let reply = self.inquire(Method::HEAD, &format!("/v2/{repository}/manifests/{tag}")).await?;
        let reply = expect(&format!("{repository} {tag}"), &[StatusCode::OK, StatusCode::NOT_FOUND], reply)?;
        Ok(reply.status() == StatusCode::OK)
    }

    /// Returns whether the repository serves a blob. Starts a download to find out, because a `HEAD` also denies a blob
    /// whose nodes are unreachable, so that a pusher uploads it again.
    pub(super) async fn has_blob(&self, repository: &str, digest: &Digest) -> Result<bool, CliError> {
        let target = path(&format!("/v2/{repository}/blobs/{digest}"))?;
        let reply = self.transport.open(self.request(Method::GET, target, &[], Bytes::new())?, REQUEST_TIMEOUT).await?;
        match reply.status() {
            StatusCode::OK => Ok(true),
            StatusCode::NOT_FOUND => Ok(false),
            _ => Err(refusal(&format!("blob {digest} of {repository}"), reply).await),
        }
    }

    /// Lists the referrers of an image, such as signatures and attestations.
    pub(super) async fn referrers(&self, repository: &str, digest: &Digest) -> Result<Vec<Descriptor>, CliError> {
        let (pages, _) = self
            .pages::<Entries>(
                format!("referrers of {repository}@{digest}"),
                &format!("/v2/{repository}/referrers/{digest}"),
            )
            .await?;
        Ok(pages.into_iter().filter_map(|page| page.manifests).flatten().collect())
    }

    /// Lists the tags, and returns whether the list has those of the upstream too.
    pub(super) async fn tags(&self, repository: &str) -> Result<(Vec<Tag>, bool), CliError> {
        #[derive(Deserialize)]
        struct Page {
            tags: Option<Vec<Tag>>,
        }
        let (pages, is_current) =
            self.pages::<Page>(format!("tags of {repository}"), &format!("/v2/{repository}/tags/list")).await?;
        Ok((pages.into_iter().filter_map(|page| page.tags).flatten().collect(), is_current))
    }

    async fn pages<T: DeserializeOwned>(&self, what: String, first: &str) -> Result<(Vec<T>, bool), CliError> {
        let mut target = path(first)?;
        let mut all = Vec::new();
        loop {
            let reply = self.inquire(Method::GET, target.as_str()).await?;
            let (head, bytes) = expect(&what, &[StatusCode::OK], reply)?.into_parts();
            let malformed = |error| CliError::Outcome(format!("the list of {what} is malformed: {error}"));
            all.push(serde_json::from_slice(&bytes).map_err(malformed)?);
            let next = text(&head.headers, "link").split_once('<').and_then(|(_, rest)| rest.split_once('>'));
            match next.and_then(|(next, _)| path(next).ok()).filter(|next| *next != target) {
                Some(next) => target = next,
                None => return Ok((all, text(&head.headers, "x-flotilla-cache") != "stale")),
            }
        }
    }

    /// Streams a blob to `each`, starting at offset `from`, and returns the number of bytes received.
    ///
    /// A connection that breaks in the middle of the blob is not an error. The caller must check the returned count to
    /// see whether the blob is complete.
    pub(super) async fn blob(
        &self,
        repository: &str,
        digest: &Digest,
        from: u64,
        mut each: impl FnMut(&[u8]) -> Result<(), CliError>,
    ) -> Result<u64, CliError> {
        let what = format!("blob {digest} of {repository}");
        let range = format!("bytes={from}-");
        let range = [(header::RANGE, range.as_str())];
        let (headers, status) =
            if from == 0 { (&range[..0], StatusCode::OK) } else { (&range[..], StatusCode::PARTIAL_CONTENT) };
        let target = path(&format!("/v2/{repository}/blobs/{digest}"))?;
        let reply =
            self.transport.open(self.request(Method::GET, target, headers, Bytes::new())?, REQUEST_TIMEOUT).await?;
        if reply.status() != status {
            return Err(refusal(&what, reply).await);
        }
        let (mut body, mut received) = (reply.into_body(), 0);
        while let Ok(Some(Ok(frame))) = tokio::time::timeout(IDLE_TIMEOUT, body.frame()).await {
            if let Ok(bytes) = frame.into_data() {
                each(&bytes)?;
                received += bytes.len() as u64;
            }
        }
        Ok(received)
    }

    /// Checks that the node serves a blob by fetching its first byte. An empty blob is fetched without a range.
    pub(super) async fn first_byte(&self, repository: &str, blob: &flotilla_oci::Descriptor) -> Result<(), CliError> {
        let digest = blob.digest;
        let range = [(header::RANGE, "bytes=0-0")];
        let (headers, status) =
            if blob.size.0 == 0 { (&range[..0], StatusCode::OK) } else { (&range[..], StatusCode::PARTIAL_CONTENT) };
        let target = format!("/v2/{repository}/blobs/{digest}");
        let reply = self.send_with_retries(Method::GET, &target, headers, Bytes::new()).await?;
        expect(&format!("blob {digest} of {repository}"), &[status], reply).map(drop)
    }

    /// Starts a blob upload. Returns `None` if the blob is already linked, or was mounted from the repository `from`.
    pub(super) async fn start_upload(
        &self,
        repository: &str,
        digest: &Digest,
        from: Option<&str>,
    ) -> Result<Option<Upload>, CliError> {
        let from = from.map_or_else(String::new, |from| format!("&from={from}"));
        let target = format!("/v2/{repository}/blobs/uploads/?mount={digest}{from}");
        let reply = self.send_with_retries(Method::POST, &target, &[], Bytes::new()).await?;
        let reply = expect(repository, &[StatusCode::CREATED, StatusCode::ACCEPTED], reply)?;
        if reply.status() == StatusCode::CREATED { Ok(None) } else { location(reply.headers()).map(Some) }
    }

    /// Sends a chunk that starts at offset `at`. Returns the offset at which the node expects the next chunk, which may
    /// differ from the end of this one.
    pub(super) async fn append(&self, upload: &mut Upload, at: u64, bytes: Bytes) -> Result<u64, CliError> {
        let range = content_range(at, &bytes);
        let reply = match self
            .send_with_retries(Method::PATCH, upload.0.as_str(), &[(header::CONTENT_RANGE, &range)], bytes)
            .await
        {
            // The connection broke, so ask the node how much it has received.
            Err(CliError::Transport(_)) => {
                self.send_with_retries(Method::GET, upload.0.as_str(), &[], Bytes::new()).await?
            }
            reply => reply?,
        };
        let known = [StatusCode::ACCEPTED, StatusCode::NO_CONTENT, StatusCode::RANGE_NOT_SATISFIABLE];
        let reply = expect("upload", &known, reply)?;
        *upload = location(reply.headers())?;
        let last = text(reply.headers(), "range").rsplit('-').next().and_then(|last| last.parse::<u64>().ok());
        // The `Range` header is `0-0` both for an empty upload and after one byte. Treat it as empty, because this
        // function never sends a chunk of just one byte.
        Ok(last.filter(|last| *last > 0).map_or(0, |last| last.saturating_add(1)))
    }

    /// Sends the last chunk and completes the upload. The node then verifies the digest.
    pub(super) async fn finish(&self, upload: &Upload, digest: &Digest, at: u64, bytes: Bytes) -> Result<(), CliError> {
        let joint = if upload.0.query().is_some() { '&' } else { '?' };
        let target = format!("{}{joint}digest={digest}", upload.0);
        let range = content_range(at, &bytes);
        let range = [(header::CONTENT_RANGE, range.as_str())];
        let headers = if bytes.is_empty() { &range[..0] } else { &range[..] };
        // This request is never retried, because it ends the upload whatever its result.
        let request = self.request(Method::PUT, path(&target)?, headers, bytes)?;
        let reply = self.transport.exchange(request, REQUEST_TIMEOUT).await?;
        expect(&format!("blob {digest}"), &[StatusCode::CREATED], reply).map(drop)
    }

    pub(super) async fn put_manifest(
        &self,
        repository: &str,
        reference: &str,
        media_type: &str,
        bytes: Bytes,
    ) -> Result<(), CliError> {
        let target = format!("/v2/{repository}/manifests/{reference}");
        let reply = self.send_with_retries(Method::PUT, &target, &[(header::CONTENT_TYPE, media_type)], bytes).await?;
        expect(&format!("{repository} {reference}"), &[StatusCode::CREATED], reply).map(drop)
    }

    /// Asks about attachments. It waits for a rate limit, but not for the end of an upstream's outage.
    async fn inquire(&self, method: Method, target: &str) -> Result<Response<Bytes>, CliError> {
        let headers = [(header::ACCEPT, ACCEPT)];
        let request = self.request(method.clone(), path(target)?, &headers, Bytes::new())?;
        match self.transport.exchange(request, REQUEST_TIMEOUT).await? {
            reply if reply.status() != StatusCode::TOO_MANY_REQUESTS => Ok(reply),
            _ => self.send_with_retries(method, target, &headers, Bytes::new()).await,
        }
    }

    /// Sends a request and reads the complete response. Retries if the node answers 429 or 503 with `Retry-After`.
    async fn send_with_retries(
        &self,
        method: Method,
        target: &str,
        headers: &[(HeaderName, &str)],
        body: Bytes,
    ) -> Result<Response<Bytes>, CliError> {
        let target = path(target)?;
        let mut tries = 1;
        loop {
            let request = self.request(method.clone(), target.clone(), headers, body.clone())?;
            let reply = self.transport.exchange(request, REQUEST_TIMEOUT).await?;
            match retry_after(&reply).filter(|_| tries < MAX_ATTEMPTS) {
                Some(wait) => tokio::time::sleep(wait).await,
                None => return Ok(reply),
            }
            tries += 1;
        }
    }

    fn request(
        &self,
        method: Method,
        target: PathAndQuery,
        headers: &[(HeaderName, &str)],
        body: Bytes,
    ) -> Result<Request<Full<Bytes>>, CliError> {
        let mut request = Request::builder()
            .method(method)
            .uri(self.transport.endpoint().with_target(target))
            .header(header::AUTHORIZATION, &self.authorization)
            .header(header::USER_AGENT, concat!("flotilla/", env!("CARGO_PKG_VERSION")));
        for (name, value) in headers {
            request = request.header(name, *value);
        }
        request.body(Full::new(body)).map_err(|_| CliError::Usage("failed to build the HTTP request".into()))
    }
}

fn path(target: &str) -> Result<PathAndQuery, CliError> {
    target.parse().map_err(|_| CopyError::Upload.into())
}

/// Returns the `Retry-After` delay of a 429 or 503 response, capped at [`MAX_RETRY_DELAY`].
fn retry_after(reply: &Response<Bytes>) -> Option<Duration> {
    let is_busy = matches!(reply.status(), StatusCode::TOO_MANY_REQUESTS | StatusCode::SERVICE_UNAVAILABLE);
    let seconds = text(reply.headers(), "retry-after").parse().ok().filter(|_| is_busy)?;
    Some(Duration::from_secs(seconds).min(MAX_RETRY_DELAY))
}

fn content_range(at: u64, bytes: &Bytes) -> String {
    format!("{at}-{}", (at + bytes.len() as u64).saturating_sub(1))
}

/// Extracts the upload's path from the `Location` header. The host is ignored, so that the upload stays with the same
/// node.
fn location(headers: &HeaderMap) -> Result<Upload, CliError> {
    let uri: Option<http::Uri> = text(headers, "location").parse().ok();
    Ok(Upload(uri.and_then(|uri| uri.path_and_query().cloned()).ok_or(CopyError::Upload)?))
}

fn text<'a>(headers: &'a HeaderMap, name: &str) -> &'a str {
    headers.get(name).and_then(|value| value.to_str().ok()).unwrap_or_default()
}

fn expect(what: &str, known: &[StatusCode], reply: Response<Bytes>) -> Result<Response<Bytes>, CliError> {
    if known.contains(&reply.status()) { Ok(reply) } else { Err(refused(what, &reply).into()) }
}

async fn refusal(what: &str, reply: Response<Incoming>) -> CliError {
    let (head, body) = reply.into_parts();
    let body = http_body_util::Limited::new(body, 64 << 10).collect();
    let body = tokio::time::timeout(IDLE_TIMEOUT, body).await.ok().and_then(Result::ok);
    refused(what, &Response::from_parts(head, body.map_or_else(Bytes::new, |body| body.to_bytes()))).into()
}

fn refused(what: &str, reply: &Response<Bytes>) -> CopyError {
    let body: serde_json::Value = serde_json::from_slice(reply.body()).unwrap_or_default();
    let error = &body["errors"][0];
    let mut why = plain(error["message"].as_str().unwrap_or("no reason given"));
    if let Some(hint) = error["detail"]["hint"].as_str() {
        why = format!("{why}; {}", plain(hint));
    }
    let request_id = plain(text(reply.headers(), "x-request-id"));
    CopyError::Refused { what: what.to_owned(), status: reply.status(), why, request_id }
}
