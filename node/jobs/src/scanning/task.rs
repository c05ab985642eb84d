//! Runs one claimed task: it scans the manifest, and records the outcome for every repository that requested the scan.
//! It then stores the SBOM and the analysis, if they are new.
//!
//! The SBOM comes last because it starts Trivy a second time, while pulls may be waiting for the outcome. If the node
//! stops in between, the next scan reads the layers again.

use std::{collections::BTreeMap, mem::take, sync::Arc};

use bytes::Bytes;
use flotilla_base::{NodeId, Timestamp, causes, store::StoreError};
use flotilla_oci::{Digest, Manifest, Name};
use flotilla_registry::{
    document::{ScanType, Scanning, VexImage},
    kms::PublicKey,
    scan::{Coverage, Report, SeverityCounts, Texts},
};
use flotilla_scanner::{Analysis, DatabaseKind, ImageScan, Matched, ScanError, Scanner, UNKNOWN_SYSTEM};
use flotilla_service::ServiceError;
use flotilla_state::{
    FinishScan, MAX_SCANNED_IMAGES, Op, ScanBlob, ScanDetails, ScanFailure, ScanFiles, ScanResult, View,
};
use tokio::time::Instant;

use super::{ScanningParts, alerts, metrics::Metrics};
use crate::run_error::RunError;

/// Below level 12, a report with up to this many findings keeps its texts in them, where older nodes look for them.
const MAX_FINDINGS_WITH_TEXTS: usize = 15_000;

pub(super) struct Task<'a> {
    pub(super) parts: &'a ScanningParts,
    scanner: &'a Scanner,
    metrics: &'a Metrics,
    claim: Claim,
    pub(super) manifest: Manifest,
    manifest_bytes: Bytes,
    pub(super) started: Instant,
    /// The blobs that this task wrote, and the nodes that store each.
    copies: Vec<(Digest, Vec<NodeId>)>,
    /// The keys for which the results are encrypted. If there are any, Trivy's files are kept off the disk.
    recipients: Vec<PublicKey>,
}

/// A task that this node has claimed.
#[derive(Clone, Copy)]
pub(super) struct Claim {
    pub(super) digest: Digest,
    pub(super) attempts: u32,
    /// Whether a first run has ended with [`TaskEnd::NeedsJavaIndex`]. The second does without it if it must.
    pub(super) has_jars: bool,
}

pub(super) enum TaskEnd {
    Recorded,
    /// Nothing was recorded, because the image has JARs and the node has no Java index.
    NeedsJavaIndex,
}

enum NotScanned {
    Failed(ScanFailure),
    NeedsJavaIndex,
}

impl From<ScanFailure> for NotScanned {
    fn from(failure: ScanFailure) -> Self {
        Self::Failed(failure)
    }
}

struct Scanned<'a> {
    result: ScanResult,
    report: Arc<Report>,
    /// The scan whose SBOM and analysis must still be stored.
    unstored: Option<ImageScan<'a>>,
}

pub(super) async fn run(
    parts: &ScanningParts,
    scanner: &Scanner,
    metrics: &Metrics,
    claim: Claim,
) -> Result<TaskEnd, RunError> {
    let (view, Claim { digest, attempts, .. }) = (parts.view.load(), claim);
    // Without a manifest, the image was deleted, and its task with it.
    let Some((manifest, manifest_bytes)) = manifest(&view, &digest)? else { return Ok(TaskEnd::Recorded) };
    let previous = view.tables().scan(&digest)?.and_then(|record| record.result);
    let (started, (copies, recipients)) = (Instant::now(), Default::default());
    let mut task = Task { parts, scanner, metrics, claim, manifest, manifest_bytes, started, copies, recipients };
    let mut repositories = Vec::new();
    for (name, has_result) in waiting(&view, &digest)? {
        let proof = if has_result { Ok(()) } else { task.prove_layers(&name).await };
        repositories.push((name, proof.err()));
    }
    drop(view);
    let old_report = match &previous {
        Some(previous) => parts.inputs.blobs.report(&previous.report).await.ok(),
        None => None,
    };
    let proven: Vec<Name> = repositories.iter().filter(|it| it.1.is_none()).map(|(name, _)| name.clone()).collect();
    let images = vex_images(&parts.view.load(), &digest, &proven)?;
    let (mut result, mut unstored) = (None, None);
    if !proven.is_empty() {
        match Box::pin(task.scan((&proven, &images), previous.as_ref(), old_report.as_ref())).await {
            Ok(scanned) => {
                alerts::report_findings(parts, &digest, &proven, old_report.as_deref(), &scanned.report).await?;
                unstored = scanned.unstored.map(|scan| (scan, scanned.result.completed_at));
                result = Some(scanned.result);
            }
            Err(NotScanned::NeedsJavaIndex) => return Ok(TaskEnd::NeedsJavaIndex),
            Err(NotScanned::Failed(failure)) => {
                tracing::warn!(%digest, reason = failure.reason, "failed to scan an image");
                repositories.iter_mut().for_each(|(_, outcome)| _ = outcome.get_or_insert_with(|| failure.clone()));
            }
        }
    }
    let (is_complete, details) = (result.is_some(), result.as_mut().and_then(|result| result.details.take()));
    let database = scanner.database(DatabaseKind::Vulnerabilities).map(|database| database.built_at);
    let (home, copies) = (task.home(), take(&mut task.copies));
    let finish = Box::new(FinishScan { digest, attempts, database, result, home, copies, repositories });
    let finish = match details {
        Some(details) => Op::FinishScanWithDetails(finish, Box::new(details)),
        None => Op::FinishScan(finish),
    };
    parts.group.propose(finish).await?;
    metrics.finished(is_complete);
    if let Some((scan, completed_at)) = unstored {
        match Box::pin(task.store_files(&scan, completed_at)).await {
            Ok(files) => parts.group.propose(Op::AddScanFiles(Box::new(files))).await?,
            // The next scan reads the layers again, and a request for the SBOM causes one.
            Err(failure) => tracing::warn!(%digest, reason = failure.reason, "failed to store the SBOM of an image"),
        }
    }
    // A running scan is not queued again when the VEX documents change, or the facts by which they name an image.
    if let Some(used) = details.and_then(|it| it.vex_version)
        && (used != parts.view.load().documents.vex_version()
            || used != (0, 0) && images != vex_images(&parts.view.load(), &digest, &proven)?)
    {
        parts.group.propose(Op::RescanImages(proven.into_iter().map(|name| (name, digest)).collect())).await?;
    }
    Ok(TaskEnd::Recorded)
}

/// Ends a task without running it.
pub(super) async fn fail(
    parts: &ScanningParts,
    digest: Digest,
    attempts: u32,
    database: Option<Timestamp>,
    failure: &ScanFailure,
) -> Result<(), RunError> {
    let waiting = waiting(&parts.view.load(), &digest)?;
    let repositories = waiting.into_iter().map(|(name, _)| (name, Some(failure.clone()))).collect();
    let (home, copies) = Default::default();
    let finish = FinishScan { digest, attempts, database, result: None, home, copies, repositories };
    Ok(parts.group.propose(Op::FinishScan(Box::new(finish))).await?)
}

/// Returns the first repositories that wait for the scan, each with whether it has already proved that it has the
/// layers.
fn waiting(view: &View, digest: &Digest) -> Result<Vec<(Name, bool)>, StoreError> {
    let scans = view.tables().scans_of_manifest(digest)?.into_iter().filter(|(_, scan)| scan.pending.is_some());
    Ok(scans.take(MAX_SCANNED_IMAGES).map(|(name, scan)| (name, scan.has_result)).collect())
}

pub(super) fn manifest(view: &View, digest: &Digest) -> Result<Option<(Manifest, Bytes)>, StoreError> {
    let stored = view.tables().manifest(digest)?.zip(view.tables().manifest_bytes(digest)?);
    Ok(stored.and_then(|(record, bytes)| Some((Manifest::parse(Some(&record.media_type.0), &bytes).ok()?, bytes))))
}

impl<'a> Task<'a> {
    /// Scans the image with this node's database. Parts of the `previous` scan are reused as far as they can still be
    /// read.
    async fn scan(
        &mut self,
        (repositories, images): (&[Name], &[VexImage]),
        previous: Option<&ScanResult>,
        old_report: Option<&Arc<Report>>,
    ) -> Result<Scanned<'a>, NotScanned> {
        self.recipients = self.parts.inputs.keys.recipients_for(repositories).map_err(|error| not_stored(&error))?;
        let (view, clock) = (self.parts.view.load(), &self.parts.host.clock);
        let database = self.scanner.database(DatabaseKind::Vulnerabilities).map(|it| it.built_at).unwrap_or_default();
        let (analysis, vex_version) = (self.stored_analysis(previous).await, view.documents.vex_version());
        // A VEX statement can depend on the names of the image's repositories, which may have changed.
        let uses_vex = |used| [used, vex_version] != [(0, 0); 2];
        if let (Some(previous), Some(report), Some(_)) = (previous, old_report, &analysis)
            && previous.database >= database
            && !previous.details.and_then(|details| details.vex_version).is_some_and(uses_vex)
        {
            let result = ScanResult { completed_at: clock.now(), ..previous.clone() };
            return Ok(Scanned { result, report: report.clone(), unstored: None });
        }
        let ((scan, mut matched), reused) = match self.match_analysis(analysis).await? {
            Some(found) => (found, previous),
            None => (self.match_layers(repositories).await?, None),
        };
        // Only the layers show an operating system that Trivy does not know.
        if let Some(previous) = reused.filter(|_| matched.coverage == Coverage::LanguagesOnly) {
            matched.coverage.clone_from(&previous.coverage);
        }
        let mut details = reused.and_then(|previous| previous.details).unwrap_or_default();
        details.has_unchecked_jars |= self.claim.has_jars && self.scanner.database(DatabaseKind::Java).is_none();
        details.vex_version = (!matched.report.findings.is_empty()).then_some(vex_version);
        let matched = scan.complete(matched, &view.documents, images).await;
        let Matched { report, coverage, is_truncated, .. } = matched.map_err(|error| self.failure(&error, true))?;
        let report = Arc::new(for_storage(report, old_report.map(Arc::as_ref), &view));
        let report_blob = match previous {
            Some(previous) if old_report == Some(&report) => previous.report,
            _ => self.note(self.parts.inputs.blobs.write_report(report.clone(), self.recipients.clone()).await)?,
        };
        let (sbom, unstored) = match (reused, view.meta.has_scan_details()) {
            (Some(previous), _) => (previous.sbom, None),
            (None, true) => (report_blob, Some(scan)),
            (None, false) => (self.store_sbom(&scan).await?, None),
        };
        let [os_counts, all_counts] =
            ScanType::ALL.map(|scan_type| SeverityCounts::of(report.findings(scan_type), scan_type));
        let mut result = ScanResult {
            sbom,
            sbom_maker: reused.map_or_else(|| self.scanner.sbom_maker(), |previous| previous.sbom_maker.clone()),
            report: report_blob,
            completed_at: clock.now(),
            database,
            coverage,
            os_counts,
            all_counts,
            details: Some(ScanDetails { is_truncated, ..details }),
        };
        if !view.meta.has_scan_details() {
            // Without the details, only the coverage can keep a scan with a gap from looking complete.
            let scan_type = view.documents.only::<Scanning>().map(|scanning| scanning.scan_type).unwrap_or_default();
            result.coverage = result.gap(scan_type).map_or(result.coverage, Coverage::Unsupported);
            result.details = None;
        }
        Ok(Scanned { result, report, unstored })
    }

    /// Returns the analysis of the `previous` scan, unless it or the SBOM is lost, the Java index would improve it, or
    /// the layers have yet to be searched for an operating system.
    async fn stored_analysis(&self, previous: Option<&ScanResult>) -> Option<Analysis> {
        if previous?.coverage == Coverage::LanguagesOnly && self.parts.view.load().meta.records_system_searches() {
            return None;
        }
        let (blobs, has_index) = (&self.parts.inputs.blobs, self.scanner.database(DatabaseKind::Java).is_some());
        let details = previous?.details.filter(|details| !(details.has_unchecked_jars && has_index))?;
        blobs.content(&previous?.sbom()?).await.ok()?;
        Analysis::decode(&blobs.content(&details.analysis?).await.ok()?)
    }

    async fn begin(&self, analysis: Analysis) -> Result<ImageScan<'a>, ScanFailure> {
        let image = (&self.claim.digest, &self.manifest, &self.manifest_bytes[..]);
        let scan = ImageScan::new(self.scanner, !self.recipients.is_empty(), image, analysis).await;
        scan.map_err(|error| self.failure(&error, true))
    }

    /// Runs Trivy without the layers. Returns `None` if it needs them, as another version of Trivy may.
    async fn match_analysis(
        &self,
        analysis: Option<Analysis>,
    ) -> Result<Option<(ImageScan<'a>, Matched)>, ScanFailure> {
        let Some(analysis) = analysis else { return Ok(None) };
        let scan = self.begin(analysis).await?;
        match scan.find_vulnerabilities().await {
            Ok(matched) => Ok(Some((scan, matched))),
            Err(ScanError::Failed(_)) => Ok(None),
            // The image's layers are not involved, so another database may succeed where this one fails.
            Err(error) => Err(self.failure(&error, true)),
        }
    }

    /// Runs Trivy on the layers, which come from the first of `repositories` that can deliver them.
    async fn match_layers(&self, repositories: &[Name]) -> Result<(ImageScan<'a>, Matched), NotScanned> {
        let mut failure = ScanFailure::new("No repository has the image.", true);
        for repository in repositories {
            match self.match_layers_of(repository).await {
                Ok(Err(ScanError::NoJavaIndex)) if !self.claim.has_jars => return Err(NotScanned::NeedsJavaIndex),
                Ok(outcome) => {
                    self.metrics.sboms.inc();
                    return Ok(outcome.map_err(|error| self.failure(&error, error.is_local()))?);
                }
                Err(undelivered) => failure = undelivered,
            }
        }
        Err(failure.into())
    }

    /// The outer error means that the layers were not delivered, and the inner one is Trivy's.
    async fn match_layers_of(
        &self,
        repository: &Name,
    ) -> Result<Result<(ImageScan<'a>, Matched), ScanError>, ScanFailure> {
        let config = self.read_config(repository).await?;
        let mut piped = self.layers_to_pipe(&config).await;
        loop {
            let scan = self.begin(Analysis { config: config.clone(), cache: Vec::new() }).await?;
            if self.claim.has_jars {
                scan.tolerate_jars().await.map_err(|error| self.failure(&error, true))?;
            }
            self.copy_layers(repository, scan.workspace, &piped).await?;
            match self.with_pipes(repository, scan.workspace, &piped, Box::pin(scan.find_vulnerabilities())).await {
                // A layer broke off, or Trivy opened one twice. Neither can happen with copies.
                Err(_) => piped.clear(),
                Ok(Err(ScanError::Failed(why))) if !piped.is_empty() && why.contains("no such file") => piped.clear(),
                Ok(Ok(mut matched)) if matched.coverage == Coverage::LanguagesOnly => {
                    matched.coverage = match self.has_system(repository).await? {
                        true => Coverage::Unsupported(UNKNOWN_SYSTEM.to_owned()),
                        false if self.parts.view.load().meta.records_system_searches() => Coverage::NoSystem,
                        false => Coverage::LanguagesOnly,
                    };
                    return Ok(Ok((scan, matched)));
                }
                Ok(outcome) => return Ok(outcome.map(|matched| (scan, matched))),
            }
        }
    }

    async fn store_files(&mut self, scan: &ImageScan<'_>, completed_at: Timestamp) -> Result<ScanFiles, ScanFailure> {
        let (sbom, analysis) = (self.store_sbom(scan).await?, scan.analysis().await.encode());
        let analysis = self.note(self.parts.inputs.blobs.write(analysis, self.recipients.clone()).await)?;
        let (digest, home, copies) = (self.claim.digest, self.home(), take(&mut self.copies));
        Ok(ScanFiles { digest, completed_at, sbom, analysis, home, copies })
    }

    async fn store_sbom(&mut self, scan: &ImageScan<'_>) -> Result<ScanBlob, ScanFailure> {
        let sbom = scan.sbom().await.map_err(|error| self.failure(&error, error.is_local()))?;
        self.note(self.parts.inputs.blobs.write(sbom, self.recipients.clone()).await)
    }

    /// Remembers the nodes that store a newly written blob.
    fn note(&mut self, written: Result<(ScanBlob, Vec<NodeId>), ServiceError>) -> Result<ScanBlob, ScanFailure> {
        let (blob, nodes) = written.map_err(|error| not_stored(&error))?;
        self.copies.push((blob.digest, nodes));
        Ok(blob)
    }

    fn home(&self) -> String {
        self.parts.view.load().cluster.map.region_of(self.parts.node).unwrap_or_default().to_owned()
    }

    pub(super) fn failure(&self, error: &ScanError, is_temporary: bool) -> ScanFailure {
        if self.recipients.is_empty() || !error.is_local() {
            return ScanFailure::new(format!("The scan failed: {error}."), is_temporary);
        }
        let hint = "Encrypted images are scanned in the folder scanning.memory_dir, which must have room for them";
        ScanFailure::new(format!("The scan failed: {error}. {hint}."), is_temporary)
    }
}

/// Gives the findings the times at which the `old` report first had them, and a form that every node can read.
fn for_storage(mut report: Report, old: Option<&Report>, view: &View) -> Report {
    let old = old.iter().flat_map(|old| old.findings.iter().chain(old.suppressed.iter().map(|(finding, _)| finding)));
    let first_seen: BTreeMap<_, _> = old.map(|old| (old.identity(), old.first_seen_at)).collect();
    for finding in report.findings.iter_mut().chain(report.suppressed.iter_mut().map(|(finding, _)| finding)) {
        finding.first_seen_at = first_seen.get(&finding.identity()).copied().unwrap_or(finding.first_seen_at);
    }
    if !view.meta.has_scan_details() && report.findings.len() <= MAX_FINDINGS_WITH_TEXTS {
        report.findings = report.findings.iter().map(|finding| report.with_texts(finding)).collect();
        report.texts = Texts::default();
    }
    report
}

/// Describes the image in each repository that shows its result, or that has just `proven` that it may.
fn vex_images(view: &View, digest: &Digest, proven: &[Name]) -> Result<Vec<VexImage>, StoreError> {
    let mut images = Vec::new();
    for (name, scan) in view.tables().scans_of_manifest(digest)? {
        if scan.has_result || proven.contains(&name) {
            let (mut digests, mut names) = (view.tables().parent_lists(&name, digest)?, view.rules.spellings(&name));
            digests.push(*digest);
            names.extend(view.rules.origin_of(&name).map(|origin| origin.name));
            images.push(VexImage { digests, names, is_gated: view.is_gated(&name) });
        }
    }
    Ok(images)
}

fn not_stored(error: &dyn std::error::Error) -> ScanFailure {
    ScanFailure::new(format!("The result of the scan could not be stored: {}.", causes(error)), true)
}
