//! Makes an untrusted upstream host prove that it has a blob. Hosts that the operator added are untrusted.
//!
//! The only accepted proof is a *delivery*: the host sends the whole blob. One delivery is enough for the whole
//! cluster. So a cluster-wide lock (a *lease*) allows only one at a time for each host and blob.
//!
//! There are two cases:
//! - The blob is not stored yet. It is downloaded into the store, and other clients can read it as it arrives. They may
//!   be pulling from any repository of the same host, because all bytes come from that host.
//! - The blob is already stored, but came from another source. The host's bytes are streamed to one client. Other
//!   clients wait until the cluster has recorded the proof.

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

/// How long a request waits for another request to start downloading the same blob, so that the two can share the
/// download. Only one request at a time may start such a download.
const WAIT_FOR_FILL: Duration = Duration::from_secs(1);
/// How long to wait for the upstream to start sending the blob. After that, the client gets its response headers
/// anyway, because containerd gives up if it gets none within 30 s.
const WAIT_BEFORE_HEAD: Duration = Duration::from_secs(3);
/// Maximum time to wait for another request's download of the blob. After that, this request downloads the blob itself.
///
/// The client receives nothing during the wait. The limit must therefore stay below one minute, after which load
/// balancers cut off a silent response.
const WAIT_FOR_LINK: Duration = Duration::from_secs(50);
/// Only one request at a time may download a blob from an untrusted upstream. This is the pause between a waiting
/// request's attempts to get its turn. It doubles each time, up to `max`.
const POLL: Backoff = Backoff { first: Duration::from_millis(5), max: Duration::from_millis(250) };

/// A cluster-wide lock on downloading one blob from one untrusted host.
///
/// Such a host must send the whole blob before a repository may serve it. Otherwise the host could get access to
/// someone else's cached blob just by claiming to have it. One download is enough proof for all nodes, so the lock
/// prevents duplicates.
///
/// The lock is released when the download fails, or when the blob has been recorded for the repository.
pub(super) struct Delivery {
    _on_this_node: Lead<(String, Digest), ()>,
    lease: Option<Box<dyn LeaseGuard>>,
}

impl Delivery {
    /// Marks the download as done, once the blob has been recorded for the repository. The next node that acquires this
    /// lock then looks for that record instead of downloading the blob again.
    pub(super) fn linked(&self) {
        self.lease.iter().for_each(|lease| lease.mark_done());
    }
}

/// The result of waiting for the right to download a blob from an untrusted upstream.
enum WaitOutcome {
    /// The upstream no longer has to prove that it has the blob. During the wait, either the blob was added to the
    /// repository, or the upstream became trusted for this blob.
    NotNeeded,
    /// The wait is over, and the request can read the blob.
    /// - `source` is the upstream repository to read from. When joining a running download, this is the repository that
    ///   the download uses. Otherwise it is the one that the request named.
    /// - `delivery` is the right to start a new download. If it is `None`, the request may only join the running one.
    Ready {
        source: Origin,
        delivery: Option<Arc<Delivery>>,
    },
    TimedOut,
}

impl BlobProver {
    /// Downloads the blob from an untrusted upstream, to prove that the upstream really has it. Joins such a download
    /// if one is already running. All requests on this node for the same blob and repository share the result.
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
            WaitOutcome::TimedOut => return Ok(Some((ProofResult::MustDeliver, None))),
        };
        Ok(Some(match self.open_fill(target, origin, wanted, &source, delivery).await? {
            Some(blob @ Blob::Local(_)) => (ProofResult::Delivering(source), Some(blob)),
            passthrough => (ProofResult::MustDeliver, passthrough),
        }))
    }

    /// Streams the blob from an untrusted upstream to one client, to prove that the upstream really has it. Any copy
    /// that is already stored is ignored, because it proves nothing about this upstream.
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

    /// Makes an untrusted upstream send the blob, to prove that it has it. The bytes go into the store if possible, and
    /// otherwise only to this client.
    ///
    /// First waits for any other request that is downloading the blob from the same host. Returns `None` if no download
    /// is needed after that.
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
                WaitOutcome::TimedOut if wanted.priority == Priority::Background => return Err(Failure::Busy),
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

    /// Downloads the blob from an untrusted upstream into the store, or joins such a download. Once the digest has
    /// matched, records that `target`'s repository has the blob.
    ///
    /// Returns `None` if this node already has the blob, or is downloading it from a different source.
    ///
    /// - `origin` is the upstream repository that `target` caches.
    /// - `source` is the upstream repository to download from. It is `origin`, or another repository on the same host.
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
            // The shared download failed, but it came from `source`, another repository on the same host. Ignore the
            // error, because a download from this request's own repository, `origin`, may still work.
            Err(_) if source != origin => None,
            opened => opened?,
        };
        if let Some(Blob::Local(reader)) = &opened {
            self.spawn_link(target, proven, digest, reader.len(), reader.completion(), delivery);
        }
        Ok(opened)
    }

    /// Waits for this request's turn to download the blob from the upstream. Requests for the same blob and upstream
    /// take turns, so that they do not all download it at once. Gives up after `max_wait`.
    ///
    /// If `can_follow` is set, this request may share another request's download instead of waiting for its own turn.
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
                    // This request may now download the blob. An earlier request may have left a download of it
                    // running. If so, choose the same upstream repository, so that the download can be shared.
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
    /// Fails if another request has the right or is just claiming it. The error is the id of the node where that
    /// request runs, or `None` for this node.
    async fn claim_delivery(&self, host: &str, digest: &Digest) -> Result<Delivery, Option<NodeId>> {
        let Flight::Lead(lead) = self.deliveries.claim((host.to_owned(), *digest)) else { return Err(None) };
        if !self.context.view.load().meta.has_strict_proofs() {
            return Ok(Delivery { _on_this_node: lead, lease: None });
        }
        let key = LeaseKey::Delivery(host.to_owned(), *digest);
        let lease = self.context.transfer.lease().claim(&key).await.map_err(|HeldBy(node)| node)?;
        if lease.last_holder().is_some() {
            // Another node held the lease just before, so it has probably downloaded the blob already. Catch up with
            // the leader to find out. If that fails, carry on: at worst, the blob is downloaded once more.
            let _ = self.context.barrier().await;
        }
        Ok(Delivery { _on_this_node: lead, lease: Some(lease) })
    }
}
