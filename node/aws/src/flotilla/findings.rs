//! Lists scanned images and their findings, with filters, and in one form for both scan types.

use std::collections::BTreeMap;

use crate::{
    ecr::ImageScanStatus,
    operation::operation,
    shape::shapes,
    validate::{self, Checked},
};

const SEVERITIES: [&str; 6] = ["CRITICAL", "HIGH", "MEDIUM", "LOW", "INFORMATIONAL", "UNDEFINED"];

operation!(
    /// Lists the findings of an image, most severe first. Requires the permission `ecr:DescribeImageScanFindings`, and
    /// fails with the same errors as that operation.
    Flotilla::ListFindings(ListFindingsInput) -> ListFindingsOutput, check = check_findings
);
operation!(
    /// Lists the images that have findings, in the repositories on which the caller has the permission
    /// `ecr:DescribeImageScanFindings`. Each page examines a bounded number of images and is sorted on its own, most
    /// severe first. A page may be empty although more follow.
    Flotilla::ListScannedImages(ListScannedImagesInput) -> ListScannedImagesOutput,
    check = |input| check_severity(input.severity.as_deref())
);

shapes! {
    ListFindingsInput {
        repository_name: String,
        image_digest: String,
        /// Whether to list only the findings that have a fixed version.
        fixable_only: bool,
        + /// The only severity to list: `CRITICAL`, `HIGH`, `MEDIUM`, `LOW`, `INFORMATIONAL` or `UNDEFINED`.
        severity: String,
        + /// A text that the vulnerability's id or the package's name must contain, in any case.
        text: String,
        + next_token: String,
        + max_results: i64,
    }

    ListFindingsOutput {
        image_scan_status: ImageScanStatus,
        /// The number of findings of each severity, before any filter, as `DescribeImageScanFindings` counts them.
        severity_counts: BTreeMap<String, u64>,
        /// The number of entries that pass the filters, on all pages. Each package of a finding has its own entry.
        matching: u64,
        findings: Vec<ListedFinding>,
        + /// When the scan finished; absent if there is no result yet.
        completed_at: f64,
        + next_token: String,
    }

    ListedFinding {
        vulnerability_id: String,
        /// `CRITICAL`, `HIGH`, `MEDIUM`, `LOW` or `UNDEFINED`.
        severity: String,
        description: String,
        package_name: String,
        package_version: String,
        + fixed_in_version: String,
        + /// The CVSS score, from 0 to 10.
        score: f64,
        + /// A page about the vulnerability.
        url: String,
        + file_path: String,
        + /// Why the finding does not count: a gate has accepted it, or a VEX statement suppresses it.
        exemption: String,
    }

    ListScannedImagesInput {
        + /// If present, only the images that have a finding of this severity are listed.
        severity: String,
        + next_token: String,
    }

    ListScannedImagesOutput {
        images: Vec<ScannedImageSummary>,
        /// The number of images on this page that have a scan result, including those without findings.
        scanned: u64,
        + next_token: String,
    }

    ScannedImageSummary {
        repository_name: String,
        image_digest: String,
        /// The image's own tags, and those of the indexes that list it.
        image_tags: Vec<String>,
        /// The number of findings of each severity.
        severity_counts: BTreeMap<String, u64>,
        /// When the scan finished.
        completed_at: f64,
    }
}

fn check_findings(input: &ListFindingsInput) -> Checked {
    validate::repository_name("repositoryName", &input.repository_name)?;
    validate::required("imageDigest", &input.image_digest)?;
    validate::length("text", input.text.as_deref().unwrap_or_default(), 0, 256)?;
    check_severity(input.severity.as_deref())?;
    validate::max_results(input.max_results, 1000)
}

fn check_severity(severity: Option<&str>) -> Checked {
    severity.map_or(Ok(()), |severity| validate::one_of("severity", severity, &SEVERITIES))
}
