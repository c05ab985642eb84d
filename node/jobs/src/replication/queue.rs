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
    BackfillStatus, ListedImages, REPLICATIONS_MAX, ReplicationOutcome, ReplicationRecord, ReplicationReport,
    ReplicationState, Tables, WaitingImage,
};
use tokio::{task::JoinSet, time::Instant};

use super::{Replication, copies::Errand, is_wanted, looks::Looks, status_of_backfill};

/// Number of queue entries read at a time.
const PAGE: usize = 256;

/// This node's in-memory state while it works through its region's queue.
pub(super) struct Work {
    pub(super) tasks: JoinSet<ReplicationReport>,
    /// The images that are being replicated, or whose result is not recorded yet.
    pub(super) running: BTreeSet<WaitingImage>,
    pub(super) reports: Vec<ReplicationReport>,
    /// The earliest time for the next report.
    pub(super) report_at: Instant,
    pub(super) looks: Looks,
    page: VecDeque<WaitingImage>,
}

/// The action to take for one queued image.
pub(super) enum Step {
    /// There is nothing to do, or another node is responsible.
    Leave,
    /// The image's next attempt is due after this time.
    Wait(Duration),
    Tell(ReplicationReport),
    Bring(Errand),
    /// These children of an index have to be queued too.
    List(ListedImages),
}

impl Work {
    pub(super) fn new(seen: LogIndex) -> Self {
        let now = Instant::now();
        Self {
            tasks: JoinSet::new(),
            running: BTreeSet::new(),
            reports: Vec::new(),
            report_at: now,
            looks: Looks::new(seen, now),
            page: VecDeque::new(),
        }
    }

    pub(super) fn end_look(&mut self) {
        self.page.clear();
        self.looks.end(Instant::now());
    }

    pub(super) fn tell(&mut self, report: ReplicationReport) {
        if is_setback(report.outcome) {
            self.looks.fail();
        }
        self.reports.push(report);
    }
}

/// Returns whether the attempt did not succeed and will be retried.
pub(super) fn is_setback(outcome: ReplicationOutcome) -> bool {
    matches!(outcome, ReplicationOutcome::Failed(_) | ReplicationOutcome::NotYet)
}

impl Replication {
    pub(super) async fn next(&self, work: &mut Work) -> Result<Option<WaitingImage>, StoreError> {
        if work.page.is_empty() {
            tokio::task::yield_now().await;
            let view = self.view.load();
            let page = view.tables().waiting_page(&self.region(&view), work.looks.after(), PAGE)?;
            work.page = page.into_iter().map(|(image, _)| image).collect();
            if let Some(last) = work.page.back() {
                work.looks.read(last);
            }
        }
        Ok(work.page.pop_front())
    }

    /// Decides what to do with a queued image, using only the local state.
    pub(super) fn judge(&self, image: &WaitingImage, looks: &mut Looks) -> Result<Step, StoreError> {
        if !self.transfer.leads_region(&image.digest) {
            return Ok(Step::Leave);
        }
        let view = self.view.load();
        let (tables, region) = (view.tables(), self.region(&view));
        let (Some(repository), Some(held), Some(record)) = (
            tables.repository(&image.repository)?,
            tables.image(&image.repository, &image.digest)?,
            tables.replication(&image.repository, &image.digest, &region)?,
        ) else {
            // The image was deleted after the page was read.
            return Ok(Step::Leave);
        };
        let tell = |outcome| {
            let (region, image) = (region.clone(), image.clone());
            Step::Tell(ReplicationReport { region, image, incarnation: repository.incarnation, outcome })
        };
        if !is_wanted(&view, &region, image, &record)? {
            return Ok(tell(ReplicationOutcome::Unwanted));
        }
        let is_list = held.media_type.is_index();
        if is_list {
            // While a backfill is being prepared, it is not yet known which children of the index it will queue.
            if status_of_backfill(&view, &record)? == Some(BackfillStatus::Preparing) {
                return Ok(Step::Leave);
            }
        } else {
            // A new image is due immediately, even if this node's clock is behind the leader's. Only retries wait.
            let wait = record.retry_at.since(self.host.clock.now());
            if record.retry_at > record.wanted_at && !wait.is_zero() {
                return Ok(Step::Wait(wait));
            }
            if record.attempts > 0 && !looks.tries_again(image) {
                return Ok(Step::Leave);
            }
        }
        let bytes = tables.manifest_bytes(&image.digest)?.unwrap_or_default();
        // This should not fail, because the manifest was parsed before it was stored.
        let Ok(manifest) = Manifest::parse(Some(&held.media_type.0), &bytes) else { return Ok(Step::Leave) };
        if is_list {
            return Ok(match of_list(tables, &region, image, &manifest, &record)? {
                Listed::Lacks(images) => {
                    let (list, incarnation) = (image.clone(), repository.incarnation);
                    Step::List(ListedImages { region, list, incarnation, images })
                }
                Listed::Stands(None) => Step::Leave,
                Listed::Stands(Some(outcome)) => tell(outcome),
            });
        }
        let mut blobs: BTreeMap<Digest, ByteLen> = BTreeMap::new();
        for blob in &manifest.blobs {
            let size = tables.blob(&blob.digest)?.and_then(|record| record.size);
            blobs.insert(blob.digest, size.unwrap_or(blob.size));
        }
        Ok(Step::Bring(Errand {
            image: image.clone(),
            region,
            incarnation: repository.incarnation,
            attempts: record.attempts,
            is_cached: held.provenance == Provenance::Cached,
            blobs: in_order(blobs),
        }))
    }
}

/// Orders blobs for copying: the largest first, then the rest by ascending size. The largest one keeps the link busy
/// while the small ones, which mostly cost round trips, are copied alongside it.
fn in_order(blobs: BTreeMap<Digest, ByteLen>) -> Vec<(Digest, ByteLen)> {
    let mut blobs: Vec<_> = blobs.into_iter().collect();
    blobs.sort_by_key(|(_, len)| *len);
    if let Some(largest) = blobs.pop() {
        blobs.insert(0, largest);
    }
    blobs
}

/// The replication status of an index.
enum Listed {
    /// These children exist in the repository, but are not queued for the region yet. At most [`REPLICATIONS_MAX`] are
    /// listed.
    Lacks(Vec<Digest>),
    /// All children are queued. Holds the outcome to report, if there is a new one.
    Stands(Option<ReplicationOutcome>),
}

/// Derives the status of an index from its children. It is complete when all children that exist in the repository are.
fn of_list(
    tables: Tables<'_>,
    region: &str,
    image: &WaitingImage,
    list: &Manifest,
    held: &ReplicationRecord,
) -> Result<Listed, StoreError> {
    let (mut state, mut lacks) = (ReplicationState::Complete, Vec::new());
    for child in &list.children {
        let record = tables.replication(&image.repository, &child.digest, region)?;
        state = match (state, record.map(|record| record.state)) {
            (failed @ ReplicationState::Failed(_), _) | (_, Some(failed @ ReplicationState::Failed(_))) => failed,
            (_, Some(ReplicationState::Waiting)) => ReplicationState::Waiting,
            (state, Some(ReplicationState::Complete)) => state,
            (state, None) => {
                // Do not queue children for a backfill. It queues its images itself, and deliberately leaves out
                // archived ones.
                if held.backfill.is_none() && tables.image(&image.repository, &child.digest)?.is_some() {
                    lacks.push(child.digest);
                }
                state
            }
        };
        if lacks.len() >= REPLICATIONS_MAX {
            break;
        }
    }
    if !lacks.is_empty() {
        return Ok(Listed::Lacks(lacks));
    }
    Ok(Listed::Stands(match state {
        ReplicationState::Complete => Some(ReplicationOutcome::Complete),
        ReplicationState::Failed(why) if state != held.state => Some(ReplicationOutcome::Failed(why)),
        ReplicationState::Failed(_) | ReplicationState::Waiting => None,
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn small_blobs_pass_beside_the_largest_one() {
        let blobs = [(1, 20), (2, 3), (3, 90), (4, 50)].map(|(n, len)| (Digest::Sha256([n; 32]), ByteLen(len)));
        let lens: Vec<u64> = in_order(blobs.into()).iter().map(|(_, len)| len.0).collect();
        assert_eq!(lens, [90, 3, 20, 50]);
        assert!(in_order(BTreeMap::new()).is_empty());
    }
}
