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
use flotilla_upstream::Class;

use tokio::sync::watch;

use crate::{
    Supplier, TransferError, Wanted,
    core::Core,
    fill::{Follow, Stage},
    metrics::Passing,
    resume::{Resume, take_part},
};

/// Reads a blob of this node, sealed or growing, like [`BlobReader`]. If a sealed blob turns out to be damaged, the rest
/// comes from another copy (`resume`). If the disk fills up or fails under a growing one, the rest comes from the blob's own
/// origin, at the price of fetching the blob once more, verified as a whole.
pub struct Reader {
    digest: Digest,
    len: ByteLen,
    feed: Feed,
    /// Next byte to be handed out, once the store has failed.
    at: u64,
    end: u64,
    rescue: Rescue,
    /// Counted as a follower while it lives.
    follow: Option<Follow>,
}

enum Feed {
    Store(BlobReader),
    /// `damaged` is kept for [`Reader::again`].
    Resumed {
        rest: ByteStream,
        damaged: BlobReader,
    },
    Opening(BoxFuture<'static, Result<ByteStream, TransferError>>),
    /// The whole blob passes by; what was handed out already is skipped.
    Passing {
        body: ByteStream,
        passed: u64,
    },
    Ended,
}

/// The end of one fill. Holding it does not count as following.
pub struct Sealing {
    matched: Option<BoxFuture<'static, bool>>,
    stage: watch::Receiver<Stage>,
}

impl Sealing {
    /// Waits until the digest of what this very fill brought has matched, not one that came after it; `false` when the fill
    /// ended without that. The disk may still lose the blob.
    pub async fn matched(mut self) -> bool {
        if let Some(matched) = self.matched
            && matched.await
        {
            return true;
        }
        // Pieces of several sources that did not match are fetched once more by the same fill.
        let ended = self.stage.wait_for(|stage| !matches!(stage, Stage::Deciding | Stage::Flowing)).await;
        ended.is_ok_and(|stage| matches!(*stage, Stage::Sealed))
    }
}

/// Whom to ask when the store fails.
#[derive(Clone)]
pub(crate) struct Rescue {
    pub core: Arc<Core>,
    pub origin: Option<Origin>,
    pub class: Class,
    pub reason: Passing,
    /// Whether a damaged copy is replaced under the reader.
    pub resumes: bool,
}

impl Reader {
    pub(crate) fn new(reader: BlobReader, rescue: Rescue, follow: Option<Follow>) -> Self {
        let (digest, len, at) = (*reader.digest(), reader.len(), reader.position());
        Self { digest, len, feed: Feed::Store(reader), at, end: len.0, rescue, follow }
    }

    /// Keeps the reader of a replaced copy from replacing it again, which a failing disk would repeat without end.
    pub(crate) fn without_resume(mut self) -> Self {
        self.rescue.resumes = false;
        self
    }

    pub fn digest(&self) -> &Digest {
        &self.digest
    }

    /// The end of the fill that this reader follows; `None` when the blob was sealed before.
    pub fn sealing(&self) -> Option<Sealing> {
        let stage = self.follow.as_ref()?.fill().stage();
        let matched = match &self.feed {
            Feed::Store(reader) => Some(reader.matched()),
            _ => None,
        };
        Some(Sealing { matched, stage })
    }

    /// Who gives the blob while it comes; `None` when it was sealed before.
    pub fn supplier(&self) -> Option<Supplier> {
        self.follow.as_ref().map(|follow| follow.fill().supplier())
    }

    /// The store has lost the blob: what comes now passes by and is not kept.
    pub fn is_passing(&self) -> bool {
        matches!(self.feed, Feed::Opening(_) | Feed::Passing { .. })
    }

    /// Of the whole blob, whatever the range.
    pub fn len(&self) -> ByteLen {
        self.len
    }

    pub fn is_empty(&self) -> bool {
        self.len == ByteLen(0)
    }

    /// Narrows to `range`, cut to the blob's length. Called before the first chunk is taken.
    #[must_use]
    pub fn range(mut self, range: ByteRange) -> Self {
        self.end = range.end.min(self.len.0);
        self.at = range.start.min(self.end);
        self.feed = match self.feed {
            Feed::Store(reader) => Feed::Store(reader.range(range)),
            other => other,
        };
        self
    }

    /// Another reader of the same blob, over all of it.
    #[must_use]
    pub fn again(&self) -> Self {
        let feed = match (&self.feed, &self.rescue.origin) {
            (Feed::Store(reader) | Feed::Resumed { damaged: reader, .. }, _) => Feed::Store(reader.again()),
            (_, Some(origin)) => self.rescue.open(origin, self.digest, self.len, None),
            (_, None) => Feed::Ended,
        };
        let (rescue, follow) = (self.rescue.clone(), self.follow.clone());
        Self { digest: self.digest, len: self.len, feed, at: 0, end: self.len.0, rescue, follow }
    }

    pub fn poll_chunk(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Bytes, TransferError>>> {
        loop {
            match &mut self.feed {
                Feed::Store(reader) => match (ready!(reader.poll_chunk(cx)), &self.rescue.origin) {
                    (Some(Ok(bytes)), _) => return Poll::Ready(Some(Ok(bytes))),
                    (Some(Err(StorageError::Quarantined { .. })), _) if self.rescue.resumes && reader.is_proven() => {
                        let rest = self.rescue.resume(reader, self.end);
                        self.feed = Feed::Resumed { rest, damaged: reader.again() };
                    }
                    (Some(Err(error)), Some(origin)) if is_loss(&error) => {
                        let given = ByteRange { start: self.at, end: reader.position() };
                        self.at = given.end;
                        tracing::debug!(digest = %self.digest, at = self.at, "the store lost a blob that is read");
                        let unproven = (!reader.is_proven()).then(|| Unproven { blob: reader.again(), given });
                        self.feed = self.rescue.open(origin, self.digest, self.len, unproven);
                    }
                    (Some(Err(StorageError::Abandoned { .. })), Some(origin))
                        // Whoever has got a part of it is cut: that part is not proven, and the rest would complete it.
                        if reader.position() == self.at
                            && self.follow.as_ref().is_some_and(|follow| follow.fill().gave_way()) =>
                    {
                        self.feed = self.rescue.open(origin, self.digest, self.len, None);
                    }
                    (Some(Err(error)), _) => return self.fail(error.into()),
                    (None, _) => return Poll::Ready(None),
                },
                Feed::Resumed { rest, .. } => match ready!(rest.poll_chunk(cx)) {
                    Some(Ok(bytes)) => return Poll::Ready(Some(Ok(bytes))),
                    Some(Err(error)) => return self.fail(TransferError::of_passing(self.digest, error)),
                    None => return Poll::Ready(None),
                },
                Feed::Opening(opening) => match ready!(opening.as_mut().poll(cx)) {
                    Ok(body) => self.feed = Feed::Passing { body, passed: 0 },
                    Err(error) => return self.fail(error),
                },
                // Everything asked for is handed out; for the blob's last byte that means that it matched.
                Feed::Passing { .. } if self.at >= self.end => self.feed = Feed::Ended,
                Feed::Passing { body, passed } => match ready!(body.poll_chunk(cx)) {
                    Some(Ok(bytes)) => {
                        let mut rest = ByteRange { start: self.at, end: self.end };
                        if let Some(part) = take_part(bytes, passed, &mut rest) {
                            self.at = rest.start;
                            return Poll::Ready(Some(Ok(part)));
                        }
                    }
                    Some(Err(error)) => {
                        let error = TransferError::of_passing(self.digest, error);
                        return self.fail(error);
                    }
                    None => self.feed = Feed::Ended,
                },
                Feed::Ended => return Poll::Ready(None),
            }
        }
    }

    /// Cancel safe.
    pub async fn chunk(&mut self) -> Option<Result<Bytes, TransferError>> {
        std::future::poll_fn(|cx| self.poll_chunk(cx)).await
    }

    fn fail(&mut self, error: TransferError) -> Poll<Option<Result<Bytes, TransferError>>> {
        self.feed = Feed::Ended;
        // A fill that failed says more than that its writer is gone.
        let why = self.follow.as_ref().and_then(|follow| match (&error, &self.rescue.origin) {
            (TransferError::Storage(gone), Some(origin)) if matches!(**gone, StorageError::Abandoned { .. }) => {
                follow.fill().failure_for(Some(origin))
            }
            _ => None,
        });
        Poll::Ready(Some(Err(why.unwrap_or(error))))
    }
}

/// Bytes of a blob that grew, handed out before anything had proven them.
struct Unproven {
    blob: BlobReader,
    given: ByteRange,
}

impl Unproven {
    /// `body`, cut where it is not what was handed out: its end would complete wrong bytes (2).
    fn check(self, digest: Digest, body: ByteStream) -> ByteStream {
        ByteStream::new(futures_util::stream::unfold((self, body, 0), move |(this, mut body, from)| async move {
            let mut chunk = body.chunk().await?;
            let upto = from + chunk.as_ref().map_or(0, |bytes| bytes.len() as u64);
            let both = ByteRange { start: this.given.start.max(from), end: this.given.end.min(upto) };
            if let Ok(bytes) = &chunk
                && both.start < both.end
            {
                let given = this.blob.unproven(both).await;
                let at = |to: u64| usize::try_from(to - from).unwrap_or(usize::MAX);
                if !given.is_ok_and(|given| Some(&given[..]) == bytes.get(at(both.start)..at(both.end))) {
                    chunk = Err(StreamError(Box::new(TransferError::Mismatch(digest))));
                }
            }
            Some((chunk, (this, body, upto)))
        }))
    }
}

/// The store cannot give the bytes, whatever their writer did.
fn is_loss(error: &StorageError) -> bool {
    matches!(error, StorageError::Full { .. } | StorageError::Quarantined { .. } | StorageError::Io { .. })
}

impl Rescue {
    /// Returns the bytes up to `end` that the reader of a damaged copy has not handed out.
    fn resume(&self, damaged: &BlobReader, end: u64) -> ByteStream {
        let (digest, len) = (*damaged.digest(), damaged.len());
        let wanted = Wanted { digest, len: Some(len), origin: self.origin.clone(), class: self.class };
        let (hashes, start) = (damaged.pieces().unwrap_or_default().to_vec(), damaged.position());
        tracing::debug!(%digest, at = start, "a read of a damaged blob continues from another copy");
        Resume::new(self.core.clone(), wanted, len, hashes, ByteRange { start, end }).into_stream()
    }

    /// `unproven`: what the rest must go with.
    fn open(&self, origin: &Origin, digest: Digest, len: ByteLen, unproven: Option<Unproven>) -> Feed {
        let (origin, Self { core, class, reason, .. }) = (origin.clone(), self.clone());
        core.metrics.duplicates.inc();
        Feed::Opening(Box::pin(async move {
            let wanted = Wanted { digest, len: Some(len), origin: None, class };
            let passing = core.pass(&wanted, &origin, reason, None, Box::new(|_| ())).await;
            passing.map(|(_, body)| match unproven {
                Some(unproven) => unproven.check(digest, body),
                None => body,
            })
        }))
    }
}
