//! Derives the status that callers see from the records of a scan.

use std::time::Duration;

use flotilla_base::{Timestamp, store::StoreError};
use flotilla_oci::{MAX_IMAGE_MANIFESTS, Name, Walk};
use flotilla_registry::{
    document::{ScanFrequency, ScanType, Scanning},
    image::ImageRecord,
    scan::{Coverage, SeverityCounts, unscannable_type},
};
use flotilla_state::{PendingScan, ScanResult, View};

use super::missing_scanner;

/// How long the scan of an index waits for a pull to import one of its images. The `aws` CLI's waiter gives up after
/// five minutes, and should get a reason before that.
const IMPORT_TIMEOUT: Duration = Duration::from_secs(4 * 60);

/// The state of a scan. An index has the first of these that one of its images has.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ScanState {
    Unfinished,
    Failed,
    Unsupported,
    FindingsUnavailable,
    Archived,
    /// The scan is complete, and is repeated with each new database.
    Active,
    Complete,
}

#[derive(Clone, Debug)]
pub struct ScanStatus {
    pub scan_type: ScanType,
    pub state: ScanState,
    pub description: String,
    /// The latest result of the image, or of each image of an index. A failed scan may have one from an earlier scan.
    pub results: Vec<(ImageRecord, ScanResult)>,
}

impl ScanStatus {
    pub(super) fn new(scan_type: ScanType, state: ScanState, description: impl Into<String>) -> Self {
        Self { scan_type, state, description: description.into(), results: Vec::new() }
    }

    pub(super) fn unfinished(scan_type: ScanType) -> Self {
        let description = match scan_type {
            ScanType::Basic => "The scan is in progress.",
            ScanType::Enhanced => "Pending start of the image scan.",
        };
        Self::new(scan_type, ScanState::Unfinished, description)
    }

    /// Returns whether the scan has checked the image, so that the absence of findings means something.
    pub fn is_complete(&self) -> bool {
        matches!(self.state, ScanState::Complete | ScanState::Active)
    }

    /// Returns AWS's name for the state.
    pub fn name(&self) -> &'static str {
        match (self.state, self.scan_type) {
            (ScanState::Unfinished, ScanType::Basic) => "IN_PROGRESS",
            (ScanState::Unfinished, ScanType::Enhanced) => "PENDING",
            (ScanState::Failed, _) | (ScanState::Unsupported, ScanType::Basic) => "FAILED",
            (ScanState::Unsupported, ScanType::Enhanced) => "UNSUPPORTED_IMAGE",
            (ScanState::FindingsUnavailable, _) => "FINDINGS_UNAVAILABLE",
            (ScanState::Archived, _) => "IMAGE_ARCHIVED",
            (ScanState::Active, _) => "ACTIVE",
            (ScanState::Complete, _) => "COMPLETE",
        }
    }

    /// Returns the number of findings, without reading a report. For an index, each count is the highest among its
    /// images.
    pub fn counts(&self) -> SeverityCounts {
        let counts = || self.results.iter().map(|(_, result)| result.counts(self.scan_type));
        SeverityCounts(std::array::from_fn(|at| counts().map(|counts| counts.0[at]).max().unwrap_or_default()))
    }
}

/// The settings that decide a status.
struct Context<'a> {
    view: &'a View,
    repository: &'a Name,
    scan_type: ScanType,
    frequency: ScanFrequency,
    /// Whether every image gets a scan sooner or later, because of continuous scanning or a gate.
    scans_all: bool,
}

pub(super) fn of(
    view: &View,
    repository: &Name,
    image: &ImageRecord,
    now: Timestamp,
) -> Result<Option<ScanStatus>, StoreError> {
    let default = Scanning::default();
    let scanning = view.documents.only::<Scanning>().unwrap_or(&default);
    let scan_on_push = view.tables().repository(repository)?.is_some_and(|stored| stored.settings.scan_on_push);
    let frequency = scanning.frequency_for(repository, scan_on_push).0;
    let scans_all = frequency == ScanFrequency::Continuous || view.is_gated(repository);
    let context = Context { view, repository, scan_type: scanning.scan_type, frequency, scans_all };
    let status = if image.media_type.is_index() { context.of_index(image, now)? } else { context.of_image(image)? };
    if status.is_some() && view.tables().archive(repository, &image.digest)?.is_some_and(|record| record.archived) {
        return Ok(Some(context.status(ScanState::Archived, "The image is archived.")));
    }
    Ok(status)
}

impl Context<'_> {
    fn status(&self, state: ScanState, description: impl Into<String>) -> ScanStatus {
        ScanStatus::new(self.scan_type, state, description)
    }

    fn of_image(&self, image: &ImageRecord) -> Result<Option<ScanStatus>, StoreError> {
        let tables = self.view.tables();
        let scan = tables.image_scan(self.repository, &image.digest)?;
        let Some(scan) = scan.filter(|scan| scan.requested_at(self.scan_type).is_some()) else {
            return self.without_request(image);
        };
        if let Some(PendingScan::Requested(_)) = scan.pending {
            return Ok(Some(ScanStatus::unfinished(self.scan_type)));
        }
        let result = tables.scan(&image.digest)?.and_then(|record| record.result).filter(|_| scan.has_result);
        let mut status = match (scan.failure, &result) {
            (Some(failure), _) => self.status(ScanState::Failed, failure.reason),
            (None, Some(result)) => self.of_result(result),
            (None, None) => return Ok(None),
        };
        status.results.extend(result.map(|result| (image.clone(), result)));
        Ok(Some(status))
    }

    fn of_result(&self, result: &ScanResult) -> ScanStatus {
        if let Some(reason) = result.unsupported(self.scan_type) {
            return self.status(ScanState::Unsupported, reason);
        }
        let (state, text) = match self.frequency {
            ScanFrequency::Continuous => (ScanState::Active, "Continuous scan is selected for image."),
            _ => (ScanState::Complete, "The scan was completed successfully."),
        };
        let caveat = match result.coverage {
            Coverage::EndOfLife => " Its operating system no longer gets advisories, so findings may be missing.",
            Coverage::LanguagesOnly | Coverage::NoSystem => {
                " No operating system was found, so only language packages were checked."
            }
            _ => "",
        };
        let is_outdated = self.view.meta.has_scan_details() && result.details.is_none();
        let outdated = is_outdated.then(|| "It is from before an upgrade, and will be repeated.".to_owned());
        let gap = result.gap(self.scan_type).or(outdated).map_or_else(String::new, |gap| format!(" {gap}"));
        self.status(state, format!("{text}{caveat}{gap}"))
    }

    /// Returns the status of an image whose scan the settings call for, although none is recorded.
    fn without_request(&self, image: &ImageRecord) -> Result<Option<ScanStatus>, StoreError> {
        if self.frequency == ScanFrequency::Manual && !self.scans_all {
            return Ok(None);
        }
        if let Some(media_type) = self.view.tables().parsed_manifest(image)?.as_ref().and_then(unscannable_type) {
            let reason = format!("UnsupportedImageError: This is not a container image, but '{}'.", media_type.0);
            return Ok(Some(self.status(ScanState::Unsupported, reason)));
        }
        Ok(match missing_scanner(self.view)? {
            Some(why) => Some(self.status(ScanState::Failed, why)),
            None => self.scans_all.then(|| ScanStatus::unfinished(self.scan_type)),
        })
    }

    fn of_index(&self, index: &ImageRecord, now: Timestamp) -> Result<Option<ScanStatus>, StoreError> {
        let scan = self.view.tables().image_scan(self.repository, &index.digest)?;
        let requested_at = match scan.and_then(|scan| scan.requested_at(self.scan_type)) {
            Some(requested_at) => requested_at,
            None if self.scans_all => index.pushed_at,
            None => return self.without_request(index),
        };
        let Some((images, is_whole)) = self.images_of(index)? else {
            let reason = format!("UnsupportedImageError: The index lists more than {MAX_IMAGE_MANIFESTS} manifests.");
            return Ok(Some(self.status(ScanState::Unsupported, reason)));
        };
        let mut statuses = Vec::new();
        for image in &images {
            statuses.extend(self.of_image(image)?.map(|status| (image.digest, status)));
        }
        let has_gap = |status: &ScanStatus| status.results.iter().any(|(_, it)| it.gap(self.scan_type).is_some());
        let Some((digest, worst)) = statuses.iter().min_by_key(|(_, status)| (status.state, !has_gap(status))) else {
            return Ok(Some(match missing_scanner(self.view)? {
                Some(why) => self.status(ScanState::Failed, why),
                None if is_whole => {
                    self.status(ScanState::Unsupported, "UnsupportedImageError: The index lists no container image.")
                }
                None if now.since(requested_at) < IMPORT_TIMEOUT => ScanStatus::unfinished(self.scan_type),
                None => self.status(ScanState::Failed, "No image of the index is cached yet. Pull one to scan it."),
            }));
        };
        let mut status = self.status(worst.state, worst.description.clone());
        if statuses.len() > 1 && matches!(worst.state, ScanState::Failed | ScanState::Unsupported) {
            status.description += &format!(" This concerns the index's image {digest}.");
        } else if status.is_complete() && !(is_whole && statuses.len() == images.len()) {
            status.description += &format!(" It covers only the cached images of the index: {}.", statuses.len());
        }
        if status.state != ScanState::Unfinished {
            status.results = statuses.into_iter().flat_map(|(_, status)| status.results).collect();
        }
        Ok(Some(status))
    }

    /// Returns the stored container images of an index, and whether the repository has every manifest that it lists.
    /// Returns `None` if there are too many.
    fn images_of(&self, index: &ImageRecord) -> Result<Option<(Vec<ImageRecord>, bool)>, StoreError> {
        let tables = self.view.tables();
        let (mut walk, mut images, mut is_whole) = (Walk::new([index.digest]), Vec::new(), true);
        while let Some(digest) = walk.next() {
            if walk.check_limits(0).is_err() {
                return Ok(None);
            }
            let image = tables.image(self.repository, &digest)?;
            // Only container images have scans, so the manifest of one that has a scan need not be parsed.
            let is_scanned = tables.image_scan(self.repository, &digest)?.is_some();
            if let Some(image) = image.as_ref().filter(|image| is_scanned && !image.media_type.is_index()) {
                images.push(image.clone());
                continue;
            }
            let manifest = image.as_ref().map(|image| tables.parsed_manifest(image)).transpose()?.flatten();
            match image.zip(manifest) {
                None => is_whole = false,
                Some((image, manifest)) if image.media_type.is_index() => walk.follow(manifest.child_digests()),
                Some((image, manifest)) => images.extend(unscannable_type(&manifest).is_none().then_some(image)),
            }
        }
        Ok(Some((images, is_whole)))
    }
}
