//! Vulnerability scans, as callers see them. The scans themselves run in the `jobs` crate. See
//! `docs/design/scanning.md`.

pub(crate) mod blobs;
pub(crate) mod findings;
pub(crate) mod listing;
pub(crate) mod overview;
pub(crate) mod packages;
pub(crate) mod search;
pub(crate) mod status;
mod unsearched;
mod unstored;

use std::{sync::Arc, time::Duration};

use flotilla_base::causes;
use flotilla_oci::{Digest, Name};
use flotilla_peer::Health;
use flotilla_registry::{
    Refusal,
    access::Action,
    document::{ScanType, Scanning},
    image::ImageRecord,
    scan::{INSTALL_HINT, Severity, unscannable_type},
};
use flotilla_runtime::{Blocking, Clock, Published};
use flotilla_state::{Op, View};
use tokio::time::{Instant, timeout, timeout_at};

use self::{
    blobs::ScanBlobs,
    findings::{Acceptances, ImageFindings, ScannedImage},
    status::{ScanState, ScanStatus},
};
use crate::{DataKeys, Parts, Permit, PolicyEngine, Proposer, ServiceError};

/// The prefix of the repositories that hold Trivy's databases, and of the cache rule that fills them.
pub const DATABASE_PREFIX: &str = "flotilla-scanning";

pub(crate) const READ_FINDINGS: Action = Action("ecr:DescribeImageScanFindings");

/// Maximum number of findings that one call reads, over all images of an index.
const MAX_FINDINGS: u64 = 100_000;

/// How long a scan waits for a starting node to report its Trivy, before it fails because no node has one.
pub const SCANNER_WAIT: Duration = Duration::from_secs(5);

/// How long a call waits for an SBOM, which is made after the findings.
const SBOM_WAIT: Duration = Duration::from_secs(20);

pub struct Scans {
    started: Instant,
    clock: Clock,
    blocking: Blocking,
    view: Published<View>,
    health: Published<Health>,
    policy: Arc<PolicyEngine>,
    blobs: Arc<ScanBlobs>,
    keys: Arc<DataKeys>,
    proposer: Proposer,
}

/// Why a scan cannot be started.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum NotStarted {
    /// The manifest is not a container image, but has this media type.
    Unscannable(String),
    /// Enhanced scanning starts its scans itself.
    Enhanced,
    /// No node can scan. The text says why.
    NoScanner(String),
}

impl Scans {
    pub(crate) fn new(parts: &Parts, policy: Arc<PolicyEngine>, blobs: Arc<ScanBlobs>, proposer: Proposer) -> Self {
        let (clock, view, health) = (parts.host.clock.clone(), parts.view.clone(), parts.health.clone());
        let (blocking, keys) = (parts.host.blocking, parts.keys.clone());
        Self { started: Instant::now(), clock, blocking, view, health, policy, blobs, keys, proposer }
    }

    /// Starts the scan of an image, or of the images of an index. With enhanced scanning, only a failed scan can be
    /// started again.
    ///
    /// # Errors
    /// `Refused(ScanQuota)` if the image was scanned within the last 24 hours, and `Refused(NoImage)` if it is gone.
    pub async fn start(
        &self,
        permit: Permit<'_>,
        repository: &Name,
        digest: &Digest,
    ) -> Result<Result<ScanStatus, NotStarted>, ServiceError> {
        self.wait_for_scanner().await;
        self.proposer.barrier().await?;
        let view = self.view.load();
        let image = find_image(&view, repository, digest)?;
        let manifest = view.tables().parsed_manifest(&image)?;
        if let Some(media_type) = manifest.as_ref().and_then(unscannable_type) {
            return Ok(Err(NotStarted::Unscannable(media_type.0.clone())));
        }
        let has_failed = self.status(permit, repository, &image)?.is_some_and(|scan| scan.state == ScanState::Failed);
        if scan_type(&view) == ScanType::Enhanced && !has_failed {
            return Ok(Err(NotStarted::Enhanced));
        }
        if let Some(why) = missing_scanner(&view)? {
            return Ok(Err(NotStarted::NoScanner(why)));
        }
        self.proposer.propose(permit, Op::StartScan { repository: repository.clone(), digest: *digest }).await?;
        Ok(Ok(ScanStatus::unfinished(scan_type(&view))))
    }

    /// Returns the status of an image's scan, or `None` if it has no scan of the registry's scan type.
    ///
    /// # Errors
    /// Fails if the state cannot be read.
    pub fn status(
        &self,
        _: Permit<'_>,
        repository: &Name,
        image: &ImageRecord,
    ) -> Result<Option<ScanStatus>, ServiceError> {
        Ok(status::of(&self.view.load(), repository, image, self.clock.now())?)
    }

    /// Returns an image's findings, or `None` if it has no scan. An unreadable report gives the state
    /// [`ScanState::FindingsUnavailable`], and queues a scan that writes it again.
    ///
    /// # Errors
    /// `Refused(NoImage)` if the image does not exist, and `NotNow` if an index has too many findings.
    pub async fn findings(
        &self,
        permit: Permit<'_>,
        repository: &Name,
        digest: &Digest,
    ) -> Result<Option<ImageFindings>, ServiceError> {
        let Some(mut status) = self.current_status(permit, repository, digest).await? else { return Ok(None) };
        let counts = status.results.iter().map(|(_, result)| result.all_counts.at_least(Severity::Undefined));
        if counts.sum::<u64>() > MAX_FINDINGS {
            let text =
                format!("The index's images have more than {MAX_FINDINGS} findings. Ask for each image instead.");
            return Err(ServiceError::NotNow(text));
        }
        let acceptances = Acceptances::new(&self.view.load(), repository, self.clock.now());
        let mut images = Vec::new();
        for (record, result) in std::mem::take(&mut status.results) {
            match self.blobs.report(&result.report).await {
                Ok(report) => {
                    let tags = self.view.load().tables().known_tags(repository, &record.digest)?;
                    images.push(ScannedImage { record, tags, result, report });
                }
                Err(error) => {
                    self.scan_again(repository, &record.digest, &error).await;
                    let description = "No reachable node has the findings. The image will be scanned again.";
                    let status = ScanStatus::new(status.scan_type, ScanState::FindingsUnavailable, description);
                    return Ok(Some(ImageFindings { status, images: Vec::new(), acceptances }));
                }
            }
        }
        Ok(Some(ImageFindings { status, images, acceptances }))
    }

    /// Returns the CycloneDX SBOM of a scanned image, compressed with gzip, and the image's digest. For an index, this
    /// is its only scanned image.
    ///
    /// # Errors
    /// `NotNow` if there is no such SBOM, or if an index has several.
    pub async fn sbom(
        &self,
        permit: Permit<'_>,
        repository: &Name,
        digest: &Digest,
    ) -> Result<(Digest, Vec<u8>), ServiceError> {
        let status = self.current_status(permit, repository, digest).await?;
        match status.as_ref().map_or(&[][..], |status| &status.results) {
            [(image, _)] => match self.read_sbom(&image.digest).await {
                Ok(sbom) => Ok((image.digest, sbom)),
                Err(error) => {
                    self.scan_again(repository, &image.digest, &error).await;
                    Err(ServiceError::NotNow("No reachable node has the SBOM. It will be made again.".to_owned()))
                }
            },
            [] => {
                let why = status.map_or_else(|| "It has not been scanned.".to_owned(), |status| status.description);
                Err(ServiceError::NotNow(format!("The image has no SBOM. {why}")))
            }
            several => {
                let digests: Vec<String> = several.iter().map(|(image, _)| image.digest.to_string()).collect();
                let text = format!("The index has an SBOM for each platform. Name one of {}.", digests.join(", "));
                Err(ServiceError::NotNow(text))
            }
        }
    }

    async fn read_sbom(&self, digest: &Digest) -> Result<Vec<u8>, ServiceError> {
        let sbom = |view: &View| view.tables().scan(digest).ok()??.result?.sbom();
        let _ = timeout(SBOM_WAIT, self.view.clone().wait_until(|view| sbom(view).is_some())).await;
        let sbom =
            sbom(&self.view.load()).ok_or_else(|| ServiceError::NotNow("The SBOM was not stored.".to_owned()))?;
        self.blobs.read(&sbom).await
    }

    /// Gives this node time to report its Trivy, if it has only just started.
    async fn wait_for_scanner(&self) {
        let is_settled =
            |view: &View| !view.meta.scans_images() || !view.tables().scanners().is_ok_and(|all| all.is_empty());
        let _ = timeout_at(self.started + SCANNER_WAIT, self.view.clone().wait_until(is_settled)).await;
    }

    /// Like [`Scans::status`], but catches up with the leader before it reports that there is no scan (invariant 13 in
    /// `docs/invariants.md`). That answer would end a client's wait.
    ///
    /// # Errors
    /// Fails if the repository's key closes it.
    pub async fn current_status(
        &self,
        permit: Permit<'_>,
        repository: &Name,
        digest: &Digest,
    ) -> Result<Option<ScanStatus>, ServiceError> {
        self.keys.check_repository(repository).await?;
        let status = || self.status(permit, repository, &find_image(&self.view.load(), repository, digest)?);
        match status()? {
            Some(failed) if failed.state == ScanState::Failed => self.wait_for_scanner().await,
            Some(status) => return Ok(Some(status)),
            None => _ = self.proposer.barrier().await?,
        }
        status()
    }

    async fn scan_again(&self, repository: &Name, digest: &Digest, cause: &ServiceError) {
        tracing::warn!(%repository, %digest, error = causes(cause), "failed to read the result of a scan");
        let scan = self.view.load().tables().image_scan(repository, digest).ok().flatten();
        if scan.is_some_and(|scan| scan.pending.is_none()) {
            // If this fails, the next read tries again.
            let _ = self.proposer.propose_as_node(Op::RescanImages(vec![(repository.clone(), *digest)])).await;
        }
    }
}

pub(crate) fn scan_type(view: &View) -> ScanType {
    view.documents.only::<Scanning>().map_or_else(ScanType::default, |scanning| scanning.scan_type)
}

/// Returns why the cluster cannot scan at all, if that is so.
pub(crate) fn missing_scanner(view: &View) -> Result<Option<String>, flotilla_base::store::StoreError> {
    Ok(if !view.meta.scans_images() {
        Some("Images are scanned once all nodes are upgraded and `flotilla upgrade finalize` has run.".to_owned())
    } else {
        view.tables().scanners()?.is_empty().then(|| format!("No node has Trivy. {INSTALL_HINT}"))
    })
}

fn find_image(view: &View, repository: &Name, digest: &Digest) -> Result<ImageRecord, ServiceError> {
    let missing = || Refusal::NoImage { repository: repository.clone(), digest: Some(*digest), tag: None }.into();
    view.tables().image(repository, digest)?.ok_or_else(missing)
}
