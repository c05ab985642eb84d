//! Manifests: from what is held, else from upstream, once for all who ask.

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

/// What an upstream says with a manifest, or when it confirms one.
const ANSWERED: u16 = 200;
/// Circles of other callers that one looks beyond.
const CIRCLES_MOST: usize = 3;

/// Resolves tags and digests to manifests, and revalidates tags against their upstream.
pub(super) struct ManifestResolver {
    context: Arc<PullContext>,
    importer: Arc<Importer>,
    provisional: Arc<Provisional>,
    peers: Peers,
    /// Who of the others lives.
    health: Published<Health>,
    manifests: ManifestCache,
    tags: SingleFlight<LeaseKey, Result<Checked, Failure>>,
    digests: SingleFlight<LeaseKey, Result<ServedManifest, Failure>>,
    /// What another node is being asked about.
    asking: SingleFlight<LeaseKey, ()>,
    /// The upstream priority of each flight in `tags` and `digests`.
    turns: Turns<LeaseKey>,
    /// What upstream did not have, or did not give us.
    /// With the version of the rule under which it was said.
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

    /// Records the pulls and validations of the last minute now, and tells what failed.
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
            // Docker Hub answers so for a name that is mistyped: a fleet that comes back must not cost a request each.
            if let Failure::Upstream(
                UpstreamError::Denied { .. } | UpstreamError::Unauthorized { .. } | UpstreamError::Schema1 { .. },
            ) = &failure
            {
                self.remember(target, reference.clone(), failure.clone());
            }
            self.context.missing(target, failure.of_manifest(&target.repository, reference))
        })?;
        let view = self.context.view.load();
        // Of a tag it is known only now.
        self.context.blocks.check(&view, &target.repository, reference.tag(), Some(&served.digest))?;
        // Whatever upstream still has: who put it into the archive wants it out of the way.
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

    /// Due: asks upstream, but never lets a client wait long for what is held, nor fails it (4).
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
        // An upstream that failed of late is not waited for, but asked: one of these questions finds it well again.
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

    /// Asks upstream about a tag, once for all who wait. The work goes on when they leave.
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

    /// What one caller leads and pays for, and all others follow.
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
                // Joined too late to raise it: what anonymous callers are refused is no answer for this one.
                Err(failure) if failure.is_of_its_class() && !is_last => is_last = true,
                // Anybody can claim to come through caches that he does not come through.
                Err(failure) if failure.is_circle() && !leads && circles < CIRCLES_MOST => circles += 1,
                ended => return ended,
            }
        }
    }

    /// The repository comes with the first image; whether upstream has one is not known yet.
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

    /// The image's link to the repository is that its own upstream gives it.
    async fn fetch_digest(
        self: &Arc<Self>,
        target: &Target,
        digest: &Digest,
        turn: &Turn,
    ) -> Result<ServedManifest, Failure> {
        // Without a quorum we go on: upstream says what is right, and the image passes through.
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

    /// Upstream's "no" is one only after a barrier (13); then it is remembered for a few seconds.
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
        // What is repeated from here must not live on by being repeated.
        if self.known_no(target, reference.clone()).is_none() {
            let (key, version) = ((target.repository.clone(), reference), self.context.rule_version(target));
            self.noes.put(key, (version, no), Duration::from_secs(self.context.config.negative_seconds));
        }
    }

    /// What was said of late under the rule as it is: another rule, or another credential, may open what was closed.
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

    /// An image of the repository.
    fn linked(&self, repository: &Name, digest: &Digest) -> Result<Option<ServedManifest>, Failure> {
        let view = self.context.view.load();
        match self.held(&view, repository, digest, Freshness::Hit) {
            Err(Failure::Absent) => Ok(None),
            held => held.map(Some),
        }
    }

    /// What the repository is known to have: a tag of it names `digest`, or an image does.
    pub(super) fn held(
        &self,
        view: &View,
        repository: &Name,
        digest: &Digest,
        freshness: Freshness,
    ) -> Result<ServedManifest, Failure> {
        let tables = view.tables();
        // Deleted since the tag was read: gone is gone.
        let image = tables.image(repository, digest)?.ok_or(Failure::Absent)?;
        let bytes = match self.manifests.get(digest) {
            Some(bytes) => bytes,
            None => {
                let bytes = tables.manifest_bytes(digest)?.ok_or(Failure::Absent)?;
                self.manifests.put(*digest, bytes.clone());
                // The first pull of it here: its blobs come next.
                self.look_ahead(&image.media_type, &bytes);
                bytes
            }
        };
        // Of all that is held, only this has just been confirmed.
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
