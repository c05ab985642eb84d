//! Takes a blob from another node: the asker's side of a want.

use std::{collections::VecDeque, time::Duration};

use bytes::Bytes;
use flotilla_base::{ByteLen, NodeId};
use flotilla_registry::cache_rule::Origin;
use flotilla_runtime::{ByteStream, StreamError};
use flotilla_storage::{Part, PieceCheck};
use tokio::time::timeout;

use super::{
    Cluster,
    frames::{End, Frame, FrameError, Frames, Head},
    protocol::{Want, WantRequest},
    reason::Reason,
};

/// A blob on its way from another node.
pub(crate) struct Remote {
    pub len: ByteLen,
    pub head: Head,
    /// BLAKE3 of the whole, as the cluster has recorded it; each piece is held against it before it is given.
    pub root: Option<[u8; 32]>,
    pub body: PeerBody,
}

/// Why another node gives no more.
#[derive(Debug, thiserror::Error)]
pub(crate) enum PeerCut {
    /// It was not reached, or said nothing for too long, or what it said makes no sense.
    #[error("node {node} is lost")]
    Lost {
        node: NodeId,
        #[source]
        source: Option<FrameError>,
    },
    #[error("node {0} has no more of it")]
    Short(NodeId),
    #[error("node {0} does not have it")]
    NotHere(NodeId),
    #[error("node {0} leaves it to others")]
    Moved(NodeId),
    #[error("node {node} says that every source has failed")]
    Failed { node: NodeId, reasons: Vec<(Origin, Reason)> },
    #[error("node {0} sent other bytes than its hashes say")]
    WrongBytes(NodeId),
}

impl PeerCut {
    fn ended(node: NodeId, end: End) -> Self {
        match end {
            End::Sealed { .. } | End::Short => Self::Short(node),
            End::NotHere => Self::NotHere(node),
            End::Moved => Self::Moved(node),
            End::Failed(reasons) => Self::Failed { node, reasons },
        }
    }
}

/// The bytes behind a head. Invariant: of a sealed blob nothing leaves but whole pieces that are what their hashes say.
pub(crate) struct PeerBody {
    node: NodeId,
    frames: Frames,
    silence: Duration,
    is_over: bool,
    check: Option<PieceCheck>,
    /// Verified, and not taken yet.
    ready: VecDeque<Part>,
}

impl Cluster {
    /// Asks `node` and waits for the blob's head, as long as the node says that it lives. Cancel safe.
    ///
    /// # Errors
    /// When the node gives nothing.
    pub(crate) async fn want(&self, node: NodeId, request: &WantRequest) -> Result<Remote, PeerCut> {
        let lost = |source| PeerCut::Lost { node, source };
        let silence = self.silence(node);
        let answer = timeout(silence, self.peers.call::<Want>(node, request)).await;
        let answer = answer.map_err(|_| lost(None))?.map_err(|error| {
            tracing::debug!(%node, digest = %request.digest, %error, "node was not reached for a blob");
            lost(None)
        })?;
        let (frames, ready) = (Frames::new(answer.body), VecDeque::new());
        let mut body = PeerBody { node, frames, silence, is_over: false, check: None, ready };
        let mut pieces = None;
        loop {
            match body.next().await.map_err(lost)? {
                Frame::Wait => {}
                Frame::Pieces(hashes) => pieces = Some(hashes),
                Frame::Head(head) => {
                    body.check = pieces.and_then(|pieces| PieceCheck::new(head.len, request.from, pieces));
                    let recorded = self.view.load().tables().blob_root(&request.digest).ok().flatten();
                    if let (Some(check), Some(recorded)) = (&body.check, recorded)
                        && check.root() != recorded
                    {
                        return Err(PeerCut::WrongBytes(node));
                    }
                    let root = recorded.filter(|_| body.check.is_some());
                    return Ok(Remote { len: head.len, head, root, body });
                }
                Frame::Data(_) => return Err(lost(None)),
                Frame::End(end) => return Err(PeerCut::ended(node, end)),
            }
        }
    }
}

impl PeerBody {
    /// Checks the pieces against the asker's own hashes instead of those that the other node sent.
    pub(crate) fn checked_by(self, check: PieceCheck) -> Self {
        Self { check: Some(check), ..self }
    }

    /// # Errors
    /// When the node is lost.
    async fn next(&mut self) -> Result<Frame, Option<FrameError>> {
        timeout(self.silence, self.frames.next()).await.map_err(|_| None)?.map_err(Some)
    }

    /// The next bytes; `None` after the last of them, and after an error. Cancel safe.
    pub(crate) async fn part(&mut self) -> Option<Result<Part, PeerCut>> {
        let node = self.node;
        while !self.is_over {
            if let Some(part) = self.ready.pop_front() {
                return Some(Ok(part));
            }
            let cut = match self.next().await {
                Ok(Frame::Data(bytes)) => match &mut self.check {
                    None => return Some(Ok(bytes.into())),
                    Some(check) => match check.pass(bytes, &mut self.ready) {
                        Ok(()) => continue,
                        Err(_) => PeerCut::WrongBytes(node),
                    },
                },
                Ok(Frame::Wait | Frame::Head(_) | Frame::Pieces(_)) => continue,
                Ok(Frame::End(End::Sealed { .. })) => {
                    self.is_over = true;
                    return None;
                }
                Ok(Frame::End(end)) => PeerCut::ended(node, end),
                Err(source) => PeerCut::Lost { node, source },
            };
            self.is_over = true;
            return Some(Err(cut));
        }
        None
    }

    /// For who keeps none of it. Its error is a [`PeerCut`].
    pub(crate) fn into_stream(self) -> ByteStream {
        ByteStream::new(futures_util::stream::unfold(self, |mut body| async move {
            let part = body.part().await?;
            Some((part.map(Bytes::from).map_err(|cut| StreamError(Box::new(cut))), body))
        }))
    }
}
