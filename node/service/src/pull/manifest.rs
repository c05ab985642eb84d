//! Serves manifests from the cache, or fetches them from the upstream. Concurrent requests share one fetch.

mod elsewhere;
mod feed;
mod last_check;
#[cfg(test)]
mod test_access;
mod unserved;
mod usage;
mod validate;

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use flotilla_oci::{Digest, Manifest, MediaType, Name, Reference, Tag};
use flotilla_peer::{Health, Peers};
use flotilla_registry::{
    Refusal,
    cache_rule::{Origin, Target},
};
use flotilla_runtime::{Flight, Lead, Published, Recent, SingleFlight};
use flotilla_state::{TagRecord, View};
use flotilla_transfer::LeaseKey;
use flotilla_upstream::{Turn, UpstreamError};
use tokio::sync::mpsc;

#[cfg(test)]
pub(super) use self::elsewhere::ToldFailure;
pub(crate) use self::feed::{PullEvent, PullEventKind};
use self::{
    elsewhere::Turned,
    feed::Feed,
    unserved::Unserved,
    usage::Usage,
    validate::{Checked, Checks},
};
use super::{
    Freshness, REMEMBERED, ServedManifest, Source, Validation,
    cache::ManifestCache,
    context::PullContext,
    failure::Failure,
    import::{Image, Import, Importer, Read},
    provisional::Provisional,
    turns::{Standing, Turns},
};
use crate::{Caller, Parts, ServiceError, batch::flush_periodically};

/// The upstream's HTTP status when it sends or confirms a manifest.
const ANSWERED: u16 = 200;
/// Maximum retries after joining a fetch that failed because another caller's request came through a loop of caches.
const CIRCLES_MOST: usize = 3;

/// Resolves tags and digests to manifests, and revalidates tags against their upstream.
pub(super) struct ManifestResolver {
    context: Arc<PullContext>,
    importer: Arc<Importer>,
    provisional: Arc<Provisional>,
    peers: Peers,
    /// The health of the other nodes.
    health: Published<Health>,
    manifests: ManifestCache,
    tags: SingleFlight<LeaseKey, Result<Checked, Failure>>,
    digests: SingleFlight<LeaseKey, Result<ServedManifest, Failure>>,
    /// The tags and manifests for which this node is waiting on another node's answer.
    asking: SingleFlight<LeaseKey, ()>,
    /// The upstream priority of each flight in `tags` and `digests`.
    turns: Turns<LeaseKey>,
    /// Recent "not found" and "denied" responses from upstreams, each with the version of the cache rule at the time.
    noes: Recent<(Name, Reference), (u64, Failure)>,
    checks: Checks,
    feed: Feed,
    usage: Usage,
    unserved: Unserved,
}

impl ManifestResolver {
    /// Creates the resolver and starts the task that records its pulls, validations and failures.
    pub(super) fn start(
        parts: &Parts,
        context: Arc<PullContext>,
        importer: Arc<Importer>,
        provisional: Arc<Provisional>,
    ) -> Arc<Self> {
        let resolver = Arc::new(Self {
            context,
            importer,
            provisional,
            peers: parts.peers.clone(),
            health: parts.health.clone(),
            manifests: ManifestCache::default(),
            tags: SingleFlight::default(),
            digests: SingleFlight::default(),
            asking: SingleFlight::default(),
            turns: Turns::default(),
            noes: Recent::new(REMEMBERED),
            checks: Checks::default(),
            feed: Feed::default(),
            usage: Usage::default(),
            unserved: Unserved::default(),
        });
        let (drain, recorder) = (parts.host.tasks.drain(), resolver.clone());
        parts.host.tasks.spawn("usage", async move {
            flush_periodically(drain, usage::ROUND, || recorder.flush()).await;
        });
        resolver
    }

    /// Writes the pulls, tag validations and upstream failures collected since the last flush to the replicated state.
    pub(super) async fn flush(&self) {
        self.usage.flush(&self.context.proposer).await;
        self.unserved.flush(&self.context.proposer).await;
    }

    pub(super) fn subscribe(&self) -> mpsc::Receiver<PullEvent> {
        self.feed.subscribe()
    }

    /// Tells the prefetcher that a client has pulled a manifest by its digest.
    pub(super) fn report_pull(&self, caller: &Caller, target: &Target, digest: &Digest) {
        self.feed.pulled(caller, target, digest);
    }

    pub(super) async fn serve_manifest(
        self: &Arc<Self>,
        caller: &Caller,
        target: &Target,
        reference: &Reference,
    ) -> Result<ServedManifest, ServiceError> {
        self.context.check_isolated()?;
        self.context.check_blocked(&target.repository, reference)?;
        let served = match reference {
            Reference::Tag(tag) => self.by_tag(caller, target, tag).await,
            Reference::Digest(digest) => self.by_digest(caller, target, digest).await,
        };
        let served = served.map_err(|failure| {
            // Cache these errors like "not found". Docker Hub answers "denied" for a mistyped name, and a retrying
            // fleet must not cause one upstream request per pull.
            if let Failure::Upstream(
                UpstreamError::Denied { .. } | UpstreamError::Unauthorized { .. } | UpstreamError::Schema1 { .. },
            ) = &failure
            {
                self.remember(target, reference.clone(), failure.clone());
            }
            self.context.missing(target, failure.of_manifest(&target.repository, reference))
        })?;
        let view = self.context.view.load();
        // Check the blocks again, because the digest behind a tag is only known at this point.
        self.context.blocks.check(&view, &target.repository, reference.tag(), Some(&served.digest))?;
        // An archived image is not served, even if the upstream still has it.
        if view.tables().archive(&target.repository, &served.digest)?.is_some_and(|record| record.archived) {
            return Err(ServiceError::NoManifest {
                repository: target.repository.clone(),
                reference: reference.clone(),
            });
        }
        if served.freshness != Freshness::Passthrough && !view.documents.ignores_pulls_of(&caller.principal) {
            self.usage.pulled(&target.repository, served.digest, self.context.host.clock.now());
        }
        Ok(served)
    }

    async fn by_tag(self: &Arc<Self>, caller: &Caller, target: &Target, tag: &Tag) -> Result<ServedManifest, Failure> {
        let view = self.context.view.load();
        let held = view.tables().tag(&target.repository, tag)?;
        match (&held, &target.origin) {
            (Some(record), None) => self.held(&view, &target.repository, &record.digest, Freshness::Hit),
            (Some(record), Some(origin)) => {
                if self.is_fresh(&view, origin, &target.repository, tag, record) {
                    return self.held(&view, &target.repository, &record.digest, Freshness::Hit);
                }
                drop(view);
                self.validated(caller, target, origin, tag, record).await
            }
            (None, Some(_)) => {
                let reference = Reference::Tag(tag.clone());
                drop(view);
                if let Some(passed) = self.provisional.passed(target, &reference) {
                    return Ok(passed);
                }
                if let Some(no) = self.known_no(target, reference) {
                    return Err(no);
                }
                self.check(caller, target, tag, false).await.map(|checked| checked.served)
            }
            (None, None) => {
                drop(view);
                self.context.barrier().await?;
                let view = self.context.view.load();
                let held = view.tables().tag(&target.repository, tag)?.ok_or(Failure::Absent)?;
                self.held(&view, &target.repository, &held.digest, Freshness::Hit)
            }
        }
    }

    /// Revalidates a cached tag that is due. If the upstream is slow or fails, serves the cached image instead
    /// (invariant 4).
    async fn validated(
        self: &Arc<Self>,
        caller: &Caller,
        target: &Target,
        origin: &Origin,
        tag: &Tag,
        record: &TagRecord,
    ) -> Result<ServedManifest, Failure> {
        let stale = || {
            let view = self.context.view.load();
            self.held(&view, &target.repository, &record.digest, Freshness::Stale)
        };
        if self.checks.is_early(&target.repository, tag) {
            let is_gone = self.checks.is_gone(&target.repository, tag, record.version);
            return if is_gone && self.hides_missing(origin) { Err(Failure::Absent) } else { stale() };
        }
        // If the circuit is open, start the check without waiting for it. Such checks detect when the upstream has
        // recovered.
        let seconds =
            if self.context.is_circuit_open(origin) { 0 } else { self.context.config.revalidate_wait_seconds };
        let patience = Duration::from_secs(seconds);
        match tokio::time::timeout(patience, self.check(caller, target, tag, false)).await {
            Ok(Ok(checked)) if checked.validation == Validation::MissingUpstream && self.hides_missing(origin) => {
                Err(Failure::Absent)
            }
            Ok(Ok(checked)) => Ok(checked.served),
            Ok(Err(_)) | Err(_) => stale(),
        }
    }

    /// Checks a tag against the upstream. Concurrent requests share one check, which continues even if they all
    /// disconnect.
    pub(super) async fn check(
        self: &Arc<Self>,
        caller: &Caller,
        target: &Target,
        tag: &Tag,
        forced: bool,
    ) -> Result<Checked, Failure> {
        let key = LeaseKey::Tag(target.repository.clone(), tag.clone());
        let pay = || {
            let view = self.context.view.load();
            match view.tables().tag(&target.repository, tag)? {
                Some(_) => Ok(self.context.limits.revalidation(&self.context.limits.payer(caller))?),
                None => self.pay_for_miss(caller, target),
            }
        };
        let lead = |lead: Lead<LeaseKey, _>, standing: Arc<Standing<LeaseKey>>| {
            let (resolver, caller, target, tag) = (self.clone(), caller.clone(), target.clone(), tag.clone());
            self.context.host.tasks.spawn("tag", async move {
                let outcome = match resolver.lease_tag(lead.key(), &target, &tag, forced, &standing.turn()).await {
                    Turned::Elsewhere(outcome) => resolver.or_despite(&target, &tag, outcome),
                    Turned::Here(lease) => {
                        let outcome = resolver.check_now(&target, &tag, forced, &standing.turn()).await;
                        if let (Some(lease), Ok(_)) = (&lease, &outcome) {
                            lease.done();
                        }
                        outcome
                    }
                };
                if let Ok(checked @ Checked { validation: Validation::Moved, .. }) = &outcome {
                    resolver.feed.fetched(&caller, &target, &checked.served);
                }
                lead.publish(outcome);
            });
        };
        self.once(&self.tags, caller, &key, pay, lead).await
    }

    /// Runs work at most once per key. The first caller is charged and starts the work; later callers wait for its
    /// result.
    async fn once<T: Clone>(
        &self,
        flights: &SingleFlight<LeaseKey, Result<T, Failure>>,
        caller: &Caller,
        key: &LeaseKey,
        pay: impl Fn() -> Result<(), Failure>,
        lead: impl Fn(Lead<LeaseKey, Result<T, Failure>>, Arc<Standing<LeaseKey>>),
    ) -> Result<T, Failure> {
        let mut is_last = caller.principal.is_anonymous();
        let mut circles = 0;
        loop {
            let mut leads = false;
            let standing = self.turns.join(key, caller.class());
            let mut outcome = match flights.follow(key) {
                Some(outcome) => outcome,
                None => {
                    pay()?;
                    match flights.claim(key.clone()) {
                        Flight::Follow(outcome) => outcome,
                        Flight::Lead(leading) => {
                            (is_last, leads) = (true, true);
                            let outcome = leading.follow();
                            lead(leading, standing.clone());
                            outcome
                        }
                    }
                }
            };
            let ended = outcome.wait_for(Option::is_some).await.ok().and_then(|ended| ended.clone());
            match ended.unwrap_or_else(|| Err(Failure::abandoned())) {
                // The work failed because of its low priority, and this caller joined too late to raise it. Retry once.
                Err(failure) if failure.is_of_its_class() && !is_last => is_last = true,
                // Retry: another caller's request caused the loop error, and any client can forge the header that lists
                // the caches it came through.
                Err(failure) if failure.is_circle() && !leads && circles < CIRCLES_MOST => circles += 1,
                ended => return ended,
            }
        }
    }

    /// Charges the caller for a miss. If the repository does not exist, also charges for creating it, although the
    /// upstream may turn out not to have the image.
    fn pay_for_miss(&self, caller: &Caller, target: &Target) -> Result<(), Failure> {
        let makes_repository = self.context.view.load().tables().repository(&target.repository)?.is_none();
        Ok(self.context.limits.miss(&self.context.limits.payer(caller), makes_repository)?)
    }

    pub(super) async fn by_digest(
        self: &Arc<Self>,
        caller: &Caller,
        target: &Target,
        digest: &Digest,
    ) -> Result<ServedManifest, Failure> {
        if let Some(held) = self.linked(&target.repository, digest)? {
            return Ok(held);
        }
        if target.origin.is_none() {
            self.context.barrier().await?;
            return self.linked(&target.repository, digest)?.ok_or(Failure::Absent);
        }
        if let Some(passed) = self.provisional.passed(target, &Reference::Digest(*digest)) {
            return Ok(passed);
        }
        if let Some(no) = self.known_no(target, Reference::Digest(*digest)) {
            return Err(no);
        }
        let key = LeaseKey::Manifest(target.repository.clone(), *digest);
        let lead = |lead: Lead<LeaseKey, _>, standing: Arc<Standing<LeaseKey>>| {
            let (resolver, caller, target, digest) = (self.clone(), caller.clone(), target.clone(), *digest);
            self.context.host.tasks.spawn("manifest", async move {
                let outcome = match resolver.lease_digest(lead.key(), &target, &digest, &standing.turn()).await {
                    Turned::Elsewhere(outcome) => outcome,
                    Turned::Here(lease) => {
                        let outcome = resolver.fetch_digest(&target, &digest, &standing.turn()).await;
                        if let (Some(lease), Ok(_)) = (&lease, &outcome) {
                            lease.done();
                        }
                        outcome
                    }
                };
                if let Ok(served) = &outcome {
                    resolver.feed.fetched(&caller, &target, served);
                }
                lead.publish(outcome);
            });
        };
        self.once(&self.digests, caller, &key, || self.pay_for_miss(caller, target), lead).await
    }

    /// Fetches a manifest by digest and imports it. The upstream's response proves that the image belongs to this
    /// repository.
    async fn fetch_digest(
        self: &Arc<Self>,
        target: &Target,
        digest: &Digest,
        turn: &Turn,
    ) -> Result<ServedManifest, Failure> {
        // Continue even without a quorum. The upstream's response is then passed through without being recorded.
        let barrier = self.context.barrier().await;
        if let Some(held) = self.linked(&target.repository, digest)? {
            return Ok(held);
        }
        let mut moved = 0;
        loop {
            let read = Read { in_touch: barrier.is_ok(), ..self.importer.read(target, None)? };
            let reference = Reference::Digest(*digest);
            let upstream = read.resolved.upstream.on_behalf_of(turn.clone());
            let fetched = upstream.manifest(&read.resolved.name, &reference).await;
            if let Err(error) = &fetched {
                self.note_failure(&target.repository, &read, &reference, &error.clone().into());
            }
            let fetched = match fetched {
                Err(error) if error.is_definite_absence() => return Err(self.absence(target, reference, barrier)),
                fetched => fetched?,
            };
            let image = Importer::judge(&read, fetched)?;
            match self.importer.import(target, &read, None, &image).await {
                Ok(Import::Done | Import::Frozen) => return Ok(self.fetched(image, Freshness::Miss)),
                Ok(Import::NotKept) => {
                    self.provisional.keep_image(target, None, &read, &image);
                    return Ok(self.fetched(image, Freshness::Passthrough));
                }
                Err(Failure::Refused(Refusal::Moved)) if moved == 0 => moved += 1,
                Err(Failure::Refused(Refusal::Moved)) => return Ok(self.fetched(image, Freshness::Passthrough)),
                Err(failure) => return Err(failure),
            }
        }
    }

    /// Handles an upstream's "not found". It counts only if the read barrier succeeded (invariant 13), and is then
    /// cached for a few seconds.
    fn absence(&self, target: &Target, reference: Reference, barrier: Result<(), Failure>) -> Failure {
        match barrier {
            Ok(()) => {
                self.remember(target, reference, Failure::Absent);
                Failure::Absent
            }
            Err(unavailable) => unavailable,
        }
    }

    fn remember(&self, target: &Target, reference: Reference, no: Failure) {
        // Keep an existing entry, so that serving a cached failure does not extend its lifetime.
        if self.known_no(target, reference.clone()).is_none() {
            let (key, version) = ((target.repository.clone(), reference), self.context.rule_version(target));
            self.noes.put(key, (version, no), Duration::from_secs(self.context.config.negative_seconds));
        }
    }

    /// Returns a cached failure, but only if the rule is unchanged. A different rule or credential may have access.
    fn known_no(&self, target: &Target, reference: Reference) -> Option<Failure> {
        let (version, no) = self.noes.get(&(target.repository.clone(), reference))?;
        (version == self.context.rule_version(target)).then_some(no)
    }

    fn fetched(&self, image: Image, freshness: Freshness) -> ServedManifest {
        let Image { digest, media_type, bytes } = image;
        self.manifests.put(digest, bytes.clone());
        self.look_ahead(&media_type, &bytes);
        let source = if freshness == Freshness::Passthrough { Source::Passthrough } else { Source::Upstream };
        ServedManifest { digest, media_type, bytes, freshness, source, upstream_status: Some(ANSWERED) }
    }

    /// Returns the manifest if the repository has this image.
    fn linked(&self, repository: &Name, digest: &Digest) -> Result<Option<ServedManifest>, Failure> {
        let view = self.context.view.load();
        match self.held(&view, repository, digest, Freshness::Hit) {
            Err(Failure::Absent) => Ok(None),
            held => held.map(Some),
        }
    }

    /// Loads the manifest of one of the repository's images. Fails with `Absent` if the repository does not have it.
    pub(super) fn held(
        &self,
        view: &View,
        repository: &Name,
        digest: &Digest,
        freshness: Freshness,
    ) -> Result<ServedManifest, Failure> {
        let tables = view.tables();
        // The image may have been deleted since its tag was read. It is then absent.
        let image = tables.image(repository, digest)?.ok_or(Failure::Absent)?;
        let bytes = match self.manifests.get(digest) {
            Some(bytes) => bytes,
            None => {
                let bytes = tables.manifest_bytes(digest)?.ok_or(Failure::Absent)?;
                self.manifests.put(*digest, bytes.clone());
                // This is the first pull of the manifest on this node. The client will request its blobs next, so
                // locate them in advance.
                self.look_ahead(&image.media_type, &bytes);
                bytes
            }
        };
        // For a stored manifest, `Miss` means that the upstream has just confirmed it.
        let upstream_status = (freshness == Freshness::Miss).then_some(ANSWERED);
        let (media_type, source) = (image.media_type, Source::Local);
        Ok(ServedManifest { digest: *digest, media_type, bytes, freshness, source, upstream_status })
    }

    fn look_ahead(&self, media_type: &MediaType, bytes: &Bytes) {
        self.context.transfer.look_ahead(|| match Manifest::parse(Some(&media_type.0), bytes) {
            Ok(manifest) => manifest.blobs.into_iter().map(|blob| blob.digest).collect(),
            Err(_) => Vec::new(),
        });
    }
}
