use std::collections::BTreeMap;

use super::common::{ImageIdentifier, ImagesFilter, check_image_ids, check_images_filter, check_repository};
use crate::{
    operation::operation,
    shape::shapes,
    validate::{self, Checked},
};

/// The values of `failure_code`, and AWS's `failure_reason` texts where they are known.
pub mod failure {
    pub const IMAGE_INACCESSIBLE: &str = "ImageInaccessible";
    pub const KMS_ERROR: &str = "KmsError";
    pub const IMAGE_NOT_FOUND: &str = "ImageNotFound";
    pub const IMAGE_REFERENCED_BY_MANIFEST_LIST: &str = "ImageReferencedByManifestList";
    pub const IMAGE_TAG_DOES_NOT_MATCH_DIGEST: &str = "ImageTagDoesNotMatchDigest";
    pub const INVALID_IMAGE_DIGEST: &str = "InvalidImageDigest";
    pub const INVALID_IMAGE_TAG: &str = "InvalidImageTag";
    pub const MISSING_DIGEST_AND_TAG: &str = "MissingDigestAndTag";
    pub const UPSTREAM_ACCESS_DENIED: &str = "UpstreamAccessDenied";
    pub const UPSTREAM_TOO_MANY_REQUESTS: &str = "UpstreamTooManyRequests";
    pub const UPSTREAM_UNAVAILABLE: &str = "UpstreamUnavailable";

    pub const REASON_IMAGE_NOT_FOUND: &str = "Requested image not found";
    pub const REASON_INVALID_IMAGE_DIGEST: &str =
        "Invalid request parameters: image digest should satisfy the regex '[a-zA-Z0-9-_+.]+:[a-fA-F0-9]+'";
    pub const REASON_MISSING_DIGEST_AND_TAG: &str = "Invalid request parameters: both tag and digest cannot be null";
}

operation!(
    /// Lists the images of a repository with one entry per tag. An untagged image has one entry without a tag.
    Ecr::ListImages(ListImagesInput) -> ListImagesOutput, check = check_list
);
operation!(
    /// Describes the images of a repository with one entry per digest.
    Ecr::DescribeImages(DescribeImagesInput) -> DescribeImagesOutput, check = check_describe
);
operation!(
    /// Returns image manifests. In a repository that a cache rule covers, this counts as a pull. An error for a single
    /// image is reported in `failures`.
    Ecr::BatchGetImage(BatchGetImageInput) -> BatchGetImageOutput, check = check_get
);
operation!(
    /// Deletes images. Deleting by tag removes that tag, and the image too if it was its last tag. Deleting by digest
    /// removes the image with all its tags.
    Ecr::BatchDeleteImage(BatchDeleteImageInput) -> BatchDeleteImageOutput, check = check_delete
);

shapes! {
    ListImagesInput {
        repository_name: String,
        + registry_id: String,
        + next_token: String,
        + max_results: i64,
        + filter: ImagesFilter,
    }

    ListImagesOutput {
        image_ids: Vec<ImageIdentifier>,
        + next_token: String,
    }

    DescribeImagesInput {
        repository_name: String,
        + registry_id: String,
        + image_ids: Vec<ImageIdentifier>,
        + next_token: String,
        + max_results: i64,
        + filter: ImagesFilter,
    }

    DescribeImagesOutput {
        image_details: Vec<ImageDetail>,
        + next_token: String,
    }

    ImageDetail {
        registry_id: String,
        repository_name: String,
        image_digest: String,
        + /// The image's tags; absent if it has none.
        image_tags: Vec<String>,
        + /// The size of the compressed layers and the configuration. For an index, this is the size of its largest
        /// image.
        image_size_in_bytes: u64,
        image_pushed_at: f64,
        + image_scan_status: ImageScanStatus,
        + image_scan_findings_summary: ImageScanFindingsSummary,
        + image_manifest_media_type: String,
        + artifact_media_type: String,
        + last_recorded_pull_time: f64,
        + /// The digest of the image that this one refers to; present only for referrers.
        subject_manifest_digest: String,
        + image_status: String,
        + last_archived_at: f64,
        + last_activated_at: f64,
    }

    ImageScanStatus {
        + /// The status as in ECR, such as `IN_PROGRESS`, `COMPLETE` or `FAILED`.
        status: String,
        + /// The status in words.
        description: String,
    }

    ImageScanFindingsSummary {
        + image_scan_completed_at: f64,
        + vulnerability_source_updated_at: f64,
        + /// The number of findings per severity. Severities without findings are omitted.
        finding_severity_counts: BTreeMap<String, u64>,
    }

    BatchGetImageInput {
        repository_name: String,
        + registry_id: String,
        image_ids: Vec<ImageIdentifier>,
        + accepted_media_types: Vec<String>,
    }

    BatchGetImageOutput {
        images: Vec<Image>,
        failures: Vec<ImageFailure>,
    }

    Image {
        registry_id: String,
        repository_name: String,
        /// The image's digest, with the tag that the request named.
        image_id: ImageIdentifier,
        /// The manifest, byte for byte as it is stored.
        image_manifest: String,
        + image_manifest_media_type: String,
    }

    ImageFailure {
        image_id: ImageIdentifier,
        /// One of the codes in [`failure`].
        failure_code: String,
        failure_reason: String,
    }

    BatchDeleteImageInput {
        repository_name: String,
        + registry_id: String,
        image_ids: Vec<ImageIdentifier>,
    }

    BatchDeleteImageOutput {
        image_ids: Vec<ImageIdentifier>,
        failures: Vec<ImageFailure>,
    }
}

fn check_list(input: &ListImagesInput) -> Checked {
    check_repository(input.registry_id.as_ref(), &input.repository_name)?;
    validate::max_results(input.max_results, 1000)?;
    check_images_filter(input.filter.as_ref())
}

fn check_describe(input: &DescribeImagesInput) -> Checked {
    check_repository(input.registry_id.as_ref(), &input.repository_name)?;
    if let Some(ids) = &input.image_ids {
        check_image_ids(ids)?;
    }
    validate::max_results(input.max_results, 1000)?;
    validate::no_paging_with("imageIds", input.image_ids.is_some(), input.next_token.as_deref(), input.max_results)?;
    check_images_filter(input.filter.as_ref())
}

// The syntax of tags and digests is not checked here. An invalid one must only fail that image, not the whole call.
fn check_get(input: &BatchGetImageInput) -> Checked {
    check_repository(input.registry_id.as_ref(), &input.repository_name)?;
    check_image_ids(&input.image_ids)?;
    match &input.accepted_media_types {
        Some(types) => validate::count("acceptedMediaTypes", types, 1, 100),
        None => Ok(()),
    }
}

fn check_delete(input: &BatchDeleteImageInput) -> Checked {
    check_repository(input.registry_id.as_ref(), &input.repository_name)?;
    check_image_ids(&input.image_ids)
}
