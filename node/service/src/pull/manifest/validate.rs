//! Tags against their upstream: when it is time, what the answer means, and what to do when there is none.

use std::time::Duration;

use flotilla_base::Timestamp;
use flotilla_oci::{Digest, Name, Reference, Tag};
use flotilla_registry::{
    Refusal,
    cache_rule::{Origin, Target},
    document::{CacheRuleContent, OnUpstreamMissing},
    image::Provenance,
};
use flotilla_runtime::{Backoff, Recent, Trail};
use flotilla_state::{TagRecord, View};
use flotilla_upstream::{Class, Turn};

use super::ManifestResolver;
use crate::pull::{
    Freshness, ServedManifest, Validation,
    context::CLOCK_SKEW,
    failure::Failure,
    import::{Import, Importer, Read},
};

/// After a check that failed; doubled with each further one up to the longest (`protocols.md` §3.5). A tag that is to be
/// fresher than that is asked for again after its own time, but not with every pull.
const RECHECK: Duration = Duration::from_secs(60);
const RECHECK_LEAST: Duration = Duration::from_secs(5);
const RECHECK_MOST: Duration = Duration::from_secs(600);

/// A held tag that upstream does not know any more is asked for again after this (`protocols.md` §3.4).
const RECHECK_GONE: Duration = Duration::from_secs(600);

/// How long a check counts for who was told that this node makes it: a lease outlives its end by no more, and his own would
/// have joined it, had he come a moment earlier.
const HANDED_ON: Duration = Duration::from_secs(3);

/// Tags that are remembered; one that is forgotten is asked for once more.
const TAGS_MOST: usize = 65_536;

/// How a tag stands after upstream was asked, for all who waited.
#[derive(Clone, Debug)]
pub(in crate::pull) struct Checked {
    pub served: ServedManifest,
    pub validation: Validation,
    pub previous: Option<Digest>,
}

/// What this node knows about its checks beyond the replicated state.
pub(super) struct Checks {
    /// Version that upstream confirmed, and when: fresh here before the next round of records is applied.
    confirmed: Recent<(Name, Tag), (u64, Timestamp)>,
    /// No check before this entry ends.
    early: Recent<(Name, Tag), ()>,
    /// How long the last wait was; kept beyond it, so that the next one is longer.
    waits: Recent<(Name, Tag), Duration>,
    /// Versions that upstream does not have any more, for as long as it is not asked again.
    gone: Recent<(Name, Tag), u64>,
}

impl Default for Checks {
    fn default() -> Self {
        Self {
            confirmed: Recent::new(TAGS_MOST),
            early: Recent::new(TAGS_MOST),
            waits: Recent::new(TAGS_MOST),
            gone: Recent::new(TAGS_MOST),
        }
    }
}

impl Checks {
    pub(super) fn is_early(&self, repository: &Name, tag: &Tag) -> bool {
        self.early.get(&(repository.clone(), tag.clone())).is_some()
    }

    pub(super) fn is_gone(&self, repository: &Name, tag: &Tag, version: u64) -> bool {
        self.gone.get(&(repository.clone(), tag.clone())) == Some(version)
    }

    fn confirmed(&self, repository: &Name, tag: &Tag, version: u64) -> Option<Timestamp> {
        let (confirmed, at) = self.confirmed.get(&(repository.clone(), tag.clone()))?;
        (confirmed == version).then_some(at)
    }

    fn confirm(&self, repository: &Name, tag: &Tag, version: u64, at: Timestamp, ttl: Duration) {
        let key = (repository.clone(), tag.clone());
        self.waits.remove(&key);
        self.early.remove(&key);
        self.gone.remove(&key);
        self.confirmed.put(key, (version, at), ttl.max(HANDED_ON));
    }

    fn wait(&self, repository: &Name, tag: &Tag, ttl: Duration, at_least: Duration) {
        let key = (repository.clone(), tag.clone());
        let backoff = Backoff { first: RECHECK.min(ttl.max(RECHECK_LEAST)), max: RECHECK_MOST };
        let wait = self.waits.get(&key).map_or(backoff.first, |wait| backoff.next(wait)).max(at_least);
        self.early.put(key.clone(), (), wait);
        self.waits.put(key, wait, wait.saturating_mul(2));
    }
}

/// Upstream has no say in what was put here.
fn is_pushed(view: &View, repository: &Name, digest: &Digest) -> bool {
    let image = view.tables().image(repository, digest);
    image.is_ok_and(|image| image.is_some_and(|image| image.provenance == Provenance::Pushed))
}

impl ManifestResolver {
    /// Validated within its time, as the replicated state or this node knows.
    pub(in crate::pull) fn is_fresh(
        &self,
        view: &View,
        origin: &Origin,
        repository: &Name,
        tag: &Tag,
        record: &TagRecord,
    ) -> bool {
        let (now, ttl) = (self.context.host.clock.now(), self.context.ttl(view, origin, repository, tag));
        // A time ahead of ours was stamped by a clock that has been set back since: it would count until then.
        let is_past = record.validated_at <= now.plus(CLOCK_SKEW);
        is_past && now.since(record.validated_at) < ttl
            || self.checks.confirmed(repository, tag, record.version).is_some_and(|at| now.since(at) < ttl)
            || is_pushed(view, repository, &record.digest)
    }

    /// Whether a held tag is to be as absent as it is upstream.
    pub(in crate::pull) fn hides_missing(&self, origin: &Origin) -> bool {
        let view = self.context.view.load();
        let content = view.documents.get::<CacheRuleContent>(origin.rule.as_str());
        content.is_some_and(|content| content.on_upstream_missing == OnUpstreamMissing::Hide)
    }

    /// Tells whether the upstream has deleted a held tag, and the rule hides such tags.
    pub(in crate::pull) fn is_hidden(&self, target: &Target, repository: &Name, tag: &Tag, record: &TagRecord) -> bool {
        self.checks.is_gone(repository, tag, record.version)
            && target.origin.as_ref().is_some_and(|origin| self.hides_missing(origin))
    }

    /// The work of the one who leads.
    pub(super) async fn check_now(
        &self,
        target: &Target,
        tag: &Tag,
        forced: bool,
        turn: &Turn,
    ) -> Result<Checked, Failure> {
        // Without a quorum we go on: what is held is served whatever upstream says, what is not passes through.
        let barrier = self.context.barrier().await;
        let mut again = true;
        loop {
            let read = match self.importer.read(target, Some(tag)) {
                Ok(read) => Read { in_touch: barrier.is_ok(), ..read },
                Err(failure) => return self.despite(target, tag, failure),
            };
            let checked = match &read.tag {
                Some(held) => {
                    let view = self.context.view.load();
                    // Another one may have asked while we came to lead.
                    let is_fresh = || self.is_fresh(&view, &read.origin, &target.repository, tag, held);
                    if is_pushed(&view, &target.repository, &held.digest) || !forced && is_fresh() {
                        return self.as_held(target, held.digest, Freshness::Hit, Validation::Unchanged);
                    }
                    drop(view);
                    self.revalidate(target, tag, &read, held).await
                }
                None => self.first_pull(target, tag, &read, turn).await,
            };
            if let Err(failure) = &checked {
                self.note_failure(&target.repository, &read, &Reference::Tag(tag.clone()), failure);
            }
            match checked {
                Err(Failure::Refused(Refusal::Moved)) if again => {
                    again = false;
                    // Its outcome changes nothing: the import is refused again if this read is old, too.
                    let _ = self.context.barrier().await;
                }
                Err(Failure::Refused(Refusal::Moved)) => return self.despite(target, tag, Failure::Busy),
                Err(Failure::Absent) if read.tag.is_none() => {
                    return Err(self.absence(target, Reference::Tag(tag.clone()), barrier));
                }
                Err(failure) => return self.despite(target, tag, failure),
                checked => return checked,
            }
        }
    }

    /// Upstream trouble never fails a pull of what is held (4).
    fn despite(&self, target: &Target, tag: &Tag, failure: Failure) -> Result<Checked, Failure> {
        let view = self.context.view.load();
        let Some(held) = view.tables().tag(&target.repository, tag)? else { return Err(failure) };
        let ttl =
            target.origin.as_ref().map_or(RECHECK, |origin| self.context.ttl(&view, origin, &target.repository, tag));
        let validation = match &failure {
            Failure::Absent => {
                self.checks.wait(&target.repository, tag, ttl, RECHECK_GONE);
                let key = (target.repository.clone(), tag.clone());
                self.checks.gone.put(key, held.version, RECHECK_GONE.max(RECHECK_MOST));
                Validation::MissingUpstream
            }
            // Nobody else waits for it: whoever claims to come through many caches could freeze a tag.
            circle if circle.is_circle() && !Trail::current().hops().is_empty() => {
                Validation::UpstreamFailed(circle.explain())
            }
            other => {
                self.checks.wait(&target.repository, tag, ttl, retry_after(other));
                Validation::UpstreamFailed(other.explain())
            }
        };
        drop(view);
        tracing::debug!(repository = %target.repository, %tag, ?failure, "held image is served without validation");
        let mut checked = self.as_held(target, held.digest, Freshness::Stale, validation)?;
        checked.served.upstream_status = failure.upstream_status();
        Ok(checked)
    }

    /// An answer of another node, for a tag that may be held here.
    pub(super) fn or_despite(
        &self,
        target: &Target,
        tag: &Tag,
        outcome: Result<Checked, Failure>,
    ) -> Result<Checked, Failure> {
        outcome.or_else(|failure| self.despite(target, tag, failure))
    }

    /// Upstream confirmed what the tag names so lately that it counts for who was waiting for this node.
    pub(super) fn is_just_checked(&self, view: &View, repository: &Name, tag: &Tag) -> bool {
        let confirmed = self.confirmed_here(view, repository, tag);
        confirmed.is_some_and(|(_, at)| self.context.host.clock.now().since(at) < HANDED_ON)
    }

    /// What this node knows of a tag's last confirmation.
    pub(super) fn confirmed_here(&self, view: &View, repository: &Name, tag: &Tag) -> Option<(u64, Timestamp)> {
        let held = view.tables().tag(repository, tag).ok().flatten()?;
        let confirmed = self.checks.confirmed(repository, tag, held.version);
        Some((held.version, confirmed.unwrap_or_default().max(held.validated_at)))
    }

    /// Fresh here too, as another node has found it.
    pub(super) fn confirmed_elsewhere(
        &self,
        view: &View,
        origin: &Origin,
        repository: &Name,
        tag: &Tag,
        version: u64,
        at: Timestamp,
    ) {
        let ttl = self.context.ttl(view, origin, repository, tag);
        self.checks.confirm(repository, tag, version, at.min(self.context.host.clock.now()), ttl);
    }

    pub(super) fn as_held(
        &self,
        target: &Target,
        digest: Digest,
        freshness: Freshness,
        validation: Validation,
    ) -> Result<Checked, Failure> {
        let view = self.context.view.load();
        let served = self.held(&view, &target.repository, &digest, freshness)?;
        Ok(Checked { served, validation, previous: Some(digest) })
    }

    pub(in crate::pull) async fn first_pull(
        &self,
        target: &Target,
        tag: &Tag,
        read: &Read,
        turn: &Turn,
    ) -> Result<Checked, Failure> {
        let reference = Reference::Tag(tag.clone());
        let upstream = read.resolved.upstream.on_behalf_of(turn.clone());
        let image = Importer::judge(read, upstream.manifest(&read.resolved.name, &reference).await?)?;
        let freshness = match self.importer.import(target, read, Some(tag), &image).await? {
            Import::Done => Freshness::Miss,
            Import::NotKept => {
                self.provisional.keep_image(target, Some(tag), read, &image);
                Freshness::Passthrough
            }
            // Not possible for a tag that did not exist; what we have is right either way.
            Import::Frozen => Freshness::Passthrough,
        };
        Ok(Checked { served: self.fetched(image, freshness), validation: Validation::Moved, previous: None })
    }

    async fn revalidate(&self, target: &Target, tag: &Tag, read: &Read, held: &TagRecord) -> Result<Checked, Failure> {
        // Whoever pulls: the tag is held, and many may have it.
        let upstream = read.resolved.upstream.on_behalf_of(Class::Revalidation);
        let name = &read.resolved.name;
        let named = match upstream.head(name, &Reference::Tag(tag.clone())).await {
            Ok(head) => head.digest,
            // HEAD only saves a GET, which counts against rate limits; the GET decides.
            Err(error) if error.may_be_specific_to_head() => None,
            Err(error) => return Err(error.into()),
        };
        if named == Some(held.digest) {
            self.confirm(target, tag, read, held);
            return self.as_held(target, held.digest, Freshness::Miss, Validation::Unchanged);
        }
        let frozen = read.repository.as_ref().is_some_and(|repository| repository.settings.mutability.freezes(tag));
        if frozen && named.is_some() {
            self.confirm(target, tag, read, held);
            return self.as_held(target, held.digest, Freshness::Miss, Validation::Frozen);
        }
        // By digest: what HEAD named is what is imported, whatever the tag names by then.
        let by_digest = match named {
            Some(digest) => Some(upstream.manifest(name, &Reference::Digest(digest)).await),
            None => None,
        };
        let fetched = match by_digest {
            Some(Ok(fetched)) => fetched,
            Some(Err(error)) if !error.may_be_specific_to_head() => return Err(error.into()),
            // HEAD named no digest, or one under which the upstream serves nothing.
            _ => upstream.manifest(name, &Reference::Tag(tag.clone())).await?,
        };
        let image = Importer::judge(read, fetched)?;
        if image.digest == held.digest {
            self.confirm(target, tag, read, held);
            return self.as_held(target, held.digest, Freshness::Miss, Validation::Unchanged);
        }
        match self.importer.import(target, read, Some(tag), &image).await? {
            Import::Done => {
                let served = self.fetched(image, Freshness::Miss);
                Ok(Checked { served, validation: Validation::Moved, previous: Some(held.digest) })
            }
            Import::Frozen => self.as_held(target, held.digest, Freshness::Miss, Validation::Frozen),
            Import::NotKept => Err(Failure::Unavailable(RECHECK)),
        }
    }

    /// Fresh here at once, and for the cluster with the next round.
    fn confirm(&self, target: &Target, tag: &Tag, read: &Read, held: &TagRecord) {
        let (view, now) = (self.context.view.load(), self.context.host.clock.now());
        let ttl = self.context.ttl(&view, &read.origin, &target.repository, tag);
        self.checks.confirm(&target.repository, tag, held.version, now, ttl);
        self.usage.validated(&target.repository, tag, held.version, now);
    }
}

fn retry_after(failure: &Failure) -> Duration {
    let told = match failure {
        Failure::Upstream(error) => error.retry_after().unwrap_or_default(),
        _ => Duration::ZERO,
    };
    told.min(RECHECK_MOST)
}
