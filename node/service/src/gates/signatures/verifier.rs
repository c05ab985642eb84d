//! Reads and verifies the signatures in one manifest, once for all callers on this node, and caches the verdicts.

use std::{sync::Arc, time::Duration};

use flotilla_base::ByteLen;
use flotilla_oci::{Digest, Name};
use flotilla_registry::document::{DocumentId, Documents, Gate, SignatureCondition, SigningProfile};
use flotilla_runtime::{Flight, Host, Published, SingleFlight, TtlCache};
use flotilla_signature::{Distrust, Envelope, Format, Invalid, MAX_ENVELOPE_BYTES, Signature, Trust, envelopes};
use flotilla_state::View;
use flotilla_transfer::Transfer;
use tokio::{
    sync::Semaphore,
    time::{Instant, timeout_at},
};

use super::candidates::Candidate;
use crate::{Parts, gates::attachments::open_linked};

const MAX_CACHED_MANIFESTS: usize = 16_384;
const MAX_CACHED_TRUSTS: usize = 256;

/// How long a verdict is reused. A certificate can expire meanwhile.
const VERDICT_TTL: Duration = Duration::from_secs(60);
const TRUST_TTL: Duration = Duration::from_secs(3600);

/// Maximum number of manifests whose signatures are verified at once.
const MAX_READS: usize = 32;

/// Maximum time to read all signatures of one manifest.
const READ_TIMEOUT: Duration = Duration::from_secs(5);

/// The result of verifying one signature.
pub(super) struct Verdict {
    pub format: Format,
    /// The trusted signer, or else the one that the signature claims. It is empty if the signature is malformed.
    pub signer: String,
    /// `None` if the signature cannot be read now.
    pub result: Option<Result<(), Distrust>>,
}

/// A [`Trust`] with the version of the documents from which it was made.
#[derive(Clone)]
pub(super) struct VersionedTrust(TrustVersion, Arc<Trust>);

#[derive(Clone, PartialEq, Eq, Hash)]
struct TrustVersion {
    /// The gate's scope and revision.
    gate: Option<(String, u64)>,
    /// The number of profiles and their highest revision. Every change of a profile changes one of them.
    profiles: (usize, u64),
}

/// The repository, the signature's manifest, the image, and the trust.
type Key = (Name, Digest, Digest, TrustVersion);

pub(super) struct Verifier {
    host: Host,
    view: Published<View>,
    transfer: Arc<Transfer>,
    trusts: TtlCache<TrustVersion, Arc<Trust>>,
    verdicts: TtlCache<Key, Arc<[Verdict]>>,
    flights: SingleFlight<Key, Arc<[Verdict]>>,
    reads: Semaphore,
}

impl Verifier {
    pub(super) fn new(parts: &Parts) -> Self {
        Self {
            host: parts.host.clone(),
            view: parts.view.clone(),
            transfer: parts.transfer.clone(),
            trusts: TtlCache::new(MAX_CACHED_TRUSTS),
            verdicts: TtlCache::new(MAX_CACHED_MANIFESTS),
            flights: SingleFlight::default(),
            reads: Semaphore::new(MAX_READS),
        }
    }

    /// Returns the trust of a gate's condition, given with the gate's scope. Without one, all profiles are trusted.
    pub(super) fn trust(&self, documents: &Documents, gate: Option<(&str, &SignatureCondition)>) -> VersionedTrust {
        let revision = |scope| documents.record(&DocumentId::of::<Gate>(scope)).map_or(0, |record| record.revision);
        let revisions = documents.all::<SigningProfile>().map(|(record, _)| record.revision);
        let version = TrustVersion {
            gate: gate.map(|(scope, _)| (scope.to_owned(), revision(scope))),
            profiles: revisions.fold((0, 0), |(count, highest), revision| (count + 1, revision.max(highest))),
        };
        let trust = self.trusts.get(&version).unwrap_or_else(|| {
            let profiles = documents.all::<SigningProfile>().map(|(_, profile)| profile);
            let trust = Arc::new(match gate {
                Some((_, condition)) => Trust::new(condition, profiles),
                None => Trust::of_profiles(profiles),
            });
            self.trusts.put(version.clone(), trust.clone(), TRUST_TTL);
            trust
        });
        VersionedTrust(version, trust)
    }

    /// Returns a verdict for each signature in the manifest, or `None` if the state cannot be read. Cancel safe: the
    /// work continues in the background.
    pub(super) async fn verdicts(
        self: &Arc<Self>,
        candidate: &Candidate,
        VersionedTrust(version, trust): &VersionedTrust,
    ) -> Option<Arc<[Verdict]>> {
        let key = (candidate.repository.clone(), candidate.manifest, candidate.image, version.clone());
        if let Some(verdicts) = self.verdicts.get(&key) {
            return Some(verdicts);
        }
        let mut flight = match self.flights.claim(key) {
            Flight::Follow(flight) => flight,
            Flight::Lead(lead) => {
                let (verifier, trust, flight) = (self.clone(), trust.clone(), lead.follow());
                self.host.tasks.spawn_for_request("verify signatures", async move {
                    let Some(verdicts) = verifier.verify(lead.key(), &trust).await else { return };
                    if verdicts.iter().all(|verdict| verdict.result.is_some()) {
                        verifier.verdicts.put(lead.key().clone(), verdicts.clone(), VERDICT_TTL);
                    }
                    lead.publish(verdicts);
                });
                flight
            }
        };
        flight.wait_for(Option::is_some).await.ok().and_then(|verdicts| verdicts.clone())
    }

    async fn verify(&self, (repository, manifest, image, _): &Key, trust: &Arc<Trust>) -> Option<Arc<[Verdict]>> {
        let deadline = Instant::now() + READ_TIMEOUT;
        let _slot = timeout_at(deadline, self.reads.acquire()).await.ok()?.ok()?;
        let bytes = self.view.load().tables().manifest_bytes(manifest).ok()?.unwrap_or_default();
        let mut verdicts = Vec::new();
        for envelope in self.host.blocking.run(move || envelopes(&bytes)).await {
            let Ok(Some(layer)) = timeout_at(deadline, Box::pin(self.read(repository, &envelope))).await else {
                verdicts.push(Verdict { format: envelope.format, signer: String::new(), result: None });
                continue;
            };
            let (trust, image, now) = (trust.clone(), *image, self.host.clock.now());
            let judge = move || {
                let (signer, result) = match Signature::parse(&envelope, &layer) {
                    Ok(signature) => match trust.verify(&signature, &image, now) {
                        Ok(signer) => (signer, Ok(())),
                        Err(distrust) => (signature.claimed_signer(), Err(distrust)),
                    },
                    Err(Invalid::Attestation) => return None,
                    Err(invalid) => (String::new(), Err(invalid.into())),
                };
                Some(Verdict { format: envelope.format, signer, result: Some(result) })
            };
            verdicts.extend(self.host.blocking.run(judge).await);
        }
        Some(verdicts.into())
    }

    /// Reads a signature's layer from a node or the bucket. Of a layer that is too long, it reads only enough for the
    /// parser to refuse it.
    async fn read(&self, repository: &Name, envelope: &Envelope) -> Option<Vec<u8>> {
        let mut bytes = Vec::new();
        if envelope.size > ByteLen(MAX_ENVELOPE_BYTES) {
            return Some(bytes);
        }
        let mut stream = open_linked(&self.transfer, &self.view.load(), repository, envelope.layer).await?;
        while bytes.len() as u64 <= MAX_ENVELOPE_BYTES
            && let Some(chunk) = stream.chunk().await
        {
            bytes.extend_from_slice(&chunk.ok()?);
        }
        Some(bytes)
    }
}
