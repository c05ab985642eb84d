//! Handles uploads on the node that owns them, both for its own clients and for requests that other nodes forward.

use std::{sync::Arc, time::Duration};

use flotilla_base::{ByteLen, NodeId, causes};
use flotilla_oci::{Digest, Name};
use flotilla_peer::{Answer, Class, Fault, Kind, Peer, Protocol, Serve};
use flotilla_registry::{Refusal, kms::PublicKey};
use flotilla_runtime::{ByteStream, Published, SingleFlight, Tasks, TtlCache};
use flotilla_state::{Op, PushBlob, View};
use flotilla_storage::{self as storage, BlobStore, UploadError, UploadId};
use flotilla_transfer::Transfer;
use serde::{Deserialize, Serialize};
use tokio::sync::{Semaphore, oneshot};

use super::{
    PushError,
    quota::check_layer,
    second_copy::{SEGMENT_BYTES, SecondCopies},
};
use crate::{
    Parts, Proposer, ServiceError,
    servable::{DR_SYNC_TIMEOUT, wait_for_dr_sync},
};

/// Maximum number of request bodies received at once. Each may buffer 2 MiB.
const MAX_CONCURRENT_BODIES: usize = 64;
/// How long a request waits if [`MAX_CONCURRENT_BODIES`] bodies are already being received. Its own body is not read in
/// the meantime.
const SLOT_TIMEOUT: Duration = Duration::from_secs(60);

/// Minimum size of every part except the last.
const MIN_PART_BYTES: u64 = 5 << 20;
/// Maximum number of parts of one layer, as in ECR.
const MAX_PARTS: u64 = 4_200;
const PART_SIZES_TTL: Duration = Duration::from_secs(3_600);
/// How long a completed upload is remembered, in case the client repeats its final request.
const COMPLETED_TTL: Duration = Duration::from_secs(600);

pub(super) struct Upload;

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct UploadRequest {
    pub(super) session: u128,
    pub(super) step: UploadStep,
}

/// One step of an upload. Every step except `Cancel` starts by appending the request's body to the upload.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) enum UploadStep {
    Append { from: Option<u64> },
    Part { from: u64 },
    Finish { from: Option<u64>, repository: Name, incarnation: u64, digest: Digest },
    Cancel,
}

impl UploadStep {
    /// Returns the offset at which the client says that the body starts.
    pub(super) fn offset(&self) -> Option<u64> {
        match self {
            Self::Append { from } | Self::Finish { from, .. } => *from,
            Self::Part { from } => Some(*from),
            Self::Cancel => None,
        }
    }
}

impl Protocol for Upload {
    const KIND: Kind = Kind(0x0320);
    const CLASS: Class = Class::Bulk;
    /// As long as an upload's id is valid, because one request may carry a large layer over a slow link. If the client
    /// or the receiving node falls silent, the request fails much earlier.
    const DEADLINE: Duration = Duration::from_secs(24 * 3_600);
    /// The receiver does not first wait until its replicated state is as new as the sender's. That is safe, because
    /// completing an upload goes through Raft, which checks it against the latest state.
    const AFTER_SEEN: bool = false;
    type Request = UploadRequest;
    type Response = Result<ByteLen, PushError>;
}

pub(super) struct UploadOwner {
    node: NodeId,
    region: String,
    view: Published<View>,
    blobs: BlobStore,
    pub(super) transfer: Arc<Transfer>,
    pub(super) second_copies: Arc<SecondCopies>,
    tasks: Tasks,
    proposer: Proposer,
    bodies: Semaphore,
    parts: TtlCache<u128, PartSizes>,
    /// The sessions whose uploads are being made blobs.
    publishing: SingleFlight<u128, ()>,
    /// The digest and size of recently completed uploads, by session.
    completed: TtlCache<u128, (Digest, ByteLen)>,
}

/// Tracks the part sizes of a multipart upload. This is kept in memory only, so parts received before a restart are not
/// checked.
#[derive(Clone, Copy, Default)]
struct PartSizes {
    count: u64,
    /// Whether the latest part is below the minimum size, which is allowed only if no part follows.
    is_short: bool,
    /// Whether an earlier part was below the minimum size.
    has_short_inner_part: bool,
}

impl PartSizes {
    fn check_room(self) -> Result<(), PushError> {
        if self.count >= MAX_PARTS {
            return Err(PushError::Refused(Refusal::Limit { what: "parts of a layer".into(), limit: MAX_PARTS }));
        }
        Ok(())
    }

    fn with_part(self, len_bytes: u64) -> Self {
        Self {
            count: self.count + 1,
            is_short: len_bytes < MIN_PART_BYTES,
            has_short_inner_part: self.is_short || self.has_short_inner_part,
        }
    }
}

impl UploadOwner {
    pub(super) fn new(parts: &Parts, proposer: Proposer) -> Self {
        Self {
            node: parts.node.node,
            region: parts.node.region.clone(),
            view: parts.view.clone(),
            blobs: parts.blobs.clone(),
            transfer: parts.transfer.clone(),
            second_copies: Arc::new(SecondCopies::new(parts)),
            tasks: parts.host.tasks.clone(),
            proposer,
            bodies: Semaphore::new(MAX_CONCURRENT_BODIES),
            parts: TtlCache::new(1_000),
            publishing: SingleFlight::default(),
            completed: TtlCache::new(1_000),
        }
    }

    pub(super) async fn begin(&self, recipients: Vec<PublicKey>) -> Result<UploadId, PushError> {
        let id = self.blobs.start_upload(recipients.clone()).await?;
        self.second_copies.prepare(id.0, recipients);
        Ok(id)
    }

    pub(super) async fn handle(
        self: &Arc<Self>,
        request: UploadRequest,
        body: ByteStream,
    ) -> Result<ByteLen, PushError> {
        let session = request.session;
        if let Some(mut publishing) = self.publishing.follow(&session) {
            // No value is ever published; the channel just closes.
            self.blobs.unless_hung(publishing.changed()).await.map_err(|_| PushError::Busy)?.ok();
        }
        let mut upload = match self.blobs.upload(UploadId(session)).await {
            Err(UploadError::Unknown) => return self.finish_again(request, body).await,
            upload => upload?,
        };
        match request.step {
            UploadStep::Append { from } => {
                self.receive(session, &mut upload, from, body).await?;
                Ok(upload.sync().await?)
            }
            UploadStep::Part { from } => {
                let before = self.parts.get(&session).unwrap_or_default();
                before.check_room()?;
                self.receive(session, &mut upload, Some(from), body).await?;
                let at = upload.sync().await?;
                self.parts.put(session, before.with_part(at.0.saturating_sub(from)), PART_SIZES_TTL);
                Ok(at)
            }
            UploadStep::Cancel => {
                self.second_copies.forget(session);
                upload.cancel().await;
                Ok(ByteLen(0))
            }
            UploadStep::Finish { from, repository, incarnation, digest } => {
                self.receive(session, &mut upload, from, body).await?;
                if self.parts.get(&session).is_some_and(|parts| parts.has_short_inner_part) {
                    return Err(PushError::SmallPart);
                }
                let fits = check_layer(&self.view, &self.proposer, &repository, (digest, upload.len())).await;
                if let Err(ServiceError::Refused(refusal)) = fits {
                    self.second_copies.forget(session);
                    upload.cancel().await;
                    return Err(PushError::Refused(refusal));
                }
                fits?;
                let (size, second) = self.publish(session, upload, digest).await?;
                self.link_with(second, &repository, incarnation, &digest, size, None).await?;
                Ok(size)
            }
        }
    }

    /// Makes the upload a blob. Returns its length, and the second node if that stores the blob already.
    ///
    /// This runs to its end even if the client stops waiting, so that the client's next attempt finds the result.
    async fn publish(
        self: &Arc<Self>,
        session: u128,
        mut upload: storage::Upload,
        digest: Digest,
    ) -> Result<(ByteLen, Option<NodeId>), PushError> {
        let (owner, publishing, (sender, receiver)) =
            (self.clone(), self.publishing.claim(session), oneshot::channel());
        let publish = async move {
            let _publishing = publishing;
            let last_segment = owner.second_copies.last_segment(session, &mut upload).await;
            // If this node is also copying the same blob from another node, `publish` waits for that copy to end. Make
            // the copy run at full speed, so that the client does not wait long.
            owner.transfer.lift_rate_limit(&digest);
            let published = upload.publish(&digest).await;
            let second = match last_segment {
                Some(last) if published.is_ok() => owner.second_copies.finish(last, digest).await,
                _ => None,
            };
            owner.second_copies.forget(session);
            let size = published?;
            owner.completed.put(session, (digest, size), COMPLETED_TTL);
            Ok((size, second))
        };
        self.tasks.spawn_for_request("upload finish", async move { drop(sender.send(publish.await)) });
        receiver.await.unwrap_or(Err(PushError::Busy))
    }

    /// Handles a repeated request to complete an upload. The first attempt has already stored the blob, so this only
    /// adds the blob to the repository.
    ///
    /// A client repeats the request if the blob could not be added to the repository, or if the response was lost.
    async fn finish_again(&self, request: UploadRequest, mut body: ByteStream) -> Result<ByteLen, PushError> {
        let completed = self.completed.get(&request.session);
        let (UploadStep::Finish { repository, incarnation, digest, .. }, Some((known, size))) =
            (request.step, completed)
        else {
            return Err(PushError::UnknownUpload);
        };
        if known != digest {
            return Err(PushError::UnknownUpload);
        }
        // The second copy of a large blob may take many attempts of the client.
        self.completed.put(request.session, (digest, size), COMPLETED_TTL);
        // Drain the body, because the client does not read the response before it has sent everything.
        while let Some(Ok(_)) = body.chunk().await {}
        self.link(&repository, incarnation, &digest, size, None).await?;
        Ok(size)
    }

    async fn receive(
        &self,
        session: u128,
        upload: &mut storage::Upload,
        from: Option<u64>,
        mut body: ByteStream,
    ) -> Result<(), PushError> {
        if from.is_some_and(|from| from != upload.len().0) {
            return Err(PushError::OutOfOrder { at: upload.len() });
        }
        let slot = tokio::time::timeout(SLOT_TIMEOUT, self.bodies.acquire()).await;
        let _slot = slot.map_err(|_| PushError::Busy)?;
        while let Some(chunk) = body.chunk().await {
            let full_segments = upload.len().0 / SEGMENT_BYTES;
            match chunk {
                Ok(bytes) => upload.write(bytes).await?,
                // The bytes received so far are kept, and the client can resume after them.
                Err(error) => {
                    tracing::debug!(error = causes(&error), "the body of an upload ended early");
                    return Err(PushError::BodyTruncated);
                }
            }
            if upload.len().0 / SEGMENT_BYTES > full_segments {
                self.second_copies.send_segment(session, upload).await?;
            }
        }
        Ok(())
    }

    /// Makes sure that two nodes store the blob, and then records that `repository` has it.
    pub(super) async fn link(
        &self,
        repository: &Name,
        incarnation: u64,
        digest: &Digest,
        size: ByteLen,
        from: Option<&Name>,
    ) -> Result<(), PushError> {
        self.link_with(None, repository, incarnation, digest, size, from).await
    }

    /// Like [`UploadOwner::link`], but counts the copy that the node `second` has just stored.
    async fn link_with(
        &self,
        second: Option<NodeId>,
        repository: &Name,
        incarnation: u64,
        digest: &Digest,
        size: ByteLen,
        from: Option<&Name>,
    ) -> Result<(), PushError> {
        let quorum = self.transfer.reach_write_quorum_with(digest, size, second).await;
        let copies = quorum.map_err(|error| PushError::from(&error))?.ok_or(PushError::OneCopy)?;
        let push = PushBlob {
            repository: repository.clone(),
            incarnation,
            digest: *digest,
            size,
            home: self.home(),
            copies,
            from: from.cloned(),
        };
        match self.proposer.propose_as_node(Op::PushBlob(Box::new(push))).await {
            Ok(_) => {
                // Wait until the disaster recovery regions have the blob, if that is configured. A timeout can be
                // ignored here, because the push of the manifest waits for the same blob again.
                let blobs = [(*digest, size)];
                let _ =
                    tokio::time::timeout(DR_SYNC_TIMEOUT, wait_for_dr_sync(&self.view, &self.transfer, &blobs)).await;
                Ok(())
            }
            // The push conflicts with what is already recorded. For example, this digest is known with a different
            // length.
            Err(ServiceError::Refused(Refusal::Moved)) => Err(PushError::Refused(Refusal::Moved)),
            Err(error) => Err(error.into()),
        }
    }

    /// Returns the region that keeps the blobs that this node links.
    pub(super) fn home(&self) -> String {
        self.view.load().cluster.map.region_of(self.node).unwrap_or(&self.region).to_owned()
    }
}

impl Serve<Upload> for UploadOwner {
    async fn serve(
        self: Arc<Self>,
        _: Peer,
        request: UploadRequest,
        body: ByteStream,
    ) -> Result<Answer<Result<ByteLen, PushError>>, Fault> {
        Ok(Answer::head(self.handle(request, body).await))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_layer_has_at_most_4200_parts() {
        let parts = (0..4_199).fold(PartSizes::default(), |parts, _| parts.with_part(MIN_PART_BYTES));
        assert_eq!(parts.check_room(), Ok(()));
        let refused = parts.with_part(1).check_room();
        assert!(matches!(refused, Err(PushError::Refused(Refusal::Limit { limit: 4_200, .. }))), "{refused:?}");
    }
}
