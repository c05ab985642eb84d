//! The operations on vulnerability scans that ECR does not have.

use super::ImageUse;
use crate::{
    ecr::ImageInput,
    operation::operation,
    shape::shapes,
    validate::{Checked, InvalidParameter},
};

operation!(
    /// Returns the SBOM of a scanned image. Requires the permission `ecr:DescribeImageScanFindings`.
    Flotilla::GetImageSbom(ImageInput) -> GetImageSbomOutput, check = crate::ecr::check_image
);
operation!(
    /// Searches the scanned images for a vulnerability, in the repositories on which the caller has the permission
    /// `ecr:DescribeImageScanFindings`. A page may be empty although more follow.
    Flotilla::FindVulnerableImages(FindVulnerableImagesInput) -> FindVulnerableImagesOutput,
    check = |input| vulnerability_id("vulnerabilityId", &input.vulnerability_id)
);

shapes! {
    GetImageSbomOutput {
        /// The digest of the image that the SBOM describes. For an index, this is one of its images.
        image_digest: String,
        /// The CycloneDX document, compressed with gzip and encoded in base64.
        sbom_gzip: String,
    }

    FindVulnerableImagesInput {
        vulnerability_id: String,
        + next_token: String,
    }

    FindVulnerableImagesOutput {
        images: Vec<VulnerableImage>,
        /// The number of images whose findings were searched.
        searched: u64,
        /// The number of images whose scan is unfinished, has failed or is not supported, or cannot be read.
        unknown: u64,
        + next_token: String,
    }

    VulnerableImage {
        repository_name: String,
        image_digest: String,
        /// The image's own tags, and those of the indexes that list it.
        image_tags: Vec<String>,
        /// The vulnerability's severity, such as `HIGH`; empty in a search for a package.
        severity: String,
        /// The packages that match the search.
        packages: Vec<VulnerablePackage>,
        + last_recorded_pull_time: f64,
        + /// The platform in the image's configuration, such as `linux/arm64/v8`.
        platform: String,
        + /// The operating system and its release, such as `debian 12.1`.
        operating_system: String,
        + /// The first uses that `ListImageUses` lists. Absent if the caller may not call it, or no cluster reports.
        uses: Vec<ImageUse>,
    }

    VulnerablePackage {
        name: String,
        version: String,
        + fixed_in_version: String,
        + file_path: String,
    }

    /// The state of scanning in the cluster.
    ScanningStatus {
        /// The nodes that have Trivy.
        scanners: Vec<ScannerStatus>,
        /// The number of images that wait for a scan.
        queued: u64,
        + /// Why the cluster cannot scan at all, and what to do about it.
        missing: String,
        + /// The build time of the newest vulnerability database that a node uses.
        database_updated_at: f64,
    }

    ScannerStatus {
        node_name: String,
        /// Whether Landlock keeps Trivy away from the node's files.
        landlock: bool,
        + /// The build time of the node's vulnerability database.
        database_updated_at: f64,
        + /// Why Trivy does not run, or why the node could not install a database.
        problem: String,
    }
}

pub(super) fn vulnerability_id(member: &str, id: &str) -> Checked {
    let is_id = (1..=64).contains(&id.len()) && id.bytes().all(|c| c.is_ascii_alphanumeric() || b"-_:.".contains(&c));
    if is_id { Ok(()) } else { Err(InvalidParameter::new(member, "must be an id such as CVE-2023-4911")) }
}
