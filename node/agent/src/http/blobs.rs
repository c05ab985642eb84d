//! Serves a blob to a local client from the cache and from partners, if a node allows the request and answers the
//! agent's ask.

use std::sync::Arc;

use flotilla_base::ByteRange;
use flotilla_fleet::{ANSWER_TYPE, Ask, MAX_UNSHARED, RESUME_HEADER};
use flotilla_oci::{
    Digest,
    range::{self, RangeRequest},
};
use futures_util::stream;
use http::{HeaderMap, Method, Response, StatusCode, header};
use http_body_util::{BodyExt, StreamBody};
use hyper::body::{Body as _, Frame, Incoming};

use super::{
    Body, BodyError, Endpoints,
    content::{Content, Passed},
    endpoints::Forwarded,
    pull::{Pull, has_type, read_answer},
    relayed,
};
use crate::{
    Agent,
    reports::{Delivery, Obstacle},
};

/// Returns the blob whose bytes `request` is for.
pub(super) fn requested(request: &Forwarded) -> Option<Digest> {
    request.target.path().rsplit_once("/blobs/").filter(|_| request.method == Method::GET)?.1.parse().ok()
}

/// Returns the only range that `text` names in a blob of `len` bytes.
fn single_range(text: &str, len: u64) -> Option<ByteRange> {
    let RangeRequest::Ranges(ranges) = range::parse(text, len) else { return None };
    <[ByteRange; 1]>::try_from(ranges).ok().map(|[range]| range)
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
    let headers = &request.headers;
    let wanted = headers.get(header::RANGE).map(|text| String::from_utf8_lossy(text.as_bytes()).into_owned());
    let is_worth_asking = |text: &String| {
        single_range(text, i64::MAX as u64).is_some_and(|range| range.len() > MAX_UNSHARED.0 || agent.has(&digest))
    };
    let is_conditional = headers.contains_key(header::IF_NONE_MATCH) || headers.contains_key(header::IF_RANGE);
    let mut pull = Pull { endpoints: endpoints.clone(), request };
    if is_conditional || !wanted.as_ref().is_none_or(is_worth_asking) {
        return Ok(counted(agent, digest, endpoints.send_for_client(&pull.request).await?, pull));
    }
    let opening = agent.prepare(digest, wanted.clone()).await;
    let response = pull.send(&opening.ask, None, 0).await?;
    let is_answer = has_type(&response, ANSWER_TYPE);
    if is_answer || response.status() == StatusCode::OK && response.body().size_hint().lower() > MAX_UNSHARED.0 {
        agent.reports.set(Obstacle::PlainAnswers, !is_answer);
    }
    // A refusal, a small blob and an older node's reply all go to the client as they are.
    if !is_answer && (wanted.is_none() || !response.status().is_success()) {
        return Ok(counted(agent, digest, response, pull));
    }
    let (mut head, body) = response.into_parts();
    if let Some(mut token) = head.headers.remove(RESUME_HEADER) {
        token.set_sensitive(true);
        pull.request.headers.insert(RESUME_HEADER, token);
    }
    if let Some(body) = is_answer.then_some(body)
        && let Ok(answer) = read_answer(body).await
        && let Some(part) = single_range(wanted.as_deref().unwrap_or("bytes=0-"), answer.len.0)
    {
        let (len, is_growing, pull) = (answer.len.0, answer.is_growing, Arc::new(pull));
        // Ollama needs the location, as `with_location` in `flotilla-server` explains.
        let (status, extra) = match wanted {
            None => (StatusCode::OK, (header::LOCATION, pull.request.target.to_string())),
            Some(_) => (
                StatusCode::PARTIAL_CONTENT,
                (header::CONTENT_RANGE, format!("bytes {}-{}/{len}", part.start, part.end - 1)),
            ),
        };
        let repository = pull.request.target.to_string().replace(&digest.to_string(), "");
        let delivery = Delivery::begin(agent, (digest, repository), &answer, part, pull.clone());
        let download = Box::pin(agent.open(opening, answer, part, pull.clone())).await;
        let content =
            Content::new(download, delivery, Passed { agent: agent.clone(), pull, bytes: 0 }, part, is_growing);
        let mut response = Response::new(body_of(content, digest));
        (*response.status_mut(), *response.headers_mut()) = (status, blob_headers(head.headers, &digest, part, extra));
        return Ok(response);
    }
    drop(opening);
    Ok(counted(agent, digest, pull.send(&Ask::Pass {}, wanted.as_deref(), 0).await?, pull))
}

fn body_of(content: Content, digest: Digest) -> Body {
    let chunks = stream::try_unfold(Box::new(content), move |mut content| async move {
        let chunk = content.chunk().await.inspect_err(|error| tracing::warn!(%digest, %error, "a response ends early"));
        Ok::<_, BodyError>(chunk?.map(|bytes| (Frame::data(bytes), content)))
    });
    StreamBody::new(chunks).boxed_unsync()
}

/// Returns the part of a blob that a response has, if that is one range of a known length.
fn range_of(response: &Response<Incoming>) -> Option<ByteRange> {
    let len = response.body().size_hint().exact()?;
    let start: u64 = match response.headers().get(header::CONTENT_RANGE) {
        Some(range) => range.to_str().ok()?.strip_prefix("bytes ")?.split_once('-')?.0.parse().ok()?,
        None => (response.status() == StatusCode::OK).then_some(0)?,
    };
    let is_encoded = response.headers().contains_key(header::CONTENT_ENCODING);
    (!is_encoded).then_some(ByteRange { start, end: start.checked_add(len)? })
}

/// Relays a node's response, resumes it after a network outage, and reports its bytes.
fn counted(agent: &Arc<Agent>, digest: Digest, response: Response<Incoming>, pull: Pull) -> Response<Body> {
    if !response.status().is_success() {
        return relayed(response);
    }
    let mut passed = Passed { agent: agent.clone(), pull: Arc::new(pull), bytes: 0 };
    if let Some(range) = range_of(&response) {
        return response.map(|body| body_of(Content::relayed(body, passed, range), digest));
    }
    let count = move |frame: Frame<bytes::Bytes>| {
        passed.add(frame.data_ref().map_or(0, |bytes| bytes.len()));
        frame
    };
    relayed(response).map(|body| body.map_frame(count).boxed_unsync())
}

/// Returns the headers that a node would send, on top of those of its answer.
fn blob_headers(
    mut headers: HeaderMap,
    digest: &Digest,
    part: ByteRange,
    extra: (header::HeaderName, String),
) -> HeaderMap {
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
        if let Ok(value) = value.try_into() {
            headers.insert(name, value);
        }
    }
    headers
}
