//! Answers a request for a blob that carries an agent's ask.

use flotilla_base::ByteRange;
use flotilla_fleet::{ANSWER_TYPE, ASK_HEADER, Ask, FEED_TYPE, RESUME_HEADER, Reply};
use flotilla_oci::{
    Digest,
    range::{self, RangeRequest},
};
use flotilla_registry::cache_rule::Target;
use flotilla_service::{Permit, SignedIn};
use http::{HeaderMap, HeaderValue, Response, StatusCode, header};

use super::{
    Endpoint,
    blobs::{self, ReadFailure},
    reply,
};
use crate::{
    AppState,
    http::{Body, RequestContext},
};

/// Returns the request's ask. One that this release does not understand is ignored, so that a newer agent gets the blob
/// as any client does.
pub(super) fn ask(headers: &HeaderMap) -> Option<Ask> {
    Ask::parse(headers.get(ASK_HEADER)?.as_bytes())
}

pub(super) async fn get(
    app: &AppState,
    context: &RequestContext,
    permit: Permit<'_>,
    (target, digest): (&Target, &Digest),
    headers: &HeaderMap,
    ask: Ask,
) -> Result<Response<Body>, ReadFailure> {
    let (begins_pull, repeats_pull) = (matches!(ask, Ask::Join { .. }), matches!(ask, Ask::Pass {}));
    let range = if let Ask::Join { range, .. } = &ask { range.clone() } else { None };
    // A proxy must not give one agent's tickets to another.
    let response = Response::builder().header(header::CACHE_CONTROL, "no-store");
    let (reply, served) = app.services.agents.serve(permit, target, digest, ask).await?;
    let is_plain = matches!(reply, Reply::Plain) && range.is_none();
    if let Some(served) = served.as_ref().filter(|_| begins_pull && !is_plain) {
        context.log.update(|fields| fields.source = Some("agent"));
        // The history counts what clients received, whichever machine sent it.
        if let Some(counter) = app.services.pull_counts.traffic.served_bytes(target) {
            counter.inc_by(wanted_bytes(range.as_deref(), served.len.0));
        }
    }
    Ok(match (reply, served) {
        (Reply::Plain, Some(served)) if begins_pull && is_plain => {
            blobs::respond(app, context, target, digest, headers, served)?
        }
        (Reply::Plain, Some(served)) if repeats_pull => {
            let response = blobs::respond(app, context, target, digest, headers, served)?;
            // The history has counted these bytes when the pull began.
            context.log.update(|fields| fields.served_bytes = None);
            response
        }
        (Reply::Answer(answer), served) => {
            let mut response = response.header(header::CONTENT_TYPE, ANSWER_TYPE);
            if let Some(served) = served.filter(|_| begins_pull) {
                response = response.header(reply::CACHE_STATUS, reply::cache_status(served.freshness));
            }
            // These types always encode.
            reply::finish(response, serde_json::to_vec(&answer).unwrap_or_default().into())
        }
        (Reply::Stream(body), _) => {
            // nginx would otherwise hold back hashes until its buffer is full.
            let response = response.header(header::CONTENT_TYPE, FEED_TYPE).header("x-accel-buffering", "no");
            reply::finish(response, Body::Stream(body))
        }
        (Reply::Empty | Reply::Plain, _) => reply::finish(response.status(StatusCode::NO_CONTENT), Body::Empty),
    })
}

/// Returns how many bytes of a blob of `len` bytes the agent's client has requested.
fn wanted_bytes(wanted: Option<&str>, len: u64) -> u64 {
    match wanted.map_or(RangeRequest::FullBody, |text| range::parse(text, len)) {
        RangeRequest::FullBody => len,
        RangeRequest::Ranges(ranges) => ranges.iter().map(ByteRange::len).sum(),
        RangeRequest::Unsatisfiable | RangeRequest::TooMany => 0,
    }
}

/// Authenticates an ask that continues a pull, if it has a valid token from [`resume_token`].
pub(super) async fn sign_in(app: &AppState, endpoint: &Endpoint, headers: &HeaderMap) -> Option<SignedIn> {
    let Endpoint::Blob { name, digest } = endpoint else { return None };
    let token = headers.get(RESUME_HEADER)?.to_str().ok()?;
    ask(headers).filter(|ask| !matches!(ask, Ask::Join { .. }))?;
    Box::pin(app.services.access.sign_in_to_resume(name, digest, token)).await
}

/// Returns the token for the later asks of a pull, if the request begins one with credentials that expire.
pub(super) fn resume_token(
    app: &AppState,
    endpoint: &Endpoint,
    headers: &HeaderMap,
    caller: &SignedIn,
) -> Option<HeaderValue> {
    let Endpoint::Blob { name, digest } = endpoint else { return None };
    ask(headers).filter(|ask| matches!(ask, Ask::Join { .. }))?;
    app.services.access.resume_token(caller, name, digest)?.try_into().ok()
}

pub(super) fn with_resume_token(mut response: Response<Body>, token: Option<HeaderValue>) -> Response<Body> {
    // Only an answer is kept out of a proxy's cache.
    if let Some(token) = token
        && response.headers().get(header::CONTENT_TYPE).is_some_and(|own| own == ANSWER_TYPE)
    {
        response.headers_mut().insert(RESUME_HEADER, token);
    }
    response
}
