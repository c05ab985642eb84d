//! Copies images into this node's region, because a replication rule names it or because it is a disaster recovery
//! region. Pending images are in a per-region queue in the replicated state, which survives restarts and leader
//! changes. One node of the region is responsible for each image: the first live owner of its manifest digest (see
//! `copies`).
//!
//! Invariants:
//! - An image is complete only when the required number of owners in the region have each of its blobs.
//! - Each blob crosses between two regions only once.
//! - No upstream is contacted.
//! - Memory use is bounded by one page and a few images (invariant 12).

mod backfill;
mod backlog;
mod copies;
mod looks;
mod metrics;
mod queue;

use std::{sync::Arc, time::Duration};

use flotilla_base::{NodeId, store::StoreError};
use flotilla_consensus::ProposeError;
use flotilla_runtime::{Host, Published};
use flotilla_state::{BackfillStatus, Op, REPLICATIONS_MAX, ReplicationRecord, ReplicationReport, View, WaitingImage};
use flotilla_transfer::Transfer;
use prometheus_client::registry::Registry;
use tokio::{sync::Semaphore, time::Instant};

use self::{
    metrics::Metrics,
    queue::{Step, Work, is_setback},
};
use crate::{Govern, Link, ReplicationConfig};

/// Maximum number of images that one node replicates at once.
const IMAGES_MOST: usize = 8;
/// Minimum time between two reports. All results from that time are recorded in one log entry.
const REPORT_AGAIN: Duration = Duration::from_millis(100);
/// Minimum time between two scans of the queue, however many images arrive.
const LOOK_AGAIN: Duration = Duration::from_secs(1);
/// Maximum time between two scans of an unchanged queue. Another node may have died, leaving its images to this one.
const LOOK_AT_LEAST: Duration = Duration::from_secs(30);
/// How soon to scan again after a failed attempt. The image's record says when its next attempt is due.
const LOOK_AFTER_SETBACK: Duration = Duration::from_secs(5);

pub struct ReplicationParts {
    pub node: NodeId,
    pub host: Host,
    pub view: Published<View>,
    pub transfer: Arc<Transfer>,
    pub group: Arc<dyn Govern>,
    pub link: Arc<Link>,
    pub config: ReplicationConfig,
}

/// The replication job.
pub struct Replication {
    node: NodeId,
    host: Host,
    view: Published<View>,
    transfer: Arc<Transfer>,
    group: Arc<dyn Govern>,
    link: Arc<Link>,
    /// Limits concurrent blob copies, with one permit per copy.
    places: Arc<Semaphore>,
    metrics: Metrics,
}

impl Replication {
    /// Starts the job, which runs until the node stops.
    pub fn start(parts: ReplicationParts, registry: &mut Registry) {
        let ReplicationParts { node, host, view, transfer, group, link, config } = parts;
        let places = Arc::new(Semaphore::new(config.concurrent.max(1)));
        let metrics = Metrics::register(registry);
        let job = Arc::new(Self { node, host, view, transfer, group, link, places, metrics });
        let tasks = job.host.tasks.clone();
        tasks.spawn("replication", job.clone().live());
        tasks.spawn("replication backlog", job.clone().watch_backlog());
        tasks.spawn("replication backfills", job.lead());
    }

    async fn live(self: Arc<Self>) {
        let drain = self.host.tasks.drain();
        let (mut view, mut work) = (self.view.clone(), Work::new(self.view.load().replication_since));
        loop {
            let begun = tokio::select! {
                () = drain.begun() => return,
                begun = self.begin(&mut work) => begun,
            };
            if let Err(error) = begun {
                tracing::warn!(
                    error = &error as &dyn std::error::Error,
                    "failed to read the replication queue"
                );
                work.end_look();
            }
            let seen = work.looks.seen;
            tokio::select! {
                () = drain.begun() => return,
                Some(ended) = work.tasks.join_next() => match ended {
                    Ok(report) => work.tell(report),
                    // These tasks do not panic and are never aborted. If one did, its image would wait until the node
                    // restarts.
                    Err(error) => tracing::error!(%error, "a replication task failed"),
                },
                () = tokio::time::sleep_until(work.report_at), if !work.reports.is_empty() => {
                    tokio::select! {
                        () = drain.begun() => return,
                        () = self.report(&mut work) => {}
                    }
                }
                () = tokio::time::sleep_until(work.looks.next()), if work.looks.is_through => {
                    work.looks.begin(self.view.load().replication_since, Instant::now());
                }
                news = view.wait_until(|view| view.replication_since != seen), if work.looks.is_listening() => {
                    if news.is_none() {
                        return;
                    }
                    work.looks.hear();
                }
            }
        }
    }

    /// Starts replicating images from the queue, until enough are running or no more are due.
    async fn begin(self: &Arc<Self>, work: &mut Work) -> Result<(), StoreError> {
        while !work.looks.is_through && work.tasks.len() < IMAGES_MOST && work.reports.len() < REPLICATIONS_MAX {
            let Some(image) = self.next(work).await? else {
                work.end_look();
                return Ok(());
            };
            if work.running.contains(&image) {
                continue;
            }
            let begun = Instant::now();
            let step = self.judge(&image, &mut work.looks)?;
            work.looks.spend(begun.elapsed());
            match step {
                Step::Leave => {}
                Step::Wait(time) => work.looks.wait(time, begun),
                Step::Tell(report) => {
                    work.running.insert(image);
                    work.tell(report);
                }
                Step::Bring(errand) => {
                    work.running.insert(image);
                    work.tasks.spawn(self.clone().bring(errand));
                }
                Step::List(listed) => {
                    if let Err(error) = self.group.propose(Op::ReplicateListed(Box::new(listed))).await {
                        tracing::debug!(%error, "failed to queue the children of an index for replication");
                        work.looks.wait(LOOK_AFTER_SETBACK, Instant::now());
                    }
                }
            }
        }
        Ok(())
    }

    /// Records the pending results in the replicated state. On failure they are kept for the next attempt.
    async fn report(&self, work: &mut Work) {
        let reports: Vec<ReplicationReport> = work.reports.iter().take(REPLICATIONS_MAX).cloned().collect();
        let told = reports.len();
        match self.group.propose(Op::RecordReplication(reports)).await {
            Ok(()) | Err(ProposeError::Refused(_)) => {
                let now = Instant::now();
                for report in work.reports.drain(..told) {
                    self.metrics.ended(report.outcome);
                    work.running.remove(&report.image);
                    if is_setback(report.outcome) {
                        work.looks.wait(LOOK_AFTER_SETBACK, now);
                    }
                }
                work.report_at = now + REPORT_AGAIN;
            }
            Err(error) => {
                tracing::debug!(%error, "failed to record replication results; retrying later");
                work.report_at = Instant::now() + LOOK_AGAIN;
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

/// Returns the status of the backfill that queued the image, if any.
fn status_of_backfill(view: &View, record: &ReplicationRecord) -> Result<Option<BackfillStatus>, StoreError> {
    let Some(number) = record.backfill else { return Ok(None) };
    Ok(view.tables().backfill(number)?.map(|backfill| backfill.status))
}
