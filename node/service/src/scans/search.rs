//! Finds the images that have a vulnerability or a package. There is no index, so this reads the reports or the SBOMs.

use std::time::Duration;

use flotilla_aws::flotilla::{ImagePackage, SearchCoverage, VulnerablePackage};
use flotilla_base::Timestamp;
use flotilla_oci::{Digest, Name, Tag};
use flotilla_registry::{
    Prefix,
    document::ScanType,
    scan::{Severity, Versions},
};
use flotilla_state::{ImageScan, ScanResult};
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use super::{
    READ_FINDINGS, Scans,
    packages::{self, folded, mentions},
    unsearched::{covers, newest_database},
};
use crate::{Permit, ServiceError};

/// Number of scans that are read at a time, and the number of found packages at which a call ends.
const PAGE_SIZE: usize = 500;
const QUICK_PAGE_SIZE: usize = 100;

/// One call returns what it has found after this time.
const TIME_PER_CALL: Duration = Duration::from_secs(2);
const QUICK_TIME: Duration = Duration::from_millis(50);

/// A quick call passes this many scans even on a busy node, so that a small registry needs no second page.
const MIN_SCANS: usize = 8;

pub enum Sought {
    Vulnerability(String),
    Package { name: String, is_exact: bool, versions: Versions },
}

pub struct ImageQuery {
    pub sought: Sought,
    pub prefix: Prefix,
    pub is_quick: bool,
}

/// The state of a search between two calls. It may name repositories that are hidden from the caller.
#[derive(Default, Serialize, Deserialize)]
pub struct SearchPosition {
    pub scans: Cursor<(Digest, Name)>,
    /// The repositories whose images have been counted.
    pub repositories: Cursor<Name>,
    pub(super) tally: SearchCoverage,
    /// Number of images that have asked for a scan, but were not searched in full.
    pub unknown: u64,
}

#[derive(Default, Serialize, Deserialize)]
pub enum Cursor<T> {
    #[default]
    Start,
    After(T),
    End,
}

/// An image that has what was sought.
pub struct SearchHit {
    pub repository: Name,
    pub digest: Digest,
    pub tags: Vec<Tag>,
    pub last_pulled_at: Option<Timestamp>,
    pub matches: Matches,
}

/// The packages of one manifest that match. Only a search for a vulnerability fills the other fields.
#[derive(Clone, Default)]
pub struct Matches {
    pub packages: Vec<VulnerablePackage>,
    pub severity: Option<Severity>,
    pub platform: Option<String>,
    pub os: Option<String>,
}

impl<T> Cursor<T> {
    pub fn after(&self) -> Option<&T> {
        if let Self::After(last) = self { Some(last) } else { None }
    }

    pub(super) fn has_ended(&self) -> bool {
        matches!(self, Self::End)
    }
}

impl SearchPosition {
    /// Returns the position of a search that does not count the images without a scan.
    pub fn among_scans(after: Option<(Digest, Name)>) -> Self {
        Self { scans: after.map_or(Cursor::Start, Cursor::After), repositories: Cursor::End, ..Self::default() }
    }

    pub fn has_ended(&self) -> bool {
        self.scans.has_ended() && self.repositories.has_ended()
    }

    pub fn coverage(&self) -> SearchCoverage {
        // Scans are in the order of their digests, which are spread evenly.
        let first_byte =
            |digest: &Digest| u64::from_str_radix(digest.to_string().split_once(':')?.1.get(..2)?, 16).ok();
        let percent = match &self.scans {
            Cursor::Start => 0,
            Cursor::After((digest, _)) => first_byte(digest).unwrap_or_default() * 100 / 256,
            Cursor::End => 100,
        };
        SearchCoverage {
            percent,
            total: self.tally.total.max(self.tally.searched + self.tally.unstored + self.unknown),
            ..self.tally
        }
    }
}

impl Scans {
    /// Continues a search, in operating system and language packages alike, and advances `position`. Skips the
    /// repositories whose findings the caller may not read.
    ///
    /// # Errors
    /// Fails if the state cannot be read.
    pub async fn search(
        &self,
        permit: Permit<'_>,
        query: &ImageQuery,
        position: &mut SearchPosition,
    ) -> Result<Vec<SearchHit>, ServiceError> {
        let (view, authorizer, start) = (self.view.load(), self.policy.authorizer(permit.caller())?, Instant::now());
        let (time, limit) = if query.is_quick { (QUICK_TIME, QUICK_PAGE_SIZE) } else { (TIME_PER_CALL, PAGE_SIZE) };
        self.count_images(&authorizer, &query.prefix, position, start + time / 2).await?;
        let (newest, mut hits, mut listed, mut passed) = (newest_database(&view)?, Vec::new(), 0, 0);
        // The repositories of one manifest follow each other, and share its result.
        let mut latest: Option<(Digest, Option<Matches>)> = None;
        while !position.scans.has_ended() {
            let scans = view.tables().image_scans(position.scans.after(), limit)?;
            if scans.is_empty() {
                position.scans = Cursor::End;
            }
            for (digest, repository, scan) in scans {
                let allowed = if passed < MIN_SCANS { TIME_PER_CALL } else { time };
                if listed >= limit || passed > 0 && start.elapsed() > allowed {
                    return Ok(hits);
                }
                tokio::task::coop::consume_budget().await;
                (position.scans, passed) = (Cursor::After((digest, repository.clone())), passed + 1);
                if !covers(&view, &query.prefix, &repository) {
                    continue;
                }
                let image = view.tables().image(&repository, &digest)?.filter(|image| !image.media_type.is_index());
                let (Some(image), Some(stored)) = (image, view.tables().repository(&repository)?) else { continue };
                if !authorizer.is_allowed(READ_FINDINGS, &stored)? {
                    continue;
                }
                let result = view.tables().scan(&digest)?.and_then(|record| record.result).filter(|_| scan.has_result);
                let is_open = self.keys.check_repository(&repository).await.is_ok();
                let matches = match (result.as_ref().filter(|_| is_open), &latest) {
                    (None, _) => None,
                    (Some(_), Some((known, matches))) if *known == digest => matches.clone(),
                    (Some(result), _) => {
                        let matches = Box::pin(self.matches(&query.sought, &digest, result, start + time)).await;
                        latest.insert((digest, matches)).1.clone()
                    }
                };
                let awaits_sbom = matches.is_none() && result.as_ref().is_some_and(|it| self.awaits_sbom(it));
                let read = result.as_ref().filter(|_| matches.is_some());
                tally(position, &query.sought, &scan, read, awaits_sbom, newest);
                let Some(matches) = matches.filter(|matches| !matches.packages.is_empty()) else { continue };
                position.tally.found += 1;
                listed += matches.packages.len();
                let tags = view.tables().known_tags(&repository, &digest)?;
                let last_pulled_at = view.tables().last_pull(&repository, &image)?;
                hits.push(SearchHit { repository, digest, tags, last_pulled_at, matches });
            }
        }
        Ok(hits)
    }

    /// Searches one result. Returns `None` if it cannot be read.
    async fn matches(&self, sought: &Sought, digest: &Digest, result: &ScanResult, until: Instant) -> Option<Matches> {
        let mut matches = Matches::default();
        match sought {
            Sought::Vulnerability(_) if result.all_counts.at_least(Severity::Undefined) == 0 => {}
            Sought::Vulnerability(id) => {
                let report = self.blobs.report_if_it_mentions(&result.report, Some(id.clone())).await;
                let report = report.ok()?.unwrap_or_default();
                (matches.platform, matches.os) = (report.platform.clone(), report.os.clone());
                for finding in report.findings.iter().filter(|finding| report.is_known_as(finding, id)) {
                    let package = finding.package.clone();
                    matches.severity = matches.severity.max(Some(finding.severity));
                    matches.packages.push(VulnerablePackage {
                        name: package.name,
                        version: package.version,
                        fixed_in_version: package.fixed_version,
                        file_path: package.path,
                    });
                }
            }
            Sought::Package { name, is_exact, versions } => {
                let all = self.blobs.packages(&self.sbom_of(digest, result, until).await?).await.ok()?;
                let text = folded(name);
                for package in all.iter().filter(|package| is_sought(package, &text, *is_exact, versions)) {
                    let ImagePackage { name, version, file_path, .. } = package.clone();
                    matches.packages.push(VulnerablePackage { name, version, fixed_in_version: None, file_path });
                }
            }
        }
        Some(matches)
    }
}

/// Returns whether a package or its source has the [`folded`] name `text` and one of the `versions`.
fn is_sought(package: &ImagePackage, text: &str, is_exact: bool, versions: &Versions) -> bool {
    let is_whole = |name: &String| {
        let name = folded(name);
        name == text || name.rsplit(':').next() == Some(text)
    };
    let is_named = match is_exact {
        true => package.source_name.iter().chain([&package.name]).any(is_whole),
        false => mentions(package, text),
    };
    is_named && package.source_version.iter().chain([&package.version]).any(|it| versions.contains(&package.kind, it))
}

/// Counts one image. `read` is its result, if the search could read that.
fn tally(
    SearchPosition { tally, unknown, .. }: &mut SearchPosition,
    sought: &Sought,
    scan: &ImageScan,
    read: Option<&ScanResult>,
    awaits_sbom: bool,
    newest: Option<Timestamp>,
) {
    // An image's packages never change, whereas its findings depend on the latest scan.
    let (is_searched, is_outdated) = match (read, sought) {
        (None, _) => (false, false),
        (Some(result), Sought::Package { .. }) => (packages::gap(result).is_none(), false),
        (Some(result), Sought::Vulnerability(_)) => {
            (scan.failure.is_none() && result.gap(ScanType::Enhanced).is_none(), Some(result.database) < newest)
        }
    };
    let is_pending = scan.pending.is_some() || awaits_sbom;
    tally.pending += u64::from(is_pending && (is_outdated || !is_searched));
    tally.outdated += u64::from(is_outdated);
    *unknown += u64::from(!is_searched);
    if is_searched {
        tally.searched += 1;
    } else if read.is_some_and(|result| result.lacks_jars(ScanType::Enhanced)) {
        tally.unchecked_jars += 1;
    } else if !is_pending {
        tally.incomplete += 1;
    }
}
