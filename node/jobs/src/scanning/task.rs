//! Runs one claimed task: it gets the manifest's SBOM, matches it against the database, and records the outcome for
//! each repository that is waiting.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use bytes::Bytes;
use flotilla_base::{ByteLen, NodeId, Timestamp, causes, store::StoreError};
use flotilla_oci::{Descriptor, Digest, Manifest, Name};
use flotilla_registry::{
    document::ScanType,
    kms::PublicKey,
    scan::{Report, SeverityCounts},
};
use flotilla_runtime::{Backoff, ByteStream};
use flotilla_scanner::{DatabaseKind, Matched, ScanError, Scanner, Workspace};
use flotilla_service::ServiceError;
use flotilla_state::{
    FinishScan, MAX_SCANNED_IMAGES, Op, ScanBlob, ScanFailure, ScanPriority, ScanRecord, ScanResult, View,
};
use futures_util::{FutureExt, StreamExt, TryStreamExt, stream};
use tokio::time::Instant;

use super::{ScanningParts, alerts, metrics::Metrics};
use crate::run_error::RunError;

/// Time limit for getting the layers of one image, from all its repositories together.
const FETCH_TIMEOUT: Duration = Duration::from_secs(30 * 60);

/// A task waits for rate limits only this long after its start, because all other scans of the node wait too.
const RATE_LIMIT_TIMEOUT: Duration = Duration::from_secs(90);

/// A blob that cannot be read is tried this often.
const MAX_FETCH_ATTEMPTS: u32 = 4;
const FETCH_RETRY: Backoff = Backoff { first: Duration::from_millis(500), max: Duration::from_secs(10) };

/// Number of layers that are copied at once, as in a pull by docker. One copy keeps only one core busy.
const PARALLEL_COPIES: usize = 3;

/// Maximum size of an image's config, which is read into memory.
const CONFIG_LIMIT: ByteLen = ByteLen::mib(16);

struct Task<'a> {
    parts: &'a ScanningParts,
    scanner: &'a Scanner,
    metrics: &'a Metrics,
    digest: Digest,
    manifest: Manifest,
    manifest_bytes: Bytes,
    started: Instant,
    /// Whether a push or a caller asked for this scan, rather than a new database.
    is_requested: bool,
    /// The blobs that this task wrote, and the nodes that store each.
    copies: Vec<(Digest, Vec<NodeId>)>,
    /// The keys for which the results are encrypted. If there are any, Trivy's files are kept off the disk.
    recipients: Vec<PublicKey>,
}

/// Scans the manifest `digest`, which this node has claimed as attempt number `attempts`.
pub(super) async fn run(
    parts: &ScanningParts,
    scanner: &Scanner,
    metrics: &Metrics,
    digest: Digest,
    attempts: u32,
) -> Result<(), RunError> {
    let view = parts.view.load();
    // Without a manifest, the image was deleted, and its task with it.
    let Some((manifest, manifest_bytes)) = manifest(&view, &digest)? else { return Ok(()) };
    let ScanRecord { result: previous, task } = view.tables().scan(&digest)?.unwrap_or_default();
    let is_requested = task.is_some_and(|task| matches!(task.priority, ScanPriority::Requested(_)));
    let started = Instant::now();
    let (copies, recipients) = Default::default();
    let mut task =
        Task { parts, scanner, metrics, digest, manifest, manifest_bytes, started, is_requested, copies, recipients };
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
    let mut result = None;
    if !proven.is_empty() {
        match Box::pin(task.scan(&proven, previous.as_ref(), old_report.as_ref())).await {
            Ok((scanned, report)) => {
                alerts::report_findings(parts, &digest, &proven, old_report.as_deref(), &report).await?;
                result = Some(scanned);
            }
            Err(failure) => {
                tracing::warn!(%digest, reason = failure.reason, "failed to scan an image");
                repositories.iter_mut().for_each(|(_, outcome)| _ = outcome.get_or_insert_with(|| failure.clone()));
            }
        }
    }
    let (is_complete, copies) = (result.is_some(), task.copies);
    let database = scanner.database(DatabaseKind::Vulnerabilities).map(|database| database.built_at);
    let home = parts.view.load().cluster.map.region_of(parts.node).unwrap_or_default().to_owned();
    let finish = FinishScan { digest, attempts, database, result, home, copies, repositories };
    parts.group.propose(Op::FinishScan(Box::new(finish))).await?;
    metrics.finished(is_complete);
    Ok(())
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

impl Task<'_> {
    /// Returns the result and the report of a scan with this node's database. Parts of the `previous` scan are reused
    /// as far as they can still be read.
    async fn scan(
        &mut self,
        repositories: &[Name],
        previous: Option<&ScanResult>,
        old_report: Option<&Arc<Report>>,
    ) -> Result<(ScanResult, Arc<Report>), ScanFailure> {
        self.recipients = self.parts.inputs.keys.recipients_for(repositories).map_err(|error| not_stored(&error))?;
        let (blobs, now) = (&self.parts.inputs.blobs, || self.parts.host.clock.now());
        let database = self.scanner.database(DatabaseKind::Vulnerabilities).map(|it| it.built_at).unwrap_or_default();
        // Another version of Trivy may find more packages. That is worth reading the layers again only on request.
        let stored = match previous.filter(|it| !self.is_requested || it.sbom_maker == self.scanner.sbom_maker()) {
            Some(previous) => blobs.json(&previous.sbom).await.ok().map(|sbom| (sbom, previous)),
            None => None,
        };
        if let (Some(previous), Some(report), Some(_)) = (previous, old_report, &stored)
            && previous.database >= database
        {
            return Ok((ScanResult { completed_at: now(), ..previous.clone() }, report.clone()));
        }
        let (sbom, reused) = match stored {
            Some((sbom, previous)) => (sbom, Some(previous)),
            None => (self.make_sbom(repositories).await?, None),
        };
        // The image's layers are no longer involved, so another database may succeed where this one fails.
        let matched = self.scanner.find_vulnerabilities(self.workspace(), &sbom).await;
        let Matched { mut report, coverage } = matched.map_err(|error| self.failure(&error, true))?;
        let old_findings = old_report.iter().flat_map(|report| &report.findings);
        let first_seen: BTreeMap<_, _> = old_findings.map(|old| (old.identity(), old.first_seen_at)).collect();
        for finding in &mut report.findings {
            finding.first_seen_at = first_seen.get(&finding.identity()).copied().unwrap_or(finding.first_seen_at);
        }
        let (sbom, sbom_maker) = match reused {
            Some(previous) => (previous.sbom, previous.sbom_maker.clone()),
            None => (self.store(sbom).await?, self.scanner.sbom_maker()),
        };
        let report_blob = match previous {
            Some(previous) if old_report.is_some_and(|old| **old == report) => previous.report,
            _ => self.store(serde_json::to_vec(&report).map_err(|error| not_stored(&error))?).await?,
        };
        let [os_counts, all_counts] = ScanType::ALL.map(|scan_type| SeverityCounts::of(report.findings(scan_type)));
        let completed_at = self.parts.host.clock.now();
        let result = ScanResult {
            sbom,
            sbom_maker,
            report: report_blob,
            completed_at,
            database,
            coverage,
            os_counts,
            all_counts,
        };
        Ok((result, Arc::new(report)))
    }

    async fn store(&mut self, json: Vec<u8>) -> Result<ScanBlob, ScanFailure> {
        let written = self.parts.inputs.blobs.write(json, self.recipients.clone()).await;
        let (blob, nodes) = written.map_err(|error| not_stored(&error))?;
        self.copies.push((blob.digest, nodes));
        Ok(blob)
    }

    fn workspace(&self) -> &Workspace {
        self.scanner.workspace(!self.recipients.is_empty())
    }

    fn failure(&self, error: &ScanError, is_temporary: bool) -> ScanFailure {
        if self.recipients.is_empty() || !error.is_local() {
            return failure(error, is_temporary);
        }
        let hint = "Encrypted images are scanned in the folder scanning.memory_dir, which must have room for them";
        ScanFailure::new(format!("The scan failed: {error}. {hint}."), is_temporary)
    }

    /// Makes sure that the repository has each of the image's blobs, as a pull would.
    async fn prove_layers(&self, repository: &Name) -> Result<(), ScanFailure> {
        self.within_fetch_timeout(async {
            self.check_image(repository).await?;
            for blob in &self.manifest.blobs {
                let link = self.parts.view.load().tables().link(repository, &blob.digest);
                if !link.is_ok_and(|link| link.is_some()) {
                    self.read_blob(repository, blob, Sink::Nowhere).await?;
                }
            }
            Ok(())
        })
        .await
    }

    /// Refuses an image that is too large, is not for Linux or lacks a layer, before its layers are downloaded.
    async fn check_image(&self, repository: &Name) -> Result<(), ScanFailure> {
        let size = self.manifest.named_blobs().fold(0u64, |sum, blob| sum.saturating_add(blob.size.0));
        if size > self.parts.config.max_disk.0 {
            return Err(failure(&ScanError::Disk(self.parts.config.max_disk), false));
        }
        let Some(config) = self.manifest.blobs.first() else { return Ok(()) };
        let mut bytes = Vec::new();
        self.read_blob(repository, config, Sink::Memory(&mut bytes)).await?;
        let config: serde_json::Value = serde_json::from_slice(&bytes).unwrap_or_default();
        if config["os"] == "windows" {
            return Err(ScanFailure::new("UnsupportedImageError: Windows images are not supported.", false));
        }
        for Descriptor { digest, .. } in &self.manifest.foreign_layers {
            if matches!(self.parts.view.load().tables().link(repository, digest), Ok(None)) {
                let why = format!("The layer {digest} has `urls`, and is not in the repository. Upload it for a scan.");
                return Err(ScanFailure::new(why, false));
            }
        }
        Ok(())
    }

    /// Copies the image from one of `repositories` into the scanner's workspace, and returns its SBOM.
    async fn make_sbom(&self, repositories: &[Name]) -> Result<Vec<u8>, ScanFailure> {
        let of_image = |error: ScanError| self.failure(&error, error.is_local());
        let workspace = self.workspace();
        self.scanner.empty(workspace).await.map_err(of_image)?;
        let mut copied = Ok(());
        for repository in repositories {
            copied = self.within_fetch_timeout(self.copy_layers(repository, workspace)).await;
            if copied.is_ok() {
                break;
            }
        }
        copied?;
        let (media_type, bytes) = (&self.manifest.media_type, &self.manifest_bytes);
        workspace.add_manifest(&self.digest, media_type, bytes).await.map_err(of_image)?;
        self.metrics.sboms.inc();
        self.scanner.make_sbom(workspace).await.map_err(of_image)
    }

    async fn copy_layers(&self, repository: &Name, workspace: &Workspace) -> Result<(), ScanFailure> {
        let blobs: BTreeMap<_, _> = self.manifest.named_blobs().map(|blob| (blob.digest, blob)).collect();
        let copy = |blob| self.read_blob(repository, blob, Sink::Workspace(workspace));
        let copies: Vec<_> = blobs.into_values().map(|blob| copy(blob).boxed()).collect();
        stream::iter(copies).buffer_unordered(PARALLEL_COPIES).try_collect().await
    }

    async fn within_fetch_timeout(
        &self,
        work: impl Future<Output = Result<(), ScanFailure>>,
    ) -> Result<(), ScanFailure> {
        let timed_out = |_| Err(ScanFailure::new("The image's layers did not arrive within 30 minutes.", true));
        tokio::time::timeout_at(self.started + FETCH_TIMEOUT, Box::pin(work)).await.unwrap_or_else(timed_out)
    }

    /// Reads a blob into `sink`. Starts over if it cannot be opened or breaks off.
    async fn read_blob(&self, repository: &Name, blob: &Descriptor, mut sink: Sink<'_>) -> Result<(), ScanFailure> {
        let mut attempts = 0;
        loop {
            let why = match self.parts.inputs.open_layer(repository, &blob.digest).await {
                Ok(content) => {
                    match sink
                        .fill(&blob.digest, content)
                        .await
                        .map_err(|error| self.failure(&error, error.is_local()))?
                    {
                        Ok(()) => return Ok(()),
                        Err(why) => why,
                    }
                }
                Err(ServiceError::Limited { retry_after, .. })
                    if self.started.elapsed() + retry_after < RATE_LIMIT_TIMEOUT =>
                {
                    tokio::time::sleep(retry_after.max(FETCH_RETRY.first)).await;
                    continue;
                }
                Err(error) => causes(&error),
            };
            attempts += 1;
            if attempts == MAX_FETCH_ATTEMPTS {
                return Err(ScanFailure::new(format!("The blob {} could not be read: {why}.", blob.digest), true));
            }
            tokio::time::sleep(FETCH_RETRY.delay(attempts - 1)).await;
        }
    }
}

/// Where the content of a blob goes.
enum Sink<'a> {
    Nowhere,
    /// Keeps about [`CONFIG_LIMIT`] bytes at most.
    Memory(&'a mut Vec<u8>),
    Workspace(&'a Workspace),
}

impl Sink<'_> {
    /// Replaces the sink's content. The inner error means that `content` broke off.
    async fn fill(&mut self, digest: &Digest, mut content: ByteStream) -> Result<Result<(), String>, ScanError> {
        match self {
            Self::Workspace(workspace) => return workspace.add_blob(digest, content).await,
            Self::Memory(bytes) => bytes.clear(),
            Self::Nowhere => {}
        }
        while let Some(chunk) = content.chunk().await {
            match (chunk, &mut *self) {
                (Err(error), _) => return Ok(Err(causes(&error))),
                (Ok(chunk), Self::Memory(bytes)) if (bytes.len() as u64) < CONFIG_LIMIT.0 => bytes.extend(chunk),
                _ => {}
            }
        }
        Ok(Ok(()))
    }
}

fn failure(error: &ScanError, is_temporary: bool) -> ScanFailure {
    ScanFailure::new(format!("The scan failed: {error}."), is_temporary)
}

fn not_stored(error: &dyn std::error::Error) -> ScanFailure {
    ScanFailure::new(format!("The result of the scan could not be stored: {}.", causes(error)), true)
}
