use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::common::{ImageIdentifier, ImagesFilter, check_image_ids, check_images_filter, check_repository};
use crate::{
    operation::operation,
    validate::{self, Checked},
};

operation!(
    /// Lists the images of a repository with one entry per tag. An untagged image has one entry without a tag.
    Ecr::ListImages(ListImagesInput) -> ListImagesOutput, check = check_list
);

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct ListImagesInput {
    pub repository_name: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub registry_id: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub next_token: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub max_results: Option<i64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub filter: Option<ImagesFilter>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct ListImagesOutput {
    pub image_ids: Vec<ImageIdentifier>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub next_token: Option<String>,
}

operation!(
    /// Describes the images of a repository with one entry per digest.
    Ecr::DescribeImages(DescribeImagesInput) -> DescribeImagesOutput, check = check_describe
);

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct DescribeImagesInput {
    pub repository_name: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub registry_id: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub image_ids: Option<Vec<ImageIdentifier>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub next_token: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub max_results: Option<i64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub filter: Option<ImagesFilter>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct DescribeImagesOutput {
    pub image_details: Vec<ImageDetail>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub next_token: Option<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct ImageDetail {
    pub registry_id: String,
    pub repository_name: String,
    pub image_digest: String,
    /// The image's tags; absent if it has none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub image_tags: Option<Vec<String>>,
    /// The size of the compressed layers and the configuration. For an index, this is the size of its largest image.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub image_size_in_bytes: Option<u64>,
    pub image_pushed_at: f64,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub image_scan_status: Option<ImageScanStatus>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub image_scan_findings_summary: Option<ImageScanFindingsSummary>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub image_manifest_media_type: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub artifact_media_type: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub last_recorded_pull_time: Option<f64>,
    /// The digest of the image that this one refers to; present only for referrers.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub subject_manifest_digest: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub image_status: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub last_archived_at: Option<f64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub last_activated_at: Option<f64>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct ImageScanStatus {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub status: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub description: Option<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct ImageScanFindingsSummary {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub image_scan_completed_at: Option<f64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub vulnerability_source_updated_at: Option<f64>,
    /// The number of findings per severity. Severities without findings are omitted.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub finding_severity_counts: Option<BTreeMap<String, u64>>,
}

operation!(
    /// Returns image manifests. In a repository that a cache rule covers, this counts as a pull. An error for a single
    /// image is reported in `failures`.
    Ecr::BatchGetImage(BatchGetImageInput) -> BatchGetImageOutput, check = check_get
);

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct BatchGetImageInput {
    pub repository_name: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub registry_id: Option<String>,
    pub image_ids: Vec<ImageIdentifier>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub accepted_media_types: Option<Vec<String>>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct BatchGetImageOutput {
    pub images: Vec<Image>,
    pub failures: Vec<ImageFailure>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Image {
    pub registry_id: String,
    pub repository_name: String,
    /// The image's digest, with the tag that the request named.
    pub image_id: ImageIdentifier,
    /// The manifest, byte for byte as it is stored.
    pub image_manifest: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub image_manifest_media_type: Option<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct ImageFailure {
    pub image_id: ImageIdentifier,
    /// One of the codes in [`failure`].
    pub failure_code: String,
    pub failure_reason: String,
}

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
    /// Deletes images. Deleting by tag removes that tag, and the image too if it was its last tag. Deleting by digest
    /// removes the image with all its tags.
    Ecr::BatchDeleteImage(BatchDeleteImageInput) -> BatchDeleteImageOutput, check = check_delete
);

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct BatchDeleteImageInput {
    pub repository_name: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub registry_id: Option<String>,
    pub image_ids: Vec<ImageIdentifier>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct BatchDeleteImageOutput {
    pub image_ids: Vec<ImageIdentifier>,
    pub failures: Vec<ImageFailure>,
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
