//! Counts each repository's container images by their worst finding, so that a list of repositories reads no scans.
//! Below level 14, nothing here writes.

use flotilla_base::store::StoreError;
use flotilla_oci::{Digest, Manifest, Name};
use flotilla_registry::{
    document::ScanType,
    scan::{Severity, might_run, unscannable_type},
};

use super::Applier;
use crate::{
    ImageScan, ScanResult,
    format::{IMAGE_GRADES, digest_key},
    usage::{Grade, Grades},
};

impl Applier<'_, '_> {
    /// Adds `change` to the repository's number of container images, if `manifest` is one.
    pub(super) fn count_image(&mut self, name: &Name, manifest: &Manifest, change: i64) -> Result<(), StoreError> {
        if manifest.media_type.is_index() || unscannable_type(manifest).is_some() && !might_run(manifest) {
            return Ok(());
        }
        self.change_usage(name, |usage| usage.images = usage.images.saturating_add_signed(change))
    }

    /// Updates an image's grades. Call this whenever its scan ends or is deleted, or the manifest's result changes.
    pub(super) fn regrade(&mut self, name: &Name, digest: &Digest) -> Result<(), StoreError> {
        if !self.meta.knows_teams() {
            return Ok(());
        }
        let mut new = Grades::default();
        if let Some(scan) = self.tables().image_scan(name, digest)?.filter(|scan| scan.has_result)
            && let Some(result) = self.tables().scan(digest)?.and_then(|record| record.result)
        {
            new = ScanType::ALL.map(|scan_type| grade(&scan, &result, scan_type));
        }
        let key = digest_key(name, digest);
        let old: Grades = self.tables().row(IMAGE_GRADES, &key)?.unwrap_or_default();
        if old == new {
            return Ok(());
        }
        self.change_usage(name, |usage| {
            for (grades, change) in [(old, -1), (new, 1)] {
                for (counts, grade) in usage.graded.iter_mut().zip(grades) {
                    if let Some(count) = grade.map(|grade| &mut counts[grade.index()]) {
                        *count = count.saturating_add_signed(change);
                    }
                }
            }
        })?;
        if new == Grades::default() { self.remove(IMAGE_GRADES, key) } else { self.put(IMAGE_GRADES, key, &new) }
    }
}

fn grade(scan: &ImageScan, result: &ScanResult, scan_type: ScanType) -> Option<Grade> {
    let counts = result.counts(scan_type);
    let worst = Severity::ALL.into_iter().rfind(|severity| counts.get(*severity) > 0);
    let is_complete =
        || scan.failure.is_none() && result.unsupported(scan_type).is_none() && result.gap(scan_type).is_none();
    worst.map(Grade::Worst).or_else(|| is_complete().then_some(Grade::Clean))
}
