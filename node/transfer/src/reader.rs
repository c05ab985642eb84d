mod ahead;
pub(crate) mod feed;
pub(crate) mod feeding;
pub(crate) mod piece_hashes;
pub(crate) mod resume;
pub(crate) mod verified_stream;

use std::{
    sync::Arc,
    task::{Context, Poll, ready},
};

use bytes::Bytes;
use flotilla_base::{ByteLen, ByteRange};
use flotilla_oci::Digest;
use flotilla_registry::cache_rule::Origin;
use flotilla_runtime::{BoxFuture, ByteStream, StreamError};
use flotilla_storage::{BlobReader, StorageError};
use flotilla_upstream::Priority;
use tokio::sync::watch;

use crate::{
    BlobRequest, Supplier, TransferError,
    core::Core,
    fill::{FillStage, Follower},
    metrics::PassThroughReason,
    reader::{
        ahead::AheadRead,
        resume::{ResumedRead, take_part},
    },
};

/// Reads a blob on this node, like [`BlobReader`], but survives disk problems. Its fill may still be running.
///
/// - If a complete blob turns out to be damaged, the reader gets the remaining bytes from another copy (see the
///   `resume` module).
/// - If the disk becomes full or fails during the fill, the entire blob is downloaded and verified again. The reader
///   continues from that new download.
pub struct Reader {
    digest: Digest,
    len: ByteLen,
    source: ReadSource,
    /// The offset of the next byte to return. While the bytes come from the store, the store's reader tracks the offset
    /// instead, and this field stays at the start of the range.
    position: u64,
    end: u64,
    fallback: ReadFallback,
    /// Makes this reader a follower of the blob's fill. `None` if the blob was already complete.
    follow: Option<Follower>,
    /// Supplies the bytes from `position` on until the fill gets there. See [`Reader::range_ahead`].
    ahead: Option<ByteStream>,
}

enum ReadSource {
    Store(BlobReader),
    /// The local copy turned out to be damaged, so `rest` streams the remaining bytes from another copy. The reader of
    /// the local copy is kept in `damaged`, because [`Reader::reopen`] needs it.
    Resumed {
        rest: ByteStream,
        damaged: BlobReader,
    },
    Opening(BoxFuture<'static, Result<ByteStream, TransferError>>),
    /// `body` starts at the blob's first byte, so the bytes that this reader has already returned are skipped.
    PassThrough {
        body: ByteStream,
        passed: u64,
    },
    Ended,
}

/// A handle for awaiting the end of a fill. It is no follower, so it does not keep the fill running.
pub struct FillCompletion {
    matched: Option<BoxFuture<'static, bool>>,
    stage: watch::Receiver<FillStage>,
}

impl FillCompletion {
    /// Waits for this fill, and returns whether its bytes matched the digest. Returns `false` if this fill fails, even
    /// if a later one would succeed.
    ///
    /// `true` does not mean that the blob is stored, because writing it to disk can still fail.
    pub async fn matched(mut self) -> bool {
        if let Some(matched) = self.matched
            && matched.await
        {
            return true;
        }
        // The digest has not matched so far, but the fill may still succeed, so wait for its end. For example, a fill
        // that combined bytes from several sources starts over after a mismatch.
        let ended = self.stage.wait_for(|stage| !matches!(stage, FillStage::Deciding | FillStage::Streaming)).await;
        ended.is_ok_and(|stage| matches!(*stage, FillStage::Complete))
    }
}

/// What a reader needs in order to fetch the blob from elsewhere if this node's blob store fails.
#[derive(Clone)]
pub(crate) struct ReadFallback {
    pub core: Arc<Core>,
    pub origin: Option<Origin>,
    pub priority: Priority,
    pub reason: PassThroughReason,
    /// Whether the reader continues from another copy if the local copy is damaged.
    pub resumes: bool,
    /// Is told how many bytes the reader requests ahead of the fill.
    pub on_ahead: Option<Arc<dyn Fn(ByteLen) + Send + Sync>>,
}

impl Reader {
    pub(crate) fn new(reader: BlobReader, fallback: ReadFallback, follow: Option<Follower>) -> Self {
        let (digest, len, position) = (*reader.digest(), reader.len(), reader.position());
        Self { digest, len, source: ReadSource::Store(reader), position, end: len.0, fallback, follow, ahead: None }
    }

    /// Makes the reader fail if its copy of the blob is damaged. Normally it would continue from another copy.
    ///
    /// Use this for a reader that is itself the replacement for a failed one. On a failing disk, replacements could
    /// otherwise follow each other forever.
    pub(crate) fn without_resume(mut self) -> Self {
        self.fallback.resumes = false;
        self
    }

    pub fn digest(&self) -> &Digest {
        &self.digest
    }

    /// Returns a new reader of this node's copy alone, or `None` if the bytes now come from elsewhere.
    pub fn stored(&self) -> Option<BlobReader> {
        match &self.source {
            ReadSource::Store(reader) => Some(reader.reopen()),
            _ => None,
        }
    }

    /// Returns a handle for awaiting the end of the blob's fill, or `None` if the blob was already complete.
    pub fn completion(&self) -> Option<FillCompletion> {
        let stage = self.follow.as_ref()?.fill().stage();
        let matched = match &self.source {
            ReadSource::Store(reader) => Some(reader.matched()),
            _ => None,
        };
        Some(FillCompletion { matched, stage })
    }

    /// Returns where the blob's fill gets its bytes, or `None` if the blob was already complete.
    pub fn supplier(&self) -> Option<Supplier> {
        self.follow.as_ref().map(|follow| follow.fill().supplier())
    }

    /// Returns whether the remaining bytes pass through, because storing the blob has failed.
    pub fn is_pass_through(&self) -> bool {
        matches!(self.source, ReadSource::Opening(_) | ReadSource::PassThrough { .. })
    }

    /// Returns the length of the entire blob, regardless of the range.
    pub fn len(&self) -> ByteLen {
        self.len
    }

    pub fn is_empty(&self) -> bool {
        self.len == ByteLen(0)
    }

    /// Restricts the reader to `range`, clamped to the blob's length. Call this before reading the first chunk.
    #[must_use]
    pub fn range(mut self, range: ByteRange) -> Self {
        self.end = range.end.min(self.len.0);
        self.position = range.start.min(self.end);
        self.source = match self.source {
            ReadSource::Store(reader) => ReadSource::Store(reader.range(range)),
            other => other,
        };
        self
    }

    /// Like [`Reader::range`], but does not wait for a fill that is still far from the range. The bytes then come from
    /// another node or the upstream, until the fill has caught up or that source fails.
    ///
    /// Bytes from an upstream are not verified, because a digest covers only the whole blob.
    #[must_use]
    pub fn range_ahead(self, range: ByteRange) -> Self {
        let mut this = self.range(range);
        if let (ReadSource::Store(reader), Some(follow)) = (&this.source, &this.follow) {
            this.ahead = AheadRead::start(&this.fallback, follow.fill(), reader, this.end);
        }
        this
    }

    /// Calls `charge` with the size of each request that [`Reader::range_ahead`] causes, also in reopened readers.
    pub fn charge_ahead_with(&mut self, charge: impl Fn(ByteLen) + Send + Sync + 'static) {
        self.fallback.on_ahead = Some(Arc::new(charge));
    }

    /// Returns a new reader of the entire blob.
    #[must_use]
    pub fn reopen(&self) -> Self {
        let source = match (&self.source, &self.fallback.origin) {
            (ReadSource::Store(reader) | ReadSource::Resumed { damaged: reader, .. }, _) => {
                ReadSource::Store(reader.reopen())
            }
            (_, Some(origin)) => self.fallback.open(origin, self.digest, self.len, None),
            (_, None) => ReadSource::Ended,
        };
        let (fallback, follow) = (self.fallback.clone(), self.follow.clone());
        Self { digest: self.digest, len: self.len, source, position: 0, end: self.len.0, fallback, follow, ahead: None }
    }

    pub fn poll_chunk(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Bytes, TransferError>>> {
        if let Some(bytes) = self.poll_ahead(cx) {
            return Poll::Ready(Some(Ok(bytes)));
        }
        // The fill is awaited at the same time, so a slow source of ranges never delays the client.
        let polled = self.poll_source(cx);
        if polled.is_ready() || !matches!(self.source, ReadSource::Store(_)) {
            self.ahead = None;
        }
        polled
    }

    /// Returns the next bytes that have arrived ahead of the fill, if any, and moves the store's reader past them.
    fn poll_ahead(&mut self, cx: &mut Context<'_>) -> Option<Bytes> {
        let (Some(ahead), ReadSource::Store(reader)) = (&mut self.ahead, &mut self.source) else { return None };
        if reader.readable().0 <= self.position {
            let Poll::Ready(chunk) = ahead.poll_chunk(cx) else { return None };
            if let Some(Ok(bytes)) = chunk {
                self.position += bytes.len() as u64;
                *reader = reader.reopen().range(ByteRange { start: self.position, end: self.end });
                return Some(bytes);
            }
        }
        self.ahead = None;
        None
    }

    fn poll_source(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Bytes, TransferError>>> {
        loop {
            match &mut self.source {
                ReadSource::Store(reader) => match (ready!(reader.poll_chunk(cx)), &self.fallback.origin) {
                    (Some(Ok(bytes)), _) => return Poll::Ready(Some(Ok(bytes))),
                    (Some(Err(StorageError::Quarantined { .. })), _) if self.fallback.resumes && reader.is_verified() => {
                        let rest = self.fallback.resume(reader, self.end);
                        self.source = ReadSource::Resumed { rest, damaged: reader.reopen() };
                    }
                    (Some(Err(error)), Some(origin)) if is_store_failure(&error) => {
                        let returned = ByteRange { start: self.position, end: reader.position() };
                        self.position = returned.end;
                        tracing::debug!(digest = %self.digest, at = self.position, "the store failed during a read, downloading the blob again");
                        let unverified = (!reader.is_verified()).then(|| UnverifiedBytes { blob: reader.reopen(), returned });
                        self.source = self.fallback.open(origin, self.digest, self.len, unverified);
                    }
                    (Some(Err(StorageError::Abandoned { .. })), Some(origin))
                        // The fill was preempted. Switch to a new download, but only if this reader has returned no
                        // bytes yet. Otherwise the client would get a mix of unverified bytes from two sources.
                        if reader.position() == self.position
                            && self.follow.as_ref().is_some_and(|follow| follow.fill().is_preempted()) =>
                    {
                        self.source = self.fallback.open(origin, self.digest, self.len, None);
                    }
                    (Some(Err(error)), _) => return self.fail(error.into()),
                    (None, _) => return Poll::Ready(None),
                },
                ReadSource::Resumed { rest, .. } => match ready!(rest.poll_chunk(cx)) {
                    Some(Ok(bytes)) => return Poll::Ready(Some(Ok(bytes))),
                    Some(Err(error)) => return self.fail(TransferError::from_verified_stream(self.digest, error)),
                    None => return Poll::Ready(None),
                },
                ReadSource::Opening(opening) => match ready!(opening.as_mut().poll(cx)) {
                    Ok(body) => self.source = ReadSource::PassThrough { body, passed: 0 },
                    Err(error) => return self.fail(error),
                },
                // The requested range is complete, so stop without waiting for the end of `body`. No digest error can
                // be missed that way, because `body` holds back a blob's last byte until the digest has matched.
                ReadSource::PassThrough { .. } if self.position >= self.end => self.source = ReadSource::Ended,
                ReadSource::PassThrough { body, passed } => match ready!(body.poll_chunk(cx)) {
                    Some(Ok(bytes)) => {
                        let mut rest = ByteRange { start: self.position, end: self.end };
                        if let Some(part) = take_part(bytes, passed, &mut rest) {
                            self.position = rest.start;
                            return Poll::Ready(Some(Ok(part)));
                        }
                    }
                    Some(Err(error)) => {
                        let error = TransferError::from_verified_stream(self.digest, error);
                        return self.fail(error);
                    }
                    None => self.source = ReadSource::Ended,
                },
                ReadSource::Ended => return Poll::Ready(None),
            }
        }
    }

    /// Returns the next chunk, or `None` at the end. Cancel safe.
    pub async fn chunk(&mut self) -> Option<Result<Bytes, TransferError>> {
        std::future::poll_fn(|cx| self.poll_chunk(cx)).await
    }

    fn fail(&mut self, error: TransferError) -> Poll<Option<Result<Bytes, TransferError>>> {
        self.source = ReadSource::Ended;
        // If the blob's fill failed, the store reports only that the blob was abandoned. Return the fill's own error
        // instead, because it gives the cause.
        let why = self.follow.as_ref().and_then(|follow| match (&error, &self.fallback.origin) {
            (TransferError::Storage(gone), Some(origin)) if matches!(**gone, StorageError::Abandoned { .. }) => {
                follow.fill().failure_for(Some(origin))
            }
            _ => None,
        });
        Poll::Ready(Some(Err(why.unwrap_or(error))))
    }
}

/// The bytes of a growing blob that were returned to the client before they were verified.
struct UnverifiedBytes {
    blob: BlobReader,
    returned: ByteRange,
}

impl UnverifiedBytes {
    /// Checks the bytes that the client has already received, which were not verified when they were sent.
    ///
    /// `body` is a new download of the same blob. The returned stream passes it on, but fails if it differs from those
    /// bytes. Without this check, the client could end up with a complete but corrupt blob.
    fn check(self, digest: Digest, body: ByteStream) -> ByteStream {
        ByteStream::new(futures_util::stream::unfold((self, body, 0), move |(this, mut body, from)| async move {
            let mut chunk = body.chunk().await?;
            let upto = from + chunk.as_ref().map_or(0, |bytes| bytes.len() as u64);
            let overlap = ByteRange { start: this.returned.start.max(from), end: this.returned.end.min(upto) };
            if let Ok(bytes) = &chunk
                && overlap.start < overlap.end
            {
                let given = this.blob.read_unverified(overlap).await;
                let at = |to: u64| usize::try_from(to - from).unwrap_or(usize::MAX);
                if !given.is_ok_and(|given| Some(&given[..]) == bytes.get(at(overlap.start)..at(overlap.end))) {
                    chunk = Err(StreamError(Box::new(TransferError::Mismatch(digest))));
                }
            }
            Some((chunk, (this, body, upto)))
        }))
    }
}

/// Returns whether the error comes from the store itself, not from the blob's source.
fn is_store_failure(error: &StorageError) -> bool {
    matches!(error, StorageError::Full { .. } | StorageError::Quarantined { .. } | StorageError::Io { .. })
}

impl ReadFallback {
    /// Continues a read from another copy of the blob, because the local copy is damaged. The returned stream starts
    /// where the reader `damaged` stopped, and ends at `end`.
    fn resume(&self, damaged: &BlobReader, end: u64) -> ByteStream {
        let (digest, len) = (*damaged.digest(), damaged.len());
        let wanted = BlobRequest {
            digest,
            len: Some(len),
            origin: self.origin.clone(),
            priority: self.priority,
            is_for_agent: false,
        };
        let (hashes, start) = (damaged.pieces().unwrap_or_default().to_vec(), damaged.position());
        tracing::debug!(%digest, at = start, "the local copy is damaged, continuing the read from another copy");
        ResumedRead::new(self.core.clone(), wanted, len, hashes, ByteRange { start, end }).into_stream()
    }

    /// Starts a pass-through download of the blob. It fails if its bytes differ from `unverified`, which the client has
    /// already received from the fill.
    fn open(&self, origin: &Origin, digest: Digest, len: ByteLen, unverified: Option<UnverifiedBytes>) -> ReadSource {
        let (origin, Self { core, priority, reason, .. }) = (origin.clone(), self.clone());
        core.metrics.duplicates.inc();
        ReadSource::Opening(Box::pin(async move {
            let wanted = BlobRequest { digest, len: Some(len), origin: None, priority, is_for_agent: false };
            let passing = core.pass_through(&wanted, &origin, reason, None, Box::new(|_| ())).await;
            passing.map(|(_, body)| match unverified {
                Some(unverified) => unverified.check(digest, body),
                None => body,
            })
        }))
    }
}
