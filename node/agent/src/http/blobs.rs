//! Serves a blob to a local client from the cache, if a node allows the request and answers the agent's ask.

use std::sync::Arc;

use bytes::{Buf, Bytes};
use flotilla_base::{ByteRange, causes};
use flotilla_fleet::{ANSWER_TYPE, ASK_HEADER, Answer, Ask, FEED_TYPE, MAX_ANSWER_BYTES};
use flotilla_oci::{
    Digest,
    range::{self, RangeRequest},
};
use flotilla_runtime::{BoxFuture, ByteStream, StreamError};
use flotilla_storage::BlobReader;
use futures_util::{TryStreamExt, stream};
use http::{HeaderMap, HeaderValue, Method, Response, StatusCode, header};
use http_body_util::{BodyExt, Limited, StreamBody};
use hyper::body::{Frame, Incoming};
use tokio::time::{Duration, timeout};

use super::{Body, BodyError, Endpoints, endpoints::Forwarded, relayed};
use crate::{Agent, AskError, NodeReply, Nodes};

/// Time limit for an ask. A node answers one for hashes within ten seconds.
const ASK_TIMEOUT: Duration = Duration::from_secs(30);
/// Time limit for opening a blob in the cache, whose disk may hang. containerd waits 30 s for a response to begin.
const OPEN_TIMEOUT: Duration = Duration::from_secs(10);
const WHOLE_RANGE: &str = "bytes=0-";

/// Returns the blob that `request` is for, if the cache should serve it. A request for a part of a blob starts no fill,
/// because lazy pulls read only a little of each layer.
pub(super) fn shared_blob(agent: &Agent, request: &Forwarded) -> Option<Digest> {
    let digest: Digest = request.target.path().rsplit_once("/blobs/")?.1.parse().ok()?;
    let headers = &request.headers;
    let is_plain = !headers.contains_key(header::IF_NONE_MATCH) && !headers.contains_key(header::IF_RANGE);
    let is_suitable =
        |range: &HeaderValue| range == WHOLE_RANGE || (agent.has(&digest) && !range.as_bytes().contains(&b','));
    (request.method == Method::GET && is_plain && headers.get(header::RANGE).is_none_or(is_suitable)).then_some(digest)
}

/// Answers a request for the blob `digest`.
///
/// # Errors
/// Returns a text that says why no node could be asked.
pub(super) async fn get(
    agent: &Arc<Agent>,
    endpoints: &Arc<Endpoints>,
    request: Forwarded,
    digest: Digest,
) -> Result<Response<Body>, String> {
    let mut opening = agent.prepare(digest).await;
    opening.is_part = request.headers.get(header::RANGE).is_some_and(|range| range != WHOLE_RANGE);
    let response = endpoints.send(&with_ask(&request, &opening.ask)).await?;
    // A refusal, a small blob and an older node's reply all go to the client as they are.
    if !has_type(&response, ANSWER_TYPE) {
        return Ok(relayed(response));
    }
    let (head, body) = response.into_parts();
    let pull = Arc::new(Pull { endpoints: endpoints.clone(), request });
    let opened = match timeout(ASK_TIMEOUT, read_answer(body)).await {
        Ok(Ok(answer)) => timeout(OPEN_TIMEOUT, agent.open(opening, answer, pull.clone())).await.unwrap_or_default(),
        _ => None,
    };
    match opened.and_then(|reader| respond(reader, &pull, head.headers)) {
        Some(response) => Ok(response),
        None => pull.pass_through().await.map(relayed),
    }
}

/// Builds the response that a node would give, on top of the `headers` of its answer. Returns `None` for a range that
/// only a node handles.
fn respond(reader: BlobReader, pull: &Arc<Pull>, mut headers: HeaderMap) -> Option<Response<Body>> {
    let (len, digest, request) = (reader.len().0, *reader.digest(), &pull.request);
    let wanted = request.headers.get(header::RANGE).and_then(|text| text.to_str().ok());
    let (status, part, extra) = match wanted.map_or(RangeRequest::FullBody, |text| range::parse(text, len)) {
        // Ollama needs the location, as `with_location` in `flotilla-api` explains.
        RangeRequest::FullBody => {
            (StatusCode::OK, ByteRange { start: 0, end: len }, (header::LOCATION, request.target.to_string()))
        }
        RangeRequest::Ranges(ranges) => {
            let &[part] = ranges.as_slice() else { return None };
            let text = format!("bytes {}-{}/{len}", part.start, part.end - 1);
            (StatusCode::PARTIAL_CONTENT, part, (header::CONTENT_RANGE, text))
        }
        RangeRequest::Unsatisfiable | RangeRequest::TooMany => return None,
    };
    headers.remove(header::CACHE_CONTROL);
    headers.remove(header::LOCATION);
    for (name, value) in [
        (header::CONTENT_TYPE, "application/octet-stream".to_owned()),
        (header::CONTENT_LENGTH, part.len().to_string()),
        (header::ACCEPT_RANGES, "bytes".to_owned()),
        (header::ETAG, format!("\"{digest}\"")),
        (header::HeaderName::from_static("docker-content-digest"), digest.to_string()),
        extra,
    ] {
        headers.insert(name, value.try_into().ok()?);
    }
    let content = Content { reader: reader.range(part), pull: pull.clone(), status, sent: 0, replacement: None };
    let chunks = stream::try_unfold(Box::new(content), |mut content| async move {
        Ok::<_, BodyError>(content.chunk().await?.map(|bytes| (Frame::data(bytes), content)))
    });
    let mut response = Response::new(StreamBody::new(chunks).boxed_unsync());
    (*response.status_mut(), *response.headers_mut()) = (status, headers);
    Some(response)
}

/// The body of a response from the cache. If the cached file turns out to be damaged, the rest comes from a node.
struct Content {
    reader: BlobReader,
    pull: Arc<Pull>,
    status: StatusCode,
    /// Number of bytes that the client has got from the cache, and that the replacement has not yet passed.
    sent: u64,
    /// A node's response to the same request. It starts over, so that the node verifies it as it would any other.
    replacement: Option<Incoming>,
}

impl Content {
    async fn chunk(&mut self) -> Result<Option<Bytes>, BodyError> {
        let body = match &mut self.replacement {
            Some(body) => body,
            None => match self.reader.chunk().await.transpose() {
                // The bytes of a failed fill may have been wrong, and must not be completed.
                Err(error) if self.reader.is_verified() => {
                    tracing::warn!(error = causes(&error), "cannot read a cached blob, so the rest comes from a node");
                    let response = self.pull.pass_through().await?;
                    if response.status() != self.status {
                        return Err(error.into());
                    }
                    self.replacement.insert(response.into_body())
                }
                chunk => return Ok(chunk?.inspect(|bytes| self.sent += bytes.len() as u64)),
            },
        };
        while let Some(frame) = body.frame().await {
            let mut bytes = frame?.into_data().unwrap_or_default();
            let passed = self.sent.min(bytes.len() as u64);
            self.sent -= passed;
            bytes.advance(passed as usize);
            if !bytes.is_empty() {
                return Ok(Some(bytes));
            }
        }
        Ok(None)
    }
}

fn with_ask(request: &Forwarded, ask: &Ask) -> Forwarded {
    let mut request = request.clone();
    // Only a zone with control characters could fail here, and the agent does not start with one.
    if let Some(mut value) = serde_json::to_vec(ask).ok().and_then(|text| HeaderValue::from_bytes(&text).ok()) {
        value.set_sensitive(true);
        request.headers.insert(ASK_HEADER, value);
    }
    request
}

fn has_type(response: &Response<Incoming>, media_type: &str) -> bool {
    response.status() == StatusCode::OK
        && response.headers().get(header::CONTENT_TYPE).is_some_and(|own| own == media_type)
}

async fn read_answer(body: Incoming) -> Result<Answer, AskError> {
    let text =
        Limited::new(body, MAX_ANSWER_BYTES).collect().await.map_err(|error| AskError::Failed(causes(&*error)))?;
    serde_json::from_slice(&text.to_bytes())
        .map_err(|error| AskError::Failed(format!("a node's answer is malformed: {error}")))
}

/// One client's request for one blob, which every later ask repeats.
struct Pull {
    endpoints: Arc<Endpoints>,
    request: Forwarded,
}

impl Pull {
    /// Gets the response from a node after all, which does not count the pull again.
    async fn pass_through(&self) -> Result<Response<Incoming>, String> {
        self.endpoints.send(&with_ask(&self.request, &Ask::Pass {})).await
    }
}

impl Nodes for Pull {
    fn ask(&self, ask: &Ask, attempt: usize) -> BoxFuture<'static, Result<NodeReply, AskError>> {
        let (endpoints, mut request) = (self.endpoints.clone(), with_ask(&self.request, ask));
        // A node that does not know agents then sends one byte instead of the blob.
        request.headers.insert(header::RANGE, HeaderValue::from_static("bytes=0-0"));
        let asked = async move {
            let sent = match attempt {
                0 => endpoints.send(&request).await,
                _ => endpoints.send_elsewhere(&request, attempt).await,
            };
            let response = sent.map_err(AskError::Failed)?;
            match response.status() {
                _ if has_type(&response, ANSWER_TYPE) => {
                    Ok(NodeReply::Answer(Box::new(read_answer(response.into_body()).await?)))
                }
                _ if has_type(&response, FEED_TYPE) => {
                    let units = response.into_body().into_data_stream();
                    Ok(NodeReply::Feed(ByteStream::new(units.map_err(|error| StreamError(Box::new(error))))))
                }
                status if status.is_success() => Ok(NodeReply::Empty),
                status @ (StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN) => Err(AskError::Refused(status.as_u16())),
                status => Err(AskError::Failed(format!("a node answered {status}"))),
            }
        };
        Box::pin(async move {
            timeout(ASK_TIMEOUT, asked).await.unwrap_or_else(|_| Err(AskError::Failed("no node answered".to_owned())))
        })
    }
}
