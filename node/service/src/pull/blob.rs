//! Blobs: through a link, or through a proof that becomes one.

mod delivery;
mod links;
mod lost;

use std::{sync::Arc, time::Duration};

use flotilla_base::ByteLen;
use flotilla_oci::{Digest, Name};
use flotilla_peer::Health;
use flotilla_registry::cache_rule::{Origin, Target};
use flotilla_runtime::{Flight, Lead, Published, Recent, SingleFlight};
use flotilla_transfer::{Blob, Delivered, TransferError, Wanted};
use flotilla_upstream::{Class, UpstreamError};
use tokio::sync::{oneshot, watch};

use super::{
    Freshness, REMEMBERED, ServedBlob, Source,
    context::PullContext,
    failure::Failure,
    provisional::Provisional,
    turns::{Standing, Turns},
};
use crate::{Caller, Parts, ServiceError, limits::Payer};

/// How long a proof counts before its link must be there: longer than the fill of a large blob.
const PROVEN: Duration = Duration::from_secs(3600);

/// How long a length that an upstream told is believed without asking again.
const LEN_KNOWN: Duration = Duration::from_secs(60);

/// How often a pull starts again that met a fill or a proof in its last moment.
const ATTEMPTS: usize = 4;

/// How long the end of a node waits for links: a blob that is whole needs a sync of the disk and a proposal.
pub(super) const SETTLE: Duration = Duration::from_secs(5);

/// A blob may be served through a repository that has no link to it yet.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Proven {
    origin: Origin,
    rule_version: u64,
}

/// What the one who proves tells the others who wait for the same blob in the same repository.
#[derive(Clone, Debug)]
enum Verdict {
    /// The upstream has it, and is believed.
    Has,
    /// The host is not believed without its bytes, and is sending them from this origin to a fill.
    Delivers(Origin),
    /// The host is not believed, and there is no fill with its bytes: one download has to pass through first.
    MustDeliver,
    Not(Failure),
}

/// What a proof is about, and for whom.
struct Proving<'a> {
    caller: &'a Caller,
    target: &'a Target,
    origin: &'a Origin,
    wanted: &'a Wanted,
    standing: Arc<Standing<(Name, Digest)>>,
}

/// Opens a repository's blobs. It proves at the upstream that the repository may serve a blob, and records the link.
pub(super) struct BlobProver {
    context: Arc<PullContext>,
    provisional: Arc<Provisional>,
    health: Published<Health>,
    proofs: SingleFlight<(Name, Digest), Verdict>,
    /// The upstream priority of each flight in `proofs`.
    proof_turns: Turns<(Name, Digest)>,
    /// Blobs that are proven by their bytes, until the last of them has come.
    links: SingleFlight<(Name, Digest), ()>,
    /// Blobs that an added host is proving by sending them to this node, by host.
    deliveries: SingleFlight<(String, Digest), ()>,
    /// Below level 6: links that an image of their repository was found to name.
    named_links: Recent<(Name, Digest), ()>,
    proven: Recent<(Name, Digest), Proven>,
    /// Lengths, with the rule under which they were told.
    lens: Recent<(Name, Digest), (Proven, ByteLen)>,
    /// Links that wait for their blob to be sealed, or for their record.
    linking: watch::Sender<usize>,
}

impl BlobProver {
    pub(super) fn new(parts: &Parts, context: Arc<PullContext>, provisional: Arc<Provisional>) -> Self {
        Self {
            context,
            provisional,
            health: parts.health.clone(),
            proofs: SingleFlight::default(),
            proof_turns: Turns::default(),
            links: SingleFlight::default(),
            deliveries: SingleFlight::default(),
            named_links: Recent::new(REMEMBERED),
            proven: Recent::new(REMEMBERED),
            lens: Recent::new(REMEMBERED),
            linking: watch::Sender::new(0),
        }
    }

    /// Waits for at most [`SETTLE`] until no link is pending.
    pub(super) async fn wait_for_links(&self) {
        let mut linking = self.linking.subscribe();
        if tokio::time::timeout(SETTLE, linking.wait_for(|linking| *linking == 0)).await.is_err() {
            tracing::info!("blobs are still being sealed; the next pull proves them again");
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
        let blob = self.find_blob(caller, caller.class(), target, digest).await;
        blob.map(served).map_err(|failure| self.context.missing(target, failure.of_blob(&target.repository, digest)))
    }

    pub(super) async fn find_blob(
        self: &Arc<Self>,
        caller: &Caller,
        class: Class,
        target: &Target,
        digest: &Digest,
    ) -> Result<Blob, Failure> {
        let mut wanted = Wanted { digest: *digest, len: None, origin: target.origin.clone(), class };
        for _ in 0..ATTEMPTS {
            if let Some(size) = self.link(&target.repository, digest)? {
                wanted.len = Some(size);
                return self.open_linked(caller, &wanted).await;
            }
            let Some(origin) = &target.origin else { break };
            // On the heap: most pulls find a link, and each request is as large as its largest way.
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

    /// What no link tells of yet: through a proof, once for all who wait for it. `None` when it is to be looked for again.
    async fn open_by_proof(
        self: &Arc<Self>,
        caller: &Caller,
        target: &Target,
        origin: &Origin,
        wanted: &Wanted,
    ) -> Result<Option<Blob>, Failure> {
        let digest = &wanted.digest;
        if self.is_proven(target, origin, digest) {
            return self.open(caller, wanted).await.map(Some);
        }
        let key = (target.repository.clone(), *digest);
        let standing = self.proof_turns.join(&key, wanted.class);
        let mut flight = match self.proofs.follow(&key) {
            Some(flight) => flight,
            None => {
                self.context.limits.miss(&self.context.limits.payer(caller), false)?;
                match self.proofs.claim(key) {
                    Flight::Follow(flight) => flight,
                    Flight::Lead(lead) => {
                        let task = Proving { caller, target, origin, wanted, standing };
                        return self.prove(task, lead).await;
                    }
                }
            }
        };
        let verdict = flight.wait_for(Option::is_some).await.ok().and_then(|verdict| verdict.clone());
        match verdict {
            // Under another rule, or another credential, it proves nothing: the next round asks again.
            Some(Verdict::Has) if !self.is_proven(target, origin, digest) => {}
            Some(Verdict::Has) => return self.open(caller, wanted).await.map(Some),
            Some(Verdict::MustDeliver) => {
                self.context.limits.miss(&self.context.limits.payer(caller), false)?;
                return self.must_deliver(caller, target, origin, wanted).await;
            }
            // Joined too late to raise it; the next round proves for this caller.
            Some(Verdict::Not(failure)) if failure.is_of_its_class() && wanted.class > Class::Anonymous => {}
            // What the other's request came through, or claims to have, says nothing about this one.
            Some(Verdict::Not(failure)) if failure.is_circle() => {}
            Some(Verdict::Not(failure)) => return Err(failure),
            Some(Verdict::Delivers(source)) => {
                let done = self.delivered(target, origin, digest, None);
                let from_source = Wanted { origin: Some(source), ..wanted.clone() };
                let opened = match self.context.transfer.open_unproven(&from_source, &standing.turn(), &done).await {
                    Err(_) if from_source.origin != wanted.origin => None,
                    opened => opened?,
                };
                if let Some(blob) = opened {
                    self.owe_for_passing(caller, &blob);
                    return Ok(Some(blob));
                }
                // Sealed by now, and on its way to be linked.
                self.link_made(target, digest).await;
            }
            // The prover left; the next one proves.
            None => {}
        }
        Ok(None)
    }

    /// What is linked was here. That it is not now is no absence unless its own upstream says so.
    async fn open_linked(&self, caller: &Caller, wanted: &Wanted) -> Result<Blob, Failure> {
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

    /// What is linked or proven. Who has an upstream asked for it pays, and nobody else.
    async fn open(&self, caller: &Caller, wanted: &Wanted) -> Result<Blob, Failure> {
        if let Some(blob) = self.context.transfer.open_begun(wanted).await? {
            self.owe_for_passing(caller, &blob);
            return Ok(blob);
        }
        let payer = self.context.limits.payer(caller);
        self.context.limits.miss(&payer, false)?;
        let blob = self.context.transfer.open(wanted).await?;
        self.owe(&payer, &blob);
        Ok(blob)
    }

    /// The bytes that upstream sends from now on for who began this.
    fn owe(&self, payer: &Payer, blob: &Blob) {
        match blob {
            Blob::Local(reader) if reader.sealing().is_none() => {}
            blob => self.context.limits.owe(payer, blob.len()),
        }
    }

    /// For who joined: only what upstream sends to him alone.
    fn owe_for_passing(&self, caller: &Caller, blob: &Blob) {
        if let Blob::Through { len, .. } = blob {
            self.context.limits.owe(&self.context.limits.payer(caller), *len);
        }
    }

    /// Proves that the repository's own upstream has the blob, for all who wait; asking for the blob is the proof, and
    /// where it is here already a HEAD is. The proof goes on when the client leaves: what was begun for it shall count.
    /// `None`: the link came meanwhile.
    async fn prove(
        self: &Arc<Self>,
        task: Proving<'_>,
        lead: Lead<(Name, Digest), Verdict>,
    ) -> Result<Option<Blob>, Failure> {
        let Proving { caller, target, origin, wanted, standing } = task;
        let (tell, told) = oneshot::channel();
        let captured = (self.clone(), target.clone(), origin.clone(), wanted.clone());
        let payer = self.context.limits.payer(caller);
        self.context.host.tasks.spawn("proof", async move {
            let (prover, target, origin, wanted) = captured;
            let proof = prover.proof(&target, &origin, &wanted, &standing).await;
            if let Ok(Some((_, Some(blob)))) = &proof {
                prover.owe(&payer, blob);
            }
            match &proof {
                Ok(Some((verdict, _))) => lead.publish(verdict.clone()),
                Ok(None) => {}
                Err(failure) => lead.publish(Verdict::Not(failure.clone())),
            }
            drop(lead);
            // Who asked may have left.
            let _ = tell.send(proof);
        });
        match told.await.unwrap_or_else(|_| Err(Failure::abandoned()))? {
            Some((_, Some(blob))) => Ok(Some(blob)),
            Some((Verdict::MustDeliver, None)) => self.must_deliver(caller, target, origin, wanted).await,
            Some((_, None)) => Ok(Some(self.context.transfer.open(wanted).await?)),
            None => Ok(None),
        }
    }

    /// The verdict, and the blob when proving it has opened it.
    async fn proof(
        self: &Arc<Self>,
        target: &Target,
        origin: &Origin,
        wanted: &Wanted,
        standing: &Standing<(Name, Digest)>,
    ) -> Result<Option<(Verdict, Option<Blob>)>, Failure> {
        // Between the look for a link and the lead another proof may have ended.
        if self.link(&target.repository, &wanted.digest)?.is_some() || self.is_proven(target, origin, &wanted.digest) {
            return Ok(None);
        }
        if !self.context.transfer.is_trusted(origin, &wanted.digest) {
            return self.prove_by_bytes(target, origin, wanted).await;
        }
        let proven = self.proven(origin)?;
        let done = self.delivered(target, origin, &wanted.digest, None);
        if let Some(blob) = self.open_as_proof(wanted, standing, &done).await? {
            self.proven.put((target.repository.clone(), wanted.digest), proven.clone(), PROVEN);
            if let Blob::Local(reader) = &blob {
                self.spawn_link(target, proven, wanted.digest, blob.len(), reader.sealing(), None);
            }
            return Ok(Some((Verdict::Has, Some(blob))));
        }
        let proof = self.context.transfer.prove(&wanted.digest, origin, standing.turn()).await?;
        let size = match self.context.transfer.held(&wanted.digest).await? {
            Some(held) => Some(held.len()),
            None => self.context.view.load().tables().blob(&wanted.digest)?.and_then(|blob| blob.size),
        };
        if let (Some(told), Some(size)) = (proof.len, size)
            && told != size
        {
            return Err(Failure::Transfer(TransferError::Mismatch(wanted.digest)));
        }
        self.proven.put((target.repository.clone(), wanted.digest), proven.clone(), PROVEN);
        let blob = self.context.transfer.open(wanted).await?;
        if let Blob::Local(reader) = &blob {
            self.spawn_link(target, proven, wanted.digest, blob.len(), reader.sealing(), None);
        }
        Ok(Some((Verdict::Has, Some(blob))))
    }

    /// Opens the fill that proves a blob, and raises its priority when a better caller starts to wait for the proof.
    async fn open_as_proof(
        &self,
        wanted: &Wanted,
        standing: &Standing<(Name, Digest)>,
        done: &Delivered,
    ) -> Result<Option<Blob>, TransferError> {
        let turn = standing.turn();
        tokio::select! {
            opened = self.context.transfer.open_unproven(wanted, &turn, done) => opened,
            () = standing.rises(|class| self.context.transfer.raise(&wanted.digest, class)) => Ok(None),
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
        len.map_err(|failure| self.context.missing(target, failure.of_blob(&target.repository, digest)))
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
        let proven = self.proven(origin)?;
        if let Some((_, len)) = self.lens.get(&key).filter(|(under, _)| *under == proven) {
            return Ok(len);
        }
        if self.is_proven(target, origin, digest)
            && let Some(held) = self.context.transfer.held(digest).await?
        {
            return Ok(held.len());
        }
        self.context.limits.miss(&self.context.limits.payer(caller), false)?;
        let told = match self.context.transfer.prove(digest, origin, caller.class().into()).await {
            Ok(proof) => proof.len,
            Err(error) => {
                let failure = error.into();
                let linked = self.is_linked_after_all(target, digest, &failure).await?;
                return if linked { self.link(&target.repository, digest)?.ok_or(failure) } else { Err(failure) };
            }
        };
        // How long it is may be known here though that host does not tell. Not for one that is not believed: that it has
        // the blob is not proven, and the answer would tell it what others hold.
        let known = || self.context.view.load().tables().blob(digest).map(|blob| blob.and_then(|blob| blob.size));
        let known = if told.is_none() && self.context.transfer.is_trusted(origin, digest) { known()? } else { None };
        let len = told.or(known).ok_or_else(|| {
            let host = origin.rule.as_str().into();
            Failure::Upstream(UpstreamError::Malformed { host, reason: "a HEAD without a length" })
        })?;
        self.lens.put(key, (proven, len), LEN_KNOWN);
        Ok(len)
    }

    fn proven(&self, origin: &Origin) -> Result<Proven, Failure> {
        let rule_version = self.context.origins.resolve(origin)?.rule_version;
        Ok(Proven { origin: origin.clone(), rule_version })
    }

    fn is_proven(&self, target: &Target, origin: &Origin, digest: &Digest) -> bool {
        let proven = self.proven.get(&(target.repository.clone(), *digest));
        proven.is_some_and(|proven| self.proven(origin).is_ok_and(|now| now == proven))
    }
}

fn served(blob: Blob) -> ServedBlob {
    let (source, freshness) = match &blob {
        Blob::Local(reader) => match reader.supplier() {
            Some(supplier) => (Source::from(supplier), Freshness::Miss),
            None => (Source::Local, Freshness::Hit),
        },
        Blob::Through { .. } => (Source::Passthrough, Freshness::Passthrough),
    };
    ServedBlob { len: blob.len(), blob, source, freshness }
}
