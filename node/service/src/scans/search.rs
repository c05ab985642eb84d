//! Finds the images that have a given vulnerability. There is no index, so this reads the reports.

use std::{sync::Arc, time::Duration};

use flotilla_base::Timestamp;
use flotilla_oci::{Digest, Name, Tag};
use flotilla_registry::{
    document::ScanType,
    scan::{Finding, Report, Severity},
};
use tokio::time::Instant;

use super::{READ_FINDINGS, Scans};
use crate::{Permit, ServiceError};

/// Number of images that are read at a time, and the most that one call returns.
const PAGE_SIZE: usize = 500;

/// One call returns what it has found after this time.
const TIME_PER_CALL: Duration = Duration::from_secs(2);

/// An image with the vulnerability in at least one package.
pub struct AffectedByVulnerability {
    pub repository: Name,
    pub digest: Digest,
    pub tags: Vec<Tag>,
    pub last_pulled_at: Option<Timestamp>,
    /// As in [`Report`], like `os`.
    pub platform: Option<String>,
    pub os: Option<String>,
    pub findings: Vec<Finding>,
}

#[derive(Default)]
pub struct SearchPage {
    pub images: Vec<AffectedByVulnerability>,
    /// Number of images whose findings were searched.
    pub searched: u64,
    /// Number of images whose scan is unfinished, has failed or is not supported, or whose report cannot be read.
    pub unknown: u64,
    /// The position from which the search continues. It may name a repository that is hidden from the caller.
    pub next: Option<(Digest, Name)>,
}

impl Scans {
    /// Searches the scanned images after `after` for the vulnerability `id`, in operating system and language packages
    /// alike. Skips the repositories whose findings the caller may not read.
    ///
    /// # Errors
    /// Fails if the state cannot be read.
    pub async fn search(
        &self,
        permit: Permit<'_>,
        id: &str,
        after: Option<(Digest, Name)>,
    ) -> Result<SearchPage, ServiceError> {
        let (view, deadline) = (self.view.load(), Instant::now() + TIME_PER_CALL);
        let (mut page, mut scans) =
            (SearchPage::default(), view.tables().image_scans(after.as_ref(), PAGE_SIZE)?.into_iter());
        // The repositories of one manifest follow each other, and share its report.
        let mut latest: Option<(Digest, Option<Arc<Report>>)> = None;
        while let Some((digest, repository, scan)) = scans.next() {
            if page.images.len() == PAGE_SIZE || Instant::now() > deadline && page.next.is_some() {
                return Ok(page);
            }
            tokio::task::coop::consume_budget().await;
            page.next = Some((digest, repository.clone()));
            if scans.as_slice().is_empty() {
                scans = view.tables().image_scans(page.next.as_ref(), PAGE_SIZE)?.into_iter();
            }
            let image = view.tables().image(&repository, &digest)?.filter(|image| !image.media_type.is_index());
            let (Some(image), Some(stored)) = (image, view.tables().repository(&repository)?) else { continue };
            if !self.policy.authorizer(permit.caller())?.is_allowed(READ_FINDINGS, &stored)? {
                continue;
            }
            let result = view.tables().scan(&digest)?.and_then(|record| record.result).filter(|_| scan.has_result);
            let is_checked = result.as_ref().is_some_and(|result| result.gap(ScanType::Enhanced).is_none());
            let is_open = self.keys.check_repository(&repository).await.is_ok();
            let report = match (result.filter(|_| is_open), &latest) {
                (None, _) => None,
                (Some(_), Some((known, report))) if *known == digest => report.clone(),
                (Some(result), _) if result.all_counts.at_least(Severity::Undefined) == 0 => Some(Arc::default()),
                (Some(result), _) => {
                    let report = self.blobs.report_if_it_mentions(&result.report, Some(id.to_owned())).await;
                    latest.insert((digest, report.ok().map(Option::unwrap_or_default))).1.clone()
                }
            };
            let is_known = is_checked && scan.failure.is_none() && report.is_some();
            *(if is_known { &mut page.searched } else { &mut page.unknown }) += 1;
            let Some(report) = report else { continue };
            let findings: Vec<_> =
                report.findings.iter().filter(|found| found.id.eq_ignore_ascii_case(id)).cloned().collect();
            if !findings.is_empty() {
                let (platform, os) = (report.platform.clone(), report.os.clone());
                let tags = view.tables().known_tags(&repository, &digest)?;
                let last_pulled_at = view.tables().last_pull(&repository, &image)?;
                page.images.push(AffectedByVulnerability {
                    repository,
                    digest,
                    tags,
                    last_pulled_at,
                    platform,
                    os,
                    findings,
                });
            }
        }
        Ok(SearchPage { next: None, ..page })
    }
}
