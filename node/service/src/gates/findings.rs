//! The condition of a gate that an image has no severe findings.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use flotilla_base::{causes, store::StoreError};
use flotilla_oci::{Digest, Name, Walk, is_unambiguous};
use flotilla_registry::{
    document::{Acceptance, FindingsCondition, ScanType},
    scan::{Severity, SeverityCounts, unscannable_type},
};
use flotilla_runtime::{Backoff, Tasks, TtlCache};
use flotilla_state::{ImageScan, Op, ScanPriority, ScanResult, View};
use tokio::time::Instant;

use super::{
    CACHE_CAPACITY, Objection, ObjectionKind, Subject,
    attachments::{LayerReader, UNREAD, might_run},
};
use crate::{
    Parts, Proposer, ServiceError,
    scans::{SCANNER_WAIT, blobs::ScanBlobs, findings::Acceptances, missing_scanner, scan_type},
};

/// Maximum number of vulnerabilities that a refusal names.
const MAX_NAMED: usize = 5;

const REFUSED_TTL: Duration = Duration::from_secs(3600);

/// A node asks for the scan of one image at most once in this time, however often clients retry. It grows after several
/// failures, because a scan may exhaust the machine's memory.
const REQUEST_PAUSES: Backoff = Backoff { first: Duration::from_secs(20), max: Duration::from_secs(300) };

pub(super) struct FindingsCheck {
    layers: Arc<LayerReader>,
    blobs: Arc<ScanBlobs>,
    proposer: Proposer,
    tasks: Tasks,
    started: Instant,
    /// The refused findings, by the digest of a report and a hash of the settings that select them.
    refused: TtlCache<(Digest, blake3::Hash), Option<Refused>>,
    requested: TtlCache<(Name, Digest), ()>,
}

#[derive(Clone)]
struct Refused {
    count: u64,
    /// The most severe vulnerabilities, or `None` if the report cannot be read.
    ids: Option<String>,
}

/// The facts about one container image on which the decision rests.
struct Evidence {
    digest: Digest,
    /// The spelling of the repository that knows the most about the image.
    repository: Name,
    scan: ImageScan,
    result: Option<ScanResult>,
    /// The counts of a result that this repository may not show: another repository's, or a deleted one.
    other_counts: SeverityCounts,
    /// The media type that prevents a scan.
    unscannable: Option<String>,
    /// Whether it is still unknown if this is an image at all.
    is_unread: bool,
}

impl FindingsCheck {
    pub(super) fn new(parts: &Parts, layers: Arc<LayerReader>, blobs: Arc<ScanBlobs>, proposer: Proposer) -> Self {
        let (refused, requested) = (TtlCache::new(CACHE_CAPACITY), TtlCache::new(CACHE_CAPACITY));
        Self { layers, blobs, proposer, tasks: parts.host.tasks.clone(), started: Instant::now(), refused, requested }
    }

    /// Returns the objection to a manifest. Its reason continues the words "the repository refuses".
    pub(super) async fn objection(
        &self,
        subject: &Subject<'_>,
        condition: &FindingsCondition,
    ) -> Result<Option<Objection>, ServiceError> {
        let severity = condition.severity.name(ScanType::Basic);
        let vulnerable = |_, ids: &str| format!("images with vulnerabilities of severity {severity} or higher: {ids}");
        self.strongest(subject, std::slice::from_ref(condition), &vulnerable, "unchecked images").await
    }

    /// Returns the objection to an unchecked image, or to a finding of at least `severity`. A finding does not count if
    /// one gate exempts it and no other refuses it.
    pub(super) async fn at_severity(
        &self,
        subject: &Subject<'_>,
        severity: Severity,
    ) -> Result<Option<Objection>, ServiceError> {
        let gates = Acceptances::new(&subject.view, &subject.names[0], subject.now);
        let accepted = gates.0.iter().flat_map(|(condition, _)| &condition.accepted);
        let mut conditions = vec![FindingsCondition {
            severity,
            refuses_unchecked: true,
            ignores_unfixed: gates.0.iter().any(|(condition, _)| condition.ignores_unfixed),
            accepted: accepted.filter(|acceptance| acceptance.id != Acceptance::UNSUPPORTED).cloned().collect(),
        }];
        conditions
            .extend(gates.enforced().map(|it| FindingsCondition { severity: it.severity.max(severity), ..it.clone() }));
        let severity = severity.name(ScanType::Basic);
        let vulnerable = |count, ids: &str| format!("findings of severity {severity} or higher: {count} ({ids})");
        self.strongest(subject, &conditions, &vulnerable, "the image was not fully scanned").await
    }

    /// Returns the strongest objection of any condition to any of the subject's images. `vulnerable` and `unchecked`
    /// give the words for its reason.
    async fn strongest(
        &self,
        subject: &Subject<'_>,
        conditions: &[FindingsCondition],
        vulnerable: &(dyn Fn(u64, &str) -> String + Sync),
        unchecked: &str,
    ) -> Result<Option<Objection>, ServiceError> {
        let layers = conditions.iter().any(|condition| condition.refuses_unchecked).then_some(&*self.layers);
        let ((images, is_whole), scan_type, mut strongest) =
            (images_of(subject, layers).await?, scan_type(&subject.view), None);
        let missing_scanner = missing_scanner(&subject.view)?.filter(|_| self.started.elapsed() > SCANNER_WAIT);
        for condition in conditions {
            let condition = condition.in_effect(&subject.view.names_of(&subject.names[0]), subject.now);
            let mut objections = Vec::new();
            for image in &images {
                let (kind, mut reason, needs_scan) = match self.refused(image, &condition, scan_type).await {
                    Some(Refused { count, ids }) => {
                        let reason = vulnerable(count, ids.as_deref().unwrap_or("their names cannot be read now"));
                        (ObjectionKind::Vulnerable, reason, ids.is_none())
                    }
                    None => {
                        let Some((kind, why)) = image.why_unchecked(&condition, &subject.view) else { continue };
                        let (kind, why) = match &missing_scanner {
                            // Neither waiting nor trying again would help.
                            Some(missing) if kind <= ObjectionKind::Postponed => {
                                (ObjectionKind::Unchecked, missing.clone())
                            }
                            _ => (kind, why),
                        };
                        let needs_scan = kind == ObjectionKind::Pending
                            || kind == ObjectionKind::Postponed && image.scan.may_retry_now();
                        (kind, format!("{unchecked}: {}", why.trim_end_matches('.')), needs_scan)
                    }
                };
                if image.digest != subject.digest {
                    reason += &format!("; this concerns the index's image {}", image.digest);
                }
                let needs_scan_in = needs_scan.then(|| image.repository.clone());
                let spares_index = kind != ObjectionKind::Vulnerable;
                objections.push(Objection {
                    gate: String::new(),
                    kind,
                    reason,
                    is_about_signatures: false,
                    image: image.digest,
                    spares_index,
                    needs_scan_in,
                });
            }
            let are_all_alike = is_whole
                && objections.len() == images.len()
                && objections.iter().all(|objection| objection.kind == objections[0].kind);
            for mut objection in objections {
                objection.spares_index &= !are_all_alike;
                objection.replace_weaker(&mut strongest);
            }
        }
        Ok(strongest)
    }

    async fn refused(&self, image: &Evidence, condition: &FindingsCondition, scan_type: ScanType) -> Option<Refused> {
        let result = image.result.as_ref()?;
        let count = Some(result.counts(scan_type).at_least(condition.severity)).filter(|count| *count > 0)?;
        let mut settings = blake3::Hasher::new();
        settings.update(&[scan_type as u8, condition.severity as u8, condition.ignores_unfixed.into()]);
        condition.accepted.iter().for_each(|acceptance| _ = settings.update(acceptance.id.as_bytes()).update(b" "));
        let key = (result.report.digest, settings.finalize());
        if let Some(refused) = self.refused.get(&key) {
            return refused;
        }
        // Without the report it is unknown whether the findings are accepted, so the counts decide.
        let Ok(report) = self.blobs.report(&result.report).await else { return Some(Refused { count, ids: None }) };
        let (findings, mut seen) = (|| report.findings(scan_type).filter(|it| condition.refuses(it)), BTreeSet::new());
        let ids: Vec<&str> = findings().map(|finding| finding.id.as_str()).filter(|id| seen.insert(*id)).collect();
        let ids = match ids.len() {
            0..=MAX_NAMED => ids.join(", "),
            count => format!("{} and {} more", ids[..MAX_NAMED].join(", "), count - MAX_NAMED),
        };
        let count = SeverityCounts::of(findings(), scan_type).at_least(condition.severity);
        let refused = (count > 0).then_some(Refused { count, ids: Some(ids) });
        self.refused.put(key, refused.clone(), REFUSED_TTL);
        refused
    }

    /// Moves the scan that an objection needs to the front of the queue, in the background.
    pub(super) fn request_scan(&self, view: &View, objection: &Objection) {
        let Some(repository) = objection.needs_scan_in.clone().filter(|_| view.meta.has_scan_details()) else { return };
        let (tables, digest) = (view.tables(), objection.image);
        let priority = || {
            tables.image_scan(&repository, &digest).ok()??.pending?;
            Some(tables.scan(&digest).ok()??.task?.priority)
        };
        let key = (repository.clone(), digest);
        if self.requested.get(&key).is_some() || matches!(priority(), Some(ScanPriority::Requested(_))) {
            return;
        }
        let failures = tables.image_scan(&repository, &digest).ok().flatten().map_or(0, |scan| scan.failures);
        self.requested.put(key, (), REQUEST_PAUSES.delay(failures.saturating_sub(2).into()));
        let proposer = self.proposer.clone();
        self.tasks.spawn_for_request("request a scan", async move {
            if let Err(error) = proposer.propose_as_node(Op::ExpediteScan { repository, digest }).await {
                tracing::debug!(error = causes(&error), "failed to request the scan for a gate");
            }
        });
    }
}

impl Evidence {
    /// Returns why an image without refused findings must not pass, if that is so.
    fn why_unchecked(&self, condition: &FindingsCondition, view: &View) -> Option<(ObjectionKind, String)> {
        // Even a gate that lets unchecked images pass waits for one that is known to have had severe findings.
        if !condition.refuses_unchecked && self.other_counts.at_least(condition.severity) == 0 {
            return None;
        }
        let (scan_type, is_queued) = (scan_type(view), self.scan.pending.is_some());
        let unsupported =
            |why| condition.acceptance(Acceptance::UNSUPPORTED).is_none().then_some((ObjectionKind::Unchecked, why));
        let pending = || Some((ObjectionKind::Pending, "The scan has not ended yet. Try again shortly.".to_owned()));
        if let Some(media_type) = &self.unscannable {
            let refusal = unsupported(format!("An image with the media type '{media_type}' cannot be scanned."));
            return refusal.map(|it| if self.is_unread { (ObjectionKind::Postponed, UNREAD.to_owned()) } else { it });
        }
        // A result stays valid if a later scan fails, so that pulls survive the loss of the scanners.
        let result = self.result.as_ref().filter(|result| result.details.is_some() || !view.meta.has_scan_details());
        match (result, &self.scan.failure) {
            (Some(result), _) if result.lacks_jars(scan_type) && is_queued => pending(),
            (Some(result), _) if result.lacks_jars(scan_type) => {
                Some((ObjectionKind::Postponed, result.gap(scan_type)?))
            }
            (Some(result), _) => unsupported(result.unsupported(scan_type).or_else(|| result.gap(scan_type))?),
            (None, Some(failure)) if !is_queued => match failure.reason.clone() {
                why if why.starts_with("UnsupportedImageError") => unsupported(why),
                why if failure.is_temporary || self.scan.is_due(None, None) => Some((ObjectionKind::Postponed, why)),
                why => Some((ObjectionKind::Unchecked, why)),
            },
            (None, _) => pending(),
        }
    }
}

/// Returns the subject if it is a container image, or the stored container images of an index. An artifact, such as a
/// signature or a chart, has none. Also returns whether those are all its images.
///
/// With `layers`, it also finds the images whose layers have the types of an artifact.
async fn images_of(subject: &Subject<'_>, layers: Option<&LayerReader>) -> Result<(Vec<Evidence>, bool), StoreError> {
    let (tables, scan_type) = (subject.view.tables(), scan_type(&subject.view));
    let (mut walk, mut images, mut is_whole) = (Walk::new([subject.digest]), Vec::new(), true);
    while let Some(digest) = walk.next() {
        let mut stored = Vec::new();
        for name in &subject.names {
            if tables.image(name, &digest)?.is_some() {
                stored.push((name, tables.image_scan(name, &digest)?.unwrap_or_default()));
            }
        }
        let best = stored.into_iter().min_by_key(|(_, scan)| !scan.has_result);
        is_whole &= best.is_some() || digest == subject.digest;
        let own = (digest == subject.digest).then(|| (&subject.names[0], ImageScan::default()));
        let Some((repository, scan)) = best.or(own) else { continue };
        // Only a container image has a result, so its manifest need not be parsed.
        let found = if scan.has_result { None } else { subject.manifest(repository, &digest)? };
        let unscannable =
            found.as_ref().and_then(|(it, _)| unscannable_type(it)).map(|media_type| media_type.0.clone());
        let can_run = match (found.as_ref().filter(|(it, _)| unscannable.is_some() && !might_run(it)), layers) {
            (None, _) => Some(true),
            (Some((it, bytes)), Some(layers)) if it.is_image_for_podman() => match is_unambiguous(bytes) {
                true => layers.finds_archive(subject, (digest, it), subject.refuse_by).await,
                false => Some(true),
            },
            (Some(_), _) => Some(false),
        };
        match found {
            Some((index, _)) if index.media_type.is_index() => walk.follow(index.child_digests()),
            // An unread attachment of an index is judged when it is pulled itself.
            _ if !can_run.unwrap_or(digest == subject.digest) => {}
            _ => {
                let (result, other_counts) = match tables.scan(&digest)?.and_then(|record| record.result) {
                    Some(result) if scan.has_result => (Some(result), SeverityCounts::default()),
                    // Below level 12 a pull cannot request the scan for which it would wait.
                    _ if !subject.view.meta.has_scan_details() => Default::default(),
                    Some(result) => (None, result.counts(scan_type)),
                    None => (None, tables.former_counts(&digest, scan_type)?.unwrap_or_default()),
                };
                images.push(Evidence {
                    digest,
                    repository: repository.clone(),
                    scan,
                    result,
                    other_counts,
                    unscannable,
                    is_unread: can_run.is_none(),
                });
            }
        }
    }
    Ok((images, is_whole))
}
