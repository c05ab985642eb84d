//! Sends the requests of `object_store` through the node's HTTP client, so that its egress rules, proxies and
//! certificate authorities apply.

use std::{fmt, sync::Arc};

use async_trait::async_trait;
use bytes::Bytes;
use flotilla_base::causes;
use futures_util::stream;
use http::{HeaderMap, HeaderValue, Method, header};
use http_body_util::{BodyExt, StreamBody};
use hyper::body::Frame;
use object_store::{
    ClientOptions,
    client::{HttpClient, HttpError as StoreHttpError, HttpRequest, HttpResponse, HttpResponseBody, HttpService},
};
use url::Url;

use super::failure::{Failure, Kind, Refusal};
use crate::{
    AwsIdentity, BlockReason, HttpError,
    net::{
        destinations::NamedBy,
        http_client::{Body, ClientProfile, OutgoingRequest, UpstreamResponse},
        origin::UrlOrigin,
    },
    session::SharedState,
};

/// Maximum size of a reply that `object_store` reads into memory. A page of a listing has up to 5,000 names.
const MAX_REPLY_BYTES: u64 = 32 << 20;
/// How much of a refusal is read.
const REFUSAL_BYTES: usize = 16 << 10;
/// A write has this many times the usual time limits, because a server may be slow to store, and no pull waits for it.
const WRITE_TIMEOUTS: u32 = 6;
/// The same for the other requests of a job, and for any read of an object, which is a blob's last source.
const JOB_TIMEOUTS: u32 = 3;
const SSE_ADVICE: &str = " (if its policy demands server-side encryption, check the key sse, or FLOTILLA_BUCKET_SSE)";
/// How a node's page `/` begins.
const FLOTILLA_WELCOME: &str = "flotilla:";

/// Marks a request whose reply is streamed to the caller, and may therefore have any length.
#[derive(Clone)]
pub(super) struct Streamed;

#[derive(Clone)]
pub(super) struct Transport {
    pub(super) shared: Arc<SharedState>,
    pub(super) profile: ClientProfile,
    /// The bucket's name, for messages.
    pub(super) bucket: String,
    /// The advice for a user whose credentials the server refuses.
    pub(super) advice_if_denied: Option<&'static str>,
    /// The source of an S3 bucket's keys. It renews those that the server refuses.
    pub(super) identity: Option<AwsIdentity>,
    pub(super) is_for_job: bool,
}

impl fmt::Debug for Transport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Transport")
    }
}

impl object_store::client::HttpConnector for Transport {
    fn connect(&self, _: &ClientOptions) -> object_store::Result<HttpClient> {
        Ok(HttpClient::new(self.clone()))
    }
}

#[async_trait]
impl HttpService for Transport {
    /// Returns only successful replies. `object_store` would quote any other in full, and judge it by its status alone.
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, StoreHttpError> {
        let (mut head, content) = request.into_parts();
        let unusable = || Failure { kind: Kind::Other, text: "the endpoint is not an http or https URL".to_owned() };
        let url = Url::parse(&head.uri.to_string()).map_err(|_| unusable())?;
        let origin = UrlOrigin::of(&url).ok_or_else(unusable)?;
        let content = content.collect().await?.to_bytes();
        let is_write = matches!(head.method, Method::PUT | Method::POST);
        if is_write {
            head.headers.entry(header::CONTENT_LENGTH).or_insert(HeaderValue::from(content.len()));
        }
        let is_completion = is_completion(&head.method, &url);
        let is_listing =
            url.query_pairs().any(|(name, value)| name == "list-type" || name == "comp" && value == "list");
        let is_streamed = head.extensions.get::<Streamed>().is_some();
        let timeout_factor = match head.method == Method::PUT || is_completion {
            true => WRITE_TIMEOUTS,
            false if self.is_for_job || is_streamed => JOB_TIMEOUTS,
            false => 1,
        };
        let response =
            self.send(head.method, &url, &origin, head.headers, content, timeout_factor).await.map_err(unanswered)?;
        if !response.status.is_success() {
            let mut failure = self.explain(response, &url, &origin).await;
            // S3 does not say which condition of a policy has failed.
            if is_write && self.identity.is_some() && failure.text.contains("403 AccessDenied") {
                failure.text += SSE_ADVICE;
            }
            return Err(failure.into());
        }
        let limit = if is_streamed { u64::MAX } else { MAX_REPLY_BYTES };
        let mut body = limited(response.body, limit);
        // S3 sends status 200 before it joins the parts, and reports a failure in the body.
        if is_completion || is_listing {
            let bytes = body.bytes().await?;
            let text = String::from_utf8_lossy(&bytes);
            if !(if is_listing { is_whole_listing(&text) } else { text.contains("</ETag>") }) {
                let refusal = Refusal::read(response.status, &response.headers, &text);
                let text = format!("{origin} sent a reply that is cut, or not from a storage service");
                return Err(match refusal.has_code() {
                    true => refusal.into_failure(&origin.to_string(), &self.bucket).into(),
                    false => Failure { kind: Kind::Cut, text }.into(),
                });
            }
            body = bytes.into();
        }
        let mut reply = HttpResponse::new(body);
        *reply.status_mut() = response.status;
        *reply.headers_mut() = response.headers;
        Ok(reply)
    }
}

impl Transport {
    async fn send(
        &self,
        method: Method,
        url: &Url,
        origin: &UrlOrigin,
        headers: HeaderMap,
        content: Bytes,
        timeout_factor: u32,
    ) -> Result<UpstreamResponse, HttpError> {
        // Azure's and Google's metadata services demand these headers.
        let is_for_metadata = headers.contains_key("metadata") || headers.contains_key("metadata-flavor");
        let named_by = if is_for_metadata { NamedBy::CredentialSource } else { NamedBy::Operator };
        let outgoing = OutgoingRequest { method, url, origin, named_by, headers };
        self.shared.http.send(&ClientProfile { timeout_factor, ..self.profile.clone() }, outgoing, content).await
    }

    async fn explain(&self, response: UpstreamResponse, url: &Url, origin: &UrlOrigin) -> Failure {
        let refusal = Refusal::read(response.status, &response.headers, &self.beginning(response.body).await);
        if !refusal.has_code() && response.status.is_client_error() && self.is_flotilla(url, origin).await {
            return is_flotilla_itself(&origin.to_string());
        }
        let mut failure = refusal.into_failure(&origin.to_string(), &self.bucket);
        if failure.kind == Kind::Expired {
            self.identity.iter().for_each(AwsIdentity::renew_expired);
        } else if failure.kind.is_denial() {
            self.identity.iter().for_each(AwsIdentity::renew_soon);
            failure.text.extend(self.advice_if_denied.map(|advice| format!(" ({advice})")));
        }
        failure
    }

    async fn is_flotilla(&self, url: &Url, origin: &UrlOrigin) -> bool {
        let Ok(root) = url.join("/") else { return false };
        let Ok(page) = self.send(Method::GET, &root, origin, HeaderMap::new(), Bytes::new(), 1).await else {
            return false;
        };
        self.beginning(page.body).await.starts_with(FLOTILLA_WELCOME)
    }

    /// Returns as much of a body's beginning as arrives in time.
    async fn beginning(&self, mut body: Body) -> String {
        let mut bytes = Vec::new();
        let read = async {
            while bytes.len() < REFUSAL_BYTES
                && let Some(Ok(chunk)) = body.chunk().await
            {
                bytes.extend_from_slice(&chunk);
            }
        };
        let _ = tokio::time::timeout(self.shared.head_timeout, read).await;
        String::from_utf8_lossy(&bytes).into_owned()
    }
}

/// Returns whether a request completes an upload in parts.
fn is_completion(method: &Method, url: &Url) -> bool {
    method == Method::POST && url.query_pairs().any(|(name, _)| name == "uploadId")
}

/// `object_store` would take any other document, such as a proxy's page, for an empty listing.
fn is_whole_listing(text: &str) -> bool {
    let last_tag = text.rsplit('<').next().unwrap_or_default().trim_end();
    let is_end = last_tag.starts_with('/') || last_tag.ends_with("/>");
    is_end && ["ListBucket", "ListObjects", "EnumerationResults"].iter().any(|root| last_tag.contains(root))
}

fn limited(body: Body, limit: u64) -> HttpResponseBody {
    let frames = stream::try_unfold((body, limit), |(mut body, left)| async move {
        let Some(chunk) = body.chunk().await.transpose().map_err(unanswered)? else { return Ok(None) };
        let too_long = || Failure { kind: Kind::Other, text: format!("the reply of {} is too long", body.target()) };
        let left = left.checked_sub(chunk.len() as u64).ok_or_else(too_long)?;
        Ok::<_, StoreHttpError>(Some((Frame::data(chunk), (body, left))))
    });
    HttpResponseBody::new(StreamBody::new(frames))
}

/// Describes a request that got no complete reply.
fn unanswered(error: HttpError) -> Failure {
    let kind = match &error {
        HttpError::Blocked { target, reason: BlockReason::Own } => return is_flotilla_itself(target),
        HttpError::Resolve { .. }
        | HttpError::Connect { .. }
        | HttpError::Tls { .. }
        | HttpError::Proxy { .. }
        | HttpError::ProxyStatus { status: 500.., .. } => Kind::Unreachable,
        HttpError::Cut { .. } => Kind::Cut,
        HttpError::ConnectTimeout { .. } | HttpError::HeadTimeout { .. } | HttpError::Stalled { .. } => Kind::TimedOut,
        _ => Kind::Other,
    };
    Failure { kind, text: causes(&error) }
}

fn is_flotilla_itself(server: &str) -> Failure {
    let text = format!(
        "the endpoint {server} is Flotilla itself, as after `flotilla env`. Name the bucket's server in \
         FLOTILLA_BUCKET_ENDPOINT (for Amazon, https://s3.REGION.amazonaws.com), and its keys in \
         FLOTILLA_BUCKET_ACCESS_KEY_ID and FLOTILLA_BUCKET_SECRET_ACCESS_KEY"
    );
    Failure { kind: Kind::Other, text }
}
