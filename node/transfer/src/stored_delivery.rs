//! Shares the delivery of a blob that is already stored from another source. `BlobProver` in `flotilla-service` defines
//! deliveries.
//!
//! One task downloads the blob from the host, and compares each piece with the stored copy. The host has thereby shown
//! that it knows that piece. So its clients on all nodes may read the stored copy up to there, each at its own pace.
//!
//! Invariant: no client gets a byte before the host has sent it, or the last piece before the digest has matched
//! (invariant 6).

use std::{sync::Arc, time::Duration};

use flotilla_base::NodeId;
use flotilla_oci::Digest;
use flotilla_peer::{Answer, Class, Fault, Kind, Peer, Protocol, Serve};
use flotilla_registry::cache_rule::Origin;
use flotilla_runtime::{ByteStream, StreamError};
use flotilla_storage::{BlobLookup, PieceVerifier};
use tokio::{sync::watch, time::timeout};

use crate::{Blob, BlobRequest, OnDelivered, Transfer, TransferError};

/// How long a delivery is remembered. A slow client may ask about it long after its end.
const DELIVERY_TTL: Duration = Duration::from_secs(24 * 3_600);
/// How long a question about a delivery waits for further bytes before it is answered.
const PROGRESS_WAIT: Duration = Duration::from_secs(1);

/// A running or recent delivery on this node.
#[derive(Clone)]
pub(crate) struct StoredDelivery {
    origin: Origin,
    len: u64,
    /// How many bytes have matched. The channel closes when the delivery ends.
    matched: watch::Receiver<u64>,
}

/// Asks a node how far its delivery of a blob from a host is.
pub(crate) struct DeliveryProgress;

impl Protocol for DeliveryProgress {
    const KIND: Kind = Kind(0x0210);
    const CLASS: Class = Class::Control;
    const DEADLINE: Duration = Duration::from_secs(5);
    const AFTER_SEEN: bool = false;
    /// The blob, the host, and how many matched bytes the requester is waiting for.
    type Request = (Digest, String, u64);
    /// The delivery's origin and its matched bytes, or `None` if there is no delivery or it has failed.
    type Response = Option<(Origin, u64)>;
}

impl Serve<DeliveryProgress> for Transfer {
    async fn serve(
        self: Arc<Self>,
        _: Peer,
        (digest, host, wanted): (Digest, String, u64),
        _: ByteStream,
    ) -> Result<Answer<Option<(Origin, u64)>>, Fault> {
        Ok(Answer::head(self.local_progress(digest, host, wanted).await))
    }
}

impl Transfer {
    /// Like [`Transfer::stream_from_origin`]. But if this node stores the blob, the download does not depend on the
    /// returned stream, and other clients can share it through [`Transfer::follow_delivery`].
    ///
    /// # Errors
    /// As [`Transfer::open`].
    pub async fn deliver(self: &Arc<Self>, wanted: &BlobRequest, done: &OnDelivered) -> Result<Blob, TransferError> {
        let (core, digest) = (self.core.clone(), wanted.digest);
        let origin = wanted.origin.clone().ok_or(TransferError::NotFound(digest))?;
        let download = self.stream_from_origin(wanted, done).await?;
        let (Some(site), Ok(BlobLookup::Complete(stored))) =
            (core.fetch.upstream_host(&origin), core.blobs.peek(&digest).await)
        else {
            return Ok(download);
        };
        // A blob of one piece is held back entirely until its digest has matched, so there is no progress to share.
        let hashes = stored.pieces().filter(|hashes| hashes.len() > 1 && stored.len() == download.len());
        let Some(pieces) = hashes.and_then(|hashes| PieceVerifier::new(stored.len(), 0, hashes.to_vec())) else {
            return Ok(download);
        };
        let (progress, matched) = watch::channel(0);
        let delivery = StoredDelivery { origin: origin.clone(), len: stored.len().0, matched };
        core.stored_deliveries.put((digest, site.host), delivery, DELIVERY_TTL);
        self.core.host.tasks.spawn_for_request("delivery", async move {
            let drain = core.host.tasks.drain();
            tokio::select! {
                biased;
                () = drain.begun() => {}
                is_wrong = compare(download.into_stream(), pieces, &progress) => if is_wrong {
                    let rule = origin.rule.as_str();
                    tracing::warn!(%digest, rule, "an upstream sent bytes that differ from the stored blob");
                    core.remember_failure(&digest, &origin, &TransferError::Mismatch(digest));
                },
            }
            // The reader has kept the blob from being evicted.
            drop(stored);
        });
        self.follow_delivery(wanted, None, Arc::new(|_| ())).await
    }

    /// Returns the origin of a delivery that clients of the host of `origin` can follow. Asks the node `holder`, or by
    /// default this one.
    pub async fn delivery_origin(&self, digest: &Digest, origin: &Origin, holder: Option<NodeId>) -> Option<Origin> {
        Some(self.progress(digest, origin, holder, 0).await?.0)
    }

    /// Streams a stored copy of the blob as fast as the host of `wanted.origin` delivers it to `holder`. Calls `done`
    /// once the digest has matched. The stream fails if the delivery does.
    ///
    /// # Errors
    /// Fails if no copy can be opened.
    pub async fn follow_delivery(
        self: &Arc<Self>,
        wanted: &BlobRequest,
        holder: Option<NodeId>,
        done: OnDelivered,
    ) -> Result<Blob, TransferError> {
        let (transfer, digest) = (self.clone(), wanted.digest);
        let origin = wanted.origin.clone().ok_or(TransferError::NotFound(digest))?;
        // Without an origin, the fill of a node that lacks the blob cannot ask the host a second time.
        let stored = self.open(&BlobRequest { origin: None, ..wanted.clone() }).await?;
        let len = stored.len();
        let follower = Follower { transfer, digest, origin, holder, sent: 0, matched: 0 };
        let next = move |state: Option<(Follower, ByteStream, OnDelivered)>| async move {
            let (mut follower, mut body, done) = state?;
            let bytes = match body.chunk().await? {
                Ok(bytes) => bytes,
                Err(error) => return Some((Err(error), None)),
            };
            if let Err(error) = follower.wait_for(bytes.len() as u64).await {
                return Some((Err(StreamError(Box::new(error))), None));
            }
            if follower.sent == len.0 {
                done(len);
            }
            Some((Ok(bytes), Some((follower, body, done))))
        };
        let body = futures_util::stream::unfold(Some((follower, stored.into_stream(), done)), next);
        Ok(Blob::PassThrough { len, body: ByteStream::new(futures_util::StreamExt::fuse(body)) })
    }

    async fn progress(
        &self,
        digest: &Digest,
        origin: &Origin,
        holder: Option<NodeId>,
        wanted: u64,
    ) -> Option<(Origin, u64)> {
        let (cluster, host) = (&self.core.cluster, self.core.fetch.upstream_host(origin)?.host);
        match holder.filter(|holder| *holder != cluster.node) {
            Some(node) => cluster.peers.call::<DeliveryProgress>(node, &(*digest, host, wanted)).await.ok()?.head,
            None => self.local_progress(*digest, host, wanted).await,
        }
    }

    async fn local_progress(&self, digest: Digest, host: String, wanted: u64) -> Option<(Origin, u64)> {
        let StoredDelivery { origin, len, mut matched } = self.core.stored_deliveries.get(&(digest, host))?;
        let _reached = timeout(PROGRESS_WAIT, matched.wait_for(|matched| *matched >= wanted)).await.is_ok();
        let (has_ended, matched) = (matched.has_changed().is_err(), *matched.borrow());
        (!has_ended || matched == len).then_some((origin, matched))
    }
}

/// Reads `body`, and reports to `progress` how many of its bytes have matched. Returns whether a piece has differed.
async fn compare(mut body: ByteStream, mut pieces: PieceVerifier, progress: &watch::Sender<u64>) -> bool {
    let mut matched = Vec::new();
    while let Some(Ok(bytes)) = body.chunk().await {
        if pieces.feed(bytes, &mut matched).is_err() {
            return true;
        }
        let more: u64 = matched.drain(..).map(|chunk| chunk.bytes().len() as u64).sum();
        if more > 0 {
            progress.send_modify(|matched| *matched += more);
        }
    }
    false
}

/// One client's position in a delivery.
struct Follower {
    transfer: Arc<Transfer>,
    digest: Digest,
    origin: Origin,
    holder: Option<NodeId>,
    sent: u64,
    matched: u64,
}

impl Follower {
    /// Waits until the client may have `more` bytes. The wait ends because the download has a timeout on silence.
    async fn wait_for(&mut self, more: u64) -> Result<(), TransferError> {
        let Self { transfer, digest, origin, holder, sent, matched } = self;
        *sent += more;
        while *matched < *sent {
            *matched = match transfer.progress(digest, origin, *holder, *sent).await {
                Some((_, matched)) => matched,
                // The delivery's node may have gone after the state has recorded its success.
                None if transfer.is_trusted(origin, digest) => u64::MAX,
                None => {
                    let failure = transfer.core.failures.get(digest, origin);
                    return Err(failure.unwrap_or_else(|| TransferError::short_body(origin.rule.as_str())));
                }
            };
        }
        Ok(())
    }
}
