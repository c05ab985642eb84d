//! Enforces scan gates, which refuse pulls of a repository's vulnerable images.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use flotilla_oci::{Digest, Name};
use flotilla_registry::{
    document::{DocumentId, DocumentType, ScanGate, ScanType},
    scan::Report,
};
use flotilla_runtime::TtlCache;
use flotilla_state::View;

use super::{blobs::ScanBlobs, scan_type};
use crate::ServiceError;

/// Maximum number of vulnerabilities that a refusal names.
const MAX_NAMED: usize = 5;

const CACHED_DECISIONS: usize = 4_096;
const DECISION_TTL: Duration = Duration::from_secs(3600);

pub(crate) struct ScanGates {
    blobs: Arc<ScanBlobs>,
    /// The reason for a refusal, by the digest of the report, the revision of the gate, and whether languages count.
    decisions: TtlCache<(Digest, u64, bool), Option<String>>,
}

impl ScanGates {
    pub(crate) fn new(blobs: Arc<ScanBlobs>) -> Self {
        Self { blobs, decisions: TtlCache::new(CACHED_DECISIONS) }
    }

    /// Returns whether any repository has a gate. Usually none has, and a pull can skip [`ScanGates::check`].
    pub(crate) fn exist(view: &View) -> bool {
        view.documents.all::<ScanGate>().next().is_some()
    }

    /// Checks the latest findings of an image against its repository's gate. An image without findings passes, even if
    /// it has not been scanned, because a cached image cannot be scanned before its first pull.
    ///
    /// # Errors
    /// `Vulnerable` if the gate refuses the image.
    pub(crate) async fn check(&self, view: &View, repository: &Name, digest: &Digest) -> Result<(), ServiceError> {
        let Some(record) = view.documents.record(&DocumentId::of::<ScanGate>(repository.as_str())) else {
            return Ok(());
        };
        let has_result = view.tables().image_scan(repository, digest)?.is_some_and(|scan| scan.has_result);
        let result = view.tables().scan(digest)?.and_then(|record| record.result).filter(|_| has_result);
        let (Some(gate), Some(result), scan_type) = (ScanGate::of(&record.document), result, scan_type(view)) else {
            return Ok(());
        };
        if result.counts(scan_type).at_least(gate.severity) == 0 {
            return Ok(());
        }
        let key = (result.report.digest, record.revision, scan_type == ScanType::Enhanced);
        let named = match self.decisions.get(&key) {
            Some(named) => named,
            None => match self.blobs.report(&result.report).await {
                Ok(report) => {
                    let named = refused_ids(gate, &report, scan_type);
                    self.decisions.put(key, named.clone(), DECISION_TTL);
                    named
                }
                // Without the report it is unknown whether the findings are accepted, so the counts decide.
                Err(_) => Some("their names cannot be read now".to_owned()),
            },
        };
        let Some(named) = named else { return Ok(()) };
        let severity = gate.severity.name(ScanType::Basic);
        Err(ServiceError::Vulnerable(format!(
            "repository '{repository}' refuses images with vulnerabilities of severity {severity} or higher: {named}"
        )))
    }
}

/// Names the vulnerabilities for which the gate refuses an image, most severe first.
fn refused_ids(gate: &ScanGate, report: &Report, scan_type: ScanType) -> Option<String> {
    let mut seen = BTreeSet::new();
    let refused = report.findings(scan_type).filter(|finding| gate.refuses(finding) && seen.insert(&finding.id));
    let ids: Vec<&str> = refused.map(|finding| finding.id.as_str()).collect();
    match ids.len() {
        0 => None,
        1..=MAX_NAMED => Some(ids.join(", ")),
        count => Some(format!("{} and {} more", ids[..MAX_NAMED].join(", "), count - MAX_NAMED)),
    }
}
