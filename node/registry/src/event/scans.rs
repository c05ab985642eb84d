//! The events of vulnerability scans. They are stored, so fields may not be added without a new format version.

use flotilla_base::Timestamp;
use flotilla_oci::{Digest, Name, Tag};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::RegistryIdentity;
use crate::{
    document::ScanType,
    scan::{Finding, FindingContext, Package, Severity, SeverityCounts, inspector_date},
};

/// `ECR Image Scan` or `Inspector2 Scan`: a requested scan has ended.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ScanEvent {
    pub repository: Name,
    pub digest: Digest,
    pub tags: Vec<Tag>,
    pub scan_type: ScanType,
    pub counts: SeverityCounts,
    /// Why the scan failed, or could not check the operating system's packages.
    pub failure: Option<String>,
}

/// `Inspector2 Finding`: a finding of an enhanced scan is new, has changed or is gone.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FindingEvent {
    pub repository: Name,
    pub digest: Digest,
    pub tags: Vec<Tag>,
    pub os: Option<String>,
    pub pushed_at: Timestamp,
    pub finding: Finding,
    pub is_closed: bool,
}

impl ScanEvent {
    /// Returns the event's `detail`. Inspector names the repository by its ARN.
    pub(super) fn detail(&self, repository_arn: &str) -> Value {
        let mut counts = self.counts.by_name(self.scan_type);
        let (repository, complete) = match self.scan_type {
            ScanType::Basic => (self.repository.as_str(), "COMPLETE"),
            ScanType::Enhanced => {
                for severity in [Severity::Critical, Severity::High, Severity::Medium] {
                    counts.entry(severity.name(self.scan_type).to_owned()).or_default();
                }
                counts.insert("TOTAL".to_owned(), self.counts.at_least(Severity::Undefined));
                (repository_arn, "INITIAL_SCAN_COMPLETE")
            }
        };
        let mut detail = json!({
            "scan-status": complete,
            "repository-name": repository,
            "image-digest": self.digest.to_string(),
            "image-tags": self.tags.iter().map(Tag::as_str).collect::<Vec<_>>(),
            "finding-severity-counts": counts,
        });
        if let Some(reason) = &self.failure {
            detail["scan-status"] = "FAILED".into();
            detail["failure-reason"] = reason.as_str().into();
        }
        detail
    }
}

impl FindingEvent {
    /// Returns the event's `detail`.
    pub(super) fn detail(&self, others: &[Package], registry: &RegistryIdentity, at: Timestamp) -> Value {
        let context = FindingContext {
            account_id: &registry.account_id,
            region: &registry.region,
            repository: &self.repository,
            digest: &self.digest,
            tags: &self.tags,
            os: self.os.as_deref(),
            pushed_at: self.pushed_at,
            scanned_at: at,
        };
        let mut detail = context.to_json(&self.finding, others, inspector_date);
        if self.is_closed {
            detail["status"] = "CLOSED".into();
        }
        // The events name the score differently than the API does.
        if let Some(members) = detail.as_object_mut()
            && let (Some(score), Some(mut details)) = (members.remove("score"), members.remove("scoreDetails"))
        {
            members.insert("inspectorScore".to_owned(), score);
            members.insert("inspectorScoreDetails".to_owned(), json!({"adjustedCvss": details["cvss"].take()}));
        }
        detail
    }
}
