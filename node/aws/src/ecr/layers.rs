//! Operations that upload and download layers, push manifests, and list referrers.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::{Image, common::check_repository};
use crate::{
    operation::operation,
    validate::{self, Checked, InvalidParameter},
};

operation!(Ecr::InitiateLayerUpload(InitiateLayerUploadInput) -> InitiateLayerUploadOutput, check = |input| {
    check_repository(input.registry_id.as_ref(), &input.repository_name)
});

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct InitiateLayerUploadInput {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub registry_id: Option<String>,
    pub repository_name: String,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct InitiateLayerUploadOutput {
    pub upload_id: String,
    /// The size in bytes of the parts that the client should upload.
    pub part_size: u64,
}

operation!(Ecr::UploadLayerPart(UploadLayerPartInput) -> UploadLayerPartOutput, check = check_part);

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct UploadLayerPartInput {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub registry_id: Option<String>,
    pub repository_name: String,
    pub upload_id: String,
    pub part_first_byte: i64,
    /// The offset of the part's last byte, inclusive.
    pub part_last_byte: i64,
    /// The part's content in Base64.
    pub layer_part_blob: String,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct UploadLayerPartOutput {
    pub registry_id: String,
    pub repository_name: String,
    pub upload_id: String,
    pub last_byte_received: u64,
}

operation!(Ecr::CompleteLayerUpload(CompleteLayerUploadInput) -> CompleteLayerUploadOutput, check = check_complete);

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct CompleteLayerUploadInput {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub registry_id: Option<String>,
    pub repository_name: String,
    pub upload_id: String,
    pub layer_digests: Vec<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct CompleteLayerUploadOutput {
    pub registry_id: String,
    pub repository_name: String,
    pub upload_id: String,
    pub layer_digest: String,
}

operation!(
    /// Checks which layers the repository has. A layer that only other repositories have is reported as unavailable.
    Ecr::BatchCheckLayerAvailability(BatchCheckLayerAvailabilityInput) -> BatchCheckLayerAvailabilityOutput,
    check = |input| {
        check_repository(input.registry_id.as_ref(), &input.repository_name)?;
        validate::count("layerDigests", &input.layer_digests, 1, 100)?;
        input.layer_digests.iter().try_for_each(|digest| validate::length("layerDigests", digest, 0, 1000))
    }
);

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct BatchCheckLayerAvailabilityInput {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub registry_id: Option<String>,
    pub repository_name: String,
    pub layer_digests: Vec<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct BatchCheckLayerAvailabilityOutput {
    pub layers: Vec<Layer>,
    pub failures: Vec<LayerFailure>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Layer {
    pub layer_digest: String,
    /// `AVAILABLE`, `UNAVAILABLE` or `ARCHIVED`.
    pub layer_availability: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub layer_size: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub media_type: Option<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct LayerFailure {
    pub layer_digest: String,
    pub failure_code: String,
    pub failure_reason: String,
}

operation!(Ecr::GetDownloadUrlForLayer(GetDownloadUrlForLayerInput) -> GetDownloadUrlForLayerOutput, check = |input| {
    check_repository(input.registry_id.as_ref(), &input.repository_name)?;
    validate::required("layerDigest", &input.layer_digest)
});

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct GetDownloadUrlForLayerInput {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub registry_id: Option<String>,
    pub repository_name: String,
    pub layer_digest: String,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct GetDownloadUrlForLayerOutput {
    /// A short-lived URL that needs no credentials.
    pub download_url: String,
    pub layer_digest: String,
}

operation!(Ecr::PutImage(PutImageInput) -> PutImageOutput, check = check_put);

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct PutImageInput {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub registry_id: Option<String>,
    pub repository_name: String,
    pub image_manifest: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub image_manifest_media_type: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub image_tag: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub image_digest: Option<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct PutImageOutput {
    pub image: Image,
}

operation!(
    /// Lists the referrers of an image, like the referrers endpoint of the OCI distribution API.
    Ecr::ListImageReferrers(ListImageReferrersInput) -> ListImageReferrersOutput, check = check_referrers
);

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct ListImageReferrersInput {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub registry_id: Option<String>,
    pub repository_name: String,
    pub subject_id: SubjectIdentifier,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub filter: Option<ListImageReferrersFilter>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub next_token: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub max_results: Option<i64>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct SubjectIdentifier {
    pub image_digest: String,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct ListImageReferrersFilter {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub artifact_types: Option<Vec<String>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub artifact_status: Option<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct ListImageReferrersOutput {
    pub referrers: Vec<ImageReferrer>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub next_token: Option<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct ImageReferrer {
    pub digest: String,
    pub media_type: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub artifact_type: Option<String>,
    pub size: u64,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub annotations: BTreeMap<String, String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub artifact_status: Option<String>,
}

/// Maximum size of one uploaded part of a layer.
const PART_MAX_BYTES: usize = 20 << 20;

fn check_part(input: &UploadLayerPartInput) -> Checked {
    check_repository(input.registry_id.as_ref(), &input.repository_name)?;
    validate::required("uploadId", &input.upload_id)?;
    for (member, byte) in [("partFirstByte", input.part_first_byte), ("partLastByte", input.part_last_byte)] {
        if byte < 0 {
            return Err(InvalidParameter::new(member, "must not be negative"));
        }
    }
    // Compute the decoded size: four Base64 characters encode three bytes.
    if input.layer_part_blob.trim_end_matches('=').len() * 3 / 4 > PART_MAX_BYTES {
        let why = format!("must have length less than or equal to {PART_MAX_BYTES}");
        return Err(InvalidParameter::new("layerPartBlob", why));
    }
    Ok(())
}

fn check_complete(input: &CompleteLayerUploadInput) -> Checked {
    check_repository(input.registry_id.as_ref(), &input.repository_name)?;
    validate::required("uploadId", &input.upload_id)?;
    validate::count("layerDigests", &input.layer_digests, 1, 100)
}

fn check_put(input: &PutImageInput) -> Checked {
    check_repository(input.registry_id.as_ref(), &input.repository_name)?;
    validate::length("imageManifest", &input.image_manifest, 1, 4 << 20)?;
    match &input.image_tag {
        Some(tag) => validate::length("imageTag", tag, 1, 300),
        None => Ok(()),
    }
}

fn check_referrers(input: &ListImageReferrersInput) -> Checked {
    check_repository(input.registry_id.as_ref(), &input.repository_name)?;
    validate::required("subjectId", &input.subject_id.image_digest)?;
    if let Some(filter) = &input.filter {
        let types = filter.artifact_types.as_deref().unwrap_or_default();
        validate::count("filter.artifactTypes", types, 0, 5)?;
        types.iter().try_for_each(|wanted| validate::length("filter.artifactTypes", wanted, 1, 255))?;
        if let Some(status) = &filter.artifact_status {
            validate::one_of("filter.artifactStatus", status, validate::IMAGE_STATUSES)?;
        }
    }
    validate::max_results(input.max_results, 50)
}
