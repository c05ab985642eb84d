//! Operations that upload and download layers, push manifests, and list referrers.

use std::collections::BTreeMap;

use super::{Image, common::check_repository};
use crate::{
    operation::operation,
    shape::shapes,
    validate::{self, Checked, InvalidParameter},
};

operation!(Ecr::InitiateLayerUpload(InitiateLayerUploadInput) -> InitiateLayerUploadOutput, check = |input| {
    check_repository(input.registry_id.as_ref(), &input.repository_name)
});
operation!(Ecr::UploadLayerPart(UploadLayerPartInput) -> UploadLayerPartOutput, check = check_part);
operation!(Ecr::CompleteLayerUpload(CompleteLayerUploadInput) -> CompleteLayerUploadOutput, check = check_complete);
operation!(
    /// Checks which layers are linked to the repository. Any other layer is reported as unavailable.
    Ecr::BatchCheckLayerAvailability(BatchCheckLayerAvailabilityInput) -> BatchCheckLayerAvailabilityOutput,
    check = |input| {
        check_repository(input.registry_id.as_ref(), &input.repository_name)?;
        validate::count("layerDigests", &input.layer_digests, 1, 100)?;
        input.layer_digests.iter().try_for_each(|digest| validate::length("layerDigests", digest, 0, 1000))
    }
);
operation!(Ecr::GetDownloadUrlForLayer(GetDownloadUrlForLayerInput) -> GetDownloadUrlForLayerOutput, check = |input| {
    check_repository(input.registry_id.as_ref(), &input.repository_name)?;
    validate::required("layerDigest", &input.layer_digest)
});
operation!(Ecr::PutImage(PutImageInput) -> PutImageOutput, check = check_put);
operation!(
    /// Lists the referrers of an image, like the referrers endpoint of the OCI distribution API.
    Ecr::ListImageReferrers(ListImageReferrersInput) -> ListImageReferrersOutput, check = check_referrers
);

shapes! {
    InitiateLayerUploadInput {
        + registry_id: String,
        repository_name: String,
    }

    InitiateLayerUploadOutput {
        upload_id: String,
        /// The size in bytes of the parts that the client should upload.
        part_size: u64,
    }

    UploadLayerPartInput {
        + registry_id: String,
        repository_name: String,
        upload_id: String,
        part_first_byte: i64,
        /// The offset of the part's last byte, inclusive.
        part_last_byte: i64,
        /// The part's content in Base64.
        layer_part_blob: String,
    }

    UploadLayerPartOutput {
        registry_id: String,
        repository_name: String,
        upload_id: String,
        last_byte_received: u64,
    }

    CompleteLayerUploadInput {
        + registry_id: String,
        repository_name: String,
        upload_id: String,
        layer_digests: Vec<String>,
    }

    CompleteLayerUploadOutput {
        registry_id: String,
        repository_name: String,
        upload_id: String,
        layer_digest: String,
    }

    BatchCheckLayerAvailabilityInput {
        + registry_id: String,
        repository_name: String,
        layer_digests: Vec<String>,
    }

    BatchCheckLayerAvailabilityOutput {
        layers: Vec<Layer>,
        failures: Vec<LayerFailure>,
    }

    Layer {
        layer_digest: String,
        /// `AVAILABLE`, `UNAVAILABLE` or `ARCHIVED`.
        layer_availability: String,
        + layer_size: u64,
        + media_type: String,
    }

    LayerFailure {
        layer_digest: String,
        failure_code: String,
        failure_reason: String,
    }

    GetDownloadUrlForLayerInput {
        + registry_id: String,
        repository_name: String,
        layer_digest: String,
    }

    GetDownloadUrlForLayerOutput {
        /// A short-lived URL that needs no credentials.
        download_url: String,
        layer_digest: String,
    }

    PutImageInput {
        + registry_id: String,
        repository_name: String,
        image_manifest: String,
        + image_manifest_media_type: String,
        + image_tag: String,
        + image_digest: String,
    }

    PutImageOutput {
        image: Image,
    }

    ListImageReferrersInput {
        + registry_id: String,
        repository_name: String,
        subject_id: SubjectIdentifier,
        + filter: ListImageReferrersFilter,
        + next_token: String,
        + max_results: i64,
    }

    SubjectIdentifier {
        image_digest: String,
    }

    ListImageReferrersFilter {
        + artifact_types: Vec<String>,
        + artifact_status: String,
    }

    ListImageReferrersOutput {
        referrers: Vec<ImageReferrer>,
        + next_token: String,
    }

    ImageReferrer {
        digest: String,
        media_type: String,
        + artifact_type: String,
        size: u64,
        #[serde(skip_serializing_if = "BTreeMap::is_empty")]
        annotations: BTreeMap<String, String>,
        + artifact_status: String,
    }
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
