//! Revalidates cached tags against their upstream: decides when a check is due, applies its result, and backs off after
//! failures.

use std::time::Duration;

use flotilla_base::Timestamp;
use flotilla_oci::{Digest, Name, Reference, Tag};
use flotilla_registry::{
    Refusal,
    cache_rule::{Origin, Target},
    document::{CacheRuleContent, OnUpstreamMissing},
    image::Provenance,
};
use flotilla_runtime::{Backoff, Trail, TtlCache};
use flotilla_state::{TagRecord, View};
use flotilla_upstream::{Priority, SharedPriority};

use super::ManifestResolver;
use crate::pull::{
    Freshness, ServedManifest, Validation,
    context::CLOCK_SKEW,
    failure::Failure,
    import::{ImportBasis, ImportOutcome, Importer},
};

/// The backoff after the first failed check of a tag. It doubles with each further failure, up to `MAX_BACKOFF`. If the
/// tag's TTL is shorter, the first backoff is the TTL, but at least `MIN_BACKOFF`.
const INITIAL_BACKOFF: Duration = Duration::from_secs(60);
const MIN_BACKOFF: Duration = Duration::from_secs(5);
const MAX_BACKOFF: Duration = Duration::from_secs(600);

/// How long to wait before rechecking a cached tag that the upstream no longer has.
const DELETED_TAG_BACKOFF: Duration = Duration::from_secs(600);

/// How long after a tag's check other nodes can still get its result from this node. A node may be told that this node
/// is checking the tag, and ask just after the check has finished. That information is never outdated by more than this
/// time.
const RESULT_REUSE_WINDOW: Duration = Duration::from_secs(3);

/// Maximum number of tags whose check status is cached. An evicted entry costs one more upstream request.
const MAX_TRACKED_TAGS: usize = 65_536;

/// The result of checking a tag against its upstream, shared with all waiting requests.
#[derive(Clone, Debug)]
pub(in crate::pull) struct CheckResult {
    pub served: ServedManifest,
    pub validation: Validation,
    pub previous: Option<Digest>,
}

/// This node's in-memory status of tag checks, which supplements the replicated state.
pub(super) struct TagChecks {
    /// The version that the upstream confirmed, and when. This makes a tag fresh on this node before the confirmation
    /// reaches the replicated state.
    confirmed: TtlCache<(Name, Tag), (u64, Timestamp)>,
    /// Tags in backoff. A tag is not checked again until its entry expires.
    backing_off: TtlCache<(Name, Tag), ()>,
    /// The length of each tag's last backoff. The entry outlives the backoff, so that the next one can be longer.
    last_backoff: TtlCache<(Name, Tag), Duration>,
    /// Tag versions that the upstream no longer has. An entry lasts until the next check.
    gone: TtlCache<(Name, Tag), u64>,
}

impl Default for TagChecks {
    fn default() -> Self {
        Self {
            confirmed: TtlCache::new(MAX_TRACKED_TAGS),
            backing_off: TtlCache::new(MAX_TRACKED_TAGS),
            last_backoff: TtlCache::new(MAX_TRACKED_TAGS),
            gone: TtlCache::new(MAX_TRACKED_TAGS),
        }
    }
}

impl TagChecks {
    pub(super) fn is_backing_off(&self, repository: &Name, tag: &Tag) -> bool {
        self.backing_off.get(&(repository.clone(), tag.clone())).is_some()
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
        self.last_backoff.remove(&key);
        self.backing_off.remove(&key);
        self.gone.remove(&key);
        self.confirmed.put(key, (version, at), ttl.max(RESULT_REUSE_WINDOW));
    }

    fn back_off(&self, repository: &Name, tag: &Tag, ttl: Duration, at_least: Duration) {
        let key = (repository.clone(), tag.clone());
        let backoff = Backoff { first: INITIAL_BACKOFF.min(ttl.max(MIN_BACKOFF)), max: MAX_BACKOFF };
        let wait = self.last_backoff.get(&key).map_or(backoff.first, |wait| backoff.next(wait)).max(at_least);
        self.backing_off.put(key.clone(), (), wait);
        self.last_backoff.put(key, wait, wait.saturating_mul(2));
    }
}

/// Returns whether the image was pushed here. A tag that points to a pushed image is never revalidated.
fn is_pushed(view: &View, repository: &Name, digest: &Digest) -> bool {
    let image = view.tables().image(repository, digest);
    image.is_ok_and(|image| image.is_some_and(|image| image.provenance == Provenance::Pushed))
}

impl ManifestResolver {
    /// Returns whether the tag needs no revalidation. That is so if the upstream confirmed it within its TTL, as
    /// recorded in the replicated state or in this node's memory. It is also so if the tag's image was pushed here.
    pub(in crate::pull) fn is_fresh(
        &self,
        view: &View,
        origin: &Origin,
        repository: &Name,
        tag: &Tag,
        record: &TagRecord,
    ) -> bool {
        let (now, ttl) = (self.context.host.clock.now(), self.context.ttl(view, origin, repository, tag));
        // Ignore a timestamp in the future. It comes from a clock that has since been set back, and would keep the tag
        // fresh for too long.
        let is_past = record.validated_at <= now.plus(CLOCK_SKEW);
        is_past && now.since(record.validated_at) < ttl
            || self.checks.confirmed(repository, tag, record.version).is_some_and(|at| now.since(at) < ttl)
            || is_pushed(view, repository, &record.digest)
    }

    /// Returns whether the rule hides cached tags that the upstream has deleted.
    pub(in crate::pull) fn hides_missing(&self, origin: &Origin) -> bool {
        let view = self.context.view.load();
        let content = view.documents.get::<CacheRuleContent>(origin.rule.as_str());
        content.is_some_and(|content| content.on_upstream_missing == OnUpstreamMissing::Hide)
    }

    /// Returns whether the upstream has deleted a cached tag, and the rule hides such tags.
    pub(in crate::pull) fn is_hidden(&self, target: &Target, repository: &Name, tag: &Tag, record: &TagRecord) -> bool {
        self.checks.is_gone(repository, tag, record.version)
            && target.origin.as_ref().is_some_and(|origin| self.hides_missing(origin))
    }

    /// Checks a tag against the upstream. Of the concurrent requests for the tag, only the first calls this; the others
    /// wait for its result.
    pub(super) async fn check_now(
        &self,
        target: &Target,
        tag: &Tag,
        forced: bool,
        shared_priority: &SharedPriority,
    ) -> Result<CheckResult, Failure> {
        // Continue even without a quorum, although nothing can be recorded then. A cached tag keeps serving its cached
        // image, even if the upstream has a newer one. For an uncached tag, the upstream's image is served without
        // being recorded.
        let barrier = self.context.barrier().await;
        let mut may_retry = true;
        loop {
            let read = match self.importer.read_import_basis(target, Some(tag)) {
                Ok(read) => ImportBasis { has_quorum: barrier.is_ok(), ..read },
                Err(failure) => return self.fall_back_to_cached(target, tag, failure),
            };
            let checked = match &read.tag {
                Some(stored) => {
                    let view = self.context.view.load();
                    // Another request may have checked the tag while this one was waiting for the right to ask the
                    // upstream.
                    let is_fresh = || self.is_fresh(&view, &read.origin, &target.repository, tag, stored);
                    if is_pushed(&view, &target.repository, &stored.digest) || !forced && is_fresh() {
                        return self.cached_result(target, stored.digest, Freshness::Hit, Validation::Unchanged);
                    }
                    drop(view);
                    self.revalidate(target, tag, &read, stored).await
                }
                None => self.first_pull(target, tag, &read, shared_priority).await,
            };
            if let Err(failure) = &checked {
                self.note_failure(&target.repository, &read, &Reference::Tag(tag.clone()), failure);
            }
            match checked {
                Err(Failure::Refused(Refusal::Moved)) if may_retry => {
                    may_retry = false;
                    // Ignore a failed barrier: if the next read is stale too, the import is refused again.
                    let _ = self.context.barrier().await;
                }
                Err(Failure::Refused(Refusal::Moved)) => return self.fall_back_to_cached(target, tag, Failure::Busy),
                Err(Failure::Absent) if read.tag.is_none() => {
                    return Err(self.confirm_absence(target, Reference::Tag(tag.clone()), barrier));
                }
                Err(failure) => return self.fall_back_to_cached(target, tag, failure),
                checked => return checked,
            }
        }
    }

    /// Serves the cached image after a failed check (invariant 4 in `docs/invariants.md`), and delays the next check.
    /// Returns the failure if the tag is not cached.
    fn fall_back_to_cached(&self, target: &Target, tag: &Tag, failure: Failure) -> Result<CheckResult, Failure> {
        let view = self.context.view.load();
        let Some(stored) = view.tables().tag(&target.repository, tag)? else { return Err(failure) };
        let ttl = target
            .origin
            .as_ref()
            .map_or(INITIAL_BACKOFF, |origin| self.context.ttl(&view, origin, &target.repository, tag));
        let validation = match &failure {
            Failure::Absent => {
                self.checks.back_off(&target.repository, tag, ttl, DELETED_TAG_BACKOFF);
                let key = (target.repository.clone(), tag.clone());
                self.checks.gone.put(key, stored.version, DELETED_TAG_BACKOFF.max(MAX_BACKOFF));
                Validation::MissingUpstream
            }
            // Do not back off if the request reported a loop of caches. Any client can forge that report in a header,
            // and could otherwise keep the tag from ever being revalidated.
            loop_error if loop_error.is_loop() && !Trail::current().hops().is_empty() => {
                Validation::UpstreamFailed(loop_error.explain())
            }
            other => {
                self.checks.back_off(&target.repository, tag, ttl, retry_after(other));
                Validation::UpstreamFailed(other.explain())
            }
        };
        drop(view);
        tracing::debug!(repository = %target.repository, %tag, ?failure, "serving a cached image without revalidation");
        let mut checked = self.cached_result(target, stored.digest, Freshness::Stale, validation)?;
        checked.served.upstream_status = failure.upstream_status();
        Ok(checked)
    }

    /// Returns the result from another node, or falls back to the cached image if that result is a failure.
    pub(super) fn or_cached(
        &self,
        target: &Target,
        tag: &Tag,
        outcome: Result<CheckResult, Failure>,
    ) -> Result<CheckResult, Failure> {
        outcome.or_else(|failure| self.fall_back_to_cached(target, tag, failure))
    }

    /// Returns whether the upstream confirmed the tag within the last [`RESULT_REUSE_WINDOW`]. The result can then
    /// still be given to a node that wanted to join that check.
    pub(super) fn is_just_checked(&self, view: &View, repository: &Name, tag: &Tag) -> bool {
        let confirmed = self.last_confirmation(view, repository, tag);
        confirmed.is_some_and(|(_, at)| self.context.host.clock.now().since(at) < RESULT_REUSE_WINDOW)
    }

    /// Returns the tag's version and the time of its last confirmation known to this node.
    pub(super) fn last_confirmation(&self, view: &View, repository: &Name, tag: &Tag) -> Option<(u64, Timestamp)> {
        let stored = view.tables().tag(repository, tag).ok().flatten()?;
        let confirmed = self.checks.confirmed(repository, tag, stored.version);
        Some((stored.version, confirmed.unwrap_or_default().max(stored.validated_at)))
    }

    /// Marks a tag as fresh on this node, based on another node's check.
    pub(super) fn adopt_confirmation(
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

    pub(super) fn cached_result(
        &self,
        target: &Target,
        digest: Digest,
        freshness: Freshness,
        validation: Validation,
    ) -> Result<CheckResult, Failure> {
        let view = self.context.view.load();
        let served = self.stored_manifest(&view, &target.repository, &digest, freshness)?;
        Ok(CheckResult { served, validation, previous: Some(digest) })
    }

    pub(in crate::pull) async fn first_pull(
        &self,
        target: &Target,
        tag: &Tag,
        read: &ImportBasis,
        shared_priority: &SharedPriority,
    ) -> Result<CheckResult, Failure> {
        let reference = Reference::Tag(tag.clone());
        let upstream = read.resolved.upstream.with_priority(shared_priority.clone());
        let image = Importer::verify_manifest(read, upstream.manifest(&read.resolved.name, &reference).await?)?;
        let freshness = match self.importer.import(target, read, Some(tag), &image).await? {
            ImportOutcome::Done => Freshness::Miss,
            ImportOutcome::NotRecorded => {
                self.provisional.keep_provisional_image(target, Some(tag), read, &image);
                Freshness::Passthrough
            }
            // This cannot happen for a tag that did not exist. The fetched manifest is valid either way.
            ImportOutcome::Frozen => Freshness::Passthrough,
        };
        Ok(CheckResult { served: self.serve_fetched(image, freshness), validation: Validation::Moved, previous: None })
    }

    async fn revalidate(
        &self,
        target: &Target,
        tag: &Tag,
        read: &ImportBasis,
        stored: &TagRecord,
    ) -> Result<CheckResult, Failure> {
        // Use the same priority whoever the caller is, because all clients benefit from revalidating a cached tag.
        let upstream = read.resolved.upstream.with_priority(Priority::Revalidation);
        let name = &read.resolved.name;
        let upstream_digest = match upstream.head(name, &Reference::Tag(tag.clone())).await {
            Ok(head) => head.digest,
            // Fall back to GET if the error may only affect HEAD requests. HEAD is tried first only because registries
            // count GET requests against their rate limits.
            Err(error) if error.may_be_specific_to_head() => None,
            Err(error) => return Err(error.into()),
        };
        if upstream_digest == Some(stored.digest) {
            self.confirm(target, tag, read, stored);
            return self.cached_result(target, stored.digest, Freshness::Miss, Validation::Unchanged);
        }
        let frozen =
            read.repository.as_ref().is_some_and(|repository| repository.settings.mutability.is_immutable(tag));
        if frozen && upstream_digest.is_some() {
            self.confirm(target, tag, read, stored);
            return self.cached_result(target, stored.digest, Freshness::Miss, Validation::Frozen);
        }
        // Fetch by digest, so that the image that HEAD reported is imported even if the tag has moved again.
        let by_digest = match upstream_digest {
            Some(digest) => Some(upstream.manifest(name, &Reference::Digest(digest)).await),
            None => None,
        };
        let fetched = match by_digest {
            Some(Ok(fetched)) => fetched,
            Some(Err(error)) if !error.may_be_specific_to_head() => return Err(error.into()),
            // HEAD returned no digest, or the upstream does not serve that digest, so fetch by tag.
            _ => upstream.manifest(name, &Reference::Tag(tag.clone())).await?,
        };
        let image = Importer::verify_manifest(read, fetched)?;
        if image.digest == stored.digest {
            self.confirm(target, tag, read, stored);
            return self.cached_result(target, stored.digest, Freshness::Miss, Validation::Unchanged);
        }
        match self.importer.import(target, read, Some(tag), &image).await? {
            ImportOutcome::Done => {
                let served = self.serve_fetched(image, Freshness::Miss);
                Ok(CheckResult { served, validation: Validation::Moved, previous: Some(stored.digest) })
            }
            ImportOutcome::Frozen => self.cached_result(target, stored.digest, Freshness::Miss, Validation::Frozen),
            ImportOutcome::NotRecorded => Err(Failure::Unavailable(INITIAL_BACKOFF)),
        }
    }

    /// Marks a tag as fresh. This takes effect immediately on this node. Other nodes learn of it when the batch of
    /// revalidations is next written to the replicated state.
    fn confirm(&self, target: &Target, tag: &Tag, read: &ImportBasis, stored: &TagRecord) {
        let (view, now) = (self.context.view.load(), self.context.host.clock.now());
        let ttl = self.context.ttl(&view, &read.origin, &target.repository, tag);
        self.checks.confirm(&target.repository, tag, stored.version, now, ttl);
        self.usage.validated(&target.repository, tag, stored.version, now);
    }
}

fn retry_after(failure: &Failure) -> Duration {
    let requested = match failure {
        Failure::Upstream(error) => error.retry_after().unwrap_or_default(),
        _ => Duration::ZERO,
    };
    requested.min(MAX_BACKOFF)
}
