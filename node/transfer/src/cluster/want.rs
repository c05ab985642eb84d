//! Downloads a blob from another node: the requester's side of a `Want` or `Relay` request.
//!
//! Bytes are written as they arrived, and packet buffers are reused, because the first touch of a page is expensive in
//! a virtual machine. A piece's hash travels with its bytes, so that the writer need not compute it again.

use std::{
    collections::VecDeque,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use bytes::{Bytes, BytesMut};
use flotilla_base::{ByteLen, NodeId};
use flotilla_peer::{Answer, FaultKind, PeerError};
use flotilla_placement::RELAY_UNIT_BYTES;
use flotilla_registry::cache_rule::Origin;
use flotilla_runtime::{ByteStream, StreamError};
use flotilla_storage::{BlobChunk, PieceVerifier};
use tokio::time::{error::Elapsed, timeout};

use super::{
    ClusterHandle,
    by_key::WantByKey,
    failure_reason::FailureReason,
    frames::{BlobHead, End, Frame, FrameError, FrameReader},
    protocol::{Want, WantRequest},
    relay::{Place, Relay, RelayOptions, Step},
};

/// A blob that is being downloaded from another node.
pub(crate) struct PeerDownload {
    pub len: ByteLen,
    pub head: BlobHead,
    /// The blob's BLAKE3 hash, as recorded in the replicated state. If it is set, each piece of the body is verified
    /// against it before being returned.
    pub root: Option<[u8; 32]>,
    /// This node's place in the blob's rollout, if it has asked for one.
    pub place: Option<Place>,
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
    #[error("the blob is to be copied from node {0} instead")]
    Redirect(NodeId),
    #[error("this node has been skipped by its child and needs a new place in the rollout")]
    Requeue,
}

impl PeerDownloadError {
    /// Returns whether the request was aborted or refused, rather than met with silence.
    pub(crate) fn is_reset(&self) -> bool {
        matches!(self, Self::Lost { source: Some(FrameError::Truncated(_)), .. })
    }

    fn from_end(node: NodeId, end: End) -> Self {
        match end {
            End::Complete { .. } | End::Incomplete => Self::Incomplete(node),
            End::NotHere => Self::NotHere(node),
            End::Declined => Self::Declined(node),
            End::Failed(reasons) => Self::Failed { node, reasons },
            End::Redirect(parent) => Self::Redirect(parent),
            End::Requeue => Self::Requeue,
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
    /// Chunks that have not been returned yet.
    ready: VecDeque<BlobChunk>,
    /// The start of a unit of [`RELAY_UNIT_BYTES`], whose rest has not arrived yet. Unused if `check` is set.
    unit: BytesMut,
    /// The offset in the blob up to which bytes have arrived.
    position: Arc<AtomicU64>,
    /// See [`ClusterHandle::received`].
    received: Arc<AtomicU64>,
    /// The error to return after the chunks in `ready`.
    error: Option<PeerDownloadError>,
}

impl ClusterHandle {
    /// Requests a blob from `node` and waits for the frame that announces it. There is no time limit while the node
    /// sends keep-alives. Cancel safe.
    ///
    /// # Errors
    /// Fails if the node is unreachable or does not serve the blob.
    pub(crate) async fn want(&self, node: NodeId, request: &WantRequest) -> Result<PeerDownload, PeerDownloadError> {
        let answer = match self.must_go_by_key(node, request) {
            true => timeout(self.idle_timeout(node), self.peers.call::<WantByKey>(node, request)).await,
            false => timeout(self.idle_timeout(node), self.peers.call::<Want>(node, request)).await,
        };
        self.read_head(node, request, answer).await
    }

    /// Like [`ClusterHandle::want`], but takes part in the blob's rollout. The request or its body may end with
    /// [`PeerDownloadError::Redirect`] or [`PeerDownloadError::Requeue`] before the first byte.
    ///
    /// If `node` is too old for rollouts, a request to join becomes a plain `Want` request.
    pub(crate) async fn relay(
        &self,
        node: NodeId,
        request: &WantRequest,
        options: RelayOptions,
    ) -> Result<PeerDownload, PeerDownloadError> {
        if self.must_go_by_key(node, request) {
            return self.want(node, request).await;
        }
        let (is_join, message) = (matches!(options.step, Step::Join { .. }), (request.clone(), options));
        match timeout(self.idle_timeout(node), self.peers.call::<Relay>(node, &message)).await {
            Ok(Err(error)) if error.fault() == Some(FaultKind::UnknownProtocol) => match is_join {
                true => self.want(node, request).await,
                false => Err(PeerDownloadError::NotHere(node)),
            },
            answer => self.read_head(node, request, answer).await,
        }
    }

    /// Reads the frames that precede the blob's bytes.
    async fn read_head(
        &self,
        node: NodeId,
        request: &WantRequest,
        answer: Result<Result<Answer<()>, PeerError>, Elapsed>,
    ) -> Result<PeerDownload, PeerDownloadError> {
        let lost = |source| PeerDownloadError::Lost { node, source };
        let answer = answer.map_err(|_| lost(None))?.map_err(|error| {
            tracing::debug!(%node, digest = %request.digest, %error, "failed to request a blob from a node");
            lost(Some(FrameError::Truncated(None)))
        })?;
        let mut body = PeerBody {
            node,
            frames: FrameReader::new(answer.body),
            idle_timeout: self.idle_timeout(node),
            is_finished: false,
            check: None,
            ready: VecDeque::new(),
            unit: BytesMut::new(),
            position: Arc::new(AtomicU64::new(request.from)),
            received: self.received.clone(),
            error: None,
        };
        let (mut pieces, mut place) = (None, None);
        loop {
            match body.next().await.map_err(lost)? {
                Frame::Wait => {}
                Frame::Place(given) => place = Some(given),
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
                    return Ok(PeerDownload { len: head.len, head, root, place, body });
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

    /// Returns the hashes of the blob's pieces, which only a node with the complete blob sends.
    pub(crate) fn verifier(&self) -> Option<&PieceVerifier> {
        self.check.as_ref()
    }

    /// Returns the next frame.
    ///
    /// # Errors
    /// Fails with `None` on a timeout, and with the frame error if the stream is broken.
    async fn next(&mut self) -> Result<Frame, Option<FrameError>> {
        loop {
            let buffered_len = self.frames.buffered_len();
            match timeout(self.idle_timeout, self.frames.next()).await {
                Ok(frame) => return frame.map_err(Some),
                // The piece hashes of a large blob fill a frame of up to 1 MiB, which may still be arriving.
                Err(_) if self.frames.buffered_len() != buffered_len => {}
                Err(_) => return Err(None),
            }
        }
    }

    /// Returns the next bytes, or `None` after the last bytes or an error. Cancel safe.
    pub(crate) async fn next_part(&mut self) -> Option<Result<BlobChunk, PeerDownloadError>> {
        while self.ready.is_empty() && !self.is_finished {
            let frame = self.next().await;
            if let Err(error) = self.accept(frame) {
                (self.error, self.is_finished) = (Some(error), true);
            }
        }
        self.ready.pop_front().map(Ok).or_else(|| self.error.take().map(Err))
    }

    fn accept(&mut self, frame: Result<Frame, Option<FrameError>>) -> Result<(), PeerDownloadError> {
        let node = self.node;
        if !matches!(frame, Ok(Frame::Data(_))) {
            // The sender has paused or stopped, so the unit may never be completed.
            self.flush_unit();
        }
        match frame.map_err(|source| PeerDownloadError::Lost { node, source })? {
            Frame::Data(bytes) => {
                self.received.fetch_add(bytes.len() as u64, Ordering::Relaxed);
                let from = self.position.fetch_add(bytes.len() as u64, Ordering::Relaxed);
                match &mut self.check {
                    Some(check) => {
                        check.feed(bytes, &mut self.ready).map_err(|_| PeerDownloadError::WrongBytes(node))?;
                    }
                    None => self.collect_units(from, bytes),
                }
            }
            Frame::Wait | Frame::Place(_) | Frame::BlobHead(_) | Frame::Pieces(_) => {}
            Frame::End(End::Complete { .. }) => self.is_finished = true,
            Frame::End(end) => return Err(PeerDownloadError::from_end(node, end)),
        }
        Ok(())
    }

    /// Collects the `bytes` at offset `from` into units. A slow link delivers a few packets at a time, and storing and
    /// forwarding each of them would cost far more CPU time. Large chunks are passed on without a copy.
    fn collect_units(&mut self, from: u64, mut bytes: Bytes) {
        let missing = (RELAY_UNIT_BYTES - from % RELAY_UNIT_BYTES) as usize;
        if bytes.len() as u64 >= RELAY_UNIT_BYTES {
            self.flush_unit();
            return self.ready.push_back(bytes.into());
        }
        self.unit.reserve(missing);
        if bytes.len() >= missing {
            self.unit.extend_from_slice(&bytes.split_to(missing));
            self.flush_unit();
        }
        self.unit.extend_from_slice(&bytes);
    }

    fn flush_unit(&mut self) {
        if !self.unit.is_empty() {
            self.ready.push_back(std::mem::take(&mut self.unit).freeze().into());
        }
    }

    /// Returns the offset up to which the blob has arrived, as a value that keeps changing. It includes bytes that
    /// [`PeerBody::next_part`] has not returned yet.
    pub(crate) fn position(&self) -> Arc<AtomicU64> {
        self.position.clone()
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
