//! The leader's part of scanning: it queues the images that are due, and ends the scans that no node can run.

use std::{sync::Arc, time::Duration};

use flotilla_base::{Timestamp, causes};
use flotilla_oci::{Digest, Name};
use flotilla_registry::{
    document::{DocumentId, Gate, ScanFrequency, ScanGate, ScanType, Scanning},
    image::ImageRecord,
    scan::{INSTALL_HINT, unscannable_type},
};
use flotilla_runtime::{Period, Periodic};
use flotilla_service::SCANNER_WAIT;
use flotilla_state::{ImageScan, MAX_SCANNED_IMAGES, Op, ScanDetails, ScanFailure, ScanResult, View};
use tokio::time::Instant;

use super::{ScanningParts, newest_database, task};
use crate::run_error::RunError;

const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Due images are also looked for this often without a new database or rule. That finds the scans that were still
/// running with the old database during the last pass, and repeats those that have failed.
pub(super) const PASS_INTERVAL: Duration = Duration::from_secs(10 * 60);

/// The queued scans fail when no node that has Trivy has been reachable for this long.
const UNREACHABLE_TIMEOUT: Duration = Duration::from_secs(10 * 60);

/// Number of images that are examined before other tasks may run.
const PAGE_SIZE: usize = 64;

/// Number of due images at which a pass queues them before it looks for more. A new database makes all images due.
const MAX_DUE: usize = 16_384;

pub(super) async fn run(parts: Arc<ScanningParts>) {
    let mut job = Periodic::begin(&parts.host, "scan_schedule", Period::of(CHECK_INTERVAL));
    let mut progress = Progress::default();
    loop {
        job.due().await;
        if let Err(error) = job.run(check(&parts, &mut progress)).await {
            tracing::warn!(error = causes(&error), "failed to schedule scans");
        }
    }
}

#[derive(Default)]
struct Progress {
    last_pass: Option<(PassInputs, Instant)>,
    /// Since when scans have been queued although no node has Trivy.
    unserved: Option<Instant>,
    /// Since when no scanner has been reachable.
    unreachable: Option<Instant>,
}

/// The facts whose change can make images due.
#[derive(Clone, Copy, PartialEq)]
struct PassInputs {
    database: Option<Timestamp>,
    /// The highest revision of the scanning configuration and the gates.
    revision: Option<u64>,
    vex_version: (u64, u64),
    level: u16,
}

async fn check(
    parts: &ScanningParts,
    Progress { last_pass, unserved, unreachable }: &mut Progress,
) -> Result<(), RunError> {
    let (view, now) = (parts.view.load(), Instant::now());
    let scanners = parts.reachable_scanners(&view)?;
    let since = unreachable.unwrap_or(now);
    *unreachable = scanners.is_empty().then_some(since);
    let has_scanners = !view.tables().scanners()?.is_empty();
    *unserved = (!has_scanners && view.tables().queued_scans()? > 0).then(|| unserved.unwrap_or(now));
    if scanners.is_empty()
        && (unserved.is_some_and(|at| now - at >= SCANNER_WAIT) || now - since >= UNREACHABLE_TIMEOUT)
    {
        fail_queued(parts, &view).await?;
    }
    if !has_scanners {
        return Ok(());
    }
    let documents = &view.documents;
    let scanning = documents.record(&DocumentId::of::<Scanning>("")).map(|record| record.revision);
    let gates =
        documents.all::<Gate>().map(|it| it.0.revision).chain(documents.all::<ScanGate>().map(|it| it.0.revision));
    let inputs = PassInputs {
        database: newest_database(&scanners),
        revision: gates.max().max(scanning),
        vex_version: documents.vex_version(),
        level: view.meta.level,
    };
    if last_pass.is_none_or(|(last, at)| last != inputs || at.elapsed() >= PASS_INTERVAL) {
        queue_due(parts, &view, inputs.database).await?;
        *last_pass = Some((inputs, Instant::now()));
    }
    Ok(())
}

/// Queues these images:
/// - those of gated or continuously scanned repositories that were not matched against the `newest` database;
/// - those whose scan failed for a reason that may be gone;
/// - those whose result is from below level 12, or from before a change that concerns the VEX documents.
async fn queue_due(parts: &ScanningParts, view: &View, newest: Option<Timestamp>) -> Result<(), RunError> {
    let vex_version = view.documents.vex_version();
    let is_outdated = |details: Option<ScanDetails>| match details {
        Some(details) => details.vex_version.is_some_and(|used| used != vex_version),
        None => view.meta.has_scan_details(),
    };
    let is_due = |scan: &ImageScan, details| scan.is_due(None, newest) || is_settled(scan) && is_outdated(details);
    let mut position = None;
    let mut due = select(view, &mut position, is_due).await?;
    while due.len() >= MAX_DUE {
        queue(parts, due).await?;
        due = select(view, &mut position, is_due).await?;
    }
    let scanning = view.documents.only::<Scanning>().cloned().unwrap_or_default();
    if view.documents.has_findings_gates()
        || scanning.rules.iter().any(|rule| rule.frequency == ScanFrequency::Continuous)
    {
        let (mut after, has_vex_about_names) = (None, view.documents.has_vex_about_names());
        loop {
            let page = view.tables().repositories(after.as_ref(), PAGE_SIZE)?;
            let Some(last) = page.last() else { break };
            after = Some(last.name.clone());
            for name in page.into_iter().map(|repository| repository.name) {
                if scanning.frequency_for(&name, false).0 == ScanFrequency::Continuous || view.is_gated(&name) {
                    let named_since = has_vex_about_names.then(|| last_change_of_gates(view, &name)).flatten();
                    add_due_images(parts, view, &name, (scanning.scan_type, newest, named_since), &mut due).await?;
                }
            }
            tokio::task::yield_now().await;
        }
    }
    queue(parts, due).await
}

/// Returns the first images whose scan lacked the index of Java archives. A later pass finds the others.
pub(super) async fn with_unchecked_jars(view: &View) -> Result<Vec<DueImage>, RunError> {
    select(view, &mut None, |scan, details| {
        is_settled(scan) && details.is_some_and(|details| details.has_unchecked_jars)
    })
    .await
}

/// Returns whether the last scan has succeeded, and no other is queued. A failed one has its own rules for retries.
fn is_settled(scan: &ImageScan) -> bool {
    scan.has_result && scan.pending.is_none() && scan.failure.is_none()
}

/// Returns the next images whose scan passes `is_due`, and advances `after`. Fewer than [`MAX_DUE`] are the last.
async fn select(
    view: &View,
    after: &mut Option<(Digest, Name)>,
    is_due: impl Fn(&ImageScan, Option<ScanDetails>) -> bool,
) -> Result<Vec<DueImage>, RunError> {
    let (tables, mut due) = (view.tables(), Vec::new());
    while due.len() < MAX_DUE {
        let page = tables.image_scans(after.as_ref(), PAGE_SIZE)?;
        let Some((digest, name, _)) = page.last() else { break };
        *after = Some((*digest, name.clone()));
        for (digest, name, scan) in page {
            if is_due(&scan, tables.scan_details(&digest)?)
                && let Some(image) = tables.image(&name, &digest)?
            {
                due.extend(entry(view, name, &image)?);
            }
        }
        tokio::task::yield_now().await;
    }
    Ok(due)
}

pub(super) async fn queue(parts: &ScanningParts, mut due: Vec<DueImage>) -> Result<(), RunError> {
    // Workers begin with the first batch, so the order matters although the queue is sorted too.
    due.sort_unstable_by(|a, b| b.cmp(a));
    due.dedup();
    for batch in due.chunks(MAX_SCANNED_IMAGES) {
        let images = batch.iter().map(|(_, name, digest)| (name.clone(), *digest)).collect();
        parts.group.propose(Op::RescanImages(images)).await?;
    }
    Ok(())
}

/// An image that is due, with the time of its last use.
type DueImage = (Timestamp, Name, Digest);

fn last_change_of_gates(view: &View, name: &Name) -> Option<Timestamp> {
    let gates = view.documents.gates_of(&view.names_of(name));
    let ids =
        gates.iter().flat_map(|gate| [DocumentId::of::<Gate>, DocumentId::of::<ScanGate>].map(|id| id(&gate.scope)));
    ids.filter_map(|id| Some(view.documents.record(&id)?.changed_at)).max()
}

/// Adds the images that were not matched against the `newest` database, and those to which the VEX documents were
/// applied before `named_since`.
async fn add_due_images(
    parts: &ScanningParts,
    view: &View,
    name: &Name,
    (scan_type, newest, named_since): (ScanType, Option<Timestamp>, Option<Timestamp>),
    due: &mut Vec<DueImage>,
) -> Result<(), RunError> {
    let mut after = None;
    loop {
        let page = view.tables().images(name, after.as_ref(), PAGE_SIZE)?;
        let Some(last) = page.last() else { return Ok(()) };
        after = Some(last.digest);
        for image in page.iter().filter(|image| !image.media_type.is_index()) {
            let scan = view.tables().image_scan(name, &image.digest)?.unwrap_or_default();
            let is_outdated = |result: ScanResult| {
                result.details.is_some_and(|it| it.vex_version.is_some()) && Some(result.completed_at) < named_since
            };
            if scan.is_due(Some(scan_type), newest)
                || named_since.is_some()
                    && is_settled(&scan)
                    && view.tables().scan(&image.digest)?.and_then(|record| record.result).is_some_and(is_outdated)
            {
                due.extend(entry(view, name.clone(), image)?);
            }
        }
        if due.len() >= MAX_DUE {
            queue(parts, std::mem::take(due)).await?;
        }
        tokio::task::yield_now().await;
    }
}

/// Returns the image's entry in the list of due images, unless it is archived or not a container image.
fn entry(view: &View, name: Name, image: &ImageRecord) -> Result<Option<DueImage>, RunError> {
    let tables = view.tables();
    let is_archived = tables.archive(&name, &image.digest)?.is_some_and(|record| record.archived);
    if is_archived || tables.parsed_manifest(image)?.is_none_or(|manifest| unscannable_type(&manifest).is_some()) {
        return Ok(None);
    }
    let used_at = tables.last_pull(&name, image)?.unwrap_or_default().max(image.pushed_at);
    Ok(Some((used_at, name, image.digest)))
}

/// Ends the first scans in the queue, so that their callers get a reason. They are repeated when a scanner returns.
async fn fail_queued(parts: &ScanningParts, view: &View) -> Result<(), RunError> {
    let why = match view.tables().scanners()?.is_empty() {
        true => "No node has Trivy, so the image was not scanned.",
        false => "No reachable node has Trivy.",
    };
    let failure = ScanFailure::new(format!("{why} {INSTALL_HINT}"), true);
    for digest in view.tables().scan_queue(MAX_SCANNED_IMAGES)? {
        if let Some(task) = view.tables().scan(&digest)?.and_then(|record| record.task) {
            task::fail(parts, digest, task.attempts, None, &failure).await?;
        }
    }
    Ok(())
}
