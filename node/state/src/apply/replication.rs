//! Tracks the replication of images to other regions.
//!
//! When an image is recorded, it gets one replication record for each region that must have it. The nodes of each
//! region then report their progress.
//!
//! Invariant: an image is in a region's queue exactly as long as its record for that region is not complete.

use std::{collections::BTreeMap, time::Duration};

use flotilla_base::{ByteLen, NodeId, store::StoreError};
use flotilla_oci::{Digest, Manifest, Name, Tag};
use flotilla_registry::{
    Refusal, ReplicationFailure,
    document::{DocumentId, DocumentType, Replication},
    event::EventKind,
    image::{ImageRecord, Provenance},
};

use super::{Applier, OpError, collection::check_batch_size, images::distinct};
use crate::{
    Backfill, BackfillPage, BackfillStatus, ClusterNode, ListedImages, MAX_REPLICATIONS, Outcome, ReplicationOutcome,
    ReplicationRecord, ReplicationReport, ReplicationState, WaitingImage,
    format::{
        BACKFILL_RESULTS, BACKFILLS, REPLICATION_QUEUE, REPLICATIONS, digest_key, number_key, replication_key,
        waiting_key,
    },
    payloads::replication::wanted_regions,
};

/// Delay before the first retry. It doubles with each attempt.
const INITIAL_RETRY_DELAY: Duration = Duration::from_secs(5);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(600);
/// Maximum retry delay after a temporary problem (`NotYet`), such as an unreachable node. It is short, because the node
/// may return at any moment and retrying is cheap.
const MAX_UNREACHABLE_RETRY_DELAY: Duration = Duration::from_secs(60);
/// Maximum attempts to replicate one image in a backfill (the replication of existing images). After that, the backfill
/// counts the image as failed. With the retry delays, this takes about two and a half minutes.
const MAX_BACKFILL_ATTEMPTS: u32 = 5;
/// Maximum number of running backfills, the same as in AWS.
const MAX_RUNNING_BACKFILLS: usize = 10;
/// Maximum number of stored backfills, including finished ones.
const MAX_STORED_BACKFILLS: usize = 1_000;
const BACKFILL_RETENTION: Duration = Duration::from_secs(90 * 24 * 3600);
/// Maximum number of expired backfill results that one periodic cleanup deletes.
const MAX_RESULTS_DELETED_PER_TICK: usize = 512;

/// A region to which an image is replicated.
struct TargetRegion {
    name: String,
    /// Whether the region has an active node that can keep blobs permanently.
    has_nodes: bool,
}

fn has_storage_nodes(region: &str, nodes: &BTreeMap<NodeId, ClusterNode>) -> bool {
    nodes.values().any(|node| node.record.region == region && node.weight() > 0)
}

impl Applier<'_, '_> {
    /// Queues a new or restored image for every region that should have it. If the image is a manifest list, its
    /// children are queued too.
    pub(super) fn replicate(&mut self, name: &Name, digest: &Digest, manifest: &Manifest) -> Result<(), StoreError> {
        self.replicate_to(self.target_regions(name)?, name, digest, manifest)
    }

    /// Queues a stored image for replication after it got a new tag. Tagging counts as a push.
    ///
    /// An image that is already waiting in a region's queue keeps its place. Otherwise frequent tagging could keep
    /// moving it to the back.
    pub(super) fn replicate_tagged(
        &mut self,
        name: &Name,
        digest: &Digest,
        manifest: &Manifest,
    ) -> Result<(), StoreError> {
        if !self.meta.replicates_new_tags() || self.is_archived(name, digest)? {
            return Ok(());
        }
        let records = self.tables().replications(name, digest)?;
        let mut regions = self.target_regions(name)?;
        regions.retain(|region| {
            !records.iter().any(|(of, record)| *of == region.name && record.state == ReplicationState::Waiting)
        });
        self.replicate_to(regions, name, digest, manifest)
    }

    /// Queues an image that has gained a layer, for the regions that it was queued for before and that still want it.
    pub(super) fn replicate_again(&mut self, name: &Name, image: &ImageRecord) -> Result<(), StoreError> {
        for (region, before) in self.queued_regions(name, &image.digest)? {
            let manifest = self.stored_manifest(image)?;
            self.enqueue(&region, name, image, &manifest, None)?;
            // A running copy does not include the layer. Its report is ignored only if `wanted_at` has changed.
            let Some(record) = self.tables().replication(name, &image.digest, &region.name)? else { continue };
            let wanted_at = record.wanted_at.max(before.wanted_at.plus(Duration::from_millis(1)));
            self.put_replication(name, &image.digest, &region.name, Some(&ReplicationRecord { wanted_at, ..record }))?;
        }
        Ok(())
    }

    /// Queues an image's attachments for the regions that the image was queued for. The nodes there queue the rest.
    pub(super) fn replicate_attachments(&mut self, name: &Name, digest: &Digest) -> Result<(), StoreError> {
        for attachment in self.tables().attachments(name, digest)? {
            for (region, _) in self.queued_regions(name, digest)? {
                if self.tables().is_unqueued(name, &attachment, &region.name)? {
                    self.enqueue_if_new(&region, name, &attachment, None)?;
                }
            }
        }
        Ok(())
    }

    /// Returns the regions that want the repository's images and have a record of this one.
    fn queued_regions(
        &self,
        name: &Name,
        digest: &Digest,
    ) -> Result<Vec<(TargetRegion, ReplicationRecord)>, StoreError> {
        let mut records: BTreeMap<_, _> = self.tables().replications(name, digest)?.into_iter().collect();
        if records.is_empty() {
            return Ok(Vec::new());
        }
        let regions = self.target_regions(name)?.into_iter();
        Ok(regions.filter_map(|region| records.remove(&region.name).map(|record| (region, record))).collect())
    }

    fn replicate_to(
        &mut self,
        regions: Vec<TargetRegion>,
        name: &Name,
        digest: &Digest,
        manifest: &Manifest,
    ) -> Result<(), StoreError> {
        let Some(image) = self.tables().image(name, digest)? else { return Ok(()) };
        for region in regions {
            self.enqueue(&region, name, &image, manifest, None)?;
            let mut children = distinct(&manifest.children);
            // Queue only a limited number of child images now, because each one costs a manifest read. The region's
            // nodes later ask for any remaining children to be queued (see `replicate_listed`).
            let mut left = MAX_REPLICATIONS;
            while left > 0
                && let Some(child) = children.pop_first()
            {
                if let Some(manifest) = self.enqueue_if_new(&region, name, &child, None)? {
                    children.extend(distinct(&manifest.children));
                    left -= 1;
                }
            }
        }
        Ok(())
    }

    /// Adds children or attachments of an image to a region's replication queue. Does nothing if the image itself is no
    /// longer in that queue.
    pub(super) fn replicate_listed(&mut self, listed: ListedImages) -> Result<Outcome, OpError> {
        let ListedImages { region, list, incarnation, images } = listed;
        check_batch_size("images", images.len(), MAX_REPLICATIONS)?;
        if self.waiting_record(&region, &list, incarnation)?.is_none() {
            return Ok(Outcome::Done);
        }
        let has_nodes = has_storage_nodes(&region, &self.tables().cluster_nodes()?);
        let region = TargetRegion { name: region, has_nodes };
        for digest in images {
            self.enqueue_if_new(&region, &list.repository, &digest, None)?;
        }
        Ok(Outcome::Done)
    }

    fn target_regions(&self, name: &Name) -> Result<Vec<TargetRegion>, StoreError> {
        let tables = self.tables();
        let replication = tables.document(&DocumentId::of::<Replication>(""))?;
        let replication = replication.as_ref().and_then(|record| Replication::of(&record.document));
        let (account_id, nodes) = (tables.settings()?.account_id, tables.cluster_nodes()?);
        let present = nodes.values().filter(|node| !node.record.state.is_gone());
        let wanted = wanted_regions(Some(name), &account_id, replication, present);
        Ok(wanted.into_iter().map(|name| TargetRegion { has_nodes: has_storage_nodes(&name, &nodes), name }).collect())
    }

    /// Queues an image for replication to a region. Returns its manifest, so that the caller can queue the image's
    /// children.
    ///
    /// Returns `None` if there is nothing to do: the image does not exist, or was queued before. Whoever queued it
    /// before is also responsible for queueing its children.
    fn enqueue_if_new(
        &mut self,
        region: &TargetRegion,
        name: &Name,
        digest: &Digest,
        backfill: Option<u64>,
    ) -> Result<Option<Manifest>, StoreError> {
        if self.tables().replication(name, digest, &region.name)?.is_some() {
            return Ok(None);
        }
        let Some(image) = self.tables().image(name, digest)? else { return Ok(None) };
        let manifest = self.stored_manifest(&image)?;
        self.enqueue(region, name, &image, &manifest, backfill)?;
        Ok(Some(manifest))
    }

    fn enqueue(
        &mut self,
        region: &TargetRegion,
        name: &Name,
        image: &ImageRecord,
        manifest: &Manifest,
        backfill: Option<u64>,
    ) -> Result<(), StoreError> {
        let now = self.meta.time;
        let is_cached = image.provenance == Provenance::Cached;
        if region.has_nodes && !is_cached {
            self.add_home_region(name, manifest, &region.name)?;
        }
        if region.has_nodes {
            self.add_scan_home(&image.digest, &region.name)?;
        }
        let stored = self.tables().replication(name, &image.digest, &region.name)?;
        let record = ReplicationRecord {
            state: ReplicationState::Waiting,
            wanted_at: now,
            attempts: 0,
            // Delay the first attempt for a cached image, because its layers are still being pulled.
            retry_at: if is_cached { now.plus(INITIAL_RETRY_DELAY) } else { now },
            backfill: backfill.or(stored.and_then(|stored| stored.backfill)),
        };
        self.put_replication(name, &image.digest, &region.name, Some(&record))
    }

    /// Records that `region` must keep all blobs of the manifest. This stays in effect even if the replication rule is
    /// removed.
    fn add_home_region(&mut self, name: &Name, manifest: &Manifest, region: &str) -> Result<(), StoreError> {
        for blob in self.counted_blobs(name, manifest)? {
            self.change_blob(&blob, |blob| blob.add_home(region))?;
        }
        Ok(())
    }

    /// Writes or deletes a replication record. All writes must go through here, to keep the region's queue consistent.
    fn put_replication(
        &mut self,
        name: &Name,
        digest: &Digest,
        region: &str,
        record: Option<&ReplicationRecord>,
    ) -> Result<(), StoreError> {
        let queue_key = |record: &ReplicationRecord| {
            let image = WaitingImage { wanted_at: record.wanted_at, repository: name.clone(), digest: *digest };
            record.is_waiting().then(|| waiting_key(region, &image))
        };
        let stored = self.tables().replication(name, digest, region)?;
        let (before, after) = (stored.as_ref().and_then(queue_key), record.and_then(queue_key));
        if before != after {
            if let Some(key) = before {
                self.remove(REPLICATION_QUEUE, key)?;
            }
            if let Some(key) = after {
                let image = self.tables().image(name, digest)?.filter(|image| !image.media_type.is_index());
                let size = image.map_or(ByteLen(0), |image| image.size);
                self.put(REPLICATION_QUEUE, key, &size)?;
            }
        }
        let key = replication_key(name, digest, region);
        match record {
            Some(record) => self.put(REPLICATIONS, key, record),
            None => self.remove(REPLICATIONS, key),
        }
    }

    /// Deletes the replication records of an image that is being deleted.
    pub(super) fn forget_replications(&mut self, name: &Name, digest: &Digest) -> Result<(), StoreError> {
        for (region, record) in self.tables().replications(name, digest)? {
            self.put_replication(name, digest, &region, None)?;
            self.leave_backfill(&record)?;
        }
        Ok(())
    }

    pub(super) fn record_replication(&mut self, reports: Vec<ReplicationReport>) -> Result<Outcome, OpError> {
        check_batch_size("images", reports.len(), MAX_REPLICATIONS)?;
        for report in reports {
            self.record_report(report)?;
        }
        Ok(Outcome::Done)
    }

    /// Returns the replication record that a report refers to, if it is still waiting. Returns `None` for an outdated
    /// report: the image was deleted or pushed again.
    fn waiting_record(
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
            ReplicationState::Failed(why) => (attempts >= MAX_BACKFILL_ATTEMPTS, Some(why)),
        };
        if is_settled && let Some(number) = record.backfill.take() {
            self.count_in_backfill(number, &name, &digest, failure)?;
        }
        if state == ReplicationState::Complete {
            self.add_home_if_pushed(&name, &digest, &region)?;
        }
        self.put_replication(&name, &digest, &region, Some(&record))?;
        if state == stored.state {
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
        if !is_stopping && self.target_regions(name)?.iter().any(|wanted| wanted.name == region) {
            return Ok(());
        }
        self.put_replication(name, digest, region, None)?;
        self.leave_backfill(stored)
    }

    pub(super) fn start_backfill(&mut self, region: String) -> Result<Outcome, OpError> {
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
    pub(super) fn stop_backfill(&mut self, number: u64) -> Result<Outcome, OpError> {
        let Some(stored) = self.tables().backfill(number)? else { return Err(Refusal::NoBackfill.into()) };
        if stored.is_finished() {
            return Err(Refusal::BackfillOver.into());
        }
        let stopping = Backfill { status: BackfillStatus::Stopping, ..stored };
        Ok(Outcome::Backfill(Box::new(self.put_backfill(stopping)?)))
    }

    /// Queues a page of images for a backfill, which is a job that replicates existing images. Images that are already
    /// replicated or queued are skipped, and are not added to the job's total.
    pub(super) fn extend_backfill(&mut self, page: BackfillPage) -> Result<Outcome, OpError> {
        check_batch_size("images", page.images.len(), MAX_REPLICATIONS)?;
        let stored = self.tables().backfill(page.number)?;
        let Some(mut backfill) = stored.filter(|stored| stored.status == BackfillStatus::Preparing) else {
            return Ok(Outcome::Done);
        };
        let has_nodes = has_storage_nodes(&backfill.region, &self.tables().cluster_nodes()?);
        let region = TargetRegion { name: backfill.region.clone(), has_nodes };
        for (name, digest) in page.images {
            if self.enqueue_if_new(&region, &name, &digest, Some(backfill.number))?.is_some() {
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

    fn backfill_of(&self, record: &ReplicationRecord) -> Result<Option<Backfill>, StoreError> {
        match record.backfill {
            Some(number) => self.tables().backfill(number),
            None => Ok(None),
        }
    }

    fn count_in_backfill(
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
    fn leave_backfill(&mut self, record: &ReplicationRecord) -> Result<(), StoreError> {
        let Some(backfill) = self.backfill_of(record)? else { return Ok(()) };
        let total = backfill.total.saturating_sub(1);
        self.put_backfill(Backfill { total, ..backfill }).map(drop)
    }

    /// Deletes a backfill that finished long ago, with its results. A backfill is a job that replicates existing
    /// images. One call deletes only a limited number of rows, so a large backfill takes several calls.
    pub(super) fn expire_backfills(&mut self) -> Result<(), StoreError> {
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
