//! Lists the packages of an image, and finds the images that have a package or a vulnerability.

use flotilla_base::count;

use super::{VulnerableImage, scans::vulnerability_id};
use crate::{
    operation::operation,
    shape::shapes,
    validate::{self, Checked, InvalidParameter},
};

operation!(
    /// Lists the packages of a scanned image, or of the stored images of an index, by name. Requires the permission
    /// `ecr:DescribeImageScanFindings`.
    Flotilla::ListImagePackages(ListImagePackagesInput) -> ListImagePackagesOutput, check = |input| {
        validate::repository_name("repositoryName", &input.repository_name)?;
        validate::required("imageDigest", &input.image_digest)?;
        validate::length("text", &input.text, 0, 256)?;
        validate::max_results(input.max_results, 1000)
    }
);
operation!(
    /// Searches for a package or a vulnerability, and counts the images that cannot be searched. It covers the
    /// repositories on which the caller has `ecr:DescribeImageScanFindings`. A page may be empty although more follow.
    Flotilla::FindImages(FindImagesInput) -> FindImagesOutput, check = check_search
);
operation!(
    /// Queues the images that lack a successful scan, behind all other scans and with either scan type. It covers the
    /// repositories on which the caller has the permission `ecr:StartImageScan`.
    Flotilla::ScanImages(ScanImagesInput) -> ScanImagesOutput,
    check = |input| validate::length("prefix", input.prefix.as_deref().unwrap_or_default(), 0, 256)
);

shapes! {
    ListImagePackagesInput {
        repository_name: String,
        image_digest: String,
        /// A text that the name of the package or of its source must contain, in any case.
        text: String,
        + next_token: String,
        + max_results: i64,
    }

    ListImagePackagesOutput {
        packages: Vec<ImagePackage>,
        /// The number of packages that contain the text, on all pages.
        matching: u64,
        /// Sentences that say why packages may be missing.
        gaps: Vec<String>,
        /// Whether a scan that will close a gap is queued or running.
        pending: bool,
        + next_token: String,
    }

    ImagePackage {
        name: String,
        version: String,
        /// The type in the package's URL, such as `deb`, `npm` or `maven`.
        kind: String,
        + /// The source package, if it has another name.
        source_name: String,
        + /// The version of the source package, if the package's own does not contain it.
        source_version: String,
        + file_path: String,
    }

    FindImagesInput {
        /// Whether `package` is the whole name of a package or its source, with or without its Maven group.
        exact: bool,
        /// Whether to answer within about 50 ms instead of two seconds.
        quick: bool,
        + /// An id such as `CVE-2023-4911`. Give either this or `package`.
        vulnerability_id: String,
        + /// A text that the name of a package or of its source must contain, in any case.
        package: String,
        + /// The package's version or its beginning, or a range such as `>=2.0,<2.17.1`.
        version: String,
        + /// A repository, or a prefix of repositories.
        prefix: String,
        + next_token: String,
    }

    FindImagesOutput {
        /// The images of this page. In a search for a package, their severity is empty.
        images: Vec<VulnerableImage>,
        coverage: SearchCoverage,
        + next_token: String,
    }

    /// How far a search has got, in numbers of container images. The numbers include the earlier pages.
    SearchCoverage {
        /// All images that the search is about. This is a lower bound unless `counted` is set.
        total: u64,
        /// Whether `total` is complete.
        counted: bool,
        /// The share of the scans that the search has passed. Below 100 it is an estimate.
        percent: u64,
        /// The images that match.
        found: u64,
        /// The images that were searched in full.
        searched: u64,
        /// The images whose findings come from an older database than the cluster's newest.
        outdated: u64,
        /// The images whose scan has failed, has a gap or cannot be read.
        incomplete: u64,
        /// The images whose JARs were read without the Java index.
        unchecked_jars: u64,
        /// The images, unsearched or outdated, whose scan is queued or running.
        pending: u64,
        /// The images in use that were deleted, or are an index without a stored platform.
        unstored: u64,
        /// The number of Kubernetes clusters whose last complete report is over an hour old.
        outdated_clusters: u64,
    }

    ScanImagesInput {
        /// Whether to also repeat the scans that used an older database.
        outdated: bool,
        + /// A repository, or a prefix of repositories.
        prefix: String,
        + next_token: String,
    }

    ScanImagesOutput {
        /// The number of images that this call has queued.
        queued: u64,
        /// The number of images that are archived, of an unsupported type, or closed by their key.
        unscannable: u64,
        /// The number of repositories whose findings the caller may read, but which the caller may not scan.
        denied_repositories: u64,
        /// Whether images were left out because the queue is full.
        queue_full: bool,
        + next_token: String,
    }
}

impl FindImagesInput {
    /// Returns a warning if the vulnerability's id may be an alias, which not every scan knows.
    pub fn alias_warning(&self) -> Option<&'static str> {
        let is_cve = self.vulnerability_id.as_ref()?.to_ascii_uppercase().starts_with("CVE-");
        let warning = "If this advisory has a CVE, search for that too: not every scan knows its other ids.";
        (!is_cve && !self.has_doubtful_id()).then_some(warning)
    }

    /// Returns whether the vulnerability's id looks like the name of a package, so that the search finds nothing.
    pub fn has_doubtful_id(&self) -> bool {
        let is_id = |(source, rest): (&str, &str)| {
            source.eq_ignore_ascii_case("GHSA") || rest.bytes().filter(u8::is_ascii_digit).count() > 1
        };
        self.vulnerability_id.as_ref().is_some_and(|id| !id.split_once('-').is_some_and(is_id))
    }
}

impl SearchCoverage {
    pub fn not_searched(&self) -> u64 {
        self.total.saturating_sub(self.searched)
    }

    /// Returns whether `ScanImages` may improve the answer.
    pub fn needs_scans(&self) -> bool {
        self.not_searched() + self.outdated > self.pending + self.unchecked_jars + self.unstored
    }

    /// Describes the coverage in sentences. The first gives the totals, and the others give the causes.
    pub fn describe(&self) -> Vec<String> {
        let images = |number| count(number, "image");
        let others = match (self.counted, self.not_searched()) {
            (true, others) => images(others),
            (false, 0) => "an unknown number".to_owned(),
            (false, others) => format!("at least {}", images(others)),
        };
        let unscanned = self.not_searched().saturating_sub(self.incomplete + self.unchecked_jars + self.unstored);
        let causes = [
            (unscanned, if self.percent < 100 { "Not reached or not scanned yet" } else { "Not scanned yet" }),
            (self.incomplete, "With a failed, partial or unreadable scan"),
            (self.unchecked_jars, "Searched only in part, because JARs need the Java index of enhanced scanning"),
            (self.unstored, "In use, but deleted or without a stored platform"),
            (self.outdated, "Scanned with an older database that may lack this vulnerability"),
            (self.pending, "Queued for a scan"),
        ];
        let causes = causes.into_iter().filter(|(number, _)| *number > 0);
        let causes = causes.map(|(number, cause)| format!("{cause}: {}.", images(number)));
        let totals = format!("{} searched, {others} not searched.", images(self.searched));
        [totals].into_iter().chain(causes).chain(super::outdated_uses_warning(self.outdated_clusters)).collect()
    }
}

impl ScanImagesOutput {
    /// Returns a sentence for each reason for which images were not queued.
    pub fn omissions(&self) -> Vec<String> {
        let (images, denied) = (count(self.unscannable, "image"), count(self.denied_repositories, "repository"));
        let all = [
            (self.unscannable > 0, format!("{images} cannot be scanned: archived, unsupported or closed by a key.")),
            (self.denied_repositories > 0, format!("You lack the permission ecr:StartImageScan on {denied}.")),
            (self.queue_full, "The queue is full, so images were left out. Ask again when it is shorter.".to_owned()),
        ];
        all.into_iter().filter_map(|(applies, text)| applies.then_some(text)).collect()
    }
}

fn check_search(input: &FindImagesInput) -> Checked {
    validate::length("version", input.version.as_deref().unwrap_or_default(), 0, 256)?;
    match (&input.vulnerability_id, &input.package) {
        (Some(_), None) if input.version.is_some() => Err(InvalidParameter::new("version", "needs a package")),
        (Some(id), None) => vulnerability_id("vulnerabilityId", id),
        (None, Some(name)) if !input.exact && has_more_than_a_name(name) => {
            Err(InvalidParameter::new("package", "must be a name or a part of one, without a version or a wildcard"))
        }
        (None, Some(name)) => validate::length("package", name, 1, 256),
        _ => Err(InvalidParameter::new("package", "must be given, or else a vulnerability, but not both")),
    }
}

/// Recognises texts such as `lodash@4.17` or `log4j*`. They would find nothing, and look like good news.
fn has_more_than_a_name(text: &str) -> bool {
    text.contains(['*', '=', '<', '>', ',', ' '])
        || text.starts_with("pkg:")
        || text.rfind('@').is_some_and(|at| at > 0)
        || text.rsplit_once(':').is_some_and(|(_, last)| last.starts_with(|c: char| c.is_ascii_digit()))
}
