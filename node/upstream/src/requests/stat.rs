//! Finds out whether an upstream has a blob, and how long it is. The cheapest request is tried first: a HEAD, then a
//! GET of the first byte, then a GET of the entire blob.
//!
//! Invariant: the upstream has the blob only if the final response is 200 or 206. A redirect proves nothing:
//! registry.k8s.io redirects even requests for blobs that it lacks.
//!
//! This matters because all repositories share one blob store. After a wrong "yes", a repository could serve another
//! repository's private blob.

use std::sync::atomic::{AtomicBool, Ordering};

use flotilla_oci::{Digest, Name};
use http::{Method, StatusCode};
use tokio::time::sleep;

use crate::{
    UpstreamError,
    requests::{
        download::{ask, send},
        exchange::RegistryRequest,
        headers,
        scan::{Scanned, needs_scan, scan},
    },
    session::UpstreamSession,
};

pub(crate) enum BlobStat {
    /// The length, taken from the headers.
    FromHeaders(u64),
    /// The length, found by reading the whole body and checking its digest. This is done if the headers give no length,
    /// or suggest that the body might not be the blob. For example, it could be an error page.
    Scanned(Scanned),
}

impl BlobStat {
    pub(crate) fn len(&self) -> u64 {
        match self {
            Self::FromHeaders(len) | Self::Scanned(Scanned { len, .. }) => *len,
        }
    }
}

pub(crate) async fn stat(session: &UpstreamSession, name: &Name, digest: &Digest) -> Result<BlobStat, UpstreamError> {
    let mut head_refused = false;
    if !session.refuses_blob_head.load(Ordering::Relaxed) {
        // Hide a failure of this HEAD request from the circuit breaker, by setting `failed` in advance. A failed HEAD
        // is followed by a GET, so the breaker would otherwise count one outage twice.
        let head = RegistryRequest { failed: AtomicBool::new(true), ..ask(Method::HEAD, name, digest, 0) };
        match send(session, &head).await {
            Ok(answer) => {
                let len = headers::content_length(&answer.headers).map(|len| len.0);
                if let Some(len) = len.filter(|_| !needs_scan(&answer.headers, len, digest)) {
                    return Ok(BlobStat::FromHeaders(len));
                }
            }
            Err(UpstreamError::Unavailable { .. }) => {}
            Err(error) if error.may_be_specific_to_head() => head_refused = !error.is_definite_absence(),
            Err(error) => sleep(error.brief_pause().ok_or(error)?).await,
        }
    }
    let first_byte = RegistryRequest { last: Some(0), ..ask(Method::GET, name, digest, 0) };
    let full_get = ask(Method::GET, name, digest, 0);
    let stat = match session.with_retries(|| get(session, &first_byte, digest)).await? {
        Some(stat) => Some(stat),
        None => session.with_retries(|| get(session, &full_get, digest)).await?,
    };
    let reason = "a partial response to a request for the whole blob";
    let stat = stat.ok_or_else(|| UpstreamError::Malformed { host: session.site.name.clone(), reason })?;
    if head_refused {
        session.refuses_blob_head.store(true, Ordering::Relaxed);
    }
    Ok(stat)
}

/// Finds the blob's length with one GET request.
///
/// If `request` asks only for the first byte, the response may not reveal the length. The result is then `None`, and
/// the caller should try again with a request for the whole blob.
async fn get(
    session: &UpstreamSession,
    request: &RegistryRequest,
    digest: &Digest,
) -> Result<Option<BlobStat>, UpstreamError> {
    let answer = match send(session, request).await {
        // The request for the first byte failed, so let the caller try again without a range. Some servers reject all
        // ranges, and an empty blob has no first byte (status 416).
        Err(UpstreamError::Mismatch { .. } | UpstreamError::Status { .. }) if request.last.is_some() => {
            return Ok(None);
        }
        answer => answer?,
    };
    let is_partial = answer.status == StatusCode::PARTIAL_CONTENT;
    let len = match is_partial {
        true => headers::content_range(&answer.headers).and_then(|range| range.total),
        false => headers::content_length(&answer.headers).map(|len| len.0),
    };
    let len = len.filter(|_| !needs_scan(&answer.headers, len, digest));
    if is_partial {
        answer.body.discard().await;
    } else if len.is_none() {
        return Box::pin(scan(session, answer, digest)).await.map(|scanned| Some(BlobStat::Scanned(scanned)));
    }
    Ok(len.map(BlobStat::FromHeaders))
}
