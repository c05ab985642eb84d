//! Makes an untrusted upstream host prove that it has a blob. Hosts that the operator added are untrusted.
//!
//! The only accepted proof is a *delivery*: the host sends the blob. One delivery is enough for the whole cluster. A
//! cluster-wide lease allows only one at a time for each host and digest.
//!
//! If the blob is not stored yet, it is downloaded into the store, and other clients can read it as it arrives. Even
//! clients of the host's other repositories may do so, because they only get bytes that this host has sent.
//!
//! If the blob is already stored from another source, the host's bytes are streamed to one client. The other clients
//! wait until the cluster has recorded that the repository may serve the blob.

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

/// How long a request waits for another request's download of the same blob to start, so that it can share that
/// download. Only one request at a time has the right to start it.
const WAIT_FOR_FILL: Duration = Duration::from_secs(1);
/// How long to wait for the download to start before sending the response headers anyway. containerd gives up if it
/// gets no headers within 30 s.
const WAIT_BEFORE_HEAD: Duration = Duration::from_secs(3);
/// Longest wait for another request to finish downloading the blob. After that, this request downloads the blob itself.
/// It cannot wait longer, because load balancers cut off a response that is silent for a minute.
const WAIT_FOR_LINK: Duration = Duration::from_secs(50);
/// The pause between two attempts to claim the right to download. It doubles each time, up to `max`.
const POLL: Backoff = Backoff { first: Duration::from_millis(5), max: Duration::from_millis(250) };

/// The exclusive right to download one blob from one untrusted host. The download proves that the host really has the
/// blob. The right is held until the blob is recorded as belonging to the repository, or until the download fails.
pub(super) struct Delivery {
    _on_this_node: Lead<(String, Digest), ()>,
    lease: Option<Box<dyn LeaseGuard>>,
}

impl Delivery {
    /// Reports that the replicated state now records the blob as part of the repository. The next node that wants to
    /// download the blob is told so. It then waits for that record instead of downloading again.
    pub(super) fn linked(&self) {
        self.lease.iter().for_each(|lease| lease.mark_done());
    }
}

/// No download is needed any more. Either the blob is now recorded for the repository, or the upstream host is now
/// trusted to say whether it has the blob.
enum WaitOutcome {
    /// The upstream no longer has to send the blob to prove that it has it. While this request waited, either the
    /// repository became allowed to serve the blob, or the upstream's word became sufficient.
    NotNeeded,
    /// The request can read the blob from the upstream repository `source`. If a download is already running, this is
    /// its source. Otherwise it is the requested repository's own upstream.
    ///
    /// `delivery` is the right to start a download. If it is `None`, the request may only join the running one.
    Ready {
        source: Origin,
        delivery: Option<Arc<Delivery>>,
    },
    TimedOut,
}

impl BlobProver {
    /// Verifies that an untrusted upstream really has the blob, by downloading the blob from it. Joins a running
    /// download if there is one. The result is shared by all requests on this node for the same repository.
    ///
    /// Returns `None` if the verification is no longer needed.
    pub(super) async fn prove_by_bytes(
        self: &Arc<Self>,
        target: &Target,
        origin: &Origin,
        wanted: &BlobRequest,
    ) -> Result<Option<(ProofResult, Option<Blob>)>, Failure> {
        let (source, delivery) = match self.wait_to_deliver(target, origin, wanted, WAIT_FOR_FILL, true).await? {
            WaitOutcome::NotNeeded => return Ok(None),
            WaitOutcome::Ready { source, delivery } => (source, delivery),
            WaitOutcome::TimedOut => return Ok(Some((ProofResult::MustDeliver, None))),
        };
        Ok(Some(match self.open_fill(target, origin, wanted, &source, delivery).await? {
            Some(blob @ Blob::Local(_)) => (ProofResult::Delivering(source), Some(blob)),
            passthrough => (ProofResult::MustDeliver, passthrough),
        }))
    }

    /// Makes an untrusted upstream host prove that it has the blob, by streaming the blob from that host to one client.
    /// This is done even if the blob is already stored.
    ///
    /// If the bytes match the digest, the blob is recorded as belonging to the repository. Returns `None` if another
    /// client's download has already provided the proof.
    pub(super) async fn must_deliver(
        self: &Arc<Self>,
        caller: &Caller,
        target: &Target,
        origin: &Origin,
        wanted: &BlobRequest,
    ) -> Result<Option<Blob>, Failure> {
        let mut opening =
            Box::pin(self.clone().deliver(caller.clone(), target.clone(), origin.clone(), wanted.clone()));
        if wanted.class == Priority::Background {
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
                None => prover.find_blob(&caller, wanted.class, &target, &digest).await?,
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

    /// Waits until no other request is downloading the blob from this host, and then downloads it if that is still
    /// necessary. The bytes go into the store if possible, and otherwise only to this client.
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
                // A prefetch can simply be retried later, so it gives up instead of starting a second download.
                WaitOutcome::TimedOut if wanted.class == Priority::Background => return Err(Failure::Busy),
                WaitOutcome::TimedOut => break None,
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
            .stream_from_origin(&wanted, &self.link_on_delivery(&target, &origin, &wanted.digest, delivery))
            .await?;
        self.charge_bytes(&self.context.limits.payer(&caller), &blob);
        Ok(Some(blob))
    }

    /// Starts or joins a download of the blob into the store. Once the bytes match the digest, the blob is recorded for
    /// the target's repository. Returns `None` if the blob is already stored here or is arriving from elsewhere.
    ///
    /// `origin` is the target's own upstream repository. The bytes come from `source`, which is `origin` or another
    /// repository on the same host.
    async fn open_fill(
        self: &Arc<Self>,
        target: &Target,
        origin: &Origin,
        wanted: &BlobRequest,
        source: &Origin,
        delivery: Option<Arc<Delivery>>,
    ) -> Result<Option<Blob>, Failure> {
        let (digest, proven) = (wanted.digest, self.current_proof(origin)?);
        let priority = self.proof_priorities.join(&(target.repository.clone(), digest), wanted.class);
        if source != origin {
            self.context.transfer.prove(&digest, origin, priority.for_upstream()).await?;
        }
        let done = self.link_on_delivery(target, origin, &digest, delivery.clone());
        let from_source = BlobRequest { origin: Some(source.clone()), ..wanted.clone() };
        let opened = match self.open_as_proof(&from_source, &priority, &done).await {
            // The download that failed came from `source`, a different repository on the same host. Do not report the
            // error, because a download from `origin` may still work.
            Err(_) if source != origin => None,
            opened => opened?,
        };
        if let Some(Blob::Local(reader)) = &opened {
            self.spawn_link(target, proven, digest, reader.len(), reader.completion(), delivery);
        }
        Ok(opened)
    }

    /// Waits up to `max_wait` for the exclusive right to download the blob from the upstream of `origin`. If
    /// `can_follow` is set, the wait also ends when another request has a download that this one can join.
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
            if self.link(&target.repository, digest)?.is_some()
                || self.is_proven(target, origin, digest)
                || self.context.transfer.is_trusted(origin, digest)
            {
                return Ok(WaitOutcome::NotNeeded);
            }
            match claim {
                Ok(delivery) => {
                    // This request now has the right to download. An earlier request may have given up that right but
                    // left its download running. If so, use the same source as that download.
                    let source =
                        self.context.transfer.fill_origin(digest, origin, None).await.unwrap_or_else(|| origin.clone());
                    return Ok(WaitOutcome::Ready { source, delivery: Some(Arc::new(delivery)) });
                }
                Err(holder) if can_follow => {
                    if let Some(source) = self.context.transfer.fill_origin(digest, origin, holder).await {
                        return Ok(WaitOutcome::Ready { source, delivery: None });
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

    /// Claims the exclusive right to download the blob from `host`.
    ///
    /// # Errors
    /// - `Some(node)` if that node holds the right.
    /// - `None` if another request on this node holds it or is claiming it.
    async fn claim_delivery(&self, host: &str, digest: &Digest) -> Result<Delivery, Option<NodeId>> {
        let Flight::Lead(lead) = self.deliveries.claim((host.to_owned(), *digest)) else { return Err(None) };
        if !self.context.view.load().meta.has_strict_proofs() {
            return Ok(Delivery { _on_this_node: lead, lease: None });
        }
        let key = LeaseKey::Delivery(host.to_owned(), *digest);
        let lease = self.context.transfer.lease().claim(&key).await.map_err(|HeldBy(node)| node)?;
        if lease.last_holder().is_some() {
            // Another node has just downloaded the blob. Catch up with the log to see whether it recorded the blob for
            // this repository. If that fails, the only cost is one more download.
            let _ = self.context.barrier().await;
        }
        Ok(Delivery { _on_this_node: lead, lease: Some(lease) })
    }
}
