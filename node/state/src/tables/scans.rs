use std::collections::BTreeSet;

use flotilla_base::{
    NodeId, Timestamp,
    store::{PAGE_ROWS, StoreError},
};
use flotilla_oci::{Digest, Name, Tag};
use flotilla_registry::{document::ScanType, image::ImageRecord, scan::SeverityCounts};

use super::Tables;
use crate::{
    ImageScan, ScanDetails, ScanRecord, ScannerRecord,
    format::{
        FORMER_COUNTS, IMAGE_SCANS, KEY_QUEUED_SCANS, META, SCAN_DETAILS, SCAN_QUEUE, SCANNERS, SCANS, corrupt,
        decode_row, former_counts_key, image_scan_key, read_image_scan_key,
    },
    payloads::scans::FormerCounts,
};

/// Maximum number of tags that are reported with a scan.
const MAX_REPORTED_TAGS: usize = 50;

impl Tables<'_> {
    pub fn scan(&self, digest: &Digest) -> Result<Option<ScanRecord>, StoreError> {
        let mut record: Option<ScanRecord> = self.row(SCANS, &digest.key())?;
        if let Some(ScanRecord { result: Some(result), .. }) = &mut record {
            result.details = self.scan_details(digest)?;
        }
        Ok(record)
    }

    pub fn scan_details(&self, digest: &Digest) -> Result<Option<ScanDetails>, StoreError> {
        self.row(SCAN_DETAILS, &digest.key())
    }

    /// Returns the counts that a manifest had when it was deleted behind a gate, if they are still remembered.
    pub fn former_counts(&self, digest: &Digest, scan_type: ScanType) -> Result<Option<SeverityCounts>, StoreError> {
        let row: Vec<FormerCounts> = self.row(FORMER_COUNTS, &former_counts_key(digest))?.unwrap_or_default();
        Ok(row.into_iter().find(|(of, _)| of == digest).map(|(_, counts)| counts[scan_type as usize]))
    }

    pub fn image_scan(&self, repository: &Name, digest: &Digest) -> Result<Option<ImageScan>, StoreError> {
        self.row(IMAGE_SCANS, &image_scan_key(digest, repository))
    }

    /// Returns a page of the scanned images of all repositories, in the order of their digests.
    pub fn image_scans(
        &self,
        after: Option<&(Digest, Name)>,
        limit: usize,
    ) -> Result<Vec<(Digest, Name, ImageScan)>, StoreError> {
        let after = after.map(|(digest, name)| image_scan_key(digest, name));
        let mut scans = Vec::new();
        for (key, row) in self.scan_prefix(IMAGE_SCANS, &[], after.as_deref(), limit)? {
            let (digest, name) = read_image_scan_key(&key)?;
            scans.push((digest, name, decode_row(IMAGE_SCANS, &row)?));
        }
        Ok(scans)
    }

    /// Returns the repositories that have asked for a scan of the manifest.
    pub fn scans_of_manifest(&self, digest: &Digest) -> Result<Vec<(Name, ImageScan)>, StoreError> {
        let (prefix, mut scans) = (digest.key(), Vec::new());
        self.walk(IMAGE_SCANS, &prefix, |rest| {
            let key = [prefix.as_slice(), rest].concat();
            let (_, name) = read_image_scan_key(&key)?;
            scans.extend(self.row(IMAGE_SCANS, &key)?.map(|scan| (name, scan)));
            Ok(())
        })?;
        Ok(scans)
    }

    /// Returns the first manifests in the queue of scans, including those that a node is working on.
    pub fn scan_queue(&self, limit: usize) -> Result<Vec<Digest>, StoreError> {
        self.list_records(SCAN_QUEUE, None, limit)
    }

    pub fn queued_scans(&self) -> Result<u64, StoreError> {
        Ok(self.row(META, KEY_QUEUED_SCANS)?.unwrap_or_default())
    }

    /// Returns the nodes that have Trivy, without those that have left the cluster.
    pub fn scanners(&self) -> Result<Vec<(NodeId, ScannerRecord)>, StoreError> {
        let mut scanners = Vec::new();
        for (key, row) in self.scan_prefix(SCANNERS, &[], None, PAGE_ROWS)? {
            let node = NodeId(u64::from_be_bytes(key[..].try_into().map_err(|error| corrupt(SCANNERS, error))?));
            if self.node(node)?.is_some_and(|record| !record.state.is_gone()) {
                scanners.push((node, decode_row(SCANNERS, &row)?));
            }
        }
        Ok(scanners)
    }

    /// Returns when an image was last pulled. A client that has the image already asks only for the index that lists
    /// it, so a pull of that index counts too.
    pub fn last_pull(&self, repository: &Name, image: &ImageRecord) -> Result<Option<Timestamp>, StoreError> {
        let mut last = image.last_pulled_at;
        for list in self.parent_lists(repository, &image.digest)? {
            last = last.max(self.image(repository, &list)?.and_then(|list| list.last_pulled_at));
        }
        Ok(last)
    }

    /// Returns the tags by which users know an image: its own, and those of the indexes that list it.
    pub fn known_tags(&self, repository: &Name, digest: &Digest) -> Result<Vec<Tag>, StoreError> {
        let mut tags: BTreeSet<Tag> = self.tags_of(repository, digest)?.into_iter().collect();
        for list in self.parent_lists(repository, digest)?.iter().take(MAX_REPORTED_TAGS) {
            tags.extend(self.tags_of(repository, list)?);
        }
        Ok(tags.into_iter().take(MAX_REPORTED_TAGS).collect())
    }
}
