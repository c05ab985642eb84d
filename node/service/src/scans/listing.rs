//! Lists the scanned images of all repositories by their counts of findings. It reads only the state, not the reports.

use flotilla_base::Timestamp;
use flotilla_oci::{Digest, Name, Tag};
use flotilla_registry::scan::SeverityCounts;

use super::{READ_FINDINGS, Scans, status};
use crate::{Permit, ServiceError};

/// Maximum number of images that one call examines.
const MAX_EXAMINED: usize = 1_000;

/// Maximum number of images that one call lists. Finding an image's tags costs far more than examining it.
const MAX_LISTED: usize = 200;

pub struct ScanSummary {
    pub repository: Name,
    pub digest: Digest,
    pub tags: Vec<Tag>,
    pub counts: SeverityCounts,
    pub completed_at: Timestamp,
}

#[derive(Default)]
pub struct ScanSummaryPage {
    pub images: Vec<ScanSummary>,
    /// Number of examined images that have a result, whether or not they are listed.
    pub scanned: u64,
    /// The position from which the listing continues. It may name a repository that is hidden from the caller.
    pub next: Option<(Digest, Name)>,
}

impl Scans {
    /// Lists the images after `after` whose counts pass `is_wanted`, in the order of their digests. Skips indexes, and
    /// the repositories whose findings the caller may not read.
    ///
    /// # Errors
    /// Fails if the state cannot be read.
    pub async fn summaries(
        &self,
        permit: Permit<'_>,
        after: Option<(Digest, Name)>,
        is_wanted: impl Fn(&SeverityCounts) -> bool,
    ) -> Result<ScanSummaryPage, ServiceError> {
        let (view, authorizer) = (self.view.load(), self.policy.authorizer(permit.caller())?);
        let scans = view.tables().image_scans(after.as_ref(), MAX_EXAMINED)?;
        let (mut page, is_last) = (ScanSummaryPage::default(), scans.len() < MAX_EXAMINED);
        for (digest, repository, scan) in scans {
            if page.images.len() == MAX_LISTED {
                return Ok(page);
            }
            // Let other requests run during a long page.
            tokio::task::coop::consume_budget().await;
            page.next = Some((digest, repository.clone()));
            let image = view.tables().image(&repository, &digest)?.filter(|image| !image.media_type.is_index());
            let (Some(image), Some(stored)) = (image, view.tables().repository(&repository)?) else { continue };
            if !scan.has_result || !authorizer.is_allowed(READ_FINDINGS, &stored)? {
                continue;
            }
            let Some(status) = status::of(&view, &repository, &image, self.clock.now())? else { continue };
            let Some((_, result)) = status.results.first() else { continue };
            page.scanned += 1;
            let (counts, completed_at) = (status.counts(), result.completed_at);
            if is_wanted(&counts) {
                let tags = view.tables().known_tags(&repository, &digest)?;
                page.images.push(ScanSummary { repository, digest, tags, counts, completed_at });
            }
        }
        Ok(ScanSummaryPage { next: page.next.filter(|_| !is_last), ..page })
    }
}
