//! Continues a read at the same offset after the local copy turned out to be damaged.
//!
//! The rest comes directly from another node, so the client does not wait while repair replaces the local copy. Each
//! piece is checked against the piece hashes stored with the local copy.

use std::sync::Arc;

use bytes::Bytes;
use flotilla_base::{ByteLen, ByteRange, NodeId};
use flotilla_runtime::{ByteStream, StreamError};
use flotilla_storage::PieceVerifier;
use flotilla_upstream::Priority;

use crate::{
    Blob, BlobRequest, Transfer, TransferError,
    cluster::{
        SurveyScope,
        protocol::{WantMode, WantRequest},
    },
    core::Core,
};

pub(crate) struct ResumedRead {
    core: Arc<Core>,
    wanted: BlobRequest,
    len: ByteLen,
    hashes: Vec<[u8; 32]>,
    /// The range that has not been returned yet.
    rest: ByteRange,
    /// Nodes that have been asked for the rest.
    tried: Vec<NodeId>,
    /// The body that is being read, and the position of its next byte in the blob.
    source: Option<(ByteStream, u64)>,
    is_last_source: bool,
}

impl ResumedRead {
    pub(crate) fn new(
        core: Arc<Core>,
        wanted: BlobRequest,
        len: ByteLen,
        hashes: Vec<[u8; 32]>,
        rest: ByteRange,
    ) -> Self {
        Self { core, wanted, len, hashes, rest, tried: Vec::new(), source: None, is_last_source: false }
    }

    /// Returns a stream of exactly the remaining range. Its errors are [`TransferError`]s.
    pub(crate) fn into_stream(self) -> ByteStream {
        ByteStream::new(futures_util::stream::unfold(Box::new(self), |mut this| async move {
            if this.rest.is_empty() {
                return None;
            }
            let chunk = Box::pin(this.chunk()).await;
            Some((chunk.map_err(|error| StreamError(Box::new(error))), this))
        }))
    }

    async fn chunk(&mut self) -> Result<Bytes, TransferError> {
        let digest = self.wanted.digest;
        loop {
            let Some((body, position)) = &mut self.source else {
                self.source = Some(self.next_source().await?);
                continue;
            };
            match body.chunk().await {
                Some(Ok(bytes)) => {
                    if let Some(bytes) = take_part(bytes, position, &mut self.rest) {
                        return Ok(bytes);
                    }
                }
                Some(Err(error)) if self.is_last_source => {
                    return Err(TransferError::from_verified_stream(digest, error));
                }
                None if self.is_last_source => return Err(TransferError::Lost(digest)),
                Some(Err(_)) | None => self.source = None,
            }
        }
    }

    async fn next_source(&mut self) -> Result<(ByteStream, u64), TransferError> {
        while let Some(node) = self.next_holder().await {
            self.tried.push(node);
            if let Some(source) = self.open_on_node(node).await {
                return Ok(source);
            }
        }
        self.is_last_source = true;
        // No other node has the blob, so fall back to `Transfer::open`. It reads the local copy if that has been
        // repaired by now, and otherwise downloads the blob from the upstream.
        let transfer = Arc::new(Transfer { core: self.core.clone() });
        match transfer.open(&self.wanted).await? {
            Blob::Local(reader) => {
                let reader = reader.without_resume().range(self.rest);
                Ok((Blob::Local(reader).into_stream(), self.rest.start))
            }
            Blob::PassThrough { body, .. } => Ok((body, 0)),
        }
    }

    async fn next_holder(&mut self) -> Option<NodeId> {
        let (cluster, digest, tried) = (&self.core.cluster, self.wanted.digest, &self.tried);
        let likely = cluster.holders(&digest).await.into_iter().filter(|holder| holder.is_complete());
        if let Some(node) = likely.map(|holder| holder.node).find(|node| !tried.contains(node)) {
            return Some(node);
        }
        // Ask all nodes, because any of them may have an edge copy.
        let surveyed = cluster.survey(&[digest], SurveyScope::AllNodes).await.pop()?;
        surveyed.holders.into_iter().find(|node| !tried.contains(node))
    }

    async fn open_on_node(&mut self, node: NodeId) -> Option<(ByteStream, u64)> {
        let check = PieceVerifier::from_piece_containing(self.len, self.rest.start, self.hashes.clone())?;
        let (cluster, from) = (&self.core.cluster, check.offset());
        let request = WantRequest {
            digest: self.wanted.digest,
            len: Some(self.len),
            origins: Vec::new(),
            // The priority only affects upstream requests, so any will do except `Background`, which needs level 6.
            priority: Priority::Authenticated,
            from,
            mode: WantMode::Copy,
            seen: cluster.applied(),
        };
        let remote = cluster.want(node, &request).await.ok()?;
        Some((remote.body.checked_by(check).into_stream(), from))
    }
}

/// Cuts a chunk of a blob down to the part that the reader still wants. Returns `None` if it wants none of the chunk.
///
/// `position` is the offset of `bytes` in the blob, and is moved past the chunk. `rest` is the range that is still
/// wanted, and shrinks by the returned part.
pub(crate) fn take_part(bytes: Bytes, position: &mut u64, rest: &mut ByteRange) -> Option<Bytes> {
    let from = *position;
    *position = from.saturating_add(bytes.len() as u64);
    let clip = |to: u64| usize::try_from(to.saturating_sub(from)).unwrap_or(usize::MAX).min(bytes.len());
    let part = bytes.slice(clip(rest.start)..clip(rest.end));
    rest.start += part.len() as u64;
    (!part.is_empty()).then_some(part)
}
