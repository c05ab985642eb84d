//! Requests vulnerability scans, and records their results. See `docs/design/scanning.md`.
//!
//! Invariants:
//! - A manifest has a task, and a place in the queue, exactly while a repository waits for its scan.
//! - A manifest's scan record exists only while a repository has asked for a scan. Each of its blobs has one link for
//!   each key of those repositories, and one for all that have no key.

use std::{collections::BTreeSet, time::Duration};

use flotilla_base::{NodeId, store::StoreError};
use flotilla_oci::{Digest, MAX_IMAGE_MANIFESTS, Manifest, Name, Walk};
use flotilla_registry::{
    Refusal,
    document::{DocumentId, DocumentType, ScanFrequency, ScanType, Scanning},
    event::{EventKind, ScanEvent},
    scan::{INSTALL_HINT, unscannable_type},
};

use super::{Applier, OpError, blobs::add_copies, collection::check_batch_size};
use crate::{
    FinishScan, ImageScan, MAX_SCANNED_IMAGES, Outcome, PendingScan, Placement, ScanDetails, ScanFailure, ScanFiles,
    ScanPriority, ScanRecord, ScanResult, ScanTask, ScannerRecord,
    format::{
        IMAGE_SCANS, KEY_QUEUED_SCANS, META, SCAN_DETAILS, SCAN_KEYS, SCAN_QUEUE, SCANNERS, SCANS, image_scan_key,
        node_key, scan_queue_key,
    },
};

/// An image is scanned on request at most once in this time, as in ECR. Failed scans do not count.
const SCAN_INTERVAL: Duration = Duration::from_secs(24 * 3600);

/// Maximum number of manifests that one request for an index covers below level 19.
const FORMER_MAX_MANIFESTS: usize = 256;

impl Applier<'_, '_> {
    /// Requests the scan of a pushed, imported or restored image, if the repository scans on push or has a gate.
    ///
    /// A pull imports an index before its children. So a child is also scanned if the scan of an index that lists it
    /// was requested.
    pub(super) fn scan_on_push(&mut self, name: &Name, digest: &Digest) -> Result<(), StoreError> {
        if !self.meta.scans_images() {
            return Ok(());
        }
        let scanning = self.scanning()?;
        let mut is_wanted =
            self.scan_frequency(&scanning, name)? != ScanFrequency::Manual || self.may_be_gated(name)?;
        for list in if is_wanted { Vec::new() } else { self.tables().parent_lists(name, digest)? } {
            let scan = self.tables().image_scan(name, &list)?;
            is_wanted |= scan.is_some_and(|scan| scan.requested_at(scanning.scan_type).is_some());
        }
        if is_wanted {
            self.request_scans(name, digest, scanning.scan_type)?;
        }
        Ok(())
    }

    pub(super) fn start_scan(&mut self, name: Name, digest: Digest) -> Result<Outcome, OpError> {
        if self.tables().image(&name, &digest)?.is_none() {
            return Err(Refusal::NoImage { repository: name, digest: Some(digest), tag: None }.into());
        }
        let scan_type = self.scanning()?.scan_type;
        if self.request_scans(&name, &digest, scan_type)? { Ok(Outcome::Done) } else { Err(Refusal::ScanQuota.into()) }
    }

    /// Requests the scan of an image, or of an index and its stored children. Returns `false`, and writes nothing, if
    /// all of them were scanned recently.
    fn request_scans(&mut self, name: &Name, digest: &Digest, scan_type: ScanType) -> Result<bool, StoreError> {
        let mut left = if self.meta.scans_large_indexes() { MAX_IMAGE_MANIFESTS } else { FORMER_MAX_MANIFESTS };
        let (mut walk, mut requested) = (Walk::new([*digest]), false);
        while let Some(digest) = walk.next().filter(|_| left > 0) {
            let Some(image) = self.tables().image(name, &digest)? else { continue };
            left -= 1;
            let mut scan = self.tables().image_scan(name, &digest)?.unwrap_or_default();
            let is_recent = scan.requested_at(scan_type).is_some_and(|at| self.meta.time.since(at) < SCAN_INTERVAL);
            let is_settled =
                is_recent && (scan.failure.is_none() || scan.pending == Some(PendingScan::Requested(scan_type)));
            // Each new tag on an index comes here, so avoid parsing the manifests of its images.
            if is_settled && !image.media_type.is_index() {
                continue;
            }
            let Some(manifest) = self.scannable_manifest(name, &digest)? else { continue };
            walk.follow(manifest.child_digests());
            if is_settled {
                continue;
            }
            requested = true;
            scan.failures = 0;
            scan.requested_at[scan_type as usize] = Some(self.meta.time);
            if manifest.media_type.is_index() {
                self.put(IMAGE_SCANS, image_scan_key(&digest, name), &scan)?;
                continue;
            }
            scan.pending = Some(PendingScan::Requested(scan_type));
            // From level 12 on, the leader fails such a scan, after a starting node has had time to report its Trivy.
            if !self.meta.has_scan_details() && self.tables().scanners()?.is_empty() {
                let reason = format!("No node has Trivy, so the image was not scanned. {INSTALL_HINT}");
                scan.database = None;
                self.end_image_scan(name, &digest, scan, Err(ScanFailure::new(reason, true)))?;
            } else {
                self.queue_scan(name, &digest, &scan, ScanPriority::Requested(self.meta.time))?;
            }
        }
        Ok(requested)
    }

    /// Queues images behind all requested scans, most recently used first. Urgent ones count as requested.
    pub(super) fn rescan_images(&mut self, images: Vec<(Name, Digest)>, is_urgent: bool) -> Result<Outcome, OpError> {
        check_batch_size("images", images.len(), MAX_SCANNED_IMAGES)?;
        let scan_type = self.scanning()?.scan_type;
        for (name, digest) in images {
            let Some(image) = self.tables().image(&name, &digest)? else { continue };
            let mut scan = self.tables().image_scan(&name, &digest)?.unwrap_or_default();
            let is_scannable = !image.media_type.is_index() && self.scannable_manifest(&name, &digest)?.is_some();
            if !is_scannable || scan.pending.is_some() && !is_urgent {
                continue;
            }
            let is_first = !scan.has_result || scan.requested_at(scan_type).is_none();
            scan.pending.get_or_insert(if is_first { PendingScan::Requested(scan_type) } else { PendingScan::Rematch });
            scan.requested_at[scan_type as usize].get_or_insert(self.meta.time);
            let used_at = self.tables().last_pull(&name, &image)?.unwrap_or_default().max(image.pushed_at);
            let priority = match is_urgent {
                true => ScanPriority::Requested(self.meta.time),
                false => ScanPriority::Background(u64::MAX - used_at.0),
            };
            self.queue_scan(&name, &digest, &scan, priority)?;
        }
        Ok(Outcome::Done)
    }

    /// Gives a task to `node`, unless another node has claimed it since `node` read it.
    pub(super) fn claim_scan(&mut self, digest: &Digest, node: NodeId, attempts: u32) -> Result<Outcome, OpError> {
        let (record, task) = self.task_at(digest, attempts)?;
        let task = ScanTask { attempts: attempts.saturating_add(1), claim: Some((node, self.meta.time)), ..task };
        self.put_scan(digest, ScanRecord { task: Some(task), ..record })?;
        Ok(Outcome::Done)
    }

    pub(super) fn finish_scan(&mut self, finish: FinishScan, details: Option<ScanDetails>) -> Result<Outcome, OpError> {
        let FinishScan { digest, attempts, database, result, home, copies, repositories } = finish;
        check_batch_size("repositories", repositories.len(), MAX_SCANNED_IMAGES)?;
        let (mut record, task) = self.task_at(&digest, attempts)?;
        let previous = record.result.clone();
        if let Some(result) = result.map(|result| ScanResult { details, ..result }) {
            self.retain_result(&digest, &result, home, &copies)?;
            record.result = Some(result);
        }
        for (name, failure) in repositories {
            let Some(scan) = self.tables().image_scan(&name, &digest)? else { continue };
            let outcome = match (failure, &record.result) {
                (Some(failure), _) => Err(failure),
                (None, Some(result)) => Ok(result),
                (None, None) => continue,
            };
            self.end_image_scan(&name, &digest, ImageScan { database, ..scan }, outcome)?;
        }
        self.move_scan_links(&digest, previous.as_ref(), record.result.as_ref())?;
        let scans = self.tables().scans_of_manifest(&digest)?;
        let is_wanted = scans.iter().any(|(_, scan)| scan.pending.is_some());
        record.task = is_wanted.then_some(ScanTask { attempts: 0, claim: None, ..task });
        self.put_scan(&digest, record)?;
        scans.iter().try_for_each(|(name, _)| self.regrade(name, &digest))?;
        Ok(Outcome::Done)
    }

    pub(super) fn add_scan_files(&mut self, files: ScanFiles) -> Result<Outcome, OpError> {
        let ScanFiles { digest, completed_at, sbom, analysis, home, copies } = files;
        let record = self.tables().scan(&digest)?.unwrap_or_default();
        let old = record.result.filter(|result| result.completed_at == completed_at).ok_or(Refusal::Moved)?;
        let details = ScanDetails { analysis: Some(analysis), ..old.details.ok_or(Refusal::Moved)? };
        let new = ScanResult { sbom, details: Some(details), ..old.clone() };
        self.retain_result(&digest, &new, home, &copies)?;
        self.move_scan_links(&digest, Some(&old), Some(&new))?;
        self.put_scan(&digest, ScanRecord { result: Some(new), task: record.task })?;
        Ok(Outcome::Done)
    }

    pub(super) fn put_scanner(&mut self, node: NodeId, scanner: Option<ScannerRecord>) -> Result<Outcome, OpError> {
        for gone in self.tables().nodes()?.into_iter().filter(|record| record.state.is_gone()) {
            self.remove(SCANNERS, node_key(gone.id))?;
        }
        match scanner {
            Some(scanner) => self.put(SCANNERS, node_key(node), &scanner)?,
            None => self.remove(SCANNERS, node_key(node))?,
        }
        Ok(Outcome::Done)
    }

    /// Deletes the scan of an image that is being deleted. The result's blobs go with the last such image.
    pub(super) fn forget_scan(&mut self, name: &Name, digest: &Digest) -> Result<(), StoreError> {
        self.remove(IMAGE_SCANS, image_scan_key(digest, name))?;
        self.regrade(name, digest)?;
        let Some(mut record) = self.tables().scan(digest)? else { return Ok(()) };
        let others = self.tables().scans_of_manifest(digest)?;
        if others.iter().all(|(_, scan)| scan.pending.is_none()) {
            record.task = None;
        }
        let previous = record.result.clone();
        previous.iter().try_for_each(|result| self.remember_counts(name, digest, result))?;
        record.result.take_if(|_| others.is_empty());
        self.move_scan_links(digest, previous.as_ref(), record.result.as_ref())?;
        self.put_scan(digest, record)
    }

    /// Makes `region` keep the scan's blobs of an image that is replicated to it.
    pub(super) fn add_scan_home(&mut self, digest: &Digest, region: &str) -> Result<(), StoreError> {
        let Some(result) = self.tables().scan(digest)?.and_then(|record| record.result) else { return Ok(()) };
        for blob in result.blobs() {
            self.change_blob(&blob.digest, |blob| blob.add_home(region))?;
        }
        Ok(())
    }

    /// Records the blobs of a result as durable, in the regions that keep the image and in the one that wrote them.
    fn retain_result(
        &mut self,
        digest: &Digest,
        result: &ScanResult,
        home: String,
        copies: &[(Digest, Vec<NodeId>)],
    ) -> Result<(), StoreError> {
        let mut homes = vec![home];
        for (name, _) in self.tables().scans_of_manifest(digest)?.iter().take(MAX_SCANNED_IMAGES) {
            homes.extend(self.tables().replications(name, digest)?.into_iter().map(|(region, _)| region));
            let config = self.scannable_manifest(name, digest)?.and_then(|manifest| manifest.blobs.into_iter().next());
            let config = config.map(|config| self.tables().blob(&config.digest)).transpose()?.flatten();
            homes.extend(config.into_iter().flat_map(|config| config.homes));
        }
        for stored in result.blobs() {
            let copies = copies.iter().find(|(digest, _)| *digest == stored.digest).map(|(_, nodes)| nodes.clone());
            // A blob that was not written again needs no copy in the region that merely read it.
            let homes = if copies.is_some() { &homes[..] } else { &homes[1..] };
            self.change_blob(&stored.digest, |blob| {
                // The old copies of a blob that was marked for deletion may be gone.
                if std::mem::take(&mut blob.condemned) {
                    blob.placement = Placement::Cached;
                }
                blob.size = Some(stored.len);
                homes.iter().for_each(|home| blob.add_home(home));
                add_copies(&mut blob.placement, copies.unwrap_or_default());
            })?;
        }
        Ok(())
    }

    /// Links the blobs of the `new` result under the keys of the repositories that have it, and releases the links of
    /// the `old` one. A repository that is only waiting has not proved that it has the image, so it counts only for
    /// a new result that no other has.
    fn move_scan_links(
        &mut self,
        digest: &Digest,
        old: Option<&ScanResult>,
        new: Option<&ScanResult>,
    ) -> Result<(), StoreError> {
        let scans = self.tables().scans_of_manifest(digest)?;
        let has_proven = scans.iter().any(|(_, scan)| scan.has_result);
        if !has_proven && old.is_some() && old == new {
            return Ok(());
        }
        let holders = scans.iter().filter(|(_, scan)| scan.has_result == has_proven);
        let new_keys = Vec::from_iter(holders.map(|(name, _)| self.key_of(name)).collect::<Result<BTreeSet<_>, _>>()?);
        let old_keys = self.tables().row(SCAN_KEYS, &digest.key())?.unwrap_or_else(|| vec![None]);
        for (result, keys, change) in [(new, &new_keys, 1), (old, &old_keys, -1)] {
            for blob in result.into_iter().flat_map(ScanResult::blobs) {
                keys.iter().try_for_each(|key| self.count_link_with_key(*key, &blob.digest, change))?;
            }
        }
        match new.is_none() || new_keys == [None] {
            true => self.remove(SCAN_KEYS, digest.key()),
            false => self.put(SCAN_KEYS, digest.key(), &new_keys),
        }
    }

    /// Records the outcome of a scan for one repository, with an event if the scan was requested.
    fn end_image_scan(
        &mut self,
        name: &Name,
        digest: &Digest,
        mut scan: ImageScan,
        outcome: Result<&ScanResult, ScanFailure>,
    ) -> Result<(), StoreError> {
        if let Some(PendingScan::Requested(scan_type)) = scan.pending.take() {
            let (counts, failure) = match &outcome {
                Ok(result) => {
                    let gap = result.gap(scan_type).filter(|_| self.meta.reports_scan_gaps());
                    (result.counts(scan_type), result.unsupported(scan_type).or(gap))
                }
                Err(failure) => (Default::default(), Some(failure.reason.clone())),
            };
            let (repository, tags) = (name.clone(), self.tables().known_tags(name, digest)?);
            let event = ScanEvent { repository, digest: *digest, tags, scan_type, counts, failure };
            self.emit(EventKind::Scan(Box::new(event)))?;
        }
        scan.has_result |= outcome.is_ok();
        scan.failures = if outcome.is_ok() { 0 } else { scan.failures.saturating_add(1) };
        scan.failure = outcome.err();
        self.put(IMAGE_SCANS, image_scan_key(digest, name), &scan)
    }

    fn queue_scan(
        &mut self,
        name: &Name,
        digest: &Digest,
        scan: &ImageScan,
        priority: ScanPriority,
    ) -> Result<(), StoreError> {
        self.put(IMAGE_SCANS, image_scan_key(digest, name), scan)?;
        let mut record = self.tables().scan(digest)?.unwrap_or_default();
        let task =
            record.task.get_or_insert(ScanTask { priority, queued_at: self.meta.time, attempts: 0, claim: None });
        task.priority = task.priority.min(priority);
        self.put_scan(digest, record)
    }

    /// Writes a scan record, or deletes an empty one. All writes must go through here, to keep the queue consistent.
    fn put_scan(&mut self, digest: &Digest, record: ScanRecord) -> Result<(), StoreError> {
        let mut queued = self.tables().queued_scans()?;
        if let Some(before) = self.tables().scan(digest)?.and_then(|stored| stored.task) {
            self.remove(SCAN_QUEUE, scan_queue_key(before.priority, digest))?;
            queued = queued.saturating_sub(1);
        }
        if let Some(task) = &record.task {
            self.put(SCAN_QUEUE, scan_queue_key(task.priority, digest), digest)?;
            queued = queued.saturating_add(1);
        }
        self.put(META, KEY_QUEUED_SCANS.to_vec(), &queued)?;
        match record.result.as_ref().and_then(|result| result.details) {
            Some(details) => self.put(SCAN_DETAILS, digest.key(), &details)?,
            None if self.meta.has_scan_details() => self.remove(SCAN_DETAILS, digest.key())?,
            None => {}
        }
        if record == ScanRecord::default() {
            return self.remove(SCANS, digest.key());
        }
        self.put(SCANS, digest.key(), &record)
    }

    fn task_at(&self, digest: &Digest, attempts: u32) -> Result<(ScanRecord, ScanTask), OpError> {
        let record = self.tables().scan(digest)?.unwrap_or_default();
        let task = record.task.clone().filter(|task| task.attempts == attempts).ok_or(Refusal::Moved)?;
        Ok((record, task))
    }

    /// Returns the manifest of a container image or an index that the repository serves.
    fn scannable_manifest(&self, name: &Name, digest: &Digest) -> Result<Option<Manifest>, StoreError> {
        let Some(image) = self.tables().image(name, digest)? else { return Ok(None) };
        let manifest = self.stored_manifest(&image)?;
        Ok((unscannable_type(&manifest).is_none() && !self.is_archived(name, digest)?).then_some(manifest))
    }

    fn scanning(&self) -> Result<Scanning, StoreError> {
        let record = self.tables().document(&DocumentId::of::<Scanning>(""))?;
        Ok(record.and_then(|record| Scanning::of(&record.document).cloned()).unwrap_or_default())
    }

    fn scan_frequency(&self, scanning: &Scanning, name: &Name) -> Result<ScanFrequency, StoreError> {
        let scan_on_push = self.tables().repository(name)?.is_some_and(|stored| stored.settings.scan_on_push);
        Ok(scanning.frequency_for(name, scan_on_push).0)
    }
}
