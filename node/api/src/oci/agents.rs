//! Answers a request for a blob that carries an agent's ask.

use flotilla_base::ByteRange;
use flotilla_fleet::{ANSWER_TYPE, ASK_HEADER, Ask, FEED_TYPE, Reply};
use flotilla_oci::{
    Digest,
    range::{self, RangeRequest},
};
use flotilla_registry::cache_rule::Target;
use flotilla_service::Permit;
use http::{HeaderMap, Response, StatusCode, header};

use super::{
    blobs::{self, BlobFailure},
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
) -> Result<Response<Body>, BlobFailure> {
    let (begins_pull, repeats_pull) = (matches!(ask, Ask::Open { .. }), matches!(ask, Ask::Pass {}));
    // A proxy must not give one agent's tickets to another.
    let response = Response::builder().header(header::CACHE_CONTROL, "no-store");
    Ok(match app.services.agents.serve(permit, target, digest, ask).await? {
        (Reply::Plain, Some(served)) if begins_pull => blobs::respond(app, context, target, digest, headers, served)?,
        (Reply::Plain, Some(served)) if repeats_pull => {
            let response = blobs::respond(app, context, target, digest, headers, served)?;
            // The history has counted these bytes when the pull began.
            context.log.update(|fields| fields.served_bytes = None);
            response
        }
        (Reply::Answer(answer), served) => {
            let mut response = response.header(header::CONTENT_TYPE, ANSWER_TYPE);
            if let Some(served) = served.filter(|_| begins_pull) {
                context.log.update(|fields| fields.source = Some("agent"));
                // The history counts what clients received, whichever machine sent it.
                if let Some(counter) = app.services.pull_counts.traffic.served_bytes(target) {
                    counter.inc_by(wanted_bytes(headers, answer.len.0));
                }
                response = response.header(reply::CACHE_STATUS, reply::cache_status(served.freshness));
            }
            // These types always encode.
            reply::finish(response, serde_json::to_vec(&answer).unwrap_or_default().into())
        }
        (Reply::Feed { len, body }, _) => {
            let response = response.header(header::CONTENT_TYPE, FEED_TYPE).header(header::CONTENT_LENGTH, len);
            reply::finish(response, Body::Stream(body))
        }
        (Reply::Empty | Reply::Plain, _) => reply::finish(response.status(StatusCode::NO_CONTENT), Body::Empty),
    })
}

/// Returns how many bytes of a blob of `len` bytes the agent's client has requested.
fn wanted_bytes(headers: &HeaderMap, len: u64) -> u64 {
    let wanted = headers.get(header::RANGE).and_then(|text| text.to_str().ok());
    match wanted.map_or(RangeRequest::FullBody, |text| range::parse(text, len)) {
        RangeRequest::FullBody => len,
        RangeRequest::Ranges(ranges) => ranges.iter().map(ByteRange::len).sum(),
        RangeRequest::Unsatisfiable | RangeRequest::TooMany => 0,
    }
}
