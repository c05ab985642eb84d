//! Starts, extends, counts and expires backfills, which replicate the images that predate a replication rule.

use std::time::Duration;

use flotilla_base::store::StoreError;
use flotilla_oci::{Digest, Name};
use flotilla_registry::{Refusal, ReplicationFailure, document::Destination};

use super::{TargetRegion, has_storage_nodes};
use crate::{
    Backfill, BackfillPage, BackfillStatus, MAX_REPLICATIONS, Outcome, ReplicationRecord,
    apply::{Applier, OpError, collection::check_batch_size},
    format::{BACKFILL_RESULTS, BACKFILLS, digest_key, number_key},
};

/// Maximum number of running backfills, the same as in AWS.
const MAX_RUNNING_BACKFILLS: usize = 10;
/// Maximum number of stored backfills, including finished ones.
const MAX_STORED_BACKFILLS: usize = 1_000;
const BACKFILL_RETENTION: Duration = Duration::from_secs(90 * 24 * 3600);
/// Maximum number of expired backfill results that one periodic cleanup deletes.
const MAX_RESULTS_DELETED_PER_TICK: usize = 512;

impl Applier<'_, '_> {
    pub(in crate::apply) fn start_backfill(&mut self, region: String) -> Result<Outcome, OpError> {
        let known = self.tables().backfills()?;
        let running: Vec<&Backfill> = known.iter().filter(|backfill| !backfill.is_finished()).collect();
        if running.iter().any(|backfill| backfill.region == region) {
            return Err(Refusal::BackfillRuns(region).into());
        }
        for (count, limit, what) in [
            (running.len(), MAX_RUNNING_BACKFILLS, "replication backfills at once"),
            (known.len(), MAX_STORED_BACKFILLS, "replication backfills within 90 days"),
        ] {
            if count >= limit {
                return Err(Refusal::Limit { what: what.into(), limit: limit as u64 }.into());
            }
        }
        self.meta.last_incarnation += 1;
        let backfill = Backfill {
            number: self.meta.last_incarnation,
            region,
            status: BackfillStatus::Preparing,
            started_at: self.meta.time,
            ended_at: None,
            position: None,
            total: 0,
            completed: 0,
            failed: 0,
            failures: [].into(),
        };
        Ok(Outcome::Backfill(Box::new(self.put_backfill(backfill)?)))
    }

    /// Stops a backfill. Images that are already replicated stay in the region. The remaining ones are removed from the
    /// queue later, by the nodes that process it.
    pub(in crate::apply) fn stop_backfill(&mut self, number: u64) -> Result<Outcome, OpError> {
        let Some(stored) = self.tables().backfill(number)? else { return Err(Refusal::NoBackfill.into()) };
        if stored.is_finished() {
            return Err(Refusal::BackfillOver.into());
        }
        let stopping = Backfill { status: BackfillStatus::Stopping, ..stored };
        Ok(Outcome::Backfill(Box::new(self.put_backfill(stopping)?)))
    }

    /// Queues a page of images for a backfill. Images that are already queued, or that the region has, are skipped and
    /// are not added to the total.
    pub(in crate::apply) fn extend_backfill(&mut self, page: BackfillPage) -> Result<Outcome, OpError> {
        check_batch_size("images", page.images.len(), MAX_REPLICATIONS)?;
        let stored = self.tables().backfill(page.number)?;
        let Some(mut backfill) = stored.filter(|stored| stored.status == BackfillStatus::Preparing) else {
            return Ok(Outcome::Done);
        };
        let has_nodes = has_storage_nodes(&backfill.region, &self.tables().cluster_nodes()?);
        let region = TargetRegion { name: backfill.region.clone(), has_nodes, is_lost: false };
        let remote = Destination::from_queue_name(&backfill.region);
        for (name, digest) in page.images {
            let is_queued = match &remote {
                Some(destination) => self.send_in_backfill(destination, &name, &digest, backfill.number)?,
                None => self.enqueue_if_new(&region, &name, &digest, Some(backfill.number))?.is_some(),
            };
            if is_queued {
                backfill.total = backfill.total.saturating_add(1);
            }
        }
        if page.position.is_none() {
            backfill.status = BackfillStatus::InProgress;
        }
        backfill.position = page.position;
        self.put_backfill(backfill)?;
        Ok(Outcome::Done)
    }

    /// Stores and returns a backfill, which is a job that replicates existing images. If the job has no images left, it
    /// is first marked as finished.
    fn put_backfill(&mut self, mut backfill: Backfill) -> Result<Backfill, StoreError> {
        if let Some(end) = backfill.final_status() {
            backfill.status = end;
            backfill.ended_at = Some(self.meta.time);
        }
        self.put(BACKFILLS, number_key(backfill.number), &backfill)?;
        Ok(backfill)
    }

    pub(super) fn backfill_of(&self, record: &ReplicationRecord) -> Result<Option<Backfill>, StoreError> {
        match record.backfill {
            Some(number) => self.tables().backfill(number),
            None => Ok(None),
        }
    }

    pub(super) fn count_in_backfill(
        &mut self,
        number: u64,
        name: &Name,
        digest: &Digest,
        failure: Option<ReplicationFailure>,
    ) -> Result<(), StoreError> {
        let Some(mut backfill) = self.tables().backfill(number)? else { return Ok(()) };
        match failure {
            None => backfill.completed = backfill.completed.saturating_add(1),
            Some(why) => {
                backfill.failed = backfill.failed.saturating_add(1);
                backfill.failures.insert(why);
            }
        }
        let key = [number_key(number), digest_key(name, digest)].concat();
        self.put(BACKFILL_RESULTS, key, &failure)?;
        self.put_backfill(backfill).map(drop)
    }

    /// Stops a backfill from waiting for an image. A backfill is a job that replicates existing images.
    ///
    /// Call this when the image's replication `record` is deleted. If a backfill queued the image, its total is reduced
    /// by one. Otherwise that backfill would never finish.
    pub(super) fn leave_backfill(&mut self, record: &ReplicationRecord) -> Result<(), StoreError> {
        let Some(backfill) = self.backfill_of(record)? else { return Ok(()) };
        let total = backfill.total.saturating_sub(1);
        self.put_backfill(Backfill { total, ..backfill }).map(drop)
    }

    /// Deletes a backfill that finished long ago, with its results. A backfill is a job that replicates existing
    /// images. One call deletes only a limited number of rows, so a large backfill takes several calls.
    pub(in crate::apply) fn expire_backfills(&mut self) -> Result<(), StoreError> {
        let now = self.meta.time;
        let is_old = |backfill: &Backfill| backfill.ended_at.is_some_and(|at| now.since(at) >= BACKFILL_RETENTION);
        let Some(backfill) = self.tables().backfills()?.into_iter().find(is_old) else { return Ok(()) };
        let prefix = number_key(backfill.number);
        let results = self.tables().scan_prefix(BACKFILL_RESULTS, &prefix, None, MAX_RESULTS_DELETED_PER_TICK)?;
        for (image, _) in &results {
            self.remove(BACKFILL_RESULTS, [prefix.as_slice(), image].concat())?;
        }
        if results.len() < MAX_RESULTS_DELETED_PER_TICK {
            self.remove(BACKFILLS, prefix)?;
        }
        Ok(())
    }
}
