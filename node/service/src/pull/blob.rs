//! Serves blobs. A repository needs a link to the blob, or a proof that its own upstream has the blob. A proof is then
//! recorded as a link.

mod delivery;
mod links;
mod lost;

use std::{sync::Arc, time::Duration};

use flotilla_base::ByteLen;
use flotilla_oci::{Digest, Name};
use flotilla_peer::Health;
use flotilla_registry::cache_rule::{Origin, Target};
use flotilla_runtime::{Flight, Lead, Published, SingleFlight, TtlCache};
use flotilla_transfer::{Blob, BlobRequest, OnDelivered, TransferError};
use flotilla_upstream::{Priority, UpstreamError};
use tokio::sync::{oneshot, watch};

use super::{
    CACHE_CAPACITY, Freshness, ServedBlob, Source,
    context::PullContext,
    failure::Failure,
    priority::{PriorityTable, WorkPriority},
    provisional::Provisional,
};
use crate::{Caller, Parts, ServiceError, limits::Payer};

/// How long a proof stays valid without a link. This is longer than the fill of a large blob takes.
const PROOF_TTL: Duration = Duration::from_secs(3600);

/// How long a blob length reported by an upstream is cached.
const LENGTH_TTL: Duration = Duration::from_secs(60);

/// Maximum attempts of a pull that keeps joining a fill or proof just as it ends.
const MAX_ATTEMPTS: usize = 4;

/// How long shutdown waits for pending links. Each needs a disk sync of its blob and one proposal.
pub(super) const SHUTDOWN_LINK_TIMEOUT: Duration = Duration::from_secs(5);

/// A proof that lets a repository serve a blob before its link exists. It is valid only for this origin and rule
/// version.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Proven {
    origin: Origin,
    rule_version: u64,
}

/// The result of a proof, shared with all requests that wait for the same blob in the same repository.
#[derive(Clone, Debug)]
enum ProofResult {
    /// The upstream is trusted, and confirmed that it has the blob.
    Confirmed,
    /// The host is untrusted, so it must send the bytes. A fill from this origin is receiving them.
    Delivering(Origin),
    /// The host is untrusted, and no fill is receiving its bytes. One download has to pass through to a client first.
    MustDeliver,
    Failed(Failure),
}

/// The parameters of one proof.
struct ProofTask<'a> {
    caller: &'a Caller,
    target: &'a Target,
    origin: &'a Origin,
    wanted: &'a BlobRequest,
    priority: Arc<WorkPriority<(Name, Digest)>>,
}

/// Opens a repository's blobs. It proves at the upstream that the repository may serve a blob, and records the link.
pub(super) struct BlobProver {
    context: Arc<PullContext>,
    provisional: Arc<Provisional>,
    health: Published<Health>,
    proofs: SingleFlight<(Name, Digest), ProofResult>,
    /// The upstream priority of each flight in `proofs`.
    proof_priorities: PriorityTable<(Name, Digest)>,
    /// Links that are waiting for their blob's last byte and digest check.
    links: SingleFlight<(Name, Digest), ()>,
    /// Blobs that an untrusted host is proving by sending them to this node, by host.
    deliveries: SingleFlight<(String, Digest), ()>,
    /// Links that an image of their repository is known to reference. Only used below level 6.
    named_links: TtlCache<(Name, Digest), ()>,
    current_proof: TtlCache<(Name, Digest), Proven>,
    /// Blob lengths that upstreams reported, each with the origin and rule version it applies to.
    blob_lengths: TtlCache<(Name, Digest), (Proven, ByteLen)>,
    /// Number of links that are waiting for their blob to complete or for their proposal to commit.
    pending_links: watch::Sender<usize>,
}

impl BlobProver {
    pub(super) fn new(parts: &Parts, context: Arc<PullContext>, provisional: Arc<Provisional>) -> Self {
        Self {
            context,
            provisional,
            health: parts.health.clone(),
            proofs: SingleFlight::default(),
            proof_priorities: PriorityTable::default(),
            links: SingleFlight::default(),
            deliveries: SingleFlight::default(),
            named_links: TtlCache::new(CACHE_CAPACITY),
            current_proof: TtlCache::new(CACHE_CAPACITY),
            blob_lengths: TtlCache::new(CACHE_CAPACITY),
            pending_links: watch::Sender::new(0),
        }
    }

    /// Waits for at most [`SHUTDOWN_LINK_TIMEOUT`] until no link is pending.
    pub(super) async fn wait_for_links(&self) {
        let mut linking = self.pending_links.subscribe();
        if tokio::time::timeout(SHUTDOWN_LINK_TIMEOUT, linking.wait_for(|linking| *linking == 0)).await.is_err() {
            tracing::info!("shutting down with blob links still pending; the next pull will prove those blobs again");
        }
    }

    pub(super) async fn serve_blob(
        self: &Arc<Self>,
        caller: &Caller,
        target: &Target,
        digest: &Digest,
    ) -> Result<ServedBlob, ServiceError> {
        self.context.check_isolated()?;
        self.context.blocks.check_blob(&self.context.view.load(), &target.repository, digest)?;
        let blob = self.find_blob(caller, caller.priority(), target, digest).await;
        blob.map(served).map_err(|failure| {
            self.context.refine_not_found(target, failure.into_blob_error(&target.repository, digest))
        })
    }

    pub(super) async fn find_blob(
        self: &Arc<Self>,
        caller: &Caller,
        class: Priority,
        target: &Target,
        digest: &Digest,
    ) -> Result<Blob, Failure> {
        let mut wanted = BlobRequest { digest: *digest, len: None, origin: target.origin.clone(), class };
        for _ in 0..MAX_ATTEMPTS {
            if let Some(size) = self.link(&target.repository, digest)? {
                wanted.len = Some(size);
                return self.open_linked(caller, &wanted).await;
            }
            let Some(origin) = &target.origin else { break };
            // Box the future. Most pulls find a link, and an unboxed future would make every request's state this
            // large.
            let failure = match Box::pin(self.open_by_proof(caller, target, origin, &wanted)).await {
                Ok(Some(blob)) => return Ok(blob),
                Ok(None) => continue,
                Err(failure) => failure,
            };
            if !self.is_linked_after_all(target, digest, &failure).await? {
                return Err(failure);
            }
        }
        if target.origin.is_some() {
            return Err(Failure::Busy);
        }
        self.context.barrier().await?;
        wanted.len = Some(self.link(&target.repository, digest)?.ok_or(Failure::Absent)?);
        self.open_linked(caller, &wanted).await
    }

    /// Opens a blob that has no link yet by proving it. Concurrent requests share one proof. Returns `None` if the
    /// caller should check for a link again and retry.
    async fn open_by_proof(
        self: &Arc<Self>,
        caller: &Caller,
        target: &Target,
        origin: &Origin,
        wanted: &BlobRequest,
    ) -> Result<Option<Blob>, Failure> {
        let digest = &wanted.digest;
        if self.is_proven(target, origin, digest) {
            return self.open(caller, wanted).await.map(Some);
        }
        let key = (target.repository.clone(), *digest);
        let priority = self.proof_priorities.join(&key, wanted.class);
        let mut flight = match self.proofs.follow(&key) {
            Some(flight) => flight,
            None => {
                self.context.limits.charge_miss(&self.context.limits.payer(caller), false)?;
                match self.proofs.claim(key) {
                    Flight::Follow(flight) => flight,
                    Flight::Lead(lead) => {
                        let task = ProofTask { caller, target, origin, wanted, priority };
                        return self.prove(task, lead).await;
                    }
                }
            }
        };
        let result = flight.wait_for(Option::is_some).await.ok().and_then(|result| result.clone());
        match result {
            // The proof was made under a different rule or credential, so it does not count. The next attempt proves
            // again.
            Some(ProofResult::Confirmed) if !self.is_proven(target, origin, digest) => {}
            Some(ProofResult::Confirmed) => return self.open(caller, wanted).await.map(Some),
            Some(ProofResult::MustDeliver) => {
                self.context.limits.charge_miss(&self.context.limits.payer(caller), false)?;
                return self.must_deliver(caller, target, origin, wanted).await;
            }
            // The proof failed because of its low priority, and this caller joined too late to raise it. The next
            // attempt uses this caller's priority.
            Some(ProofResult::Failed(failure))
                if failure.is_priority_specific() && wanted.class > Priority::Anonymous => {}
            // The proof failed because the other request came through a loop of caches, or claimed to. That does not
            // apply to this request.
            Some(ProofResult::Failed(failure)) if failure.is_loop() => {}
            Some(ProofResult::Failed(failure)) => return Err(failure),
            Some(ProofResult::Delivering(source)) => {
                let done = self.link_on_delivery(target, origin, digest, None);
                let from_source = BlobRequest { origin: Some(source), ..wanted.clone() };
                let opened =
                    match self.context.transfer.open_unproven(&from_source, &priority.for_upstream(), &done).await {
                        Err(_) if from_source.origin != wanted.origin => None,
                        opened => opened?,
                    };
                if let Some(blob) = opened {
                    self.charge_passthrough(caller, &blob);
                    return Ok(Some(blob));
                }
                // The fill has already completed, so wait for its link.
                self.wait_for_pending_link(target, digest).await;
            }
            // The proof ended without a result, so the next attempt starts over.
            None => {}
        }
        Ok(None)
    }

    /// Opens a linked blob. If no node has it any more, it is reported as absent only if its upstream says so, and
    /// otherwise as lost.
    async fn open_linked(&self, caller: &Caller, wanted: &BlobRequest) -> Result<Blob, Failure> {
        let mut opened = self.open(caller, wanted).await;
        let is_unavailable = matches!(opened, Err(Failure::Absent | Failure::Transfer(TransferError::Upstream(_))));
        if is_unavailable && Box::pin(self.wait_for_holder(&wanted.digest)).await? {
            opened = Box::pin(self.open(caller, wanted)).await;
        }
        match opened {
            Err(Failure::Absent) if wanted.origin.is_none() => {
                Err(Failure::Transfer(TransferError::Lost(wanted.digest)))
            }
            opened => opened,
        }
    }

    /// Opens a linked or proven blob. Only the caller that starts a fetch is charged a miss; callers that join it are
    /// not.
    async fn open(&self, caller: &Caller, wanted: &BlobRequest) -> Result<Blob, Failure> {
        if let Some(blob) = self.context.transfer.open_if_started(wanted).await? {
            self.charge_passthrough(caller, &blob);
            return Ok(blob);
        }
        let payer = self.context.limits.payer(caller);
        self.context.limits.charge_miss(&payer, false)?;
        let blob = self.context.transfer.open(wanted).await?;
        self.charge_bytes(&payer, &blob);
        Ok(blob)
    }

    /// Charges the caller that started a fetch for the blob's bytes, unless the blob is already complete.
    fn charge_bytes(&self, payer: &Payer, blob: &Blob) {
        match blob {
            Blob::Local(reader) if reader.completion().is_none() => {}
            blob => self.context.limits.charge_bytes(payer, blob.len()),
        }
    }

    /// Charges a caller that joined a fetch, but only if the blob is passed through from the upstream to that caller
    /// alone.
    fn charge_passthrough(&self, caller: &Caller, blob: &Blob) {
        if let Blob::PassThrough { len, .. } = blob {
            self.context.limits.charge_bytes(&self.context.limits.payer(caller), *len);
        }
    }

    /// Proves that the repository's own upstream has the blob, on behalf of all waiting requests. Fetching the blob is
    /// the proof; if it is already stored, a HEAD request is enough. The proof runs in its own task, so it completes
    /// even if the client disconnects. Returns `None` if a link appeared in the meantime.
    async fn prove(
        self: &Arc<Self>,
        task: ProofTask<'_>,
        lead: Lead<(Name, Digest), ProofResult>,
    ) -> Result<Option<Blob>, Failure> {
        let ProofTask { caller, target, origin, wanted, priority } = task;
        let (sender, reported) = oneshot::channel();
        let captured = (self.clone(), target.clone(), origin.clone(), wanted.clone());
        let payer = self.context.limits.payer(caller);
        self.context.host.tasks.spawn("proof", async move {
            let (prover, target, origin, wanted) = captured;
            let proof = prover.run_proof(&target, &origin, &wanted, &priority).await;
            if let Ok(Some((_, Some(blob)))) = &proof {
                prover.charge_bytes(&payer, blob);
            }
            match &proof {
                Ok(Some((result, _))) => lead.publish(result.clone()),
                Ok(None) => {}
                Err(failure) => lead.publish(ProofResult::Failed(failure.clone())),
            }
            drop(lead);
            // The client may have disconnected.
            let _ = sender.send(proof);
        });
        match reported.await.unwrap_or_else(|_| Err(Failure::abandoned()))? {
            Some((_, Some(blob))) => Ok(Some(blob)),
            Some((ProofResult::MustDeliver, None)) => self.must_deliver(caller, target, origin, wanted).await,
            Some((_, None)) => Ok(Some(self.context.transfer.open(wanted).await?)),
            None => Ok(None),
        }
    }

    /// Performs the proof. Returns its result, and the blob if the proof opened it.
    async fn run_proof(
        self: &Arc<Self>,
        target: &Target,
        origin: &Origin,
        wanted: &BlobRequest,
        priority: &WorkPriority<(Name, Digest)>,
    ) -> Result<Option<(ProofResult, Option<Blob>)>, Failure> {
        // Another proof may have finished between the check for a link and claiming this one.
        if self.link(&target.repository, &wanted.digest)?.is_some() || self.is_proven(target, origin, &wanted.digest) {
            return Ok(None);
        }
        if !self.context.transfer.is_trusted(origin, &wanted.digest) {
            return self.prove_by_bytes(target, origin, wanted).await;
        }
        let proven = self.current_proof(origin)?;
        let done = self.link_on_delivery(target, origin, &wanted.digest, None);
        if let Some(blob) = self.open_as_proof(wanted, priority, &done).await? {
            self.current_proof.put((target.repository.clone(), wanted.digest), proven.clone(), PROOF_TTL);
            if let Blob::Local(reader) = &blob {
                self.spawn_link(target, proven, wanted.digest, blob.len(), reader.completion(), None);
            }
            return Ok(Some((ProofResult::Confirmed, Some(blob))));
        }
        let proof = self.context.transfer.prove(&wanted.digest, origin, priority.for_upstream()).await?;
        let size = match self.context.transfer.open_local(&wanted.digest).await? {
            Some(stored) => Some(stored.len()),
            None => self.context.view.load().tables().blob(&wanted.digest)?.and_then(|blob| blob.size),
        };
        if let (Some(reported), Some(size)) = (proof.len, size)
            && reported != size
        {
            return Err(Failure::Transfer(TransferError::Mismatch(wanted.digest)));
        }
        self.current_proof.put((target.repository.clone(), wanted.digest), proven.clone(), PROOF_TTL);
        let blob = self.context.transfer.open(wanted).await?;
        if let Blob::Local(reader) = &blob {
            self.spawn_link(target, proven, wanted.digest, blob.len(), reader.completion(), None);
        }
        Ok(Some((ProofResult::Confirmed, Some(blob))))
    }

    /// Opens the fill that proves a blob, and raises its priority when a higher-priority caller starts to wait for the
    /// proof.
    async fn open_as_proof(
        &self,
        wanted: &BlobRequest,
        priority: &WorkPriority<(Name, Digest)>,
        done: &OnDelivered,
    ) -> Result<Option<Blob>, TransferError> {
        let shared_priority = priority.for_upstream();
        tokio::select! {
            opened = self.context.transfer.open_unproven(wanted, &shared_priority, done) => opened,
            () = priority.watch_increases(|class| self.context.transfer.raise_priority(&wanted.digest, class)) => Ok(None),
        }
    }

    pub(super) async fn serve_blob_len(
        &self,
        caller: &Caller,
        target: &Target,
        digest: &Digest,
    ) -> Result<ByteLen, ServiceError> {
        self.context.check_isolated()?;
        self.context.blocks.check_blob(&self.context.view.load(), &target.repository, digest)?;
        let len = self.find_blob_len(caller, target, digest).await;
        len.map_err(|failure| {
            self.context.refine_not_found(target, failure.into_blob_error(&target.repository, digest))
        })
    }

    async fn find_blob_len(&self, caller: &Caller, target: &Target, digest: &Digest) -> Result<ByteLen, Failure> {
        if let Some(size) = self.link(&target.repository, digest)? {
            return if self.is_unrecoverable(target, digest).await? { Err(Failure::Absent) } else { Ok(size) };
        }
        let Some(origin) = &target.origin else {
            self.context.barrier().await?;
            return self.link(&target.repository, digest)?.ok_or(Failure::Absent);
        };
        let key = (target.repository.clone(), *digest);
        let proven = self.current_proof(origin)?;
        if let Some((_, len)) = self.blob_lengths.get(&key).filter(|(cached_for, _)| *cached_for == proven) {
            return Ok(len);
        }
        if self.is_proven(target, origin, digest)
            && let Some(stored) = self.context.transfer.open_local(digest).await?
        {
            return Ok(stored.len());
        }
        self.context.limits.charge_miss(&self.context.limits.payer(caller), false)?;
        let reported = match self.context.transfer.prove(digest, origin, caller.priority().into()).await {
            Ok(proof) => proof.len,
            Err(error) => {
                let failure = error.into();
                let linked = self.is_linked_after_all(target, digest, &failure).await?;
                return if linked { self.link(&target.repository, digest)?.ok_or(failure) } else { Err(failure) };
            }
        };
        // If the host reports no length, use the recorded one, but only for a trusted host. An untrusted host has not
        // proven that it has the blob, and the answer would reveal what other repositories store.
        let known = || self.context.view.load().tables().blob(digest).map(|blob| blob.and_then(|blob| blob.size));
        let known =
            if reported.is_none() && self.context.transfer.is_trusted(origin, digest) { known()? } else { None };
        let len = reported.or(known).ok_or_else(|| {
            let host = origin.rule.as_str().into();
            Failure::Upstream(UpstreamError::Malformed { host, reason: "a HEAD without a length" })
        })?;
        self.blob_lengths.put(key, (proven, len), LENGTH_TTL);
        Ok(len)
    }

    fn current_proof(&self, origin: &Origin) -> Result<Proven, Failure> {
        let rule_version = self.context.origins.resolve(origin)?.rule_version;
        Ok(Proven { origin: origin.clone(), rule_version })
    }

    fn is_proven(&self, target: &Target, origin: &Origin, digest: &Digest) -> bool {
        let proven = self.current_proof.get(&(target.repository.clone(), *digest));
        proven.is_some_and(|proven| self.current_proof(origin).is_ok_and(|now| now == proven))
    }
}

fn served(blob: Blob) -> ServedBlob {
    let (source, freshness) = match &blob {
        Blob::Local(reader) => match reader.supplier() {
            Some(supplier) => (Source::from(supplier), Freshness::Miss),
            None => (Source::Local, Freshness::Hit),
        },
        Blob::PassThrough { .. } => (Source::Passthrough, Freshness::Passthrough),
    };
    ServedBlob { len: blob.len(), blob, source, freshness }
}
