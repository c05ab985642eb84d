//! Requests one closed range of a blob.

use std::sync::Arc;

use flotilla_base::{ByteLen, ByteRange};
use flotilla_oci::{Digest, Name};
use flotilla_runtime::{ByteStream, StreamError};
use futures_util::stream;
use http::{Method, StatusCode};

use crate::{
    UpstreamError,
    limits::concurrency::ConcurrencyPermit,
    requests::{
        download::{ask, send},
        exchange::FinalResponse,
        headers,
    },
    session::UpstreamSession,
};

/// Requests `range` of a blob of `len` bytes. The returned body holds `permit` until it ends or is dropped.
pub(crate) async fn open(
    session: &Arc<UpstreamSession>,
    permit: ConcurrencyPermit,
    name: &Name,
    digest: &Digest,
    range: ByteRange,
    len: ByteLen,
) -> Result<ByteStream, UpstreamError> {
    let request = ask(Method::GET, name, digest, 0).for_range(range);
    let answer = session.with_retries(|| send(session, &request)).await?;
    check(session, &answer, range, len)?;
    Ok(ByteStream::new(stream::unfold((answer.body, permit), |(mut body, permit)| async move {
        let chunk = body.chunk().await?;
        Some((chunk.map_err(|error| StreamError(Box::new(error))), (body, permit)))
    })))
}

/// Checks that `answer` carries exactly `range` of a blob of `len` bytes.
pub(crate) fn check(
    session: &UpstreamSession,
    answer: &FinalResponse,
    range: ByteRange,
    len: ByteLen,
) -> Result<(), UpstreamError> {
    let is_exact = headers::content_range(&answer.headers).is_some_and(|sent| {
        (sent.start, sent.end) == (range.start, range.end) && sent.total.is_none_or(|total| total == len.0)
    });
    // The range of an encoded response counts the compressed bytes, so it is not a range of the blob.
    if answer.status != StatusCode::PARTIAL_CONTENT || !is_exact || headers::is_encoded(&answer.headers) {
        let reason = "a response that is not the range that was asked for";
        return Err(UpstreamError::Mismatch { host: session.site.name.clone(), reason });
    }
    Ok(())
}
