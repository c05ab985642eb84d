//! Serves blobs, and obtains the proofs for them. See [`BlobProver`].

mod delivery;
mod links;

use std::{sync::Arc, time::Duration};

use flotilla_base::ByteLen;
use flotilla_oci::{Digest, Name};
use flotilla_registry::cache_rule::{Origin, Target};
use flotilla_runtime::{Flight, Lead, SingleFlight, TtlCache};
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
use crate::{Caller, ServiceError, limits::Payer};

/// How long this node remembers a proof, which lets the repository serve the blob until its link is recorded. It is
/// long enough for the fill of a large blob.
const PROOF_TTL: Duration = Duration::from_secs(3600);

/// How long a blob length reported by an upstream is cached.
const LENGTH_TTL: Duration = Duration::from_secs(60);

/// Maximum attempts to open a blob. Concurrent pulls share one fill or proof, and an attempt fails if that happens to
/// end at the same moment.
const MAX_ATTEMPTS: usize = 4;

/// How long shutdown waits for pending links. Each takes a disk sync and one Raft proposal.
pub(super) const SHUTDOWN_LINK_TIMEOUT: Duration = Duration::from_secs(5);

/// The origin and the rule version under which a proof was obtained. The proof is void once either has changed.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Proven {
    origin: Origin,
    rule_version: u64,
}

/// The result of a proof. Concurrent requests for the same blob and repository share it.
#[derive(Clone, Debug)]
enum ProofResult {
    /// The upstream is believed, and has confirmed the blob.
    Confirmed,
    /// An operator-added host is sending the blob from this origin into a fill, which other requests can follow.
    Delivering(Origin),
    /// An operator-added host must still send the blob, and no fill can take it. So one of the waiting requests must
    /// stream it straight to its client.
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

/// Opens blobs for pulls. If the repository has no link to a blob, it first obtains a proof.
///
/// A *proof* shows that a repository's own upstream has a blob. Without it, anyone who knew a digest could read a blob
/// that was cached for another repository (invariant 6 in `docs/invariants.md`). What it takes depends on the host:
/// - A well-known public registry from the built-in list is believed. A successful HEAD or GET is enough.
/// - Any other host is an *operator-added host*. It could claim to have any digest, so it must send the whole blob (see
///   [`delivery`]). From level 6 the cluster records that, and then believes the host about this blob.
///
/// A proof counts only for the origin and the rule version that obtained it. It is recorded as a link once the blob's
/// bytes have matched the digest.
pub(super) struct BlobProver {
    context: Arc<PullContext>,
    provisional: Arc<Provisional>,
    proofs: SingleFlight<(Name, Digest), ProofResult>,
    /// The priority of each running proof.
    proof_priorities: PriorityTable<(Name, Digest)>,
    /// The pending links whose bytes have not matched the digest yet.
    links: SingleFlight<(Name, Digest), ()>,
    /// The deliveries that are running on this node, by host and digest.
    deliveries: SingleFlight<(String, Digest), ()>,
    current_proof: TtlCache<(Name, Digest), Proven>,
    /// The blob lengths that upstreams have reported. Like a proof, an entry is void once its [`Proven`] is outdated.
    blob_lengths: TtlCache<(Name, Digest), (Proven, ByteLen)>,
    /// Number of links that still wait for their fill or their Raft proposal.
    pending_links: watch::Sender<usize>,
}

impl BlobProver {
    pub(super) fn new(context: Arc<PullContext>, provisional: Arc<Provisional>) -> Self {
        Self {
            context,
            provisional,
            proofs: SingleFlight::default(),
            proof_priorities: PriorityTable::default(),
            links: SingleFlight::default(),
            deliveries: SingleFlight::default(),
            current_proof: TtlCache::new(CACHE_CAPACITY),
            blob_lengths: TtlCache::new(CACHE_CAPACITY),
            pending_links: watch::Sender::new(0),
        }
    }

    /// Waits until all pending links are recorded, but at most for [`SHUTDOWN_LINK_TIMEOUT`].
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
        is_for_agent: bool,
    ) -> Result<ServedBlob, ServiceError> {
        self.context.check_isolated()?;
        self.context.servable.check_blob(&target.repository, digest).await?;
        let (origin, priority) = (target.origin.clone(), caller.priority());
        let blob =
            self.find(caller, target, BlobRequest { digest: *digest, len: None, origin, priority, is_for_agent }).await;
        blob.map(|blob| served(self.charge_ranges(caller, blob))).map_err(|failure| {
            self.context.refine_not_found(target, failure.into_blob_error(&target.repository, digest))
        })
    }

    pub(super) async fn find_blob(
        self: &Arc<Self>,
        caller: &Caller,
        priority: Priority,
        target: &Target,
        digest: &Digest,
    ) -> Result<Blob, Failure> {
        let origin = target.origin.clone();
        self.find(caller, target, BlobRequest { digest: *digest, len: None, origin, priority, is_for_agent: false })
            .await
    }

    async fn find(
        self: &Arc<Self>,
        caller: &Caller,
        target: &Target,
        mut wanted: BlobRequest,
    ) -> Result<Blob, Failure> {
        let digest = &{ wanted.digest };
        for _ in 0..MAX_ATTEMPTS {
            if let Some(size) = self.context.servable.link(&target.repository, digest)? {
                wanted.len = Some(size);
                return self.open_linked(caller, &wanted).await;
            }
            let Some(origin) = &target.origin else { break };
            // Box this large future, or it would enlarge the future of every request. Most pulls return above and never
            // need it.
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
        wanted.len = Some(self.context.servable.link(&target.repository, digest)?.ok_or(Failure::Absent)?);
        self.open_linked(caller, &wanted).await
    }

    /// Obtains a proof, or shares a running one, and opens the blob.
    ///
    /// Returns `None` if the caller must start over, and look for a link again.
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
        let priority = self.proof_priorities.join(&key, wanted.priority);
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
            // Another request obtained the proof under a different cache rule or credential, so try again.
            Some(ProofResult::Confirmed) if !self.is_proven(target, origin, digest) => {}
            Some(ProofResult::Confirmed) => return self.open(caller, wanted).await.map(Some),
            Some(ProofResult::MustDeliver) => {
                self.context.limits.charge_miss(&self.context.limits.payer(caller), false)?;
                return self.must_deliver(caller, target, origin, wanted).await;
            }
            // The shared proof was turned away by a capacity limit. This caller may have a higher priority, so try
            // again.
            Some(ProofResult::Failed(failure))
                if failure.is_priority_specific() && wanted.priority > Priority::Anonymous => {}
            // Another client's request failed because caches seemed to forward it in a circle. This request only waited
            // for that result, and may not be part of the circle. So try again.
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
                // No fill was found, normally because it has just finished and its link is about to be recorded. Wait
                // for that, and let the caller try again.
                self.wait_for_pending_link(target, digest).await;
            }
            // The shared proof ended without a result. Let the caller try again.
            None => {}
        }
        Ok(None)
    }

    /// Opens a linked blob. If no node has a copy any more, the blob is fetched from the upstream again.
    ///
    /// The upstream's failure counts only for a blob that was merely cached. Any other that cannot be found is `Lost`,
    /// since a copy may come back.
    async fn open_linked(&self, caller: &Caller, wanted: &BlobRequest) -> Result<Blob, Failure> {
        let mut opened = self.open(caller, wanted).await;
        let is_unavailable = |it: &Failure| matches!(it, Failure::Absent | Failure::Upstream(_));
        if opened.as_ref().is_err_and(is_unavailable)
            && Box::pin(self.context.servable.wait_for_holder(&wanted.digest)).await?
        {
            opened = Box::pin(self.open(caller, wanted)).await;
        }
        if opened.as_ref().is_err_and(is_unavailable)
            && (wanted.origin.is_none() || self.context.servable.is_durable(&wanted.digest)?)
        {
            return Err(Failure::Transfer(TransferError::Lost(wanted.digest)));
        }
        opened
    }

    /// Opens a blob that the repository is already allowed to serve. If this starts a fill, it counts against the
    /// caller's rate limit for cache misses. Following a running fill does not count as a miss.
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

    /// Counts the blob's size against the rate limit of `payer`, who started the fill. A blob that is already complete
    /// on this node costs nothing.
    fn charge_bytes(&self, payer: &Payer, blob: &Blob) {
        match blob {
            Blob::Local(reader) if reader.completion().is_none() => {}
            blob => self.context.limits.charge_bytes(payer, blob.len()),
        }
    }

    /// Counts the blob against the caller's byte limit if it is streamed from the upstream without being stored. Such a
    /// download serves only this caller. Following a fill is free.
    fn charge_passthrough(&self, caller: &Caller, blob: &Blob) {
        if let Blob::PassThrough { len, .. } = blob {
            self.context.limits.charge_bytes(&self.context.limits.payer(caller), *len);
        }
    }

    /// Counts the ranges that are fetched ahead of a running fill against the caller's byte limit.
    ///
    /// The limit does not refuse them, because the fill of a large blob may just have used it up. They do not count as
    /// misses either, because a lazy pull reads hundreds of ranges.
    fn charge_ranges(&self, caller: &Caller, mut blob: Blob) -> Blob {
        if let Blob::Local(reader) = &mut blob
            && reader.supplier().is_some()
        {
            let (context, payer) = (self.context.clone(), self.context.limits.payer(caller));
            reader.charge_ahead_with(move |bytes| context.limits.charge_bytes(&payer, bytes));
        }
        blob
    }

    /// Runs a proof in its own task, so that it completes even if the client disconnects. All waiting requests get its
    /// result.
    ///
    /// Returns the opened blob, or `None` if another request had just finished the same proof.
    async fn prove(
        self: &Arc<Self>,
        task: ProofTask<'_>,
        lead: Lead<(Name, Digest), ProofResult>,
    ) -> Result<Option<Blob>, Failure> {
        let ProofTask { caller, target, origin, wanted, priority } = task;
        let (sender, reported) = oneshot::channel();
        let captured = (self.clone(), target.clone(), origin.clone(), wanted.clone());
        let payer = self.context.limits.payer(caller);
        self.context.host.tasks.spawn_for_request("proof", async move {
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

    /// Obtains a proof, and returns its result with the blob if it was opened. The fill from the upstream usually
    /// serves as the proof. If the blob is already stored and the upstream is believed, a HEAD request does.
    ///
    /// Returns `None` if no proof is needed any more.
    async fn run_proof(
        self: &Arc<Self>,
        target: &Target,
        origin: &Origin,
        wanted: &BlobRequest,
        priority: &WorkPriority<(Name, Digest)>,
    ) -> Result<Option<(ProofResult, Option<Blob>)>, Failure> {
        // Another request may have finished the same proof a moment ago.
        if self.context.servable.link(&target.repository, &wanted.digest)?.is_some()
            || self.is_proven(target, origin, &wanted.digest)
        {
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

    /// Starts or follows a fill from the upstream that serves as the proof. Its priority is raised whenever a more
    /// urgent request starts to wait for it.
    async fn open_as_proof(
        &self,
        wanted: &BlobRequest,
        priority: &WorkPriority<(Name, Digest)>,
        done: &OnDelivered,
    ) -> Result<Option<Blob>, TransferError> {
        let shared_priority = priority.for_upstream();
        tokio::select! {
            opened = self.context.transfer.open_unproven(wanted, &shared_priority, done) => opened,
            () = priority.watch_increases(|to| self.context.transfer.raise_priority(&wanted.digest, to)) => Ok(None),
        }
    }

    pub(super) async fn serve_blob_len(
        &self,
        caller: &Caller,
        target: &Target,
        digest: &Digest,
    ) -> Result<ByteLen, ServiceError> {
        self.context.check_isolated()?;
        self.context.servable.check_blob(&target.repository, digest).await?;
        let len = self.find_blob_len(caller, target, digest).await;
        len.map_err(|failure| {
            self.context.refine_not_found(target, failure.into_blob_error(&target.repository, digest))
        })
    }

    async fn find_blob_len(&self, caller: &Caller, target: &Target, digest: &Digest) -> Result<ByteLen, Failure> {
        if let Some(size) = self.context.servable.link(&target.repository, digest)? {
            return if self.context.servable.is_unrecoverable(target, digest).await? {
                Err(Failure::Absent)
            } else {
                Ok(size)
            };
        }
        let Some(origin) = &target.origin else {
            self.context.barrier().await?;
            return self.context.servable.link(&target.repository, digest)?.ok_or(Failure::Absent);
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
                return if linked {
                    self.context.servable.link(&target.repository, digest)?.ok_or(failure)
                } else {
                    Err(failure)
                };
            }
        };
        // If a believed upstream reports no length, use the one in the state. Any other could pretend to have any blob,
        // and a client could then find out which blobs other repositories store.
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
            || self.provisional.has_link(&target.repository, origin, digest)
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
