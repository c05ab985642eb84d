//! Records the results that nodes report for the images in a replication queue.

use std::time::Duration;

use flotilla_base::store::StoreError;
use flotilla_oci::{Digest, Name, Tag};
use flotilla_registry::{document::Destination, event::EventKind, image::Provenance};

use super::INITIAL_RETRY_DELAY;
use crate::{
    BackfillStatus, MAX_REPLICATIONS, Outcome, ReplicationOutcome, ReplicationRecord, ReplicationReport,
    ReplicationState, WaitingImage,
    apply::{Applier, OpError, collection::check_batch_size},
    format::{FORMER_REPLICATIONS, replication_key},
};

const MAX_RETRY_DELAY: Duration = Duration::from_secs(600);
/// Maximum retry delay after a temporary problem (`NotYet`), such as an unreachable node. It is short, because the node
/// may return at any moment and retrying is cheap.
const MAX_UNREACHABLE_RETRY_DELAY: Duration = Duration::from_secs(60);
/// Maximum attempts to replicate one image in a backfill (the replication of existing images). After that, the backfill
/// counts the image as failed. With the retry delays, this takes about two and a half minutes.
const MAX_BACKFILL_ATTEMPTS: u32 = 5;
impl Applier<'_, '_> {
    pub(in crate::apply) fn record_replication(&mut self, reports: Vec<ReplicationReport>) -> Result<Outcome, OpError> {
        check_batch_size("images", reports.len(), MAX_REPLICATIONS)?;
        for report in reports {
            self.record_report(report)?;
        }
        Ok(Outcome::Done)
    }

    /// Returns the replication record that a report refers to, if it is still waiting. Returns `None` for an outdated
    /// report: the image was deleted or pushed again.
    pub(super) fn waiting_record(
        &self,
        region: &str,
        image: &WaitingImage,
        incarnation: u64,
    ) -> Result<Option<ReplicationRecord>, StoreError> {
        let WaitingImage { wanted_at, repository, digest } = image;
        if self.tables().repository(repository)?.is_none_or(|stored| stored.incarnation != incarnation) {
            return Ok(None);
        }
        let stored = self.tables().replication(repository, digest, region)?;
        Ok(stored.filter(|stored| stored.wanted_at == *wanted_at && stored.is_waiting()))
    }

    fn record_report(&mut self, report: ReplicationReport) -> Result<(), StoreError> {
        let ReplicationReport { region, image, incarnation, outcome } = report;
        let Some(stored) = self.waiting_record(&region, &image, incarnation)? else { return Ok(()) };
        let WaitingImage { repository: name, digest, .. } = image;
        if outcome == ReplicationOutcome::Complete && self.tables().predates_remote(&stored, &region)? {
            // The image may have gone to the registry for which the destination stood before, so it is sent again.
            let again = ReplicationRecord { wanted_at: self.meta.time, retry_at: self.meta.time, ..stored };
            return self.put_replication(&name, &digest, &region, Some(&again));
        }
        let is_remote = Destination::from_queue_name(&region).is_some();
        let state = match outcome {
            ReplicationOutcome::Unwanted => return self.drop_unwanted(&name, &digest, &region, &stored),
            ReplicationOutcome::Complete => ReplicationState::Complete,
            ReplicationOutcome::Failed(why) => ReplicationState::Failed(why),
            ReplicationOutcome::NotYet => stored.state,
        };
        let attempts = stored.attempts.saturating_add(1);
        let limit = if outcome == ReplicationOutcome::NotYet { MAX_UNREACHABLE_RETRY_DELAY } else { MAX_RETRY_DELAY };
        let wait = INITIAL_RETRY_DELAY.saturating_mul(1 << stored.attempts.min(10)).min(limit);
        let mut record = ReplicationRecord { state, attempts, retry_at: self.meta.time.plus(wait), ..stored };
        let (is_settled, failure) = match state {
            ReplicationState::Waiting => (false, None),
            ReplicationState::Complete => (true, None),
            ReplicationState::Failed(why) => (why.is_final() || attempts >= MAX_BACKFILL_ATTEMPTS, Some(why)),
        };
        if is_settled && let Some(number) = record.backfill.take() {
            self.count_in_backfill(number, &name, &digest, failure)?;
        }
        if state == ReplicationState::Complete && !is_remote {
            self.add_home_if_pushed(&name, &digest, &region)?;
        }
        self.put_replication(&name, &digest, &region, Some(&record))?;
        // As in ECR, the event belongs to the destination's registry.
        if state == stored.state || is_remote {
            return Ok(());
        }
        let tag = self.event_tag(&name, &digest)?;
        self.emit(EventKind::Replication { repository: name, digest, tag, region, failure })
    }

    /// Returns the tag to show in a replication event.
    ///
    /// From level 6 on, adding a tag starts a replication, so this is the image's newest tag. At level 5 it is the
    /// first tag in sort order.
    fn event_tag(&self, name: &Name, digest: &Digest) -> Result<Option<Tag>, StoreError> {
        let tags = self.tables().tags_of(name, digest)?;
        if !self.meta.replicates_new_tags() {
            return Ok(tags.into_iter().next());
        }
        let mut newest = None;
        for tag in tags {
            newest = newest.max(self.tables().tag(name, &tag)?.map(|record| (record.version, tag)));
        }
        Ok(newest.map(|(_, tag)| tag))
    }

    /// Records that `region` must keep the blobs of a pushed image. Does nothing for other images.
    ///
    /// This runs when the image's replication completes. Usually the record was already made when the image was queued.
    /// It is still missing if the region had no nodes at that time.
    fn add_home_if_pushed(&mut self, name: &Name, digest: &Digest, region: &str) -> Result<(), StoreError> {
        match self.tables().image(name, digest)? {
            Some(image) if image.provenance == Provenance::Pushed => {
                let manifest = self.stored_manifest(&image)?;
                self.add_home_region(name, &manifest, region)
            }
            _ => Ok(()),
        }
    }

    fn drop_unwanted(
        &mut self,
        name: &Name,
        digest: &Digest,
        region: &str,
        stored: &ReplicationRecord,
    ) -> Result<(), StoreError> {
        let is_stopping = self.backfill_of(stored)?.is_some_and(|backfill| backfill.status == BackfillStatus::Stopping);
        let is_wanted = match Destination::from_queue_name(region) {
            Some(destination) => self.tables().is_wanted_by(&destination, name, digest)?,
            None => self.target_regions(name)?.iter().any(|wanted| wanted.name == region),
        };
        if is_wanted && !is_stopping {
            return Ok(());
        }
        // The remote may have an archived image from earlier, and its deletion follows only if it has a record.
        let stays = self.meta.compares_remotes()
            && Destination::from_queue_name(region).is_some()
            && self.is_archived(name, digest)?;
        let record = ReplicationRecord { state: ReplicationState::MISSING, backfill: None, ..*stored };
        // A delivered image needs its record too, even if sending it again has been cancelled.
        let former = self.tables().row(FORMER_REPLICATIONS, &replication_key(name, digest, region))?;
        self.put_replication(name, digest, region, stays.then_some(record).or(former).as_ref())?;
        self.leave_backfill(stored)
    }
}
