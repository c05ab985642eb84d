//! Serves a blob to a local client from the cache, if a node allows the request and answers the agent's ask.

use std::sync::Arc;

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

use super::{Body, Endpoints, endpoints::Forwarded, relayed};
use crate::{Agent, AskError, NodeReply, Nodes};

/// Time limit for an ask. A node answers one for hashes within ten seconds.
const ASK_TIMEOUT: Duration = Duration::from_secs(30);

/// Returns the blob that `request` is for, if the cache should serve it. A request for a part of a blob starts no fill,
/// because lazy pulls read only a little of each layer.
pub(super) fn shared_blob(agent: &Agent, request: &Forwarded) -> Option<Digest> {
    let digest: Digest = request.target.path().rsplit_once("/blobs/")?.1.parse().ok()?;
    let headers = &request.headers;
    let is_plain = !headers.contains_key(header::IF_NONE_MATCH) && !headers.contains_key(header::IF_RANGE);
    let is_suitable =
        |range: &HeaderValue| range == "bytes=0-" || (agent.has(&digest) && !range.as_bytes().contains(&b','));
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
    let opening = agent.prepare(digest).await;
    let response = endpoints.send(&with_ask(&request, &opening.ask)).await?;
    // A refusal, a small blob and an older node's reply all go to the client as they are.
    if !has_type(&response, ANSWER_TYPE) {
        return Ok(relayed(response));
    }
    let (head, body) = response.into_parts();
    let pull = Arc::new(Pull { endpoints: endpoints.clone(), request });
    let opened = match timeout(ASK_TIMEOUT, read_answer(body)).await {
        Ok(Ok(answer)) => agent.open(opening, answer, pull.clone()).await,
        _ => None,
    };
    match opened.and_then(|reader| respond(reader, &pull.request, head.headers)) {
        Some(response) => Ok(response),
        None => endpoints.send(&pull.request).await.map(relayed),
    }
}

/// Builds the response that a node would give, on top of the `headers` of its answer. Returns `None` for a range that
/// only a node handles.
fn respond(reader: BlobReader, request: &Forwarded, mut headers: HeaderMap) -> Option<Response<Body>> {
    let (len, digest) = (reader.len().0, *reader.digest());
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
    let mut reader = reader.range(part);
    let chunks = stream::poll_fn(move |cx| reader.poll_chunk(cx)).map_ok(Frame::data).map_err(Into::into);
    let mut response = Response::new(StreamBody::new(chunks).boxed_unsync());
    (*response.status_mut(), *response.headers_mut()) = (status, headers);
    Some(response)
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
