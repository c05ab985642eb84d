//! Scans a region's replication queue, oldest image first, and decides what to do with each image. `scan_schedule`
//! decides when to scan.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    time::Duration,
};

use flotilla_base::{ByteLen, LogIndex, store::StoreError};
use flotilla_oci::{Digest, Manifest};
use flotilla_registry::image::Provenance;
use flotilla_state::{
    BackfillStatus, ListedImages, MAX_REPLICATIONS, ReplicationOutcome, ReplicationRecord, ReplicationReport,
    ReplicationState, Tables, WaitingImage,
};
use tokio::{task::JoinSet, time::Instant};

use super::{Replication, copies::ReplicationTask, is_wanted, scan_schedule::ScanSchedule, status_of_backfill};

/// Number of queue entries read at a time.
const PAGE_SIZE: usize = 256;

/// This node's in-memory state while it works through its region's queue.
pub(super) struct QueueWorker {
    pub(super) tasks: JoinSet<ReplicationReport>,
    /// The images that are being replicated, or whose result is not recorded yet.
    pub(super) running: BTreeSet<WaitingImage>,
    pub(super) reports: Vec<ReplicationReport>,
    /// The earliest time at which the next batch of results may be recorded.
    pub(super) report_at: Instant,
    pub(super) schedule: ScanSchedule,
    page: VecDeque<WaitingImage>,
}

/// The action to take for one queued image.
pub(super) enum QueueAction {
    /// There is nothing to do, or another node is responsible.
    Skip,
    /// Wait this long before the next attempt to replicate the image.
    Wait(Duration),
    Report(ReplicationReport),
    Replicate(ReplicationTask),
    /// These children or attachments of an image have to be queued too.
    QueueChildren(ListedImages),
}

impl QueueWorker {
    pub(super) fn new(seen: LogIndex) -> Self {
        let now = Instant::now();
        Self {
            tasks: JoinSet::new(),
            running: BTreeSet::new(),
            reports: Vec::new(),
            report_at: now,
            schedule: ScanSchedule::new(seen, now),
            page: VecDeque::new(),
        }
    }

    pub(super) fn end_scan(&mut self) {
        self.page.clear();
        self.schedule.end(Instant::now());
    }

    pub(super) fn push_report(&mut self, report: ReplicationReport) {
        if will_retry(report.outcome) {
            self.schedule.count_failure();
        }
        self.reports.push(report);
    }
}

/// Returns whether the attempt did not succeed and will be retried.
pub(super) fn will_retry(outcome: ReplicationOutcome) -> bool {
    matches!(outcome, ReplicationOutcome::Failed(_) | ReplicationOutcome::NotYet)
}

impl Replication {
    pub(super) async fn next_queued(&self, work: &mut QueueWorker) -> Result<Option<WaitingImage>, StoreError> {
        if work.page.is_empty() {
            tokio::task::yield_now().await;
            let view = self.view.load();
            let page = view.tables().waiting_page(&self.region(&view), work.schedule.after(), PAGE_SIZE)?;
            work.page = page.into_iter().map(|(image, _)| image).collect();
            if let Some(last) = work.page.back() {
                work.schedule.page_read(last);
            }
        }
        Ok(work.page.pop_front())
    }

    /// Decides what to do with a queued image, using only the local state.
    pub(super) fn choose_action(
        &self,
        image: &WaitingImage,
        schedule: &mut ScanSchedule,
    ) -> Result<QueueAction, StoreError> {
        if !self.transfer.leads_region(&image.digest) {
            return Ok(QueueAction::Skip);
        }
        let view = self.view.load();
        let (tables, region) = (view.tables(), self.region(&view));
        let (Some(repository), Some(stored), Some(record)) = (
            tables.repository(&image.repository)?,
            tables.image(&image.repository, &image.digest)?,
            tables.replication(&image.repository, &image.digest, &region)?,
        ) else {
            // The image was deleted after the page was read.
            return Ok(QueueAction::Skip);
        };
        let report_action = |outcome| {
            let (region, image) = (region.clone(), image.clone());
            QueueAction::Report(ReplicationReport { region, image, incarnation: repository.incarnation, outcome })
        };
        if !is_wanted(&view, &region, image, &record)? {
            return Ok(report_action(ReplicationOutcome::Unwanted));
        }
        // A backfill queues every image of the repository itself, and has to count the attachments among them.
        if record.backfill.is_none() {
            let mut images = tables.unqueued_attachments(&image.repository, &image.digest, &region)?;
            if !images.is_empty() {
                images.truncate(MAX_REPLICATIONS);
                let (list, incarnation) = (image.clone(), repository.incarnation);
                return Ok(QueueAction::QueueChildren(ListedImages { region, list, incarnation, images }));
            }
        }
        let is_index = stored.media_type.is_index();
        if is_index {
            // Do not handle an index before all of its child images are queued. More children may follow if the index
            // was queued by a backfill (a job that replicates existing images) that is still searching.
            if status_of_backfill(&view, &record)? == Some(BackfillStatus::Preparing) {
                return Ok(QueueAction::Skip);
            }
        } else {
            // Only a retry has to wait for `retry_at`. A newly queued image is copied at once. Its timestamps come from
            // the leader's clock, so they could seem to be in the future if this node's clock is behind.
            let wait = record.retry_at.since(self.host.clock.now());
            if record.retry_at > record.wanted_at && !wait.is_zero() {
                return Ok(QueueAction::Wait(wait));
            }
            if record.attempts > 0 && !schedule.may_retry(image) {
                return Ok(QueueAction::Skip);
            }
        }
        let bytes = tables.manifest_bytes(&image.digest)?.unwrap_or_default();
        // This should not fail, because the manifest was parsed before it was stored.
        let Ok(manifest) = Manifest::parse(Some(&stored.media_type.0), &bytes) else { return Ok(QueueAction::Skip) };
        if is_index {
            return Ok(match index_status(tables, &region, image, &manifest, &record)? {
                IndexStatus::UnqueuedChildren(images) => {
                    let (list, incarnation) = (image.clone(), repository.incarnation);
                    QueueAction::QueueChildren(ListedImages { region, list, incarnation, images })
                }
                IndexStatus::AllQueued(None) => QueueAction::Skip,
                IndexStatus::AllQueued(Some(outcome)) => report_action(outcome),
            });
        }
        let mut blobs: BTreeMap<Digest, ByteLen> = BTreeMap::new();
        for blob in tables.blobs_of(&image.repository, &manifest)? {
            let size = tables.blob(&blob.digest)?.and_then(|record| record.size);
            blobs.insert(blob.digest, size.unwrap_or(blob.size));
        }
        Ok(QueueAction::Replicate(ReplicationTask {
            image: image.clone(),
            region,
            incarnation: repository.incarnation,
            attempts: record.attempts,
            is_cached: stored.provenance == Provenance::Cached,
            blobs: copy_order(blobs),
        }))
    }
}

/// Orders blobs for copying: the largest first, then the rest by ascending size. The largest one keeps the network busy
/// while the small ones, which mostly cost round trips, are copied alongside it.
fn copy_order(blobs: BTreeMap<Digest, ByteLen>) -> Vec<(Digest, ByteLen)> {
    let mut blobs: Vec<_> = blobs.into_iter().collect();
    blobs.sort_by_key(|(_, len)| *len);
    if let Some(largest) = blobs.pop() {
        blobs.insert(0, largest);
    }
    blobs
}

/// The replication status of an image index, which depends on the manifests that it lists (its children).
enum IndexStatus {
    /// These children exist in the repository, but are not queued for the region yet. At most [`MAX_REPLICATIONS`] are
    /// listed.
    UnqueuedChildren(Vec<Digest>),
    /// All children that exist in the repository have been queued. Holds the outcome to record for the index, or `None`
    /// if its status has not changed.
    AllQueued(Option<ReplicationOutcome>),
}

/// Derives the replication status of an index from its children. The index is complete when all of its children are
/// complete, ignoring those that are not in the repository.
fn index_status(
    tables: Tables<'_>,
    region: &str,
    image: &WaitingImage,
    list: &Manifest,
    stored: &ReplicationRecord,
) -> Result<IndexStatus, StoreError> {
    let (mut state, mut unqueued) = (ReplicationState::Complete, Vec::new());
    for child in &list.children {
        let record = tables.replication(&image.repository, &child.digest, region)?;
        state = match (state, record.map(|record| record.state)) {
            (failed @ ReplicationState::Failed(_), _) | (_, Some(failed @ ReplicationState::Failed(_))) => failed,
            (_, Some(ReplicationState::Waiting)) => ReplicationState::Waiting,
            (state, Some(ReplicationState::Complete)) => state,
            (state, None) => {
                // This child is not queued for replication yet, so add it to `unqueued`.
                //
                // Do not do that if a backfill queued the index. A backfill is a job that replicates existing images.
                // It queues the children itself, and skips archived ones on purpose.
                if stored.backfill.is_none() && tables.image(&image.repository, &child.digest)?.is_some() {
                    unqueued.push(child.digest);
                }
                state
            }
        };
        if unqueued.len() >= MAX_REPLICATIONS {
            break;
        }
    }
    if !unqueued.is_empty() {
        return Ok(IndexStatus::UnqueuedChildren(unqueued));
    }
    Ok(IndexStatus::AllQueued(match state {
        ReplicationState::Complete => Some(ReplicationOutcome::Complete),
        ReplicationState::Failed(why) if state != stored.state => Some(ReplicationOutcome::Failed(why)),
        ReplicationState::Failed(_) | ReplicationState::Waiting => None,
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_largest_blob_is_first_and_the_rest_follow_from_small_to_large() {
        let blobs = [(1, 20), (2, 3), (3, 90), (4, 50)].map(|(n, len)| (Digest::Sha256([n; 32]), ByteLen(len)));
        let lens: Vec<u64> = copy_order(blobs.into()).iter().map(|(_, len)| len.0).collect();
        assert_eq!(lens, [90, 3, 20, 50]);
        assert!(copy_order(BTreeMap::new()).is_empty());
    }
}
