//! Batch operations on images. They report failures per image instead of failing the call.

use flotilla_aws::{
    ecr::{
        BatchDeleteImage, BatchDeleteImageInput, BatchDeleteImageOutput, BatchGetImage, BatchGetImageInput,
        BatchGetImageOutput, Image, ImageFailure, ImageIdentifier, failure,
    },
    validate::is_digest,
};
use flotilla_oci::Reference;
use flotilla_registry::{Refusal, access::Action, image::ImageId};
use flotilla_service::{ObjectionKind, RequestedContent, ServedPull, ServiceError};
use flotilla_state::ImageDeletion;
use flotilla_transfer::TransferError;
use flotilla_upstream::UpstreamError;

use crate::aws::{AwsError, Call, Failure, calls, failed_pulls, repository, shapes::distinct};

/// The failure code and the message reported for one image.
type FailureReason = (&'static str, &'static str);

const NOT_FOUND: FailureReason = (failure::IMAGE_NOT_FOUND, failure::REASON_IMAGE_NOT_FOUND);
const TAG_MISMATCH: FailureReason = (
    failure::IMAGE_TAG_DOES_NOT_MATCH_DIGEST,
    "Invalid request parameters: the image tag does not match the image digest",
);
const MISSING: FailureReason = (failure::MISSING_DIGEST_AND_TAG, failure::REASON_MISSING_DIGEST_AND_TAG);

/// Maximum total size of the manifests in one reply, which is built in memory. Fits four of the largest manifests, or a
/// hundred typical ones.
const MAX_REPLY_BYTES: usize = 16 << 20;
const REPLY_FULL: FailureReason =
    (failure::IMAGE_INACCESSIBLE, "The reply is full; ask for this image in another call");

calls! {
    "ecr" registry {} repository {
        BatchGetImage: batch_get_image,
        BatchDeleteImage: batch_delete_image,
    }
}

/// Returns the requested manifests. If a cache rule covers the repository, this works like a pull, so it may import
/// images from the upstream.
async fn batch_get_image(call: Call<'_>, input: BatchGetImageInput) -> Result<BatchGetImageOutput, Failure> {
    let registry_id = call.registry_of(input.registry_id.as_deref(), &input.repository_name)?;
    let name = repository("repositoryName", &input.repository_name)?;
    let covered = call.services().pull.target(&name);
    let actions = ["ecr:BatchGetImage", "ecr:BatchImportUpstreamImage", "ecr:CreateRepository"].map(Action);
    if covered.origin.is_none() && input.image_ids.iter().all(|id| parse(id).is_err()) {
        // No id is valid, so the loop below looks nothing up. Check here that the repository exists, so that a
        // missing one still fails the call.
        call.services().repositories.get(call.permit, &name).await?;
    }
    let mut output = BatchGetImageOutput::default();
    let mut left_bytes = MAX_REPLY_BYTES;
    for requested in distinct(input.image_ids, |id| (id.image_digest.clone(), id.image_tag.clone())) {
        let id = match parse(&requested) {
            // An earlier manifest did not fit into the reply, so skip all remaining images without fetching them.
            // Smaller manifests might still fit, but they should not overtake an image that was requested first.
            Ok(_) if left_bytes == 0 => {
                output.failures.push(failed(requested, REPLY_FULL));
                continue;
            }
            Ok(id) => id,
            Err(cause) => {
                output.failures.push(failed(requested, cause));
                continue;
            }
        };
        let reference = match (&id.tag, id.digest) {
            (None, Some(digest)) => Some(Reference::Digest(digest)),
            _ => None,
        };
        let sought = reference.as_ref().map_or(RequestedContent::Nothing, RequestedContent::Manifest);
        let allowed = call.services().access.allow_pull(call.permit.caller(), &actions, covered.clone(), sought);
        let (permit, target) = allowed.await?;
        let found = match call.services().images.get(permit, &target, &id).await {
            Ok(found) => found,
            Err(error) => {
                let recorded = AwsError::from_service(&error, &registry_id);
                let failure = match error {
                    ServiceError::KeyUnusable(failure_reason) | ServiceError::KeyUnreachable(failure_reason) => {
                        ImageFailure { failure_reason, ..failed(requested, (failure::KMS_ERROR, "")) }
                    }
                    error => failed(requested, classify_error(&id, error)?),
                };
                failed_pulls::record_image(call.app, permit.caller(), name.as_str(), &failure.image_id, &recorded);
                output.failures.push(failure);
                continue;
            }
        };
        match left_bytes.checked_sub(found.manifest.len()) {
            Some(left) => left_bytes = left,
            None => {
                left_bytes = 0;
                output.failures.push(failed(requested, REPLY_FULL));
                continue;
            }
        }
        let Ok(manifest) = String::from_utf8(found.manifest.to_vec()) else {
            let reason = "the manifest is not valid UTF-8 and cannot be returned in JSON";
            output.failures.push(failed(requested, (failure::IMAGE_INACCESSIBLE, reason)));
            continue;
        };
        let (tag, is_index) = (id.tag.as_ref(), found.media_type.is_index());
        let pull = ServedPull { repository: &name, tag, digest: &found.digest, is_index, is_download: true };
        call.services().pull_log.record(permit, pull);
        output.images.push(Image {
            registry_id: registry_id.clone(),
            repository_name: input.repository_name.clone(),
            image_id: ImageIdentifier { image_digest: Some(found.digest.to_string()), image_tag: requested.image_tag },
            image_manifest: manifest,
            image_manifest_media_type: Some(found.media_type.0),
        });
    }
    Ok(output)
}

async fn batch_delete_image(call: Call<'_>, input: BatchDeleteImageInput) -> Result<BatchDeleteImageOutput, Failure> {
    call.registry_of(input.registry_id.as_deref(), &input.repository_name)?;
    let name = repository("repositoryName", &input.repository_name)?;
    let requested: Vec<_> = input.image_ids.into_iter().map(|id| (parse(&id), id)).collect();
    let valid: Vec<ImageId> = requested.iter().filter_map(|(parsed, _)| parsed.as_ref().ok().cloned()).collect();
    // Check that the repository exists. `delete` below would notice that too, but is not called if no id is valid.
    call.services().repositories.get(call.permit, &name).await?;
    let deletions =
        if valid.is_empty() { Vec::new() } else { call.services().images.delete(call.permit, &name, valid).await? };
    let mut deletions = deletions.into_iter();
    let mut output = BatchDeleteImageOutput::default();
    for (parsed, id) in requested {
        let cause = match parsed {
            Err(cause) => cause,
            Ok(_) => match deletions.next() {
                Some(ImageDeletion::Deleted { digest, tags }) => {
                    let shape = |image_tag| ImageIdentifier { image_digest: Some(digest.to_string()), image_tag };
                    if tags.is_empty() {
                        output.image_ids.push(shape(None));
                    }
                    output.image_ids.extend(tags.iter().map(|tag| shape(Some(tag.to_string()))));
                    continue;
                }
                Some(ImageDeletion::NotFound) => NOT_FOUND,
                Some(ImageDeletion::TagDoesNotMatchDigest) => TAG_MISMATCH,
                Some(ImageDeletion::ReferencedByList) => {
                    (failure::IMAGE_REFERENCED_BY_MANIFEST_LIST, "Requested image referenced by manifest list")
                }
                Some(ImageDeletion::MissingDigestAndTag) => MISSING,
                None => return Err(ServiceError::Unexpected("fewer deletions than images").into()),
            },
        };
        output.failures.push(failed(id, cause));
    }
    Ok(output)
}

fn parse(id: &ImageIdentifier) -> Result<ImageId, FailureReason> {
    const BAD_DIGEST: FailureReason = (failure::INVALID_IMAGE_DIGEST, failure::REASON_INVALID_IMAGE_DIGEST);
    const BAD_TAG: FailureReason = (
        failure::INVALID_IMAGE_TAG,
        "Invalid request parameters: image tag should satisfy the regex '[a-zA-Z0-9_][a-zA-Z0-9._-]{0,127}'",
    );
    if id.image_digest.is_none() && id.image_tag.is_none() {
        return Err(MISSING);
    }
    let digest = id.image_digest.as_deref().map(|text| {
        // ECR accepts some digests that Flotilla cannot parse. No stored image can have such a digest, so report it as
        // not found rather than as invalid.
        text.parse().map_err(|_| if is_digest(text) { NOT_FOUND } else { BAD_DIGEST })
    });
    let tag = id.image_tag.as_deref().map(|text| text.parse().map_err(|_| BAD_TAG));
    Ok(ImageId { digest: digest.transpose()?, tag: tag.transpose()? })
}

fn failed(image_id: ImageIdentifier, (code, reason): FailureReason) -> ImageFailure {
    ImageFailure { image_id, failure_code: code.to_owned(), failure_reason: reason.to_owned() }
}

/// Converts an error that concerns only this image into a per-image failure. Any other error is returned and fails the
/// call.
fn classify_error(id: &ImageId, error: ServiceError) -> Result<FailureReason, ServiceError> {
    const DENIED: FailureReason = (failure::UPSTREAM_ACCESS_DENIED, "The upstream registry denied access to the image");
    const CREDENTIAL: FailureReason =
        (failure::UPSTREAM_ACCESS_DENIED, "The upstream registry refuses the credential of the cache rule");
    const FILTERED: FailureReason = (
        failure::UPSTREAM_ACCESS_DENIED,
        "The filters of the cache rule exclude this image from the upstream registry",
    );
    const OFFLINE: FailureReason = (failure::UPSTREAM_UNAVAILABLE, "The cache rule of this image is offline");
    const BLOCKED: FailureReason =
        (failure::IMAGE_INACCESSIBLE, "The image is blocked by an operator of this registry");
    const VULNERABLE: FailureReason =
        (failure::IMAGE_INACCESSIBLE, "The repository refuses the image because of its vulnerabilities");
    const UNCHECKED: FailureReason =
        (failure::IMAGE_INACCESSIBLE, "The repository refuses the image because no scan has checked it");
    const UNSIGNED: FailureReason =
        (failure::IMAGE_INACCESSIBLE, "The repository refuses the image because it has no trusted signature");
    const UNVERIFIED: FailureReason =
        (failure::IMAGE_INACCESSIBLE, "The repository refuses the image because its signatures cannot be read now");
    const THROTTLED: FailureReason =
        (failure::UPSTREAM_TOO_MANY_REQUESTS, "The upstream registry limits the rate of requests");
    const UNAVAILABLE: FailureReason = (failure::UPSTREAM_UNAVAILABLE, "The upstream registry is not available");
    const LIMITED: FailureReason =
        (failure::UPSTREAM_TOO_MANY_REQUESTS, "The limit of requests to upstream registries is reached, retry later");
    const SCHEMA_1: FailureReason =
        (failure::IMAGE_INACCESSIBLE, "The upstream image has a Docker schema 1 manifest, which is not supported");
    let upstream = |error: &UpstreamError| match error {
        UpstreamError::Schema1 { .. } => SCHEMA_1,
        UpstreamError::NotFound { .. } => NOT_FOUND,
        _ if error.credential_failure().is_some() => CREDENTIAL,
        UpstreamError::Unauthorized { .. } | UpstreamError::Denied { .. } => DENIED,
        UpstreamError::Throttled { .. } | UpstreamError::Reserved { .. } => THROTTLED,
        _ => UNAVAILABLE,
    };
    match &error {
        ServiceError::ImportDenied { absence, .. } if matches!(**absence, ServiceError::NoManifest { .. }) => {
            Ok(NOT_FOUND)
        }
        ServiceError::NoManifest { .. } => Ok(NOT_FOUND),
        // If the request gives both a tag and a digest, `NoImage` can mean that the tag points to a different digest.
        ServiceError::Refused(Refusal::NoImage { .. }) if id.tag.is_some() && id.digest.is_some() => Ok(TAG_MISMATCH),
        ServiceError::Refused(Refusal::NoImage { .. }) => Ok(NOT_FOUND),
        ServiceError::Limited { .. } => Ok(LIMITED),
        ServiceError::Upstream(error) => Ok(upstream(error)),
        ServiceError::Transfer(TransferError::Upstream(error)) => Ok(upstream(error)),
        ServiceError::Origin(_) => Ok(UNAVAILABLE),
        ServiceError::Filtered { .. } => Ok(FILTERED),
        ServiceError::Offline { .. } => Ok(OFFLINE),
        ServiceError::Blocked { .. } => Ok(BLOCKED),
        ServiceError::Gated(objection) => match objection.kind {
            ObjectionKind::Vulnerable => Ok(VULNERABLE),
            ObjectionKind::Unsigned => Ok(UNSIGNED),
            ObjectionKind::Postponed if objection.is_about_signatures => Ok(UNVERIFIED),
            ObjectionKind::Unchecked | ObjectionKind::Postponed => Ok(UNCHECKED),
            // Fail the call, so that the client retries it and does not wait again for each further image.
            ObjectionKind::Pending => Err(error),
        },
        _ => Err(error),
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use flotilla_service::Limit;

    use super::*;

    #[test]
    fn each_malformed_image_id_maps_to_its_failure_code() {
        let valid = format!("sha256:{}", "ab".repeat(32));
        for (digest, tag, code) in [
            (Some(valid.as_str()), Some("v1"), ""),
            (Some(&valid), None, ""),
            (None, Some("v1"), ""),
            (None, None, "MissingDigestAndTag"),
            (Some("junk"), None, "InvalidImageDigest"),
            (Some("sha256:aa"), None, "ImageNotFound"),
            (None, Some(".bad"), "InvalidImageTag"),
        ] {
            let id = ImageIdentifier { image_digest: digest.map(str::to_owned), image_tag: tag.map(str::to_owned) };
            assert_eq!(parse(&id).err().map_or("", |(code, _)| code), code, "{id:?}");
        }
    }

    #[test]
    fn upstream_errors_fail_one_image_and_a_missing_repository_fails_the_call() {
        let id = ImageId { digest: None, tag: Some("v1".parse().unwrap()) };
        let host: std::sync::Arc<str> = "quay.io".into();
        let throttled = ServiceError::Upstream(UpstreamError::Throttled { host: host.clone(), retry_after: None });
        assert_eq!(classify_error(&id, throttled).unwrap().0, "UpstreamTooManyRequests");
        let limited = ServiceError::Limited { what: Limit::Misses, retry_after: Duration::ZERO };
        assert_eq!(classify_error(&id, limited).unwrap().0, "UpstreamTooManyRequests");
        let denied = ServiceError::Upstream(UpstreamError::Denied { host });
        assert_eq!(classify_error(&id, denied).unwrap().0, "UpstreamAccessDenied");
        let repository = Refusal::NoRepository("a".parse().unwrap());
        assert!(classify_error(&id, repository.into()).is_err());
    }
}
