//! Fetches tag and referrer lists from an upstream, once for all callers on this node, and caches them in memory.

mod referrers;
mod tag_list;

use std::{sync::Arc, time::Duration};

use aws_lc_rs::digest::{SHA256, digest};
use bytes::Bytes;
use flotilla_base::Timestamp;
use flotilla_oci::{Algorithm, Digest, Name};
use flotilla_registry::cache_rule::{Origin, Target};
use flotilla_runtime::{Flight, Lead, SingleFlight, TtlCache};
use flotilla_upstream::{HttpError, Priority, UpstreamError};
use tokio::{
    sync::watch,
    time::{Instant, timeout, timeout_at},
};

pub use self::{referrers::ListedReferrers, tag_list::ListedTags};
use super::{
    CACHE_CAPACITY,
    cache::ManifestCache,
    context::{CLOCK_SKEW, PullContext},
    failure::Failure,
    import::Importer,
    manifest::ManifestResolver,
};
use crate::Caller;

/// Maximum time to fetch all pages of a list.
const FETCH_TIMEOUT: Duration = Duration::from_secs(120);
/// The time that a request waits for a whole list, as a multiple of the time that it waits for one page. After that,
/// the request is answered from stored data. If nothing is stored, this limit does not apply.
const MAX_PAGE_WAITS: u32 = 4;
/// How long a list stays in memory. It can become outdated much sooner, so its age is checked each time it is used.
const RETENTION: Duration = Duration::from_secs(24 * 3600);

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) enum ListKey {
    Tags(Name),
    Referrers(Name, Digest),
}

/// A complete list from an upstream, with all pages combined.
#[derive(Clone, Debug)]
struct List {
    /// The list's content. For tags, the sorted names with one per line. For referrers, an image index.
    bytes: Bytes,
    /// The digest of `bytes`.
    digest: Digest,
    listed_at: Timestamp,
    rule_version: u64,
}

/// How a list request is charged, and how long its caller waits.
#[derive(Clone, Copy)]
struct ListOptions {
    /// `true` if the request refreshes stored data, and `false` if it is a cache miss. The two cases have different
    /// priorities and different rate limits.
    is_revalidation: bool,
    /// How long to wait for each page from the upstream. If a page takes longer, the stored list is served instead.
    ///
    /// `None` if there is no stored list. The caller then waits until the whole list has arrived.
    page_wait: Option<Duration>,
}

#[derive(Clone)]
enum Progress {
    /// The list is still being fetched. Holds the time at which the latest page arrived, or the start time if none has.
    Active(Instant),
    Done(Result<List, Failure>),
}

struct ListCache {
    /// The metadata of each list, with `bytes` left empty.
    entries: TtlCache<ListKey, List>,
    /// The bytes of the lists. They are stored separately, in a cache that is bounded by size rather than by count.
    contents: ManifestCache,
    /// Recent failures to fetch a list, each with the cache rule's version and the time of the failure.
    failures: TtlCache<ListKey, (u64, Timestamp, Failure)>,
    fetches: SingleFlight<ListKey, Progress>,
    /// Referrer lists that are being written to the replicated state.
    recordings: SingleFlight<ListKey, ()>,
}

impl Default for ListCache {
    fn default() -> Self {
        Self {
            entries: TtlCache::new(CACHE_CAPACITY),
            contents: ManifestCache::default(),
            failures: TtlCache::new(CACHE_CAPACITY),
            fetches: SingleFlight::default(),
            recordings: SingleFlight::default(),
        }
    }
}

impl ListCache {
    /// Returns the cached list, but only if it was fetched under this version of the cache rule. Another version may
    /// use a credential with different access.
    fn get(&self, key: &ListKey, rule_version: u64) -> Option<List> {
        let entry = self.entries.get(key).filter(|entry| entry.rule_version == rule_version)?;
        Some(List { bytes: self.contents.get(&entry.digest)?.0, ..entry })
    }

    fn forget(&self, key: &ListKey) {
        self.entries.remove(key);
        self.failures.remove(key);
    }

    fn put(&self, key: &ListKey, list: &List) {
        self.contents.put(list.digest, &list.bytes, ());
        self.entries.put(key.clone(), List { bytes: Bytes::new(), ..list.clone() }, RETENTION);
    }
}

/// Answers requests for tag lists and referrers from the upstream's lists and the replicated state.
pub(super) struct ListFetcher {
    context: Arc<PullContext>,
    importer: Arc<Importer>,
    manifests: Arc<ManifestResolver>,
    lists: ListCache,
}

impl ListFetcher {
    pub(super) fn new(context: Arc<PullContext>, importer: Arc<Importer>, manifests: Arc<ManifestResolver>) -> Self {
        Self { context, importer, manifests, lists: ListCache::default() }
    }

    /// Drops a list from memory, together with any remembered failure to fetch it.
    pub(super) fn forget(&self, key: &ListKey) {
        self.lists.forget(key);
    }

    fn validation_period(&self, origin: &Origin) -> Duration {
        let of_rule = self.context.view.load().rules.get(&origin.rule).and_then(|rule| rule.revalidate_after);
        of_rule.unwrap_or(Duration::from_secs(self.context.config.revalidate_after_seconds))
    }

    /// Returns whether `at` is less than `age` ago. Returns `false` if `at` is clearly in the future, because the clock
    /// must have been set back since then.
    fn is_within(&self, at: Timestamp, age: Duration) -> bool {
        let now = self.context.host.clock.now();
        at <= now.plus(CLOCK_SKEW) && now.since(at) < age
    }

    /// Fetches a list, or joins the fetch that is running. The fetch continues when the caller stops waiting.
    async fn fetch_list(
        self: &Arc<Self>,
        caller: &Caller,
        target: &Target,
        key: &ListKey,
        options: ListOptions,
    ) -> Result<List, Failure> {
        let mut may_retry = true;
        loop {
            if let Some((rule_version, at, failure)) = self.lists.failures.get(key)
                && rule_version == self.context.rule_version(target)
                && self.is_within(at, Duration::from_secs(self.context.config.negative_seconds))
            {
                return Err(failure);
            }
            let progress = match self.lists.fetches.follow(key) {
                Some(progress) => progress,
                None => {
                    let priority = self.pay_for_list(caller, options)?;
                    match self.lists.fetches.claim(key.clone()) {
                        Flight::Follow(progress) => progress,
                        Flight::Lead(lead) => {
                            may_retry = false;
                            self.spawn_list_fetch(target, priority, lead)
                        }
                    }
                }
            };
            match wait_for_list(progress, options.page_wait).await {
                Err(failure) if may_retry && concerns_one_caller(&failure) => may_retry = false,
                outcome => return outcome,
            }
        }
    }

    /// Counts a request for a list against the caller's rate limits. Returns the priority with which to ask the
    /// upstream.
    fn pay_for_list(&self, caller: &Caller, options: ListOptions) -> Result<Priority, Failure> {
        let payer = self.context.limits.payer(caller);
        if options.is_revalidation {
            self.context.limits.charge_revalidation(&payer)?;
            return Ok(Priority::Revalidation);
        }
        self.context.limits.charge_miss(&payer, false)?;
        Ok(caller.priority())
    }

    fn spawn_list_fetch(
        self: &Arc<Self>,
        target: &Target,
        priority: Priority,
        lead: Lead<ListKey, Progress>,
    ) -> watch::Receiver<Option<Progress>> {
        lead.publish(Progress::Active(Instant::now()));
        let progress = lead.follow();
        let (fetcher, target) = (self.clone(), target.clone());
        self.context.host.tasks.spawn_for_request("list", async move {
            let (key, drain, rule_version) =
                (lead.key(), fetcher.context.host.tasks.drain(), fetcher.context.rule_version(&target));
            let on_page = || lead.publish(Progress::Active(Instant::now()));
            let outcome = tokio::select! {
                outcome = fetcher.read_list(&target, key, priority, &on_page) => outcome,
                () = drain.begun() => return,
            };
            match &outcome {
                Ok(list) => {
                    fetcher.lists.put(key, list);
                    if let ListKey::Referrers(_, subject) = key {
                        fetcher.record_fetched_referrers(&target, subject, list).await;
                    }
                }
                Err(failure) if concerns_one_caller(failure) => {}
                Err(failure) => {
                    if !matches!(failure, Failure::Absent) {
                        let (repository, error) = (&target.repository, failure.explain());
                        tracing::info!(%repository, error, "failed to fetch a list from the upstream");
                    }
                    let entry = (rule_version, fetcher.context.host.clock.now(), failure.clone());
                    fetcher.lists.failures.put(
                        key.clone(),
                        entry,
                        Duration::from_secs(fetcher.context.config.negative_seconds),
                    );
                }
            }
            lead.publish(Progress::Done(outcome));
        });
        progress
    }

    async fn read_list(
        &self,
        target: &Target,
        key: &ListKey,
        priority: Priority,
        on_page: &(impl Fn() + Sync),
    ) -> Result<List, Failure> {
        let (resolved, listed_at) =
            (self.importer.read_import_basis(target, None)?.resolved, self.context.host.clock.now());
        let upstream = resolved.upstream.with_priority(priority);
        let read = async {
            match key {
                ListKey::Tags(_) => tag_list::fetch(&upstream, &resolved.name, on_page).await,
                ListKey::Referrers(_, subject) => referrers::fetch(&upstream, &resolved.name, subject, on_page).await,
            }
        };
        let bytes = timeout(FETCH_TIMEOUT, read).await.map_err(|_| {
            let host: Arc<str> = resolved.host.as_str().into();
            let source = HttpError::HeadTimeout { target: host.clone() };
            UpstreamError::Unavailable { host, source, retry_after: None }
        })??;
        let digest = digest_of(&bytes)?;
        // Two 404s make an empty list, and a proxy that has lost its registry sends those too.
        if let ListKey::Referrers(repository, subject) = key
            && bytes == referrers::EMPTY
            && self
                .context
                .view
                .load()
                .tables()
                .referrer_list(repository, subject)?
                .is_some_and(|it| it.digest != digest)
        {
            Box::pin(upstream.confirm_absence(&resolved.name, *subject)).await?;
        }
        // A tag list is fresh only briefly. If its age included a slow fetch, no caller would ever get it.
        let listed_at = if matches!(key, ListKey::Tags(_)) { self.context.host.clock.now() } else { listed_at };
        Ok(List { bytes, digest, listed_at, rule_version: resolved.rule_version })
    }
}

fn digest_of(list: &[u8]) -> Result<Digest, Failure> {
    Digest::from_hash(Algorithm::Sha256, digest(&SHA256, list).as_ref())
        .map_err(|_| Failure::Unexpected("hashing a list"))
}

/// Several requests can share one fetch. Returns whether this failure concerns only the request that started the fetch,
/// so that the others may retry. That is so if its priority was too low, or if caches were forwarding it to each other
/// in a loop.
fn concerns_one_caller(failure: &Failure) -> bool {
    failure.is_priority_specific() || failure.is_loop()
}

/// Waits for the result of a running list fetch.
///
/// If `page_wait` is set, gives up when no page has arrived for that long. Each page restarts the timer, so that a long
/// list is not mistaken for an outage. A caller who joins a fetch that has already stalled gives up at once.
async fn wait_for_list(
    mut progress: watch::Receiver<Option<Progress>>,
    page_wait: Option<Duration>,
) -> Result<List, Failure> {
    let begun = Instant::now();
    loop {
        let latest = progress.borrow_and_update().clone();
        let active_at = match latest {
            Some(Progress::Done(outcome)) => return outcome,
            Some(Progress::Active(at)) => at,
            None => begun,
        };
        let changed = match page_wait.map(|wait| wait.min(FETCH_TIMEOUT)) {
            Some(wait) => {
                let deadline = (active_at + wait).min(begun + wait * MAX_PAGE_WAITS);
                timeout_at(deadline, progress.changed()).await.map_err(|_| Failure::abandoned())?
            }
            None => progress.changed().await,
        };
        changed.map_err(|_| Failure::abandoned())?;
    }
}
