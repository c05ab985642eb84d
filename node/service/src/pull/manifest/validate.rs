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
use crate::{
    Freshness, ServedManifest,
    pull::{
        Validation,
        context::CLOCK_SKEW,
        failure::Failure,
        import::{ImportBasis, ImportOutcome, Importer},
    },
};

/// How long to wait before checking a tag again after the first failed check. The wait doubles with each further
/// failure, up to `MAX_BACKOFF`.
///
/// A tag with a shorter TTL starts with its TTL instead, but never with less than `MIN_BACKOFF`.
const INITIAL_BACKOFF: Duration = Duration::from_secs(60);
const MIN_BACKOFF: Duration = Duration::from_secs(5);
const MAX_BACKOFF: Duration = Duration::from_secs(600);

/// How long to wait before rechecking a cached tag that the upstream no longer has.
const DELETED_TAG_BACKOFF: Duration = Duration::from_secs(600);

/// After this node has checked a tag against its upstream, it gives the same result to other nodes for this long.
///
/// Other nodes ask this node for as long as it holds the tag's lease. The lease can last up to this long after the
/// check has finished.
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

/// The results of this node's recent checks of cached tags against their upstreams. They are kept in memory only.
pub(super) struct TagChecks {
    /// When the upstream last confirmed each tag, and which version the tag's record had then. The result of a check
    /// reaches the replicated state only later. This cache keeps the node from checking the tag again in the meantime.
    confirmed: TtlCache<(Name, Tag), (u64, Timestamp)>,
    /// Tags in backoff. A tag is not checked again until its entry expires.
    backing_off: TtlCache<(Name, Tag), ()>,
    /// The length of each tag's last backoff. The entry outlives the backoff, so that the next one can be longer.
    last_backoff: TtlCache<(Name, Tag), Duration>,
    /// Cached tags that the upstream no longer has. Each entry lasts until the tag is checked again. It holds the
    /// version of the local tag record, and is ignored once that record changes.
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
    /// Returns whether the tag can be served without asking the upstream again. That is so in two cases:
    /// - The upstream confirmed the tag less than one TTL ago, according to the replicated state or to this node's
    ///   memory.
    /// - The tag's image was pushed to this cluster.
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
        // Catch up with the leader. If that fails, the pull is still served, but nothing is written to the replicated
        // state. The client then gets:
        // - The cached image if there is one, even if the upstream has a newer one.
        // - Otherwise the upstream's image.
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
                    // Check again whether the tag is fresh. This request had to wait for its turn to ask the upstream,
                    // and another request may have revalidated the tag meanwhile.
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
                    // The import was based on outdated state. Catch up with the leader and try once more. If catching
                    // up fails, the retry is simply refused too.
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

    /// Serves the cached image when its tag could not be checked against the upstream (invariant 4 in
    /// `docs/invariants.md`). Also postpones the tag's next check. Returns `failure` if the tag is not cached.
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
            // The request seems to have gone around a loop of caches. Unlike other failures, this one must not postpone
            // the tag's next check. Loops are detected from a header that the client sends. A client could forge that
            // header to keep the tag from ever being checked.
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

    /// Falls back to the cached image if another node failed to check `tag` against the upstream. `outcome` is that
    /// node's result. It is returned unchanged if the check succeeded, or if no image is cached.
    pub(super) fn or_cached(
        &self,
        target: &Target,
        tag: &Tag,
        outcome: Result<CheckResult, Failure>,
    ) -> Result<CheckResult, Failure> {
        outcome.or_else(|failure| self.fall_back_to_cached(target, tag, failure))
    }

    /// Returns whether the upstream confirmed the tag within the last [`RESULT_REUSE_WINDOW`]. If so, another node that
    /// asks for a check can be given that result, instead of asking the upstream again.
    pub(super) fn is_just_checked(&self, view: &View, repository: &Name, tag: &Tag) -> bool {
        let confirmed = self.last_confirmation(view, repository, tag);
        confirmed.is_some_and(|(_, at)| self.context.host.clock.now().since(at) < RESULT_REUSE_WINDOW)
    }

    /// Returns the version of the stored tag, and the last time that it was found to match the upstream. This node may
    /// not know about a more recent check by another node.
    pub(super) fn last_confirmation(&self, view: &View, repository: &Name, tag: &Tag) -> Option<(u64, Timestamp)> {
        let stored = view.tables().tag(repository, tag).ok().flatten()?;
        let confirmed = self.checks.confirmed(repository, tag, stored.version);
        Some((stored.version, confirmed.unwrap_or_default().max(stored.validated_at)))
    }

    /// Records that another node confirmed the tag with the upstream at time `at`. This node then treats the tag as
    /// fresh, as if it had made that check itself.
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
            // This is not expected: `Frozen` means that the tag already exists and is immutable, but this is the tag's
            // first pull. The fetched manifest is valid either way, so serve it.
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
            // Some registries fail on HEAD but answer GET, so continue with a GET. HEAD is tried first because GET
            // requests count against registries' rate limits.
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
        // Fetch the digest that the HEAD request returned. Fetching by tag could give a different image, if the tag has
        // moved since.
        let by_digest = match upstream_digest {
            Some(digest) => Some(upstream.manifest(name, &Reference::Digest(digest)).await),
            None => None,
        };
        let fetched = match by_digest {
            Some(Ok(fetched)) => fetched,
            Some(Err(error)) if !error.may_be_specific_to_head() => return Err(error.into()),
            // HEAD returned no digest, or the upstream does not serve that digest, so fetch by tag.
            _ => match upstream.manifest(name, &Reference::Tag(tag.clone())).await {
                Err(error) if error.is_definite_absence() => {
                    Box::pin(upstream.confirm_absence(name, stored.digest)).await?;
                    return Err(Failure::Absent);
                }
                fetched => fetched?,
            },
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

    /// Records that the cached tag still matches the upstream. This node uses the result immediately. Other nodes see
    /// it later, because such results are written to the replicated state in batches.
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
