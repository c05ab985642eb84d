//! Lists the findings of an image as callers see them: in order, in groups, and marked if they do not count.

use std::{collections::BTreeSet, sync::Arc};

use flotilla_base::Timestamp;
use flotilla_oci::{Name, Tag};
use flotilla_registry::{
    document::{Acceptance, FindingsCondition},
    image::ImageRecord,
    scan::{Finding, Report, SeverityCounts},
};
use flotilla_state::{ScanResult, View};

use super::status::ScanStatus;

/// The status and the findings of an image, or of the images of an index.
pub struct ImageFindings {
    pub status: ScanStatus,
    pub images: Vec<ScannedImage>,
    pub(super) acceptances: Acceptances,
}

pub struct ScannedImage {
    pub record: ImageRecord,
    pub tags: Vec<Tag>,
    pub result: ScanResult,
    pub report: Arc<Report>,
}

/// A finding, and the image that has it.
#[derive(Clone, Copy)]
pub struct ImageFinding<'a> {
    pub finding: &'a Finding,
    pub image: &'a ScannedImage,
    /// The VEX statement that suppresses the finding.
    pub suppressed_by: Option<&'a str>,
}

impl ImageFindings {
    /// Returns the findings of the scan's type in the order of [`Finding::key`], and then the suppressed ones. A
    /// finding that several images of an index share is listed once.
    pub fn list(&self) -> Vec<ImageFinding<'_>> {
        let (mut all, mut seen, mut previous) = (Vec::<ImageFinding<'_>>::new(), BTreeSet::new(), 0);
        for image in &self.images {
            seen.extend(
                all[previous..].iter().map(|it| (it.suppressed_by, it.finding.severity, it.finding.identity())),
            );
            previous = all.len();
            let suppressed = image.report.suppressed.iter().map(|(finding, why)| (finding, Some(why.as_str())));
            for (finding, suppressed_by) in image.report.findings.iter().map(|it| (it, None)).chain(suppressed) {
                let is_new = !seen.contains(&(suppressed_by, finding.severity, finding.identity()));
                if is_new && finding.is_shown(self.status.scan_type) {
                    all.push(ImageFinding { finding, image, suppressed_by });
                }
            }
        }
        all.sort_by_key(|it| (it.suppressed_by.is_some(), it.finding.key()));
        all
    }

    /// Splits a list into the groups that the scan's type shows as one finding each.
    pub fn groups<'a, 'b>(&self, list: &'a [ImageFinding<'b>]) -> Vec<&'a [ImageFinding<'b>]> {
        let scan_type = self.status.scan_type;
        list.chunk_by(|a, b| a.suppressed_by == b.suppressed_by && a.finding.is_grouped_with(b.finding, scan_type))
            .collect()
    }

    /// Counts the groups in a list, without the suppressed ones.
    pub fn counts(&self, list: &[ImageFinding<'_>]) -> SeverityCounts {
        SeverityCounts::of(
            list.iter().filter(|it| it.suppressed_by.is_none()).map(|it| it.finding),
            self.status.scan_type,
        )
    }

    /// Returns why a finding does not count, if it is suppressed or accepted.
    pub fn exemption(&self, listed: &ImageFinding<'_>) -> Option<String> {
        if let Some(statement) = listed.suppressed_by {
            return Some(format!("Suppressed by a VEX statement: {statement}"));
        }
        let acceptance = self.acceptances.of(listed.finding)?;
        let until = acceptance.expires_at.map_or_else(String::new, |at| format!(" until {}", at.to_rfc3339()));
        Some(format!("Accepted{until}: {}", acceptance.reason.as_deref().unwrap_or("no reason was given")))
    }
}

/// The conditions of all gates of a repository as they are in effect, each with whether its gate only reports.
pub(crate) struct Acceptances(pub Vec<(FindingsCondition, bool)>);

impl Acceptances {
    pub(crate) fn new(view: &View, repository: &Name, now: Timestamp) -> Self {
        let names = view.names_of(repository);
        let gates = view.documents.gates_of(&names);
        Self(gates.iter().filter_map(|it| Some((it.findings()?.in_effect(&names, now), it.is_report_only))).collect())
    }

    /// Returns a gate's acceptance of the finding, unless another gate still refuses it.
    pub(crate) fn of(&self, finding: &Finding) -> Option<&Acceptance> {
        let acceptance = self.0.iter().find_map(|(condition, _)| condition.acceptance(&finding.id))?;
        self.enforced().all(|condition| !condition.refuses(finding)).then_some(acceptance)
    }

    pub(crate) fn enforced(&self) -> impl Iterator<Item = &FindingsCondition> {
        self.0.iter().filter(|(_, is_report_only)| !is_report_only).map(|(condition, _)| condition)
    }
}
