//! Blob downloads that resume after disconnects and stalls.
//!
//! Invariant: the returned bytes have contiguous offsets and belong to one total length. A resumed response that does
//! not fit ends the body with an error.

use std::{sync::Arc, time::Duration};

use bytes::{Buf, Bytes};
use flotilla_base::ByteLen;
use flotilla_oci::{Digest, Name};
use flotilla_runtime::{ByteStream, StreamError, Trail};
use futures_util::stream;
use http::{Method, StatusCode};
use tokio::time::sleep;

use crate::{
    Download, HttpError, UpstreamError,
    exchange::{Answer, Ask},
    gate::Permit,
    gzip::Gunzip,
    headers::{self, ContentRange},
    scan::{Scanned, is_doubtful, scan},
    session::Session,
    stat::{Stat, stat},
    wire::Body,
};

/// Maximum consecutive resumptions without progress. With backoff they take about 12 s, or minutes if the upstream asks
/// for longer waits.
const ATTEMPTS: u32 = 8;
/// The longest wait requested by an upstream that is accepted in the middle of a download.
const LONGEST_WAIT: Duration = Duration::from_secs(60);

/// One response that carries a blob from some offset on.
struct Opened {
    body: Body,
    /// Bytes to discard first, because the response starts before the requested offset.
    skip: u64,
    /// The blob's total length, if this response reports it.
    total: Option<u64>,
    /// The decoder of a gzip-encoded body, and the input that it has not consumed yet.
    decoding: Option<(Gunzip, Bytes)>,
}

/// The outcome of the first request for a blob.
enum First {
    Streaming(Opened),
    /// The headers were inconclusive, so the body was read to its end and verified.
    Scanned(Scanned),
}

struct Resuming {
    session: Arc<Session>,
    name: Name,
    digest: Digest,
    total: u64,
    position: u64,
    opened: Option<Opened>,
    /// The upstream applies a gzip encoding to this blob, so its ranges and lengths are not those of the blob.
    gzipped: bool,
    /// Whether an earlier response was read completely and matched the digest, whatever its content type.
    scanned: bool,
    /// Resumptions since the last byte was received.
    attempts: u32,
    failed: bool,
    /// The hop trail of the request that opened the download. The task that reads the body may have a different one, or
    /// none.
    trail: Trail,
    /// The concurrency permit. Released after the last byte or an error, even if the stream is kept.
    permit: Option<Permit>,
}

/// Opens `digest` at byte `from`; the permit is held until the body ends.
pub(crate) async fn open(
    session: &Arc<Session>,
    permit: Permit,
    name: &Name,
    digest: &Digest,
    from: u64,
) -> Result<Download, UpstreamError> {
    let host = &session.site.name;
    let get = ask(Method::GET, name, digest, from);
    let (opened, stat) = match session.retrying(|| first_request(session, &get, digest)).await? {
        First::Scanned(scanned) => (None, Stat::Scanned(scanned)),
        First::Streaming(opened @ Opened { total: Some(total), .. }) => (Some(opened), Stat::Told(total)),
        First::Streaming(opened) => (Some(opened), Box::pin(stat(session, name, digest)).await?),
    };
    let total = stat.len();
    if from > total {
        return Err(UpstreamError::Mismatch {
            host: host.clone(),
            reason: "the blob is shorter than the offset asked for",
        });
    }
    let scanned = matches!(stat, Stat::Scanned(_));
    let gzipped = match stat {
        // `from` is at most the length of these bytes.
        Stat::Scanned(Scanned { bytes: Some(bytes), .. }) => {
            return Ok(Download { len: ByteLen(total), body: bytes.slice(from as usize..).into() });
        }
        Stat::Scanned(Scanned { gzipped, .. }) => gzipped,
        Stat::Told(_) => false,
    };
    let resuming = Resuming {
        session: session.clone(),
        name: name.clone(),
        digest: *digest,
        total,
        position: from,
        opened: opened.filter(|_| !gzipped),
        gzipped,
        scanned,
        attempts: 0,
        failed: false,
        trail: Trail::current(),
        permit: Some(permit),
    };
    let body = stream::unfold(Box::new(resuming), |mut resuming| async {
        let chunk = resuming.next().await?;
        Some((chunk.map_err(|error| StreamError(Box::new(error))), resuming))
    });
    Ok(Download { len: ByteLen(total), body: ByteStream::new(body) })
}

pub(crate) fn ask(method: Method, name: &Name, digest: &Digest, from: u64) -> Ask {
    Ask { name: Some(name.clone()), from, ..Ask::new(method, format!("/v2/{name}/blobs/{digest}")) }
}

/// Sends one request for a blob and returns its final response, if that is 200 or 206.
pub(crate) async fn send(session: &Session, ask: &Ask) -> Result<Answer, UpstreamError> {
    let answer = session.exchange(ask).await?;
    // A 4xx from the storage behind a redirect concerns the signed URL, not the account. Its 404 still counts as
    // absence, because some registries redirect without checking that the blob exists.
    if answer.redirected && matches!(answer.status.as_u16(), 400..=403 | 405..=409 | 411..=415 | 417..=428) {
        let error = session.unavailable(&answer);
        answer.body.discard().await;
        return Err(error);
    }
    session.accept(answer).await
}

async fn first_request(session: &Session, ask: &Ask, digest: &Digest) -> Result<First, UpstreamError> {
    let answer = send(session, ask).await?;
    let len = headers::content_length(&answer.headers).map(|len| len.0);
    if answer.status == StatusCode::OK && is_doubtful(&answer.headers, len, digest) {
        return Box::pin(scan(session, answer, digest)).await.map(First::Scanned);
    }
    Opened::new(session, answer, ask.from).map(First::Streaming)
}

impl Opened {
    /// Validates the response to a request for the bytes from `from` on.
    fn new(session: &Session, answer: Answer, from: u64) -> Result<Self, UpstreamError> {
        let Answer { status, headers, body, .. } = answer;
        let mismatch = |reason| UpstreamError::Mismatch { host: session.site.name.clone(), reason };
        let len = headers::content_length(&headers).map(|len| len.0);
        if status == StatusCode::OK {
            return Ok(Self { body, skip: from, total: len, decoding: None });
        }
        let ContentRange { start, end, total } = headers::content_range(&headers)
            .ok_or_else(|| mismatch("a partial response without a usable Content-Range"))?;
        if start != from {
            return Err(mismatch("a Content-Range that starts at a different offset than requested"));
        }
        if len.is_some_and(|len| len != end - start) {
            return Err(mismatch("a Content-Range that disagrees with the Content-Length"));
        }
        Ok(Self { body, skip: 0, total, decoding: None })
    }

    /// Returns the next bytes, possibly none. Returns `None` at the end of the body, or if its gzip encoding is
    /// corrupt.
    async fn chunk(&mut self) -> Option<Result<Bytes, HttpError>> {
        let Some((gunzip, input)) = &mut self.decoding else { return self.body.chunk().await };
        if input.is_empty() {
            match self.body.chunk().await? {
                Ok(chunk) => *input = chunk,
                Err(error) => return Some(Err(error)),
            }
        }
        gunzip.step(input).await.ok().map(Ok)
    }
}

impl Resuming {
    /// Returns the next chunk, or `None` at the end and after an error.
    async fn next(&mut self) -> Option<Result<Bytes, UpstreamError>> {
        if self.failed {
            return None;
        }
        let next = self.try_next().await;
        self.failed = next.is_err();
        // Release the permit now, because a reader that knows the length may never poll for the end.
        if self.failed || self.position == self.total {
            self.opened = None;
            self.permit = None;
        }
        next.transpose()
    }

    async fn try_next(&mut self) -> Result<Option<Bytes>, UpstreamError> {
        while self.position < self.total {
            let Some(opened) = &mut self.opened else {
                self.resume().await?;
                continue;
            };
            let error = match opened.chunk().await {
                Some(Ok(mut chunk)) => {
                    let skipped = opened.skip.min(chunk.len() as u64);
                    opened.skip -= skipped;
                    // The cast is safe: `skipped` is at most the chunk's length.
                    chunk.advance(skipped as usize);
                    if chunk.is_empty() {
                        continue;
                    }
                    if chunk.len() as u64 > self.total - self.position {
                        return Err(self.mismatch("more bytes than the announced length"));
                    }
                    self.position += chunk.len() as u64;
                    self.attempts = 0;
                    return Ok(Some(chunk));
                }
                Some(Err(error)) => error,
                None => HttpError::Short { target: opened.body.target().clone() },
            };
            self.opened = None;
            let error = self.session.failed(error);
            self.pause(error).await?;
        }
        Ok(None)
    }

    /// Requests the rest from the registry itself, because the URL that it redirected to earlier has probably expired.
    async fn resume(&mut self) -> Result<(), UpstreamError> {
        let ask = ask(Method::GET, &self.name, &self.digest, if self.gzipped { 0 } else { self.position });
        // Boxed, because this future is rarely needed and much larger than the stream's own state.
        let answer = match self.trail.clone().scope(Box::pin(send(&self.session, &ask))).await {
            Ok(answer) => answer,
            Err(error) => return self.pause(error).await,
        };
        let (is_html, is_gzip) = (headers::is_html(&answer.headers), headers::is_gzip(&answer.headers));
        let mut opened = Opened::new(&self.session, answer, self.position)?;
        if self.gzipped && is_gzip {
            opened.decoding = Some((Gunzip::new(), Bytes::new()));
        } else if is_html && opened.total.map_or(!self.scanned, |total| total != self.total) {
            let host = self.session.site.name.clone();
            return self.pause(UpstreamError::NotARegistry { host, reason: "it answers with a web page" }).await;
        } else if opened.total.is_some_and(|total| total != self.total) {
            return Err(self.mismatch("a different length than before"));
        }
        self.opened = Some(opened);
        Ok(())
    }

    /// Waits before the next attempt.
    ///
    /// # Errors
    /// Returns `error` if it cannot be retried, or the attempts are used up.
    async fn pause(&mut self, error: UpstreamError) -> Result<(), UpstreamError> {
        let asked = match &error {
            UpstreamError::Throttled { retry_after, .. } => retry_after.unwrap_or_default(),
            UpstreamError::CircuitOpen { retry_after, .. } => *retry_after,
            UpstreamError::Unavailable { .. } | UpstreamError::NotARegistry { .. } => Duration::ZERO,
            _ => return Err(error),
        };
        self.attempts += 1;
        if self.attempts > ATTEMPTS || asked > LONGEST_WAIT {
            return Err(error);
        }
        tracing::debug!(
            upstream = %self.session.site.name,
            digest = %self.digest,
            position = self.position,
            attempt = self.attempts,
            %error,
            "resuming a blob"
        );
        // Add the jittered backoff to the requested wait, because retrying earlier than requested would fail.
        sleep(asked + self.session.backoff(self.attempts)).await;
        Ok(())
    }

    fn mismatch(&self, reason: &'static str) -> UpstreamError {
        UpstreamError::Mismatch { host: self.session.site.name.clone(), reason }
    }
}
