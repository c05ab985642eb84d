//! Copies a large upload to a second node while it arrives. Otherwise its last request would wait for a copy of the
//! whole blob, and clients give up on a response after 30 to 60 s.
//!
//! The second node keeps the bytes as an upload of its own, and checks the digest itself. The client is held back while
//! that node is more than one *segment* behind. After any failure, the write quorum copies the blob at the end instead.

use std::{sync::Arc, time::Duration};

use flotilla_base::{ByteLen, NodeId};
use flotilla_oci::Digest;
use flotilla_peer::{Answer, Class, Fault, Kind, Peer, Peers, Protocol, Serve};
use flotilla_registry::kms::PublicKey;
use flotilla_runtime::{BoxFuture, ByteStream, Host, StreamError, TtlCache};
use flotilla_storage::{BlobStore, Upload, UploadId, UploadReader};
use flotilla_transfer::{StoreOutcome, Transfer};
use futures_util::{FutureExt, future::Shared, stream};
use serde::{Deserialize, Serialize};

use super::PushError;
use crate::Parts;

/// The bytes that are sent at a time. A smaller upload is copied at its end, when its digest names its owners.
pub(super) const SEGMENT_BYTES: u64 = if cfg!(test) { 1 << 20 } else { 64 << 20 };
/// The most uploads that a store has at once.
const MAX_COPIES: usize = 1_000;
/// How long a copy is remembered without a new segment. The second node deletes its idle upload after the same time.
const COPY_TTL: Duration = Duration::from_secs(3_600);

pub(super) struct CopyUpload;

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) enum CopyStep {
    Begin {
        recipients: Vec<PublicKey>,
    },
    /// Appends the request's body. With a `digest`, the upload then becomes that blob.
    Append {
        session: u128,
        from: u64,
        digest: Option<Digest>,
    },
    Cancel {
        session: u128,
    },
}

impl Protocol for CopyUpload {
    const KIND: Kind = Kind(0x0321);
    const CLASS: Class = Class::Bulk;
    /// The time for one segment. The client waits meanwhile, and proxies cut off a request that stalls for a minute.
    const DEADLINE: Duration = Duration::from_secs(30);
    const AFTER_SEEN: bool = false;
    type Request = CopyStep;
    /// The session of the receiver's upload.
    type Response = Result<u128, PushError>;
}

/// An upload on the second node.
#[derive(Clone, Copy)]
struct Remote {
    node: NodeId,
    session: u128,
}

#[derive(Clone)]
struct SecondCopy {
    sent_bytes: u64,
    /// Resolves once the second node has `sent_bytes`, or to `None` after a failure.
    remote: Shared<BoxFuture<'static, Option<Remote>>>,
}

/// The end of an upload, which the second node does not have yet.
pub(super) struct LastSegment {
    session: u128,
    copy: SecondCopy,
    bytes: UploadReader,
}

pub(super) struct SecondCopies {
    node: NodeId,
    host: Host,
    peers: Peers,
    blobs: BlobStore,
    transfer: Arc<Transfer>,
    /// The copies of this node's uploads, by their session here.
    copies: TtlCache<u128, SecondCopy>,
}

impl SecondCopies {
    pub(super) fn new(parts: &Parts) -> Self {
        Self {
            node: parts.node.node,
            host: parts.host.clone(),
            peers: parts.peers.clone(),
            blobs: parts.blobs.clone(),
            transfer: parts.transfer.clone(),
            copies: TtlCache::new(MAX_COPIES),
        }
    }

    /// Notes a new upload. No other node hears of it before its first segment is full.
    pub(super) fn prepare(&self, session: u128, recipients: Vec<PublicKey>) {
        let (transfer, peers) = (self.transfer.clone(), self.peers.clone());
        let begin = async move { ask(&peers, transfer.second_node()?, CopyStep::Begin { recipients }, None).await };
        self.copies.put(session, SecondCopy { sent_bytes: 0, remote: begin.boxed().shared() }, COPY_TTL);
    }

    /// Waits until the previous segment has arrived, and starts to send the bytes after it.
    pub(super) async fn send_segment(&self, session: u128, upload: &mut Upload) -> Result<(), PushError> {
        let Some(SecondCopy { sent_bytes: from, remote }) = self.copies.get(&session) else { return Ok(()) };
        let Some(remote) = remote.await else { return Ok(()) };
        let (bytes, peers) = (upload.reader(from).await?, self.peers.clone());
        let step = CopyStep::Append { session: remote.session, from, digest: None };
        let sending = async move { ask(&peers, remote.node, step, Some(bytes)).await }.boxed().shared();
        self.copies.put(session, SecondCopy { sent_bytes: upload.len().0, remote: sending.clone() }, COPY_TTL);
        self.cancel_if(async move { sending.await.is_none().then_some(remote) });
        Ok(())
    }

    /// Returns the rest of an upload that is about to be published, if a second node has its start.
    pub(super) async fn last_segment(&self, session: u128, upload: &mut Upload) -> Option<LastSegment> {
        let copy = self.copies.get(&session).filter(|copy| copy.sent_bytes > 0)?;
        Some(LastSegment { session, bytes: upload.reader(copy.sent_bytes).await.ok()?, copy })
    }

    /// Completes the copy, and returns its node once that stores the blob.
    pub(super) async fn finish(&self, last: LastSegment, digest: Digest) -> Option<NodeId> {
        self.copies.remove(&last.session);
        let remote = last.copy.remote.await?;
        let step = CopyStep::Append { session: remote.session, from: last.copy.sent_bytes, digest: Some(digest) };
        let stored = ask(&self.peers, remote.node, step, Some(last.bytes)).await;
        if stored.is_none() {
            self.cancel_if(async move { Some(remote) });
        }
        stored.map(|remote| remote.node)
    }

    /// Forgets an upload that has ended, and deletes its unfinished copy.
    pub(super) fn forget(&self, session: u128) {
        let copy = self.copies.get(&session);
        self.copies.remove(&session);
        if let Some(copy) = copy.filter(|copy| copy.sent_bytes > 0) {
            self.cancel_if(copy.remote);
        }
    }

    /// Awaits `unwanted` in the background, and cancels the upload that it returns.
    fn cancel_if(&self, unwanted: impl Future<Output = Option<Remote>> + Send + 'static) {
        let (peers, drain) = (self.peers.clone(), self.host.tasks.drain());
        self.host.tasks.spawn_for_request("second copy", async move {
            let cancel = async {
                let Remote { node, session } = unwanted.await?;
                ask(&peers, node, CopyStep::Cancel { session }, None).await
            };
            tokio::select! {
                biased;
                () = drain.begun() => {}
                _ = cancel => {}
            }
        });
    }

    async fn run(&self, sender: NodeId, step: CopyStep, mut body: ByteStream) -> Result<u128, PushError> {
        match step {
            CopyStep::Begin { recipients } => Ok(self.blobs.start_upload(recipients).await?.0),
            CopyStep::Cancel { session } => {
                self.blobs.upload(UploadId(session)).await?.cancel().await;
                Ok(session)
            }
            CopyStep::Append { session, from, digest } => {
                let mut upload = self.blobs.upload(UploadId(session)).await?;
                if from != upload.len().0 {
                    return Err(PushError::OutOfOrder { at: upload.len() });
                }
                if !self.transfer.takes_second_copy(sender, ByteLen(SEGMENT_BYTES)).await.unwrap_or(false) {
                    return Err(PushError::OneCopy);
                }
                while let Some(chunk) = body.chunk().await {
                    upload.write(chunk.map_err(|_| PushError::BodyTruncated)?).await?;
                }
                let Some(digest) = digest else { return Ok(session) };
                self.transfer.lift_rate_limit(&digest);
                let len = upload.publish(&digest).await?;
                // This protects the blob until the push has recorded it.
                match self.transfer.store_on(self.node, &digest, len, &[]).await {
                    StoreOutcome::Stored => Ok(session),
                    _ => Err(PushError::OneCopy),
                }
            }
        }
    }
}

/// Sends one step to `node`, and returns its upload if the step succeeded.
async fn ask(peers: &Peers, node: NodeId, step: CopyStep, bytes: Option<UploadReader>) -> Option<Remote> {
    let body = ByteStream::new(stream::unfold(bytes, |mut bytes| async move {
        let chunk = bytes.as_mut()?.chunk().await?;
        Some((chunk.map_err(|error| StreamError(Box::new(error))), bytes))
    }));
    let error = match peers.send::<CopyUpload>(node, &step, body).await.map(|answer| answer.head) {
        Ok(Ok(session)) => return Some(Remote { node, session }),
        Ok(Err(error)) => error.to_string(),
        Err(error) => error.to_string(),
    };
    tracing::info!(%node, error, "failed to copy an unfinished upload to another node");
    None
}

impl Serve<CopyUpload> for SecondCopies {
    async fn serve(
        self: Arc<Self>,
        sender: Peer,
        step: CopyStep,
        body: ByteStream,
    ) -> Result<Answer<Result<u128, PushError>>, Fault> {
        let outcome = self.blobs.unless_hung(self.run(sender.node, step, body)).await;
        outcome.map(Answer::head).map_err(|error| Fault::failed(&error))
    }
}
