//! Downloads a blob from another node: the requester's side of a `Want` request.

use std::{collections::VecDeque, time::Duration};

use bytes::Bytes;
use flotilla_base::{ByteLen, NodeId};
use flotilla_registry::cache_rule::Origin;
use flotilla_runtime::{ByteStream, StreamError};
use flotilla_storage::{BlobChunk, PieceVerifier};
use tokio::time::timeout;

use super::{
    Cluster,
    failure_reason::FailureReason,
    frames::{BlobHead, End, Frame, FrameError, FrameReader},
    protocol::{Want, WantRequest},
};

/// A blob that is being downloaded from another node.
pub(crate) struct PeerDownload {
    pub len: ByteLen,
    pub head: BlobHead,
    /// The blob's BLAKE3 hash, as recorded in the replicated state. If it is set, each piece of the body is verified
    /// against it before being returned.
    pub root: Option<[u8; 32]>,
    pub body: PeerBody,
}

/// The reason why a download from another node failed or ended early.
#[derive(Debug, thiserror::Error)]
pub(crate) enum PeerDownloadError {
    /// The node was unreachable, timed out or sent an invalid response.
    #[error("lost contact with node {node}")]
    Lost {
        node: NodeId,
        #[source]
        source: Option<FrameError>,
    },
    #[error("node {0} has only part of the blob")]
    Incomplete(NodeId),
    #[error("node {0} does not have the blob")]
    NotHere(NodeId),
    #[error("node {0} declined to serve the blob")]
    Declined(NodeId),
    #[error("node {node} reports that every origin failed")]
    Failed { node: NodeId, reasons: Vec<(Origin, FailureReason)> },
    #[error("node {0} sent bytes that do not match the blob's hashes")]
    WrongBytes(NodeId),
}

impl PeerDownloadError {
    fn from_end(node: NodeId, end: End) -> Self {
        match end {
            End::Complete { .. } | End::Incomplete => Self::Incomplete(node),
            End::NotHere => Self::NotHere(node),
            End::Declined => Self::Declined(node),
            End::Failed(reasons) => Self::Failed { node, reasons },
        }
    }
}

/// The body of a download from another node. Invariant: if the hashes of the blob's 1 MiB pieces are known, only full
/// pieces that match their hashes are returned.
pub(crate) struct PeerBody {
    node: NodeId,
    frames: FrameReader,
    idle_timeout: Duration,
    is_finished: bool,
    check: Option<PieceVerifier>,
    /// Verified pieces that have not been returned yet.
    ready: VecDeque<BlobChunk>,
}

impl Cluster {
    /// Requests a blob from `node` and waits for the frame that announces it. There is no time limit while the node
    /// sends keep-alives. Cancel safe.
    ///
    /// # Errors
    /// Fails if the node is unreachable or does not serve the blob.
    pub(crate) async fn want(&self, node: NodeId, request: &WantRequest) -> Result<PeerDownload, PeerDownloadError> {
        let lost = |source| PeerDownloadError::Lost { node, source };
        let idle_timeout = self.idle_timeout(node);
        let answer = timeout(idle_timeout, self.peers.call::<Want>(node, request)).await;
        let answer = answer.map_err(|_| lost(None))?.map_err(|error| {
            tracing::debug!(%node, digest = %request.digest, %error, "failed to request a blob from a node");
            lost(None)
        })?;
        let (frames, ready) = (FrameReader::new(answer.body), VecDeque::new());
        let mut body = PeerBody { node, frames, idle_timeout, is_finished: false, check: None, ready };
        let mut pieces = None;
        loop {
            match body.next().await.map_err(lost)? {
                Frame::Wait => {}
                Frame::Pieces(hashes) => pieces = Some(hashes),
                Frame::BlobHead(head) => {
                    body.check = pieces.and_then(|pieces| PieceVerifier::new(head.len, request.from, pieces));
                    let recorded = self.view.load().tables().blob_root(&request.digest).ok().flatten();
                    if let (Some(check), Some(recorded)) = (&body.check, recorded)
                        && check.root() != recorded
                    {
                        return Err(PeerDownloadError::WrongBytes(node));
                    }
                    let root = recorded.filter(|_| body.check.is_some());
                    return Ok(PeerDownload { len: head.len, head, root, body });
                }
                Frame::Data(_) => return Err(lost(None)),
                Frame::End(end) => return Err(PeerDownloadError::from_end(node, end)),
            }
        }
    }
}

impl PeerBody {
    /// Verifies the received bytes with `check`, which holds hashes that this node already has. Any hashes from the
    /// sending node are ignored.
    pub(crate) fn checked_by(self, check: PieceVerifier) -> Self {
        Self { check: Some(check), ..self }
    }

    /// Returns the next frame.
    ///
    /// # Errors
    /// Fails with `None` on a timeout, and with the frame error if the stream is broken.
    async fn next(&mut self) -> Result<Frame, Option<FrameError>> {
        timeout(self.idle_timeout, self.frames.next()).await.map_err(|_| None)?.map_err(Some)
    }

    /// Returns the next bytes, or `None` after the last bytes or an error. Cancel safe.
    pub(crate) async fn next_part(&mut self) -> Option<Result<BlobChunk, PeerDownloadError>> {
        let node = self.node;
        while !self.is_finished {
            if let Some(part) = self.ready.pop_front() {
                return Some(Ok(part));
            }
            let cut = match self.next().await {
                Ok(Frame::Data(bytes)) => match &mut self.check {
                    None => return Some(Ok(bytes.into())),
                    Some(check) => match check.feed(bytes, &mut self.ready) {
                        Ok(()) => continue,
                        Err(_) => PeerDownloadError::WrongBytes(node),
                    },
                },
                Ok(Frame::Wait | Frame::BlobHead(_) | Frame::Pieces(_)) => continue,
                Ok(Frame::End(End::Complete { .. })) => {
                    self.is_finished = true;
                    return None;
                }
                Ok(Frame::End(end)) => PeerDownloadError::from_end(node, end),
                Err(source) => PeerDownloadError::Lost { node, source },
            };
            self.is_finished = true;
            return Some(Err(cut));
        }
        None
    }

    /// Converts the body into a plain stream, for a caller that does not store the blob. The stream's errors are
    /// [`PeerDownloadError`]s.
    pub(crate) fn into_stream(self) -> ByteStream {
        ByteStream::new(futures_util::stream::unfold(self, |mut body| async move {
            let part = body.next_part().await?;
            Some((part.map(Bytes::from).map_err(|cut| StreamError(Box::new(cut))), body))
        }))
    }
}
