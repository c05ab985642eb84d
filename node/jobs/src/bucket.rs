//! Keeps every durable blob in the bucket, and nothing else. See `docs/design/bucket.md`. The job has four parts:
//! - This module makes the state follow the node's configuration, and counts the blobs.
//! - `probe` checks that this node reaches the cluster's bucket.
//! - `uploads` uploads and checks this node's share of the blobs.
//! - `sweep` runs on one node, and deletes the objects that nothing needs.
//!
//! Each node adds or removes only itself as a user of the bucket, so a rolling restart cannot switch it back and forth.

mod holders;
mod metrics;
mod probe;
mod roster;
mod sweep;
mod unconfirmed;
mod unneeded;
mod uploads;
mod verdict;

use std::{
    cmp::{max_by_key, min_by_key},
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use flotilla_base::causes;
use flotilla_oci::Digest;
use flotilla_registry::document::{BucketUse, DocumentId};
use flotilla_runtime::{Published, TtlCache};
use flotilla_state::{BlobRecord, ObjectId, Op, View};
use flotilla_transfer::{BucketReport, keep_lists};
use parking_lot::Mutex;
use prometheus_client::registry::Registry;
use tokio::{
    sync::{Notify, watch},
    time::{Instant, sleep, timeout},
};

use self::metrics::BucketMetrics;
use crate::{CollectionConfig, RaftGroup, Replicas, run_error::RunError};

const PAGE_SIZE: usize = 1_000;
/// The time between two probes of a bucket that works.
const PROBE_INTERVAL: Duration = Duration::from_secs(60);
/// The pause before a change of the state, or a sweep that could not begin, is tried again.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);
/// The pause between two counts. It is also at least [`PAUSE_FACTOR`] times as long as the last count took.
const COUNT_PAUSE: Duration = Duration::from_secs(1);
const PAUSE_FACTOR: u32 = 30;
/// The time between two repair runs while the blobs return to the disks.
const RETURN_INTERVAL: Duration = Duration::from_secs(5);
/// Maximum number of blobs in the queue of uploads. The next count finds the others.
const MAX_QUEUED: usize = 16_384;

pub struct BucketParts {
    pub replicas: Arc<Replicas>,
    pub group: Arc<dyn RaftGroup>,
    /// This node's `bucket.url`.
    pub url: Option<String>,
    pub collection: CollectionConfig,
}

pub struct BucketJob {
    replicas: Arc<Replicas>,
    group: Arc<dyn RaftGroup>,
    url: Option<String>,
    sweep_interval: Duration,
    object_grace: Duration,
    state: Mutex<State>,
    /// The name of a node that reaches the cluster's bucket, while this node reaches another under the same URL.
    differs_from: watch::Sender<Option<String>>,
    /// Whether this node cannot use the bucket while another in its region can. It then leaves its work to the others.
    lacks_access: watch::Sender<bool>,
    has_counted: Notify,
    has_queued: Notify,
    /// For each blob whose upload has failed, the time of its next attempt and the number of failures.
    retries: TtlCache<Digest, (Instant, u32)>,
    metrics: BucketMetrics,
}

#[derive(Default)]
struct State {
    report: BucketReport,
    errors: BTreeMap<Activity, String>,
    queue: BTreeSet<Digest>,
    last_dequeued: Option<Digest>,
    /// The URL and the name of this cluster's keep list, once it is known to exist. Without it, another cluster would
    /// take new objects for orphans.
    keep_list: Option<(String, String)>,
    evidence: unconfirmed::Evidence,
    /// The grace periods that the last sweep could not write. Without them, a full bucket would never get room.
    unsaved: Option<unneeded::Unneeded>,
}

impl State {
    /// Returns whether a probe has found the cluster's bucket, with its keep list.
    fn may_write(&self, view: &View) -> bool {
        self.keep_list.is_some() && self.keep_list == keep_list(view)
    }
}

/// The activities whose last error is reported, the most telling first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Activity {
    Setup,
    Probe,
    Upload,
    Sweep,
}

impl BucketJob {
    /// Starts the job, which is idle while the cluster has no bucket.
    pub fn start(parts: BucketParts, registry: &mut Registry) -> Arc<Self> {
        let BucketParts { replicas, group, url, collection } = parts;
        let job = Arc::new(Self {
            replicas,
            group,
            url,
            sweep_interval: Duration::from_secs(collection.grace_seconds.max(collection.every_seconds).max(1)),
            object_grace: Duration::from_secs(collection.object_grace_seconds),
            state: Mutex::default(),
            differs_from: watch::Sender::default(),
            lacks_access: watch::Sender::default(),
            has_counted: Notify::new(),
            has_queued: Notify::new(),
            retries: TtlCache::new(MAX_QUEUED),
            metrics: BucketMetrics::register(registry),
        });
        job.update(|_| {});
        job.replicas.host.tasks.spawn_job("bucket", job.clone(), |running| async move {
            let mut views = running.replicas.view.clone();
            let work = async {
                views.wait_until(|view| running.url.is_some() || view.bucket().is_some()).await?;
                tokio::select! {
                    biased;
                    ended = Box::pin(running.follow_configuration()) => ended,
                    ended = Box::pin(running.run_probes()) => ended,
                    ended = Box::pin(running.run_counts()) => ended,
                    ended = Box::pin(running.run_uploads()) => ended,
                    () = Box::pin(running.run_sweeps()) => None,
                    () = Box::pin(running.replicas.transfer.watch_bucket_regions()) => None,
                }
            };
            running.replicas.host.tasks.drain().unless_begun(work).await;
        });
        job
    }

    /// Changes the job's state, and publishes the resulting report.
    fn update(&self, change: impl FnOnce(&mut State)) {
        let (view, mut state) = (self.replicas.view.load(), self.state.lock());
        change(&mut state);
        let url = view.bucket().map(|bucket| &bucket.url).or(self.url.as_ref());
        let report = url.map(|url| BucketReport {
            url: url.clone(),
            is_on: view.is_bucket_on() || view.bucket().is_none(),
            error: state.errors.values().next().cloned(),
            ..state.report.clone()
        });
        self.metrics.show(&report.clone().unwrap_or_default());
        self.replicas.transfer.set_bucket_report(report);
    }

    fn record<T>(&self, activity: Activity, outcome: &Result<T, RunError>) {
        self.update(|state| match outcome {
            Ok(_) => drop(state.errors.remove(&activity)),
            Err(error) => {
                if state.errors.insert(activity, causes(error)).is_none() {
                    tracing::warn!(error = causes(error), "failed to use the bucket");
                }
            }
        });
    }

    /// Keeps this node listed in the bucket's document for exactly as long as its configuration leads to that bucket.
    /// Another URL therefore turns the old bucket off, and then the new one on.
    async fn follow_configuration(&self) -> Option<()> {
        let (mut views, node) = (self.replicas.view.clone(), self.replicas.node);
        let (mut differs_from, mut lacks_access) = (self.differs_from.subscribe(), self.lacks_access.subscribe());
        loop {
            let (view, is_foreign) = (views.load(), differs_from.borrow_and_update().is_some());
            let is_unfit = *lacks_access.borrow_and_update() || is_foreign;
            let first = |url| BucketUse { url, nodes: BTreeSet::new(), cutoff: view.meta.time };
            let wanted = view.bucket().cloned().or_else(|| self.url.clone().map(first)).map(|mut bucket| {
                bucket.nodes.retain(|id| *id != node && view.cluster.admits(*id));
                // Only the configuration turns the bucket off, so its last node never yields.
                let yields = is_unfit && !bucket.nodes.is_empty();
                bucket.nodes.extend((self.url.as_ref() == Some(&bucket.url) && !yields).then_some(node));
                bucket
            });
            let is_present = view.cluster.present().any(|other| other.id() == node);
            let outcome = match wanted.filter(|wanted| is_present && Some(wanted) != view.bucket()) {
                Some(_) if !view.meta.knows_buckets() => Err(RunError::BucketNeedsLevel),
                Some(wanted) => self.put_document(&view, wanted).await,
                None => self.check_url(&view),
            };
            // Other nodes change the document at the same moment, and a majority may be missing. Status says so.
            if !matches!(outcome, Err(RunError::Propose(_))) {
                self.record(Activity::Setup, &outcome);
            }
            let has_changed = |now: &View| !has_same_bucket(now, &view) || now.meta.level != view.meta.level;
            match outcome {
                Ok(()) => tokio::select! {
                    biased;
                    changed = views.wait_until(has_changed) => drop(changed?),
                    _ = differs_from.changed() => {}
                    _ = lacks_access.changed() => {}
                },
                Err(_) => wait_at_most(RETRY_INTERVAL, &mut views, has_changed).await?,
            }
        }
    }

    async fn put_document(&self, view: &View, bucket: BucketUse) -> Result<(), RunError> {
        let (expect_revision, document) = (revision(view), Box::new(bucket.into()));
        Ok(self.group.propose(Op::PutDocument { expect_revision, document }).await?)
    }

    /// Fails if this node's `bucket.url` has no effect, because other nodes ask for another bucket.
    fn check_url(&self, view: &View) -> Result<(), RunError> {
        match self.url.as_ref().zip(view.bucket()) {
            Some((own, used)) if *own != used.url && view.is_bucket_on() => {
                Err(RunError::OtherBucketUrl { own: own.clone(), used: used.url.clone() })
            }
            _ => Ok(()),
        }
    }

    async fn run_counts(&self) -> Option<()> {
        let (mut views, mut askers) = (self.replicas.view.clone(), None);
        loop {
            let (view, began) = (views.load(), Instant::now());
            // The regions that must keep the blobs on their disks may have changed.
            let now_asking = view.bucket().map(|bucket| (bucket.nodes.clone(), view.is_bucket_on()));
            let is_returning = view.bucket().is_some() && !view.is_bucket_on();
            if std::mem::replace(&mut askers, now_asking) != askers || is_returning {
                self.replicas.transfer.blobs().reconsider_unevictable();
                self.replicas.run_now();
            }
            let has_work = self.count(&view).await.unwrap_or_else(|error| {
                tracing::debug!(error = causes(&error), "failed to count the blobs in the bucket");
                true
            });
            let pause = if is_returning { RETURN_INTERVAL } else { COUNT_PAUSE };
            sleep(pause.max(began.elapsed().min(PROBE_INTERVAL) * PAUSE_FACTOR)).await;
            if !has_work {
                let has_changed = |now: &View| {
                    !has_same_bucket(now, &view)
                        || now.bucket().is_some() && now.recent_blobs.has_any_after(view.applied)
                };
                let longest = PROBE_INTERVAL.min(self.sweep_interval);
                wait_at_most(longest, &mut views, has_changed).await?;
            }
        }
    }

    /// Counts the blobs, and queues those that this node must handle. Returns whether any node has work left.
    async fn count(&self, view: &View) -> Result<bool, RunError> {
        if view.bucket().is_none() {
            self.update(|state| {
                (state.report, state.keep_list, state.evidence) = Default::default();
                state.errors.retain(|activity, _| *activity == Activity::Setup);
            });
            return Ok(false);
        }
        let (mut counted, mut due, is_on) = (BucketReport::default(), Vec::new(), view.is_bucket_on());
        let (mut has_work, mut landmarks) = (!is_on, None);
        each_blob(view, |digest, record| {
            let len = record.size.unwrap_or_default().0;
            match record.object() {
                Some(object) if object.is_damaged => counted.damaged += 1,
                Some(_) => counted.stored.add(len),
                None => {}
            }
            if let Some(object) = record.intact_object().filter(|_| !record.condemned) {
                let (found, age) = ((*digest, object.id), |object: &(Digest, ObjectId)| object.1.began_at);
                let [oldest, newest] = landmarks.unwrap_or([found; 2]);
                landmarks = Some([min_by_key(oldest, found, age), max_by_key(newest, found, age)]);
            }
            if is_on && uploads::lacks_object(view, digest, record) {
                counted.waiting.add(len);
            }
            if uploads::has_work(view, digest, record) {
                has_work = true;
                let is_paused = self.retries.get(digest).is_some_and(|(at, _)| at > Instant::now());
                if due.len() < MAX_QUEUED && !is_paused && self.replicas.is_uploader(view, digest, record) {
                    due.push(*digest);
                }
            }
        })
        .await?;
        let BucketReport { stored, waiting, damaged, .. } = counted;
        self.update(|state| {
            state.report =
                BucketReport { stored, waiting, damaged, landmarks, is_counted: true, ..state.report.clone() };
            if due.is_empty() && waiting.blobs == 0 {
                state.errors.remove(&Activity::Upload);
            }
        });
        self.has_counted.notify_one();
        self.enqueue(due);
        if !is_on && stored.blobs + damaged == 0 && self.group.is_leader() {
            // No object was recorded during the count, or else the document's revision has changed.
            let id = DocumentId::of::<BucketUse>("");
            self.group.propose(Op::DeleteDocument { id, expect_revision: revision(view) }).await?;
            tracing::info!("all blobs are back on the disks, and the cluster no longer uses the bucket");
        }
        Ok(has_work)
    }
}

/// Waits for a view that `is_wanted`, or until `limit` has passed. Returns `None` if no view will ever follow.
async fn wait_at_most(limit: Duration, views: &mut Published<View>, is_wanted: impl Fn(&View) -> bool) -> Option<()> {
    timeout(limit, views.wait_until(is_wanted)).await.map_or(Some(()), |view| view.map(drop))
}

fn has_same_bucket(one: &View, other: &View) -> bool {
    revision(one) == revision(other) && Arc::ptr_eq(&one.cluster, &other.cluster)
}

/// Returns the revision of the bucket's document, or 0 if there is none.
fn revision(view: &View) -> u64 {
    view.documents.record(&DocumentId::of::<BucketUse>("")).map_or(0, |record| record.revision)
}

/// Returns the bucket's URL, and the name of this cluster's keep list.
fn keep_list(view: &View) -> Option<(String, String)> {
    Some((view.bucket()?.url.clone(), keep_lists::of_cluster(view.meta.cluster?, view.meta.cluster_epoch)))
}

/// Returns the nonces of the state's objects that another cluster or epoch has uploaded.
async fn inherited_objects(view: &View) -> Result<BTreeSet<u64>, RunError> {
    let is_inherited = |id: &ObjectId| Some(id.cluster) != view.meta.cluster || id.epoch != view.meta.cluster_epoch;
    let mut nonces = BTreeSet::new();
    each_blob(view, |_, record| nonces.extend(record.object().map(|it| it.id).filter(is_inherited).map(|id| id.nonce)))
        .await?;
    Ok(nonces)
}

async fn each_blob(view: &View, mut visit: impl FnMut(&Digest, &BlobRecord)) -> Result<(), RunError> {
    let mut after = None;
    loop {
        let page = view.tables().blobs_page(after.as_ref(), PAGE_SIZE)?;
        page.iter().for_each(|(digest, record)| visit(digest, record));
        after = page.last().map(|(digest, _)| *digest).filter(|_| page.len() == PAGE_SIZE);
        if after.is_none() {
            return Ok(());
        }
        tokio::task::yield_now().await;
    }
}
