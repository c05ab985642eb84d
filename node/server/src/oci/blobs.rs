use flotilla_base::{ByteLen, ByteRange};
use flotilla_oci::{
    Digest, ErrorCode,
    range::{self, RangeRequest},
};
use flotilla_registry::cache_rule::Target;
use flotilla_service::{Freshness, Lookup, Permit, ServedBlob, ServiceError, Source};
use flotilla_transfer::Blob;
use http::{HeaderMap, HeaderValue, Response, StatusCode, Uri, header, response};

use super::{
    OciError,
    reply::{self, ETag},
};
use crate::{
    AppState,
    http::{
        Body, RequestContext,
        body::{
            multipart::{Framing, Multipart, content_range},
            slice,
        },
    },
};

/// The content type with which every blob is served, whatever its manifest says. Otherwise a browser could display a
/// blob as a web page of this host.
const MEDIA_TYPE: &str = "application/octet-stream";

/// Why a manifest, a blob or a list is not served.
pub(super) enum ReadFailure {
    Service(ServiceError),
    Request(OciError),
}

impl From<ServiceError> for ReadFailure {
    fn from(error: ServiceError) -> Self {
        Self::Service(error)
    }
}

/// Answers a HEAD request with the blob's length, without fetching the blob.
pub(super) async fn head(
    app: &AppState,
    permit: Permit<'_>,
    target: &Target,
    digest: &Digest,
    headers: &HeaderMap,
    lookup: Option<Lookup>,
) -> Result<Response<Body>, ServiceError> {
    let len = match lookup {
        Some(lookup) => Box::pin(app.services.pull.look_up_blob(permit, target, digest, lookup)).await?,
        None => app.services.pull.blob_len(permit, target, digest).await?,
    };
    let etag = ETag::new(digest);
    let response = reply::content(&etag, Freshness::Hit);
    if etag.matches_any(headers.get_all(header::IF_NONE_MATCH)) {
        return Ok(reply::finish(response.status(StatusCode::NOT_MODIFIED), Body::Empty));
    }
    Ok(reply::finish(with_blob_headers(response, len), Body::Empty))
}

pub(super) async fn get(
    app: &AppState,
    context: &RequestContext,
    permit: Permit<'_>,
    target: &Target,
    digest: &Digest,
    headers: &HeaderMap,
) -> Result<Response<Body>, ReadFailure> {
    let etag = ETag::new(digest);
    if etag.matches_any(headers.get_all(header::IF_NONE_MATCH)) {
        // The client already has the blob. Still check that this repository may serve it before answering 304.
        app.services.pull.blob_len(permit, target, digest).await?;
        let response = reply::content(&etag, Freshness::Hit).status(StatusCode::NOT_MODIFIED);
        return Ok(reply::finish(response, Body::Empty));
    }
    let served = app.services.pull.blob(permit, target, digest).await?;
    respond(app, context, target, digest, headers, served)
}

/// Answers with the blob, or with the ranges of it that `headers` name.
pub(super) fn respond(
    app: &AppState,
    context: &RequestContext,
    target: &Target,
    digest: &Digest,
    headers: &HeaderMap,
    served: ServedBlob,
) -> Result<Response<Body>, ReadFailure> {
    let etag = ETag::new(digest);
    context.log.update(|fields| {
        fields.source = Some(served.source.as_str());
        fields.served_bytes = app.services.pull_counts.traffic.served_bytes(target);
        // Bytes that are streaming from the upstream imply that it answered 200.
        fields.upstream_status = matches!(served.source, Source::Upstream | Source::Passthrough).then_some(200);
    });
    let len = served.len;
    let response = reply::content(&etag, served.freshness);
    let wanted = match headers.get(header::RANGE).map(HeaderValue::to_str) {
        Some(Ok(text)) if etag.allows_range(headers) => range::parse(text, len.0),
        _ => RangeRequest::FullBody,
    };
    match (wanted, served.blob) {
        (RangeRequest::Unsatisfiable, _) => Err(ReadFailure::Request(OciError::unsatisfiable(len.0))),
        (RangeRequest::TooMany, _) => {
            let text = "too many ranges in one request";
            Err(ReadFailure::Request(OciError::new(StatusCode::BAD_REQUEST, ErrorCode::RangeInvalid, text)))
        }
        (RangeRequest::Ranges(ranges), blob) => match (ranges.as_slice(), blob) {
            ([single], Blob::Local(reader)) => {
                Ok(reply::finish(partial(response, *single, len), Body::Blob(Box::new(reader.range_ahead(*single)))))
            }
            ([single], Blob::PassThrough { body, .. }) => {
                Ok(reply::finish(partial(response, *single, len), Body::Stream(slice(body, *single))))
            }
            (_, Blob::Local(reader)) => {
                let framing = Framing::new(app.host.entropy.u128(), MEDIA_TYPE, len);
                let response = response
                    .status(StatusCode::PARTIAL_CONTENT)
                    .header(header::CONTENT_TYPE, framing.media_type())
                    .header(header::CONTENT_LENGTH, framing.content_len(&ranges))
                    .header(header::ACCEPT_RANGES, "bytes");
                let parts = Multipart::new(framing, reader, ranges);
                Ok(reply::finish(response, Body::Multipart(Box::new(parts))))
            }
            // This blob is streamed without being stored, so it cannot seek to each range. Send the entire blob, which
            // HTTP allows in answer to a range request.
            (_, Blob::PassThrough { body, .. }) => {
                Ok(reply::finish(with_blob_headers(response, len), Body::Stream(body)))
            }
        },
        (RangeRequest::FullBody, Blob::Local(reader)) => {
            Ok(reply::finish(with_blob_headers(response, len), Body::Blob(Box::new(reader))))
        }
        (RangeRequest::FullBody, Blob::PassThrough { body, .. }) => {
            Ok(reply::finish(with_blob_headers(response, len), Body::Stream(body)))
        }
    }
}

/// Adds a `Location` header to a 200 response, pointing back to the requested URL.
///
/// This is a workaround for Ollama, which always downloads a blob from the URL in that header and fails without it.
/// Other clients ignore the header unless the response is a redirect.
pub(super) fn with_location(mut response: Response<Body>, uri: &Uri) -> Response<Body> {
    let own = uri.path_and_query().and_then(|own| HeaderValue::from_str(own.as_str()).ok());
    if let Some(own) = own.filter(|_| response.status() == StatusCode::OK) {
        response.headers_mut().insert(header::LOCATION, own);
    }
    response
}

fn with_blob_headers(response: response::Builder, len: ByteLen) -> response::Builder {
    response
        .header(header::CONTENT_TYPE, MEDIA_TYPE)
        .header(header::CONTENT_LENGTH, len.0)
        .header(header::ACCEPT_RANGES, "bytes")
}

fn partial(response: response::Builder, range: ByteRange, len: ByteLen) -> response::Builder {
    with_blob_headers(response, ByteLen(range.len()))
        .status(StatusCode::PARTIAL_CONTENT)
        .header(header::CONTENT_RANGE, content_range(range, len))
}
