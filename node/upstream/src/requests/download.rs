//! Blob downloads that resume after disconnects and stalls. A large one also [reads ahead](read_ahead).
//!
//! Invariant: the returned bytes have no gaps or overlaps. If a resumed response starts at the wrong offset or reports
//! another total length, the body ends with an error.

mod pace;
mod read_ahead;
mod standby;

use std::{sync::Arc, time::Duration};

use bytes::{Buf, Bytes};
use flotilla_base::ByteLen;
use flotilla_oci::{Digest, Name};
use flotilla_runtime::{ByteStream, StreamError, Trail};
use futures_util::stream;
use http::{Method, StatusCode};
use tokio::{
    sync::mpsc,
    time::{Instant, sleep},
};

pub(crate) use self::read_ahead::{RangeBudget, RangeHistory};
use self::{
    read_ahead::{BRIEF_REST, HOST_REST, MIN_DOWNLOAD_BYTES, ReadAhead},
    standby::Standby,
};
use crate::{
    Download, HttpError, UpstreamError,
    limits::{concurrency::ConcurrencyPermit, contact::Content},
    net::http_client::Body,
    requests::{
        exchange::{FinalAddress, FinalResponse, RegistryRequest},
        gzip::Gunzip,
        headers,
        headers::ContentRange,
        scan::{Scanned, needs_scan, scan},
        stat::{BlobStat, stat},
    },
    session::UpstreamSession,
};

/// Maximum consecutive attempts to resume a download. The count restarts whenever bytes arrive. The pauses between the
/// attempts add up to about 12 s, or to minutes if the upstream asks for longer waits.
const MAX_ATTEMPTS: u32 = 8;
/// The longest delay that an upstream may demand before an interrupted download is resumed. If it demands more, the
/// download fails.
const MAX_WAIT: Duration = Duration::from_secs(60);

/// One response that carries a blob from some offset on.
struct BlobResponse {
    body: Body,
    /// Bytes that were taken from `body` and put back.
    unread: Bytes,
    /// Bytes to discard first, because the response starts before the requested offset.
    skip: u64,
    /// The blob's total length, if this response reports it.
    total: Option<u64>,
    /// The offset at which this response ends, if it is a partial one.
    end: Option<u64>,
    /// The address for further ranges, unless the response speaks against them.
    range_address: Option<Arc<FinalAddress>>,
    /// The decoder of a gzip-encoded body, and the input that it has not consumed yet.
    decoding: Option<(Gunzip, Bytes)>,
}

/// The outcome of the first request for a blob.
enum FirstResponse {
    Streaming(Box<BlobResponse>),
    /// The whole body has already been read and checked against the digest. This is done if the headers leave doubt
    /// that the body is the blob. It could be an error page, for example.
    Scanned(Scanned),
}

struct ResumingDownload {
    session: Arc<UpstreamSession>,
    name: Name,
    digest: Digest,
    total: u64,
    position: u64,
    response: Option<BlobResponse>,
    read_ahead: Option<ReadAhead>,
    standby: Option<Standby>,
    keeps_standby: bool,
    has_used_ranges: bool,
    /// Whether the upstream sends this blob with `Content-Encoding: gzip`. Such a download cannot be resumed at an
    /// offset, because HTTP ranges and lengths count the compressed bytes. It has to start again from the beginning.
    gzipped: bool,
    /// Whether the blob was already downloaded once and matched its digest. If so, an HTML content type on a later
    /// response is accepted. Normally it is taken as a sign of an error or login page.
    scanned: bool,
    /// Resumptions since the last byte was received.
    attempts: u32,
    failed: bool,
    /// The clusters that the client's request has passed through. Every request to the upstream carries this list, so
    /// that loops can be detected.
    ///
    /// The list is normally read from the current task. The download keeps its own copy, because another task may be
    /// reading the body when it has to resume.
    trail: Trail,
    /// The concurrency permit. Released after the last byte or an error, even if the stream is kept.
    permit: Option<ConcurrencyPermit>,
}

/// Starts downloading the blob `digest` at byte `from`. The download holds `permit` until its body ends.
pub(crate) async fn open(
    session: &Arc<UpstreamSession>,
    permit: ConcurrencyPermit,
    name: &Name,
    digest: &Digest,
    from: u64,
    keeps_standby: bool,
) -> Result<Download, UpstreamError> {
    let host = &session.site.name;
    let get = ask(Method::GET, name, digest, from);
    let (opened, stat) = match session.with_retries(|| first_request(session, &get, digest)).await? {
        FirstResponse::Scanned(scanned) => (None, BlobStat::Scanned(scanned)),
        FirstResponse::Streaming(opened) if let Some(total) = opened.total => {
            (Some(*opened), BlobStat::FromHeaders(total))
        }
        FirstResponse::Streaming(opened) => (Some(*opened), Box::pin(stat(session, name, digest)).await?),
    };
    let total = stat.len();
    if from > total {
        return Err(UpstreamError::Mismatch {
            host: host.clone(),
            reason: "the blob is shorter than the offset asked for",
        });
    }
    let scanned = matches!(stat, BlobStat::Scanned(_));
    let gzipped = match stat {
        // The slice is in bounds: `from` was checked against `total`, the length of these bytes.
        BlobStat::Scanned(Scanned { bytes: Some(bytes), .. }) => {
            session.site.contact.note_delivered(Content::Blob);
            return Ok(Download { len: ByteLen(total), body: bytes.slice(from as usize..).into() });
        }
        BlobStat::Scanned(Scanned { gzipped, .. }) => gzipped,
        BlobStat::FromHeaders(_) => false,
    };
    let response = opened.filter(|_| !gzipped);
    let address = response.as_ref().and_then(|response| response.range_address.clone());
    let address = address.filter(|_| total - from >= MIN_DOWNLOAD_BYTES && !session.site.ranges.is_repeated(digest));
    let resuming = Box::new(ResumingDownload {
        session: session.clone(),
        name: name.clone(),
        digest: *digest,
        total,
        position: from,
        response,
        read_ahead: address.map(|address| ReadAhead::new(session.clone(), get, address, total)),
        standby: None,
        keeps_standby,
        has_used_ranges: false,
        gzipped,
        scanned,
        attempts: 0,
        failed: false,
        trail: Trail::current(),
        permit: Some(permit),
    });
    let body = if resuming.read_ahead.is_some() { resuming.into_task() } else { resuming.into_stream() };
    Ok(Download { len: ByteLen(total), body })
}

pub(crate) fn ask(method: Method, name: &Name, digest: &Digest, from: u64) -> RegistryRequest {
    RegistryRequest {
        name: Some(name.clone()),
        from,
        ..RegistryRequest::new(method, format!("/v2/{name}/blobs/{digest}"))
    }
}

/// Sends one request for a blob and returns its final response, if that is 200 or 206.
pub(crate) async fn send(session: &UpstreamSession, request: &RegistryRequest) -> Result<FinalResponse, UpstreamError> {
    let answer = session.exchange(request).await?;
    // Registries often redirect to a signed URL at a storage service. A 4xx from there means that the URL is bad, not
    // the credential, so report it as a temporary failure.
    //
    // A 404 still means that the blob does not exist. Some registries redirect without checking whether they have it.
    if answer.redirected && matches!(answer.status.as_u16(), 400..=403 | 405..=409 | 411..=415 | 417..=428) {
        let error = session.unavailable(&answer);
        answer.body.discard().await;
        return Err(error);
    }
    session.check_status(answer).await
}

async fn first_request(
    session: &UpstreamSession,
    request: &RegistryRequest,
    digest: &Digest,
) -> Result<FirstResponse, UpstreamError> {
    let answer = send(session, request).await.inspect_err(|error| {
        // The ranges of other downloads may hold all connections that the upstream allows.
        if matches!(error, UpstreamError::Throttled { .. } | UpstreamError::Unavailable { .. }) {
            session.site.ranges.rest(BRIEF_REST);
        }
    })?;
    let len = headers::content_length(&answer.headers).map(|len| len.0);
    if answer.status == StatusCode::OK && needs_scan(&answer.headers, len, digest) {
        return Box::pin(scan(session, answer, digest)).await.map(FirstResponse::Scanned);
    }
    BlobResponse::new(session, answer, request.from).map(|opened| FirstResponse::Streaming(Box::new(opened)))
}

impl BlobResponse {
    /// Validates the response to a blob request. `from` is the offset of the first requested byte.
    fn new(session: &UpstreamSession, answer: FinalResponse, from: u64) -> Result<Self, UpstreamError> {
        let FinalResponse { status, headers, body, address, .. } = answer;
        let mismatch = |reason| UpstreamError::Mismatch { host: session.site.name.clone(), reason };
        let len = headers::content_length(&headers).map(|len| len.0);
        let range_address = headers::invites_ranges(&headers).then_some(address);
        if status == StatusCode::OK {
            let range_address = range_address.filter(|_| from == 0);
            return Ok(Self {
                body,
                unread: Bytes::new(),
                skip: from,
                total: len,
                end: None,
                range_address,
                decoding: None,
            });
        }
        let ContentRange { start, end, total } = headers::content_range(&headers)
            .ok_or_else(|| mismatch("a partial response without a usable Content-Range"))?;
        if start != from {
            return Err(mismatch("a Content-Range that starts at a different offset than requested"));
        }
        if len.is_some_and(|len| len != end - start) {
            return Err(mismatch("a Content-Range that disagrees with the Content-Length"));
        }
        Ok(Self { body, unread: Bytes::new(), skip: 0, total, end: Some(end), range_address, decoding: None })
    }

    /// Returns the next chunk of the body, which may be empty. Returns `None` at the end of the body. Corrupt gzip data
    /// is treated as the end of the body too.
    async fn chunk(&mut self) -> Option<Result<Bytes, HttpError>> {
        if !self.unread.is_empty() {
            return Some(Ok(std::mem::take(&mut self.unread)));
        }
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

impl ResumingDownload {
    fn into_stream(self: Box<Self>) -> ByteStream {
        ByteStream::new(stream::unfold(self, |mut download| async { Some((download.next().await?, download)) }))
    }

    /// Runs the download in its own task, which can tell the time that it waits for the upstream from the time that it
    /// waits for its reader. The task ends when the returned stream is dropped.
    fn into_task(mut self: Box<Self>) -> ByteStream {
        let (sender, mut chunks) = mpsc::channel(1);
        self.session.shared.tasks.clone().spawn_for_request("upstream download", async move {
            let forward = async {
                while let Some(chunk) = self.next().await {
                    let offered = Instant::now();
                    // The other branch ends the task if the reader is gone.
                    let _ = sender.send(chunk).await;
                    let own_end = self.response.as_ref().map(|response| response.end.unwrap_or(self.total));
                    if let Some(read_ahead) = &mut self.read_ahead {
                        read_ahead.advance(self.position, own_end, offered.elapsed());
                    }
                }
            };
            tokio::select! {
                biased;
                () = sender.closed() => {}
                () = forward => {}
            }
        });
        ByteStream::new(stream::poll_fn(move |cx| chunks.poll_recv(cx)))
    }

    /// Returns the next chunk, or `None` at the end and after an error.
    async fn next(&mut self) -> Option<Result<Bytes, StreamError>> {
        if self.failed {
            return None;
        }
        self.arrange_streams();
        let next = match self.standby.take() {
            Some(standby) => Box::pin(self.try_next_beside(standby)).await,
            None => self.try_next(false).await,
        };
        self.failed = next.is_err();
        // Free the connection and the download slot as soon as the download has ended. Do not wait for another call: a
        // reader that has received all the bytes may never make one.
        if self.failed || self.position == self.total {
            match &next {
                Ok(None) => {}
                Ok(Some(_)) => self.session.site.contact.note_delivered(Content::Blob),
                Err(error) => self.session.site.contact.note_error(Content::Blob, error),
            }
            self.response = None;
            self.read_ahead = None;
            self.standby = None;
            self.permit = None;
            if self.has_used_ranges {
                self.session.site.ranges.record_download(self.digest);
            }
        }
        next.map_err(|error| StreamError(Box::new(error))).transpose()
    }

    /// Puts the own stream on standby when it reaches a range, and closes the ranges when the host needs a rest.
    fn arrange_streams(&mut self) {
        if self.session.site.ranges.is_resting() {
            self.read_ahead.take_if(|read_ahead| read_ahead.has_ranges());
            if let Some(standby) = self.standby.take_if(|standby| standby.is_near()) {
                self.return_to(standby);
            }
        } else if self.keeps_standby
            && self.standby.is_none()
            && let Some(read_ahead) = self.read_ahead.as_ref().filter(|read_ahead| read_ahead.covers(self.position))
            && let Some(response) = self.response.take_if(|response| response.end.is_none_or(|end| end == self.total))
        {
            self.standby = Some(Standby::new(response, read_ahead.mean_rate(self.position)));
        }
    }

    /// Leaves the rest of the blob to `standby`. If that has broken, the download resumes as after any cut.
    fn return_to(&mut self, standby: Standby) {
        (self.response, self.read_ahead, self.attempts) = (Some(standby.into_response()), None, 0);
    }

    /// Returns the next chunk from the other requests, or from `standby` if they fail or it overtakes them.
    async fn try_next_beside(&mut self, mut standby: Standby) -> Result<Option<Bytes>, UpstreamError> {
        let (position, begun) = (self.position, Instant::now());
        tokio::select! {
            biased;
            next = self.try_next(true) => {
                if let Ok(Some(chunk)) = next {
                    if !standby.contradicts(&chunk).await {
                        self.standby = standby.fall_behind(chunk.len(), begun.elapsed());
                        return Ok(Some(chunk));
                    }
                    self.session.site.ranges.rest(HOST_REST);
                    self.position = position;
                }
                self.return_to(standby);
            }
            overtaken = standby.overtake() => {
                if overtaken.is_some() {
                    self.return_to(standby);
                }
            }
        }
        self.try_next(false).await
    }

    /// Returns the next chunk from a range or the own stream. Cancel safe.
    async fn try_next(&mut self, has_standby: bool) -> Result<Option<Bytes>, UpstreamError> {
        while self.position < self.total {
            if let Some(read_ahead) = &mut self.read_ahead
                && let Some(chunk) = read_ahead.read(self.position).await
            {
                (self.response, self.has_used_ranges) = (None, true);
                return Ok(Some(self.count(chunk)));
            }
            let Some(opened) = self.response.as_mut().filter(|opened| opened.end != Some(self.position)) else {
                self.response = None;
                self.resume(has_standby).await?;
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
                    return Ok(Some(self.count(chunk)));
                }
                Some(Err(error)) => error,
                None => opened.body.short(),
            };
            self.response = None;
            let error = self.session.failed(error);
            self.pause(error).await?;
        }
        Ok(None)
    }

    fn count(&mut self, chunk: Bytes) -> Bytes {
        self.position += chunk.len() as u64;
        self.attempts = 0;
        chunk
    }

    /// Requests the rest of the blob, or the part before the next range. It asks the registry again instead of reusing
    /// an earlier redirect, whose URL has probably expired.
    async fn resume(&mut self, has_standby: bool) -> Result<(), UpstreamError> {
        let mut request = ask(Method::GET, &self.name, &self.digest, if self.gzipped { 0 } else { self.position });
        request.is_optional = has_standby;
        if let Some(read_ahead) = &mut self.read_ahead {
            request.last = read_ahead.prepare_own_stream(self.position).await.map(|end| end - 1);
        }
        // Boxed, because this future is rarely needed and much larger than the stream's own state.
        let answer = match self.trail.clone().scope(Box::pin(send(&self.session, &request))).await {
            Ok(answer) => answer,
            Err(error) => return self.pause(error).await,
        };
        let (is_html, is_gzip) = (headers::is_html(&answer.headers), headers::is_gzip(&answer.headers));
        let mut opened = BlobResponse::new(&self.session, answer, self.position)?;
        if self.gzipped && is_gzip {
            opened.decoding = Some((Gunzip::new(), Bytes::new()));
        } else if is_html && opened.total.map_or(!self.scanned, |total| total != self.total) {
            let host = self.session.site.name.clone();
            return self.pause(UpstreamError::NotARegistry { host, reason: "it answers with a web page" }).await;
        } else if opened.total.is_some_and(|total| total != self.total) {
            return Err(self.mismatch("a different length than before"));
        } else if has_standby && (is_gzip || opened.skip > 0) {
            return Err(self.mismatch("a response that is not the range that was asked for"));
        }
        match (&mut self.read_ahead, &opened.range_address) {
            (Some(read_ahead), Some(address)) => read_ahead.set_address(address.clone()),
            // Leaving this response for a range would mean reading the blob from its start once more.
            _ => self.read_ahead = None,
        }
        self.response = Some(opened);
        Ok(())
    }

    /// Waits before the next attempt.
    ///
    /// # Errors
    /// Returns `error` if it cannot be retried, or the attempts are used up.
    async fn pause(&mut self, error: UpstreamError) -> Result<(), UpstreamError> {
        let requested_wait = match &error {
            UpstreamError::Throttled { retry_after, .. } => retry_after.unwrap_or_default(),
            UpstreamError::CircuitOpen { retry_after, .. } => *retry_after,
            UpstreamError::Unavailable { .. } | UpstreamError::NotARegistry { .. } => Duration::ZERO,
            _ => return Err(error),
        };
        self.attempts += 1;
        if self.attempts > MAX_ATTEMPTS || requested_wait > MAX_WAIT {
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
        // Wait as long as the upstream asked, because an earlier retry would fail. The random backoff comes on top, so
        // it can never shorten that wait.
        sleep(requested_wait + self.session.backoff(self.attempts)).await;
        Ok(())
    }

    fn mismatch(&self, reason: &'static str) -> UpstreamError {
        UpstreamError::Mismatch { host: self.session.site.name.clone(), reason }
    }
}
