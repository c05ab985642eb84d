//! Obtains a proof from an operator-added host, by a *delivery*: the host sends the whole blob. One delivery is enough
//! for the whole cluster, so a lease allows only one at a time for each host and blob.
//!
//! There are two cases:
//! - The blob is not stored yet. The delivery is a fill, which other clients can follow. They may be pulling from any
//!   repository of the same host, because all bytes come from that host.
//! - The blob is already stored, but came from another source. The host's bytes are compared with the stored copy,
//!   and all clients read that copy as far as it has matched.
//!
//! If neither is possible, the host's bytes are streamed to one client, and the others wait for the link.

use std::{sync::Arc, time::Duration};

use flotilla_base::{ByteLen, NodeId};
use flotilla_oci::Digest;
use flotilla_registry::cache_rule::{Origin, Target};
use flotilla_runtime::{Backoff, BoxFuture, ByteStream, Flight, Lead, StreamError, Trail};
use flotilla_transfer::{Blob, BlobRequest, HeldBy, LeaseGuard, LeaseKey, TransferError};
use flotilla_upstream::Priority;
use futures_util::{TryStreamExt, stream};
use tokio::time::{Instant, sleep};

use super::{BlobProver, ProofResult};
use crate::{Caller, pull::failure::Failure};

/// How long a request waits for the holder of the lease to start a fill that it can follow.
const WAIT_FOR_FILL: Duration = Duration::from_secs(1);
/// How long to wait for the upstream to start sending the blob. After that, the client gets its response headers
/// anyway, because containerd gives up if it gets none within 30 s.
const WAIT_BEFORE_HEAD: Duration = Duration::from_secs(3);
/// Maximum time to wait for a delivery that cannot be followed. After that, this request starts its own.
///
/// The client receives nothing during the wait. The limit must therefore stay below one minute, after which load
/// balancers cut off a silent response.
const WAIT_FOR_LINK: Duration = Duration::from_secs(50);
/// The pause between a waiting request's attempts to claim the delivery.
const POLL: Backoff = Backoff { first: Duration::from_millis(5), max: Duration::from_millis(250) };

/// One request's claim on a delivery: a lock on this node and, from level 6, the lease. It is released when the
/// delivery fails or its link is recorded.
pub(super) struct Delivery {
    _on_this_node: Lead<(String, Digest), ()>,
    lease: Option<Box<dyn LeaseGuard>>,
}

impl Delivery {
    /// Marks the delivery as done, once its link is recorded. The next holder of the lease then looks for that record
    /// instead of starting another delivery.
    pub(super) fn linked(&self) {
        self.lease.iter().for_each(|lease| lease.mark_done());
    }
}

/// The result of waiting to deliver.
enum WaitOutcome {
    /// During the wait, the repository got a link or a proof, or the host became believed about this blob.
    NotNeeded,
    /// The request can read the blob.
    /// - `source` is the origin of the running fill if there is one, and otherwise that of the request.
    /// - `delivery` is `None` if the request may only follow the running fill.
    Ready {
        source: Origin,
        delivery: Option<Arc<Delivery>>,
    },
    /// The request can follow the delivery of a stored blob from `source` to the node `holder`, or to this node.
    Stored {
        source: Origin,
        holder: Option<NodeId>,
    },
    TimedOut,
}

impl BlobProver {
    /// Starts or follows a delivery. All requests on this node for the same blob and repository share the result.
    ///
    /// The call may first have to wait for its turn. It returns `None` if no proof is needed any more after that wait.
    pub(super) async fn prove_by_bytes(
        self: &Arc<Self>,
        target: &Target,
        origin: &Origin,
        wanted: &BlobRequest,
    ) -> Result<Option<(ProofResult, Option<Blob>)>, Failure> {
        let (source, delivery) = match self.wait_to_deliver(target, origin, wanted, WAIT_FOR_FILL, true).await? {
            WaitOutcome::NotNeeded => return Ok(None),
            WaitOutcome::Ready { source, delivery } => (source, delivery),
            WaitOutcome::Stored { .. } | WaitOutcome::TimedOut => return Ok(Some((ProofResult::MustDeliver, None))),
        };
        Ok(Some(match self.open_fill(target, origin, wanted, &source, delivery).await? {
            Some(blob @ Blob::Local(_)) => (ProofResult::Delivering(source), Some(blob)),
            passthrough => (ProofResult::MustDeliver, passthrough),
        }))
    }

    /// Starts or follows a delivery for one client, and links the blob if the bytes match the digest. A stored copy
    /// alone proves nothing about this host.
    ///
    /// Returns `None` if another client's delivery has already provided the proof.
    pub(super) async fn must_deliver(
        self: &Arc<Self>,
        caller: &Caller,
        target: &Target,
        origin: &Origin,
        wanted: &BlobRequest,
    ) -> Result<Option<Blob>, Failure> {
        let mut opening =
            Box::pin(self.clone().deliver(caller.clone(), target.clone(), origin.clone(), wanted.clone()));
        if wanted.priority == Priority::Background {
            return opening.await;
        }
        let len = async {
            sleep(WAIT_BEFORE_HEAD).await;
            self.find_blob_len(caller, target, &wanted.digest).await
        };
        let len = tokio::select! {
            opened = &mut opening => return opened,
            len = len => len?,
        };
        let body = self.deferred_body(opening, caller.clone(), target.clone(), wanted.clone(), len);
        Ok(Some(Blob::PassThrough { len, body }))
    }

    /// Returns a response body that sends nothing until `opening` completes, and then streams the blob.
    fn deferred_body(
        self: &Arc<Self>,
        opening: BoxFuture<'static, Result<Option<Blob>, Failure>>,
        caller: Caller,
        target: Target,
        wanted: BlobRequest,
        len: ByteLen,
    ) -> ByteStream {
        let (prover, repository, digest) = (self.clone(), target.repository.clone(), wanted.digest);
        let open = Box::pin(async move {
            let blob = match opening.await? {
                Some(blob) => blob,
                None => prover.find_blob(&caller, wanted.priority, &target, &digest).await?,
            };
            if blob.len() != len {
                return Err(Failure::Transfer(TransferError::Mismatch(digest)));
            }
            let mut body = blob.into_stream();
            Ok(stream::poll_fn(move |cx| body.poll_chunk(cx)))
        });
        let opened = stream::once(Trail::current().scope(open));
        let opened =
            opened.map_err(move |failure| StreamError(Box::new(failure.into_blob_error(&repository, &digest))));
        ByteStream::new(opened.try_flatten())
    }

    /// Runs a delivery, into the store if possible.
    ///
    /// First waits for any other delivery of the blob from the same host. Returns `None` if none is needed after that.
    async fn deliver(
        self: Arc<Self>,
        caller: Caller,
        target: Target,
        origin: Origin,
        wanted: BlobRequest,
    ) -> Result<Option<Blob>, Failure> {
        let mut can_follow = true;
        let delivery = loop {
            match self.wait_to_deliver(&target, &origin, &wanted, WAIT_FOR_LINK, can_follow).await? {
                WaitOutcome::NotNeeded => return Ok(None),
                // A prefetch can simply be retried later, so it gives up instead of starting a second delivery.
                WaitOutcome::TimedOut if wanted.priority == Priority::Background => return Err(Failure::Busy),
                WaitOutcome::TimedOut => break None,
                WaitOutcome::Stored { source, holder } => {
                    let (transfer, digest) = (&self.context.transfer, &wanted.digest);
                    let done = self.link_on_delivery(&target, &origin, digest, None);
                    if source != origin {
                        transfer.prove(digest, &origin, wanted.priority.into()).await?;
                    }
                    match transfer.follow_delivery(&wanted, holder, done).await {
                        Ok(blob) => return Ok(Some(blob)),
                        Err(_) => can_follow = false,
                    }
                }
                WaitOutcome::Ready { source, delivery } => {
                    if let Some(blob) = self.open_fill(&target, &origin, &wanted, &source, delivery.clone()).await? {
                        if delivery.is_some() {
                            self.charge_bytes(&self.context.limits.payer(&caller), &blob);
                        }
                        return Ok(Some(blob));
                    }
                    if delivery.is_some() {
                        break delivery;
                    }
                    can_follow = false;
                }
            }
        };
        let blob = self
            .context
            .transfer
            .deliver(&wanted, &self.link_on_delivery(&target, &origin, &wanted.digest, delivery))
            .await?;
        self.charge_bytes(&self.context.limits.payer(&caller), &blob);
        Ok(Some(blob))
    }

    /// Starts or follows a fill from an operator-added host, and links the blob once its digest has matched.
    ///
    /// Returns `None` if this node already has the blob, or a fill from a different source.
    ///
    /// - `origin` is the origin of `target`.
    /// - `source` is the origin of the fill. It is `origin`, or another repository on the same host.
    async fn open_fill(
        self: &Arc<Self>,
        target: &Target,
        origin: &Origin,
        wanted: &BlobRequest,
        source: &Origin,
        delivery: Option<Arc<Delivery>>,
    ) -> Result<Option<Blob>, Failure> {
        let (digest, proven) = (wanted.digest, self.current_proof(origin)?);
        let priority = self.proof_priorities.join(&(target.repository.clone(), digest), wanted.priority);
        if source != origin {
            self.context.transfer.prove(&digest, origin, priority.for_upstream()).await?;
        }
        let done = self.link_on_delivery(target, origin, &digest, delivery.clone());
        let from_source = BlobRequest { origin: Some(source.clone()), ..wanted.clone() };
        let opened = match self.open_as_proof(&from_source, &priority, &done).await {
            // The shared fill failed, but it came from another repository on the same host. Ignore the error, because a
            // fill from `origin` may still work.
            Err(_) if source != origin => None,
            opened => opened?,
        };
        if let Some(Blob::Local(reader)) = &opened {
            self.spawn_link(target, proven, digest, reader.len(), reader.completion(), delivery);
        }
        Ok(opened)
    }

    /// Waits at most `max_wait` for this request's turn to deliver. With `can_follow`, it may follow another request's
    /// delivery instead.
    async fn wait_to_deliver(
        &self,
        target: &Target,
        origin: &Origin,
        wanted: &BlobRequest,
        max_wait: Duration,
        can_follow: bool,
    ) -> Result<WaitOutcome, Failure> {
        let (host, deadline) = (self.context.origins.resolve(origin)?.host, Instant::now() + max_wait);
        let (digest, mut pause) = (&wanted.digest, POLL.first);
        loop {
            let claim = self.claim_delivery(&host, digest).await;
            if self.context.servable.link(&target.repository, digest)?.is_some()
                || self.is_proven(target, origin, digest)
                || self.context.transfer.is_trusted(origin, digest)
            {
                return Ok(WaitOutcome::NotNeeded);
            }
            match claim {
                Ok(delivery) => {
                    // An earlier request may have left a fill running. If so, choose its origin, so that it can be
                    // followed.
                    let source =
                        self.context.transfer.fill_origin(digest, origin, None).await.unwrap_or_else(|| origin.clone());
                    return Ok(WaitOutcome::Ready { source, delivery: Some(Arc::new(delivery)) });
                }
                Err(holder) if can_follow => {
                    if let Some(source) = self.context.transfer.fill_origin(digest, origin, holder).await {
                        return Ok(WaitOutcome::Ready { source, delivery: None });
                    }
                    if let Some(source) = self.context.transfer.delivery_origin(digest, origin, holder).await {
                        return Ok(WaitOutcome::Stored { source, holder });
                    }
                }
                Err(_) => {}
            }
            if Instant::now() >= deadline {
                return Ok(WaitOutcome::TimedOut);
            }
            sleep(pause).await;
            pause = POLL.next(pause);
        }
    }

    /// Claims the delivery of the blob from `host`.
    ///
    /// # Errors
    /// Fails if another request has claimed it or is just doing so. The error is the id of the node where that request
    /// runs, or `None` for this node.
    async fn claim_delivery(&self, host: &str, digest: &Digest) -> Result<Delivery, Option<NodeId>> {
        let Flight::Lead(lead) = self.deliveries.claim((host.to_owned(), *digest)) else { return Err(None) };
        if !self.context.view.load().meta.has_strict_proofs() {
            return Ok(Delivery { _on_this_node: lead, lease: None });
        }
        let key = LeaseKey::Delivery(host.to_owned(), *digest);
        let lease = self.context.transfer.lease().claim(&key).await.map_err(|HeldBy(node)| node)?;
        if lease.last_holder().is_some() {
            // Another node held the lease just before, so it has probably finished a delivery. Catch up with the leader
            // to find out. If that fails, carry on: at worst, the blob is delivered once more.
            let _ = self.context.barrier().await;
        }
        Ok(Delivery { _on_this_node: lead, lease: Some(lease) })
    }
}
