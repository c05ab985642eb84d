//! Copies images into this node's region. A region gets images if a replication rule names it, or if it is a disaster
//! recovery region.
//!
//! Pending images wait in one queue per region. The queues are in the replicated state, so they survive restarts and
//! leader changes. Each image is handled by one node of the region: the first live node that the hash ring gives for
//! its manifest digest (see `copies`).
//!
//! Invariants:
//! - An image is complete only when each of its blobs is on the required number of nodes in the region.
//! - Each blob crosses between two regions only once.
//! - No upstream is contacted.
//! - Only one page of the queue and a few images are in memory at a time.

mod backfill;
mod backlog;
mod copies;
mod metrics;
mod queue;
mod scan_schedule;

use std::{sync::Arc, time::Duration};

use flotilla_base::{NodeId, store::StoreError};
use flotilla_consensus::ProposeError;
use flotilla_runtime::{Host, Published, panics};
use flotilla_state::{BackfillStatus, MAX_REPLICATIONS, Op, ReplicationRecord, ReplicationReport, View, WaitingImage};
use flotilla_transfer::Transfer;
use prometheus_client::registry::Registry;
use tokio::{sync::Semaphore, time::Instant};

use self::{
    metrics::Metrics,
    queue::{QueueAction, QueueWorker, will_retry},
};
use crate::{CrossRegionLimiter, RaftGroup, ReplicationConfig, leader::spawn_leader_job};

/// Maximum number of images that one node replicates at once.
const MAX_CONCURRENT_IMAGES: usize = 8;
/// Minimum time between two proposals that record replication results. All results from that time share one log entry.
const REPORT_INTERVAL: Duration = Duration::from_millis(100);
/// Minimum time between two scans of the queue, however many images arrive.
const MIN_SCAN_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum time between two scans of the queue. Even an unchanged queue must be scanned again: if another node has
/// died, this node may now be responsible for that node's images.
const MAX_SCAN_INTERVAL: Duration = Duration::from_secs(30);
/// How soon the queue is scanned again after an image failed to replicate. That scan retries the image only if the
/// image's own retry delay has passed.
const RESCAN_AFTER_FAILURE: Duration = Duration::from_secs(5);

pub struct ReplicationParts {
    pub node: NodeId,
    pub host: Host,
    pub view: Published<View>,
    pub transfer: Arc<Transfer>,
    pub group: Arc<dyn RaftGroup>,
    pub limiter: Arc<CrossRegionLimiter>,
    pub config: ReplicationConfig,
}

/// The replication job.
pub struct Replication {
    node: NodeId,
    host: Host,
    view: Published<View>,
    transfer: Arc<Transfer>,
    group: Arc<dyn RaftGroup>,
    limiter: Arc<CrossRegionLimiter>,
    /// Limits concurrent blob copies, with one permit per copy.
    copy_slots: Arc<Semaphore>,
    metrics: Metrics,
}

impl Replication {
    /// Starts the job, which runs until the node stops.
    pub fn start(parts: ReplicationParts, registry: &mut Registry) {
        let ReplicationParts { node, host, view, transfer, group, limiter, config } = parts;
        let copy_slots = Arc::new(Semaphore::new(config.concurrent.max(1)));
        let metrics = Metrics::register(registry);
        let job = Arc::new(Self { node, host, view, transfer, group, limiter, copy_slots, metrics });
        job.host.tasks.spawn_job("replication", job.clone(), Self::run_loop);
        job.host.tasks.spawn_job("replication backlog", job.clone(), Self::watch_backlog);
        spawn_leader_job(&job.host, job.group.clone(), "replication backfills", job.clone(), Self::lead);
    }

    async fn run_loop(self: Arc<Self>) {
        let drain = self.host.tasks.drain();
        let (mut view, mut work) = (self.view.clone(), QueueWorker::new(self.view.load().replication_since));
        loop {
            let begun = tokio::select! {
                () = drain.begun() => return,
                begun = self.start_due_images(&mut work) => begun,
            };
            if let Err(error) = begun {
                tracing::warn!(error = &error as &dyn std::error::Error, "failed to read the replication queue");
                work.end_scan();
            }
            let seen = work.schedule.seen;
            tokio::select! {
                () = drain.begun() => return,
                Some(ended) = work.tasks.join_next() => if let Some(report) = panics::propagate(ended) {
                    work.push_report(report);
                },
                () = tokio::time::sleep_until(work.report_at), if !work.reports.is_empty() => {
                    tokio::select! {
                        () = drain.begun() => return,
                        () = self.report(&mut work) => {}
                    }
                }
                () = tokio::time::sleep_until(work.schedule.next()), if work.schedule.is_finished => {
                    work.schedule.begin(self.view.load().replication_since, Instant::now());
                }
                changed = view.wait_until(|view| view.replication_since != seen), if work.schedule.is_listening() => {
                    if changed.is_none() {
                        return;
                    }
                    work.schedule.on_change();
                }
            }
        }
    }

    /// Takes the images that are due from the queue, and starts replicating them. Stops at the end of the queue, or
    /// when too many images are in progress.
    async fn start_due_images(self: &Arc<Self>, work: &mut QueueWorker) -> Result<(), StoreError> {
        while !work.schedule.is_finished
            && work.tasks.len() < MAX_CONCURRENT_IMAGES
            && work.reports.len() < MAX_REPLICATIONS
        {
            let Some(image) = self.next_queued(work).await? else {
                work.end_scan();
                return Ok(());
            };
            if work.running.contains(&image) {
                continue;
            }
            let begun = Instant::now();
            let step = self.choose_action(&image, &mut work.schedule)?;
            work.schedule.spend(begun.elapsed());
            match step {
                QueueAction::Skip => {}
                QueueAction::Wait(time) => work.schedule.rescan_in(time, begun),
                QueueAction::Report(report) => {
                    work.running.insert(image);
                    work.push_report(report);
                }
                QueueAction::Replicate(task) => {
                    work.running.insert(image);
                    work.tasks.spawn(self.clone().replicate_image(task));
                }
                QueueAction::QueueChildren(listed) => {
                    if let Err(error) = self.group.propose(Op::ReplicateListed(Box::new(listed))).await {
                        tracing::debug!(%error, "failed to queue the parts of an image for replication");
                        work.schedule.rescan_in(RESCAN_AFTER_FAILURE, Instant::now());
                    }
                }
            }
        }
        Ok(())
    }

    /// Records the pending results in the replicated state. On failure they are kept for the next attempt.
    async fn report(&self, work: &mut QueueWorker) {
        let reports: Vec<ReplicationReport> = work.reports.iter().take(MAX_REPLICATIONS).cloned().collect();
        let count = reports.len();
        match self.group.propose(Op::RecordReplication(reports)).await {
            Ok(()) | Err(ProposeError::Refused(_)) => {
                let now = Instant::now();
                for report in work.reports.drain(..count) {
                    self.metrics.ended(report.outcome);
                    work.running.remove(&report.image);
                    if will_retry(report.outcome) {
                        work.schedule.rescan_in(RESCAN_AFTER_FAILURE, now);
                    }
                }
                work.report_at = now + REPORT_INTERVAL;
            }
            Err(error) => {
                tracing::debug!(%error, "failed to record replication results; retrying later");
                work.report_at = Instant::now() + MIN_SCAN_INTERVAL;
            }
        }
    }

    fn region(&self, view: &View) -> String {
        view.cluster.map.region_of(self.node).unwrap_or_default().to_owned()
    }
}

/// Returns whether a queued image should still be replicated to the region.
fn is_wanted(view: &View, region: &str, image: &WaitingImage, record: &ReplicationRecord) -> Result<bool, StoreError> {
    if status_of_backfill(view, record)? == Some(BackfillStatus::Stopping) {
        return Ok(false);
    }
    Ok(view.wanted_regions(Some(&image.repository)).contains(region))
}

/// Returns the status of the backfill (a job that replicates existing images) that queued the image, if any.
fn status_of_backfill(view: &View, record: &ReplicationRecord) -> Result<Option<BackfillStatus>, StoreError> {
    let Some(number) = record.backfill else { return Ok(None) };
    Ok(view.tables().backfill(number)?.map(|backfill| backfill.status))
}
