//! Serves manifests from the cache, or fetches them from the upstream. Concurrent requests share one fetch.

mod failure_events;
mod feed;
mod last_check;
mod lease_holder;
#[cfg(test)]
mod test_access;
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
use flotilla_runtime::{Flight, Lead, Published, SingleFlight, TtlCache};
use flotilla_state::{TagRecord, View};
use flotilla_transfer::LeaseKey;
use flotilla_upstream::{SharedPriority, UpstreamError};
use tokio::sync::mpsc;

pub(crate) use self::feed::{PullEvent, PullEventKind};
#[cfg(test)]
pub(super) use self::lease_holder::WireFailure;
use self::{
    failure_events::FailureEvents,
    feed::PrefetchFeed,
    lease_holder::LeaseOutcome,
    usage::Usage,
    validate::{CheckResult, TagChecks},
};
use super::{
    CACHE_CAPACITY, Freshness, ServedManifest, Source, Validation,
    cache::ManifestCache,
    context::PullContext,
    failure::Failure,
    import::{ImportBasis, ImportOutcome, Importer, VerifiedManifest},
    priority::{PriorityTable, WorkPriority},
    provisional::Provisional,
};
use crate::{Caller, Parts, ServiceError, flush_periodically};

/// The upstream's HTTP status when it sends or confirms a manifest.
const STATUS_OK: u16 = 200;
/// Maximum number of retries after a loop error, which means that caches forwarded a request in a circle.
///
/// Several requests can share one fetch, but only the request that started the fetch was in the loop. The others can
/// still succeed, so they retry.
const MAX_LOOP_RETRIES: usize = 3;

/// Resolves tags and digests to manifests, and revalidates tags against their upstream.
pub(super) struct ManifestResolver {
    context: Arc<PullContext>,
    importer: Arc<Importer>,
    provisional: Arc<Provisional>,
    peers: Peers,
    /// The health of the other nodes.
    health: Published<Health>,
    /// The manifests, each with the media type that it declares.
    manifests: ManifestCache<Option<MediaType>>,
    tags: SingleFlight<LeaseKey, Result<CheckResult, Failure>>,
    digests: SingleFlight<LeaseKey, Result<ServedManifest, Failure>>,
    /// The tags and manifests for which this node is waiting on another node's answer.
    peer_queries: SingleFlight<LeaseKey, ()>,
    /// The priority with which each running fetch asks the upstream. The fetches themselves are in `tags` and
    /// `digests`.
    priorities: PriorityTable<LeaseKey>,
    /// Recent "not found" and "denied" responses from upstreams. Each is stored with the cache rule's version, so that
    /// it is ignored once the rule changes.
    negative_cache: TtlCache<(Name, Reference), (u64, Failure)>,
    checks: TagChecks,
    feed: PrefetchFeed,
    usage: Usage,
    failure_events: FailureEvents,
}

impl ManifestResolver {
    /// Creates the resolver. Also starts a task that periodically saves pull statistics, tag checks and upstream
    /// failures to the replicated state.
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
            peer_queries: SingleFlight::default(),
            priorities: PriorityTable::default(),
            negative_cache: TtlCache::new(CACHE_CAPACITY),
            checks: TagChecks::default(),
            feed: PrefetchFeed::default(),
            usage: Usage::default(),
            failure_events: FailureEvents::default(),
        });
        let (drain, recorder) = (parts.host.tasks.drain(), resolver.clone());
        parts.host.tasks.spawn("usage", async move {
            flush_periodically(drain, usage::FLUSH_INTERVAL, || recorder.flush()).await;
        });
        resolver
    }

    /// Writes the pulls, tag validations and upstream failures collected since the last flush to the replicated state.
    pub(super) async fn flush(&self) {
        self.usage.flush(|op| self.context.proposer.propose_as_node(op)).await;
        self.failure_events.flush(&self.context.proposer).await;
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
        self.context.servable.check_manifest(&target.repository, reference.tag(), reference.digest()).await?;
        let served = match reference {
            Reference::Tag(tag) => self.by_tag(caller, target, tag).await,
            Reference::Digest(digest) => self.by_digest(caller, target, digest).await,
        };
        let served = served.map_err(|failure| {
            // Cache these errors for a while, like "not found". They can be just as permanent: Docker Hub answers
            // "denied" for a mistyped name. Without caching, each client retry would cause another upstream request.
            if let Failure::Upstream(
                UpstreamError::Denied { .. } | UpstreamError::Unauthorized { .. } | UpstreamError::Schema1 { .. },
            ) = &failure
            {
                self.cache_failure(target, reference.clone(), failure.clone());
            }
            self.context.refine_not_found(target, failure.into_manifest_error(&target.repository, reference))
        })?;
        // Check again whether an operator has blocked the image, because the digest behind a tag is only known at this
        // point.
        self.context.servable.check_manifest(&target.repository, reference.tag(), Some(&served.digest)).await?;
        let view = self.context.view.load();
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
        let stored = view.tables().tag(&target.repository, tag)?;
        match (&stored, &target.origin) {
            (Some(record), None) => self.tagged_manifest(&view, &target.repository, record),
            (Some(record), Some(origin)) => {
                if self.is_fresh(&view, origin, &target.repository, tag, record) {
                    return self.tagged_manifest(&view, &target.repository, record);
                }
                drop(view);
                // The rare paths are boxed, so that they do not enlarge the future of every pull.
                Box::pin(self.serve_revalidated(caller, target, origin, tag, record)).await
            }
            (None, Some(_)) => {
                let reference = Reference::Tag(tag.clone());
                drop(view);
                if let Some(provisional) = self.provisional.serve_provisional(target, &reference) {
                    return Ok(provisional);
                }
                if let Some(stale) = self.provisional.serve_stale(target, &reference) {
                    let max_wait = Duration::from_secs(self.context.config.revalidate_wait_seconds);
                    let checked = tokio::time::timeout(max_wait, Box::pin(self.check_tag(caller, target, tag, false)));
                    return Ok(checked.await.ok().and_then(Result::ok).map_or(stale, |checked| checked.served));
                }
                if let Some(negative) = self.cached_failure(target, reference) {
                    return Err(negative);
                }
                Box::pin(self.check_tag(caller, target, tag, false)).await.map(|checked| checked.served)
            }
            (None, None) => {
                drop(view);
                Box::pin(self.context.barrier()).await?;
                let view = self.context.view.load();
                let stored = view.tables().tag(&target.repository, tag)?.ok_or(Failure::Absent)?;
                self.stored_manifest(&view, &target.repository, &stored.digest, Freshness::Hit)
            }
        }
    }

    /// Revalidates a cached tag whose TTL has expired. If the upstream is slow or fails, serves the cached image
    /// instead (invariant 4 in `docs/invariants.md`).
    async fn serve_revalidated(
        self: &Arc<Self>,
        caller: &Caller,
        target: &Target,
        origin: &Origin,
        tag: &Tag,
        record: &TagRecord,
    ) -> Result<ServedManifest, Failure> {
        let stale = || {
            let view = self.context.view.load();
            self.stored_manifest(&view, &target.repository, &record.digest, Freshness::Stale)
        };
        if self.checks.is_backing_off(&target.repository, tag) {
            let is_gone = self.checks.is_gone(&target.repository, tag, record.version);
            return if is_gone && self.hides_missing(origin) { Err(Failure::Absent) } else { stale() };
        }
        // If the upstream's circuit breaker is open, do not wait for the check. Still start it, because such checks
        // detect when the upstream has recovered.
        let seconds =
            if self.context.is_circuit_open(origin) { 0 } else { self.context.config.revalidate_wait_seconds };
        let max_wait = Duration::from_secs(seconds);
        match tokio::time::timeout(max_wait, self.check_tag(caller, target, tag, false)).await {
            Ok(Ok(checked)) if checked.validation == Validation::MissingUpstream && self.hides_missing(origin) => {
                Err(Failure::Absent)
            }
            Ok(Ok(checked)) => Ok(checked.served),
            Ok(Err(_)) | Err(_) => stale(),
        }
    }

    /// Checks a tag against the upstream. Concurrent requests share one check, which continues even if they all
    /// disconnect.
    pub(super) async fn check_tag(
        self: &Arc<Self>,
        caller: &Caller,
        target: &Target,
        tag: &Tag,
        forced: bool,
    ) -> Result<CheckResult, Failure> {
        let key = LeaseKey::Tag(target.repository.clone(), tag.clone());
        let pay = || {
            let view = self.context.view.load();
            match view.tables().tag(&target.repository, tag)? {
                Some(_) => Ok(self.context.limits.charge_revalidation(&self.context.limits.payer(caller))?),
                None => self.pay_for_miss(caller, target),
            }
        };
        let lead = |lead: Lead<LeaseKey, _>, priority: Arc<WorkPriority<LeaseKey>>| {
            let (resolver, caller, target, tag) = (self.clone(), caller.clone(), target.clone(), tag.clone());
            self.context.host.tasks.spawn_for_request("tag", async move {
                let outcome =
                    match resolver.lease_tag(lead.key(), &target, &tag, forced, &priority.for_upstream()).await {
                        LeaseOutcome::Remote(outcome) => resolver.or_cached(&target, &tag, outcome),
                        LeaseOutcome::Local(lease) => {
                            let outcome = resolver.check_now(&target, &tag, forced, &priority.for_upstream()).await;
                            if let (Some(lease), Ok(_)) = (&lease, &outcome) {
                                lease.mark_done();
                            }
                            outcome
                        }
                    };
                match &outcome {
                    Ok(CheckResult { validation: Validation::Moved, served, .. }) => {
                        resolver.feed.fetched(&caller, &target, served);
                    }
                    Ok(CheckResult { served, .. }) => resolver.feed.revalidated(&caller, &target, served),
                    Err(_) => {}
                }
                lead.publish(outcome);
            });
        };
        self.run_shared(&self.tags, caller, &key, pay, lead).await
    }

    /// Lets concurrent callers with the same `key` share one piece of work, and returns its result.
    ///
    /// If no work is running for the key, calls `pay` to charge the caller's rate limits, and `lead` to start the work.
    /// Otherwise just waits for the running work.
    async fn run_shared<T: Clone>(
        &self,
        flights: &SingleFlight<LeaseKey, Result<T, Failure>>,
        caller: &Caller,
        key: &LeaseKey,
        pay: impl Fn() -> Result<(), Failure>,
        lead: impl Fn(Lead<LeaseKey, Result<T, Failure>>, Arc<WorkPriority<LeaseKey>>),
    ) -> Result<T, Failure> {
        let mut is_last = caller.principal.is_anonymous();
        let mut loop_retries = 0;
        loop {
            let mut leads = false;
            let priority = self.priorities.join(key, caller.priority());
            let mut outcome = match flights.follow(key) {
                Some(outcome) => outcome,
                None => {
                    pay()?;
                    match flights.claim(key.clone()) {
                        Flight::Follow(outcome) => outcome,
                        Flight::Lead(leading) => {
                            (is_last, leads) = (true, true);
                            let outcome = leading.follow();
                            lead(leading, priority.clone());
                            outcome
                        }
                    }
                }
            };
            let ended = outcome.wait_for(Option::is_some).await.ok().and_then(|ended| ended.clone());
            match ended.unwrap_or_else(|| Err(Failure::abandoned())) {
                // This request waited for another request's fetch, and that fetch failed because its priority was too
                // low. This request passed on its own priority, but perhaps too late. So retry once.
                Err(failure) if failure.is_priority_specific() && !is_last => is_last = true,
                // This request shared a fetch that another client started, and that fetch seemed to go round in a loop
                // of caches. Loops are detected from a request header, which the other client may have forged. So retry
                // instead of failing too.
                Err(failure) if failure.is_loop() && !leads && loop_retries < MAX_LOOP_RETRIES => loop_retries += 1,
                ended => return ended,
            }
        }
    }

    /// Counts a cache miss against the caller's rate limits. If the repository does not exist yet, also counts the
    /// creation of a repository. That is counted even if the upstream turns out not to have the image.
    fn pay_for_miss(&self, caller: &Caller, target: &Target) -> Result<(), Failure> {
        let makes_repository = self.context.view.load().tables().repository(&target.repository)?.is_none();
        Ok(self.context.limits.charge_miss(&self.context.limits.payer(caller), makes_repository)?)
    }

    pub(super) async fn by_digest(
        self: &Arc<Self>,
        caller: &Caller,
        target: &Target,
        digest: &Digest,
    ) -> Result<ServedManifest, Failure> {
        if let Some(stored) = self.find_stored_manifest(&target.repository, digest)? {
            return Ok(stored);
        }
        if target.origin.is_none() {
            Box::pin(self.context.barrier()).await?;
            return self.find_stored_manifest(&target.repository, digest)?.ok_or(Failure::Absent);
        }
        if let Some(provisional) = self.provisional.serve_provisional(target, &Reference::Digest(*digest)) {
            return Ok(provisional);
        }
        if let Some(negative) = self.cached_failure(target, Reference::Digest(*digest)) {
            return Err(negative);
        }
        let key = LeaseKey::Manifest(target.repository.clone(), *digest);
        let lead = |lead: Lead<LeaseKey, _>, priority: Arc<WorkPriority<LeaseKey>>| {
            let (resolver, caller, target, digest) = (self.clone(), caller.clone(), target.clone(), *digest);
            self.context.host.tasks.spawn_for_request("manifest", async move {
                let outcome = match resolver.lease_digest(lead.key(), &target, &digest, &priority.for_upstream()).await
                {
                    LeaseOutcome::Remote(outcome) => outcome,
                    LeaseOutcome::Local(lease) => {
                        let outcome = resolver.fetch_digest(&target, &digest, &priority.for_upstream()).await;
                        if let (Some(lease), Ok(_)) = (&lease, &outcome) {
                            lease.mark_done();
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
        Box::pin(self.run_shared(&self.digests, caller, &key, || self.pay_for_miss(caller, target), lead)).await
    }

    /// Fetches a manifest by digest from the upstream, and records it as an image of the repository. Later pulls need
    /// not ask the upstream again, because its response has proved that the image belongs to this repository.
    async fn fetch_digest(
        self: &Arc<Self>,
        target: &Target,
        digest: &Digest,
        shared_priority: &SharedPriority,
    ) -> Result<ServedManifest, Failure> {
        // Continue even without a quorum. The upstream's manifest is then served without being recorded.
        let barrier = self.context.barrier().await;
        if let Some(stored) = self.find_stored_manifest(&target.repository, digest)? {
            return Ok(stored);
        }
        let mut moved = 0;
        loop {
            let read = ImportBasis { has_quorum: barrier.is_ok(), ..self.importer.read_import_basis(target, None)? };
            let reference = Reference::Digest(*digest);
            let upstream = read.resolved.upstream.with_priority(shared_priority.clone());
            let fetched = upstream.manifest(&read.resolved.name, &reference).await;
            if let Err(error) = &fetched {
                self.note_failure(&target.repository, &read, &reference, &error.clone().into());
            }
            let fetched = match fetched {
                Err(error) if error.is_definite_absence() => {
                    return Err(self.confirm_absence(target, reference, barrier));
                }
                fetched => fetched?,
            };
            let image = Importer::verify_manifest(&read, fetched)?;
            match self.importer.import(target, &read, None, &image).await {
                Ok(ImportOutcome::Done | ImportOutcome::Frozen) => {
                    return Ok(self.serve_fetched(image, Freshness::Miss));
                }
                Ok(ImportOutcome::NotRecorded) => {
                    self.provisional.keep_provisional_image(target, None, &read, &image);
                    return Ok(self.serve_fetched(image, Freshness::Passthrough));
                }
                Err(Failure::Refused(Refusal::Moved)) if moved == 0 => moved += 1,
                Err(Failure::Refused(Refusal::Moved)) => return Ok(self.serve_fetched(image, Freshness::Passthrough)),
                Err(failure) => return Err(failure),
            }
        }
    }

    /// Chooses the failure to report after the upstream has answered "not found".
    ///
    /// The cluster may still have the image, and this node may just not have seen it yet (invariant 13 in
    /// `docs/invariants.md`). So the caller first tries to catch up with the leader, and passes the result as
    /// `barrier`:
    /// - If that succeeded, the image is really missing. Returns `Absent`, and caches that for a few seconds.
    /// - If it failed, returns its error.
    fn confirm_absence(&self, target: &Target, reference: Reference, barrier: Result<(), Failure>) -> Failure {
        match barrier {
            Ok(()) => {
                self.cache_failure(target, reference, Failure::Absent);
                Failure::Absent
            }
            Err(unavailable) => unavailable,
        }
    }

    fn cache_failure(&self, target: &Target, reference: Reference, negative: Failure) {
        // Keep an existing entry, so that serving a cached failure does not extend its lifetime.
        if self.cached_failure(target, reference.clone()).is_none() {
            let (key, version) = ((target.repository.clone(), reference), self.context.rule_version(target));
            self.negative_cache.put(
                key,
                (version, negative),
                Duration::from_secs(self.context.config.negative_seconds),
            );
        }
    }

    /// Returns the cached error if a pull of `reference` failed recently. The error is ignored if the cache rule has
    /// changed since, because the pull may succeed with the new settings or credential.
    fn cached_failure(&self, target: &Target, reference: Reference) -> Option<Failure> {
        let (version, negative) = self.negative_cache.get(&(target.repository.clone(), reference))?;
        (version == self.context.rule_version(target)).then_some(negative)
    }

    fn serve_fetched(&self, image: VerifiedManifest, freshness: Freshness) -> ServedManifest {
        let VerifiedManifest { digest, media_type, bytes } = image;
        self.manifests.put(digest, &bytes, Manifest::declared_type(&bytes));
        self.look_ahead(&bytes);
        let source = if freshness == Freshness::Passthrough { Source::Passthrough } else { Source::Upstream };
        ServedManifest { digest, media_type, bytes, freshness, source, upstream_status: Some(STATUS_OK) }
    }

    /// Returns the manifest if the repository has this image.
    fn find_stored_manifest(&self, repository: &Name, digest: &Digest) -> Result<Option<ServedManifest>, Failure> {
        let view = self.context.view.load();
        match self.stored_manifest(&view, repository, digest, Freshness::Hit) {
            Err(Failure::Absent) => Ok(None),
            stored => stored.map(Some),
        }
    }

    /// Loads the manifest of one of the repository's images. Fails with `Absent` if the repository does not have it.
    pub(super) fn stored_manifest(
        &self,
        view: &View,
        repository: &Name,
        digest: &Digest,
        freshness: Freshness,
    ) -> Result<ServedManifest, Failure> {
        // Finding no image is not a sign of damage: it may have been deleted after the caller looked up its tag.
        let image = view.tables().image(repository, digest)?.ok_or(Failure::Absent)?;
        let (bytes, _) = self.load(view, digest)?;
        // Report status 200 if this request contacted the upstream. For a manifest that is already stored, `Miss` means
        // exactly that: the upstream was asked, and confirmed that the manifest is current.
        let upstream_status = (freshness == Freshness::Miss).then_some(STATUS_OK);
        let (media_type, source) = (image.media_type, Source::Local);
        Ok(ServedManifest { digest: *digest, media_type, bytes, freshness, source, upstream_status })
    }

    /// Loads the manifest of a tag that was just read. The tag proves that the repository has the image, so the image's
    /// record is read only if the manifest declares no media type.
    fn tagged_manifest(&self, view: &View, repository: &Name, tag: &TagRecord) -> Result<ServedManifest, Failure> {
        let (digest, freshness) = (tag.digest, Freshness::Hit);
        let (bytes, Some(media_type)) = self.load(view, &digest)? else {
            return self.stored_manifest(view, repository, &digest, freshness);
        };
        Ok(ServedManifest { digest, media_type, bytes, freshness, source: Source::Local, upstream_status: None })
    }

    fn load(&self, view: &View, digest: &Digest) -> Result<(Bytes, Option<MediaType>), Failure> {
        if let Some(cached) = self.manifests.get(digest) {
            return Ok(cached);
        }
        let bytes = view.tables().manifest_bytes(digest)?.ok_or(Failure::Absent)?;
        let declared = Manifest::declared_type(&bytes);
        self.manifests.put(*digest, &bytes, declared.clone());
        // The manifest was not in memory, so this node has probably not served it recently. The client will ask for its
        // blobs next. Start finding out which nodes have them.
        self.look_ahead(&bytes);
        Ok((bytes, declared))
    }

    fn look_ahead(&self, bytes: &Bytes) {
        self.context.transfer.locate_in_background(|| match Manifest::parse(None, bytes) {
            Ok(manifest) => manifest.blobs.into_iter().map(|blob| blob.digest).collect(),
            Err(_) => Vec::new(),
        });
    }
}
