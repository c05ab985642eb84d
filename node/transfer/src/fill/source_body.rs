use std::task::{Context, Poll};

use bytes::Bytes;
use flotilla_base::ByteLen;
use flotilla_runtime::{ByteStream, StreamError, concat_bytes};
use flotilla_storage::BlobChunk;
use flotilla_upstream::Download;

use crate::cluster::want::{PeerBody, PeerDownload, PeerDownloadError};

/// Small chunks are merged until they have this many bytes, and then written to the store at once. At this size, the
/// overhead of a write is negligible compared with hashing the bytes.
const MAX_WRITE_LEN: usize = 256 << 10;

/// An opened download from an upstream or another node.
pub(crate) enum SourceDownload {
    External(Download),
    Peer(Box<PeerDownload>),
}

/// An error from reading a source's body.
pub(crate) enum SourceBodyError {
    External(StreamError),
    Peer(PeerDownloadError),
}

impl SourceDownload {
    /// Returns the length of the entire blob.
    pub(crate) fn len(&self) -> ByteLen {
        match self {
            Self::External(download) => download.len,
            Self::Peer(remote) => remote.len,
        }
    }

    /// Returns the BLAKE3 hash against which the blob is verified while it arrives, piece by piece. The hash comes from
    /// the replicated state.
    ///
    /// Returns `None` if this download is not verified in that way, which is always so for a download from an upstream.
    pub(crate) fn root(&self) -> Option<[u8; 32]> {
        match self {
            Self::External(_) => None,
            Self::Peer(remote) => remote.root,
        }
    }

    pub(crate) fn into_body(self) -> SourceBody {
        match self {
            Self::External(download) => SourceBody::External(ChunkCoalescer::new(download.body)),
            Self::Peer(remote) => SourceBody::Peer(Box::new(remote.body)),
        }
    }
}

pub(crate) enum SourceBody {
    External(ChunkCoalescer),
    /// A body from another node. It already arrives in large parts, so it is not copied or merged.
    Peer(Box<PeerBody>),
}

impl SourceBody {
    /// Returns the next part of the body, or `None` at its end. Cancel safe.
    pub(crate) async fn next_part(&mut self) -> Option<Result<BlobChunk, SourceBodyError>> {
        match self {
            Self::External(body) => {
                Some(body.next_piece().await?.map(BlobChunk::from).map_err(SourceBodyError::External))
            }
            Self::Peer(body) => Some(body.next_part().await?.map_err(SourceBodyError::Peer)),
        }
    }
}

/// Merges chunks that have already arrived into larger pieces. It never waits for more, so a slow upstream's bytes are
/// forwarded immediately.
pub(crate) struct ChunkCoalescer {
    body: ByteStream,
    chunks: Vec<Bytes>,
    end: Option<Result<(), StreamError>>,
}

impl ChunkCoalescer {
    fn new(body: ByteStream) -> Self {
        Self { body, chunks: Vec::new(), end: None }
    }

    /// Returns the next merged piece, or `None` at the end of the body. Cancel safe.
    async fn next_piece(&mut self) -> Option<Result<Bytes, StreamError>> {
        std::future::poll_fn(|cx| self.poll_piece(cx)).await
    }

    fn poll_piece(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Bytes, StreamError>>> {
        let mut len = 0;
        while self.end.is_none() && len < MAX_WRITE_LEN {
            match self.body.poll_chunk(cx) {
                Poll::Ready(Some(Ok(chunk))) if chunk.is_empty() => {}
                Poll::Ready(Some(Ok(chunk))) => {
                    len += chunk.len();
                    self.chunks.push(chunk);
                }
                Poll::Ready(Some(Err(error))) => self.end = Some(Err(error)),
                Poll::Ready(None) => self.end = Some(Ok(())),
                Poll::Pending if self.chunks.is_empty() => return Poll::Pending,
                Poll::Pending => break,
            }
        }
        if self.chunks.len() > 1 {
            let piece = concat_bytes(&self.chunks);
            self.chunks.clear();
            return Poll::Ready(Some(Ok(piece)));
        }
        match (self.chunks.pop(), self.end.replace(Ok(()))) {
            (Some(chunk), end) => {
                // Return the buffered chunk first. If the body has ended or failed, save that result for the next call.
                self.end = end;
                Poll::Ready(Some(Ok(chunk)))
            }
            (None, Some(Err(error))) => Poll::Ready(Some(Err(error))),
            (None, _) => Poll::Ready(None),
        }
    }
}
