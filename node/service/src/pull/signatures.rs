//! Fetches the signatures of cached images, so that gates and clients can verify them while the upstream is down.
//!
//! A fetch runs once per cluster, under a lease. [`download`] does its work, and ends by recording
//! [`FetchedSignatures`]. An image without that record may have signatures that the cluster lacks, so it never counts
//! as unsigned. A fetch that was interrupted leaves no record, and is repeated.

mod download;

use std::{sync::Arc, time::Duration};

use flotilla_base::store::StoreError;
use flotilla_oci::{AttachmentKind, Digest, Name};
use flotilla_registry::{
    cache_rule::Target,
    image::{ImageRecord, Provenance},
};
use flotilla_runtime::{BoxFuture, ByteStream, Flight, Lead, SingleFlight, TtlCache};
use flotilla_state::FetchedSignatures;
use flotilla_transfer::LeaseKey;
use flotilla_upstream::{Priority, SharedPriority, UpstreamError};
use futures_util::future::join_all;
use tokio::{
    sync::watch,
    time::{Instant, sleep, timeout, timeout_at},
};

use self::download::Download;
use super::{
    CACHE_CAPACITY,
    blob::BlobProver,
    context::{CLOCK_SKEW, PullContext},
    failure::Failure,
    import::Importer,
    lists::ListFetcher,
    priority::PriorityTable,
};
use crate::{
    Caller, Parts,
    gates::{Fetcher, SignatureFetch},
};

/// Maximum number of fetches that run on this node. Half of them are reserved for callers that wait.
const MAX_FETCHES: usize = 1_024;
const FETCH_TIMEOUT: Duration = Duration::from_secs(120);
/// The pause between two attempts to get the lease.
const LEASE_PAUSE: Duration = Duration::from_millis(100);
/// Maximum number of images that one refused pull asks about: the pulled one and the newest indexes that list it.
const MAX_IMAGES: usize = 16;
/// The longest time for which a gate refuses an image without asking its upstream again.
const MAX_REFUSAL_AGE: Duration = Duration::from_secs(60);
/// How long a gate waits for an upstream that has answered about the image before.
const REPEAT_WAIT: Duration = Duration::from_secs(5);
const DAY: Duration = Duration::from_hours(24);

/// The reason for a fetch. It decides the fetch's priority, and whether an earlier fetch is recent enough.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Occasion {
    Import,
    Warming,
    Refresh,
    /// A gate that only reports has found no trusted signature.
    Report,
    /// A gate is about to refuse the image.
    Refusal,
}

type Key = (Name, Digest);

/// The result of starting a fetch: its end if it needed no request, or else the channel that will report its end.
enum Started {
    Ended(SignatureFetch),
    Running { end: watch::Receiver<Option<SignatureFetch>>, is_repeated: bool },
}

pub(crate) struct SignatureFetcher {
    context: Arc<PullContext>,
    importer: Arc<Importer>,
    blobs: Arc<BlobProver>,
    lists: Arc<ListFetcher>,
    region: String,
    fetches: SingleFlight<Key, SignatureFetch>,
    priorities: PriorityTable<Key>,
    /// The ends of this node's latest fetches, each with the cache rule's version.
    recent: TtlCache<Key, (u64, SignatureFetch)>,
    /// The referrers that were downloaded but not kept, by image, each with whether its size may be the reason.
    left_out: TtlCache<(Digest, Digest), bool>,
}

impl Fetcher for Arc<SignatureFetcher> {
    fn ensure<'a>(
        &'a self,
        caller: &'a Caller,
        target: &'a Target,
        digest: &'a Digest,
        deadline: Instant,
    ) -> BoxFuture<'a, SignatureFetch> {
        Box::pin(async move {
            let images = match self.with_indexes(&target.repository, digest) {
                Ok(images) => images,
                Err(error) => return SignatureFetch::Failed(explain(&error.into())),
            };
            let fetches =
                images.iter().map(|image| self.fetch(caller, target, image, Occasion::Refusal, Some(deadline)));
            let ends = join_all(fetches).await;
            if ends.contains(&SignatureFetch::UnderWay) {
                return SignatureFetch::UnderWay;
            }
            ends.into_iter().find(|end| *end != SignatureFetch::Done).unwrap_or(SignatureFetch::Done)
        })
    }

    fn open_blob<'a>(
        &'a self,
        caller: &'a Caller,
        target: &'a Target,
        digest: Digest,
    ) -> BoxFuture<'a, Option<ByteStream>> {
        Box::pin(
            async move { Some(self.blobs.serve_blob(caller, target, &digest, false).await.ok()?.blob.into_stream()) },
        )
    }

    fn begin(&self, caller: &Caller, target: &Target, digest: &Digest) {
        for image in self.with_indexes(&target.repository, digest).unwrap_or_default() {
            drop(self.start(caller, target, &image, Occasion::Report));
        }
    }
}

impl SignatureFetcher {
    pub(super) fn new(
        parts: &Parts,
        context: Arc<PullContext>,
        importer: Arc<Importer>,
        blobs: Arc<BlobProver>,
        lists: Arc<ListFetcher>,
    ) -> Arc<Self> {
        Arc::new(Self {
            context,
            importer,
            blobs,
            lists,
            region: parts.node.region.clone(),
            fetches: SingleFlight::default(),
            priorities: PriorityTable::default(),
            recent: TtlCache::new(CACHE_CAPACITY),
            left_out: TtlCache::new(CACHE_CAPACITY),
        })
    }

    /// Fetches the signatures of one image if that is due, and waits for the end or for `deadline`.
    pub(crate) async fn fetch(
        self: &Arc<Self>,
        caller: &Caller,
        target: &Target,
        digest: &Digest,
        occasion: Occasion,
        deadline: Option<Instant>,
    ) -> SignatureFetch {
        let (mut end, is_repeated) = match self.start(caller, target, digest, occasion) {
            Ok(Started::Running { end, is_repeated }) => (end, is_repeated),
            Ok(Started::Ended(end)) => return end,
            Err(failure) => return SignatureFetch::Failed(explain(&failure)),
        };
        let deadline = deadline.unwrap_or_else(|| Instant::now() + FETCH_TIMEOUT);
        let patience = if is_repeated { deadline.min(Instant::now() + REPEAT_WAIT) } else { deadline };
        let ended = async { end.wait_for(Option::is_some).await.ok().and_then(|ended| ended.clone()) };
        match timeout_at(patience, ended).await {
            Ok(ended) => ended.unwrap_or_else(|| SignatureFetch::Failed("the node is stopping".into())),
            Err(_) if patience < deadline => SignatureFetch::Failed("the upstream has not answered yet".into()),
            Err(_) => SignatureFetch::UnderWay,
        }
    }

    /// Returns whether an occasion calls for a fetch.
    pub(crate) fn is_due(&self, name: &Name, image: &ImageRecord, occasion: Occasion) -> Result<bool, StoreError> {
        let (view, now) = (self.context.view.load(), self.context.host.clock.now());
        let tables = view.tables();
        let last = tables.signature_fetch(name, &image.digest)?;
        // A cached image counts as pushed once a user tags it. Only its record tells it from one that was built here.
        let has_upstream = image.provenance == Provenance::Cached || last.is_some() || occasion == Occasion::Refresh;
        if !has_upstream || !view.meta.signs_images() {
            return Ok(false);
        }
        // An image is most often signed soon after it was published, so a new one is asked about more often.
        let refusal_age = (now.since(image.pushed_at) / 10).min(MAX_REFUSAL_AGE).max(self.negative_ttl());
        let max_age = match occasion {
            Occasion::Import => Duration::MAX,
            Occasion::Warming | Occasion::Report => DAY,
            Occasion::Refusal => refusal_age,
            Occasion::Refresh => Duration::ZERO,
        };
        let is_recent = |last: FetchedSignatures| last.at <= now.plus(CLOCK_SKEW) && now.since(last.at) < max_age;
        if last.is_some_and(is_recent) {
            return Ok(false);
        }
        if matches!(occasion, Occasion::Refusal | Occasion::Report) {
            return Ok(true);
        }
        // Attachments are not signed. The children of an index seldom are, and a gate asks about them if it must.
        let tags = tables.tags_of(name, &image.digest)?;
        let is_part = match tags.is_empty() {
            true => tables.is_child(name, &image.digest)?,
            false => tags.iter().all(|tag| tag.subject().is_some()),
        };
        Ok(!is_part
            && image.subject.is_none()
            && tables.parsed_manifest(image)?.as_ref().and_then(AttachmentKind::of_layers).is_none())
    }

    /// Starts a fetch if one is due and allowed, or joins the one that is running.
    fn start(
        self: &Arc<Self>,
        caller: &Caller,
        target: &Target,
        digest: &Digest,
        occasion: Occasion,
    ) -> Result<Started, Failure> {
        let failed = |reason: String| Ok(Started::Ended(SignatureFetch::Failed(reason)));
        let (view, name) = (self.context.view.load(), &target.repository);
        if target.rule().is_none() {
            return Ok(Started::Ended(SignatureFetch::Done));
        }
        let Some(image) = view.tables().image(name, digest)? else {
            return failed(
                "the image is not recorded yet, which needs its upstream and a majority of the nodes".into(),
            );
        };
        if !self.is_due(name, &image, occasion)? {
            return Ok(Started::Ended(SignatureFetch::Done));
        }
        if target.origin.is_none() {
            return failed(match &target.filtered_by {
                Some(rule) if view.is_offline(rule) => format!("cache rule '{rule}' is offline"),
                Some(rule) => Failure::Filtered(rule.clone()).explain(),
                None => "the caller may not import from the upstream".into(),
            });
        }
        let (key, last) = ((name.clone(), *digest), view.tables().signature_fetch(name, digest)?);
        if let Some((rule_version, end)) = self.recent.get(&key).filter(|_| occasion != Occasion::Refresh)
            && rule_version == self.context.rule_version(target)
            && (last.is_some() || end != SignatureFetch::Done)
        {
            return Ok(Started::Ended(end));
        }
        let is_background = matches!(occasion, Occasion::Import | Occasion::Report);
        let priority = self.priorities.join(&key, if is_background { Priority::Background } else { caller.priority() });
        let is_repeated = last.is_some();
        if let Some(end) = self.fetches.follow(&key) {
            return Ok(Started::Running { end, is_repeated });
        }
        if self.fetches.len() >= if is_background { MAX_FETCHES / 2 } else { MAX_FETCHES } {
            return Err(Failure::Busy);
        }
        // The image's own miss has paid for the first lookup.
        if is_repeated {
            self.context.limits.charge_revalidation(&self.context.limits.payer(caller))?;
        }
        let lead = match self.fetches.claim(key) {
            Flight::Follow(end) => return Ok(Started::Running { end, is_repeated }),
            Flight::Lead(lead) => lead,
        };
        let (end, fetcher, caller, target) = (lead.follow(), self.clone(), caller.clone(), target.clone());
        self.context.host.tasks.spawn_for_request("signatures", async move {
            let drain = fetcher.context.host.tasks.drain();
            tokio::select! {
                () = drain.begun() => {}
                () = fetcher.run(&caller, &target, lead, last, priority.for_upstream()) => {}
            }
        });
        Ok(Started::Running { end, is_repeated })
    }

    /// Runs a fetch and publishes its end. `last` is the record that was found too old.
    async fn run(
        &self,
        caller: &Caller,
        target: &Target,
        lead: Lead<Key, SignatureFetch>,
        last: Option<FetchedSignatures>,
        priority: SharedPriority,
    ) {
        let ((name, image), rule_version) = (lead.key(), self.context.rule_version(target));
        let is_done_elsewhere = || self.context.view.load().tables().signature_fetch(name, image).map(|it| it != last);
        let lease_key = LeaseKey::Signatures(name.clone(), *image);
        let work = async {
            // Nothing could be stored without a majority, so the upstream is not asked then.
            self.context.barrier().await?;
            while !is_done_elsewhere()? {
                let Ok(_lease) = self.context.transfer.lease().claim(&lease_key).await else {
                    sleep(LEASE_PAUSE).await;
                    continue;
                };
                self.context.barrier().await?;
                if is_done_elsewhere()? {
                    break;
                }
                let downloaded = Box::pin(Download::new(self, caller, target, *image, priority)?.run()).await;
                self.context.metrics.fetched_signatures(downloaded.is_ok());
                return downloaded;
            }
            Ok::<_, Failure>(())
        };
        let (end, is_shared) = match timeout(FETCH_TIMEOUT, work).await {
            Ok(Ok(())) => (SignatureFetch::Done, true),
            Ok(Err(failure)) => {
                let is_own =
                    failure.is_priority_specific() || failure.is_loop() || matches!(failure, Failure::Limited(_));
                (SignatureFetch::Failed(explain(&failure)), !is_own)
            }
            Err(_) => (SignatureFetch::Failed("the upstream took too long".into()), true),
        };
        if is_shared {
            self.recent.put(lead.key().clone(), (rule_version, end.clone()), self.negative_ttl());
        }
        lead.publish(end);
    }

    /// Returns the image, and the stored indexes that list it directly or not.
    fn with_indexes(&self, name: &Name, digest: &Digest) -> Result<Vec<Digest>, StoreError> {
        let view = self.context.view.load();
        let (mut found, mut next) = (vec![*digest], 0);
        while let Some(child) = found.get(next).copied() {
            let mut indexes = Vec::new();
            for index in view.tables().parent_lists(name, &child)?.iter().filter(|index| !found.contains(index)) {
                indexes.extend(view.tables().image(name, index)?.map(|index| (index.pushed_at, index.digest)));
            }
            indexes.sort_unstable();
            found.extend(indexes.iter().rev().map(|(_, index)| *index).take(MAX_IMAGES - found.len()));
            next += 1;
        }
        Ok(found)
    }

    /// Forgets the end of the latest fetch, as if its time had passed.
    #[cfg(test)]
    pub(super) fn forget_end(&self, name: &Name, digest: Digest) {
        self.recent.remove(&(name.clone(), digest));
    }

    fn negative_ttl(&self) -> Duration {
        Duration::from_secs(self.context.config.negative_seconds)
    }
}

/// Returns the reason for a failure, as a clause for the client. It names no address but the upstream's host.
fn explain(failure: &Failure) -> String {
    match failure {
        Failure::Absent => "a blob of a signature is missing".into(),
        Failure::Filtered(_) => failure.explain(),
        Failure::Upstream(UpstreamError::Blocked { host, .. }) => format!("{host} leads to an address that is refused"),
        Failure::Upstream(error) => error.to_string(),
        Failure::Unavailable(_) => "the cluster cannot record changes at present".into(),
        Failure::Busy => "too many fetches are waiting".into(),
        Failure::Unexpected(what) => format!("{what} failed"),
        other => other.clone().into_error().to_string(),
    }
}
