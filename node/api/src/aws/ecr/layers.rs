//! Layer, manifest and referrer operations of the ECR API. They use the same uploads and manifests as the distribution
//! API.

use base64::{Engine, prelude::BASE64_STANDARD};
use bytes::Bytes;
use flotilla_aws::{
    ErrorCode,
    ecr::{
        BatchCheckLayerAvailability, BatchCheckLayerAvailabilityInput, BatchCheckLayerAvailabilityOutput,
        CompleteLayerUpload, CompleteLayerUploadInput, CompleteLayerUploadOutput, GetDownloadUrlForLayer,
        GetDownloadUrlForLayerInput, GetDownloadUrlForLayerOutput, Image, ImageIdentifier, ImageReferrer,
        InitiateLayerUpload, InitiateLayerUploadInput, InitiateLayerUploadOutput, Layer, LayerFailure,
        ListImageReferrers, ListImageReferrersInput, ListImageReferrersOutput, PutImage, PutImageInput, PutImageOutput,
        UploadLayerPart, UploadLayerPartInput, UploadLayerPartOutput,
    },
    validate::{InvalidParameter, is_digest},
};
use flotilla_base::ByteLen;
use flotilla_oci::{Digest, Manifest, Name, Reference, Tag};
use flotilla_registry::{
    Refusal,
    access::{Action, Resource},
};
use flotilla_service::{NewManifest, PushError, ReferrerFilter, RequestedContent, ServiceError};
use serde::Deserialize;

use super::images::{archived, wants_activating};
use crate::aws::{
    AwsError, Call, Failure, Handle, OpenTo, calls, page, page::Page, repository, repository_resource, shapes::distinct,
};

/// The part size recommended to clients, the same as in AWS.
const PART_BYTES: u64 = 10 << 20;

/// Default number of referrers per page.
const DEFAULT_REFERRERS_PER_PAGE: i64 = 20;

const DIGEST_MISMATCH: &str = "ImageDigestDoesNotMatchException";

/// The permissions for pulling a layer. The first allows the download. The other two are needed if the pull imports the
/// layer from an upstream or creates the repository.
const PULL_LAYER: [Action; 3] =
    [Action("ecr:GetDownloadUrlForLayer"), Action("ecr:BatchImportUpstreamImage"), Action("ecr:CreateRepository")];

calls! {
    "ecr" registry {} repository {
        InitiateLayerUpload: initiate_layer_upload,
        CompleteLayerUpload: complete_layer_upload,
        BatchCheckLayerAvailability: batch_check_layer_availability,
        GetDownloadUrlForLayer: get_download_url_for_layer,
    }
}

async fn initiate_layer_upload(
    call: Call<'_>,
    input: InitiateLayerUploadInput,
) -> Result<InitiateLayerUploadOutput, Failure> {
    let name = existing_repository(call, input.registry_id.as_deref(), &input.repository_name).await?.1;
    let upload_id = call.services().push.begin(call.permit, &name).await?;
    Ok(InitiateLayerUploadOutput { upload_id, part_size: PART_BYTES })
}

impl Handle for UploadLayerPart {
    const ACTION: Action = Action("ecr:UploadLayerPart");
    /// The largest allowed part, 20 MiB, takes 27 MiB in Base64. This limit is higher, so that a slightly oversized
    /// part is still read and gets the specific error about the part size.
    const BODY_LIMIT_BYTES: usize = 32 << 20;

    fn resource(input: &UploadLayerPartInput) -> Result<Resource, InvalidParameter> {
        repository_resource(&input.repository_name)
    }

    async fn handle(call: Call<'_>, input: UploadLayerPartInput) -> Result<UploadLayerPartOutput, Failure> {
        let (registry_id, name) =
            existing_repository(call, input.registry_id.as_deref(), &input.repository_name).await?;
        let part = BASE64_STANDARD.decode(input.layer_part_blob);
        let part = part.map_err(|_| InvalidParameter::new("layerPartBlob", "is not Base64"))?;
        let (first, last) = (input.part_first_byte.unsigned_abs(), input.part_last_byte.unsigned_abs());
        // The error includes `lastValidByteReceived`, which tells the client where to resume the upload.
        let invalid = |at: ByteLen, text: String| {
            AwsError::new(ErrorCode("InvalidLayerPartException"), text)
                .with("registryId", registry_id.as_str())
                .with("repositoryName", input.repository_name.as_str())
                .with("uploadId", input.upload_id.as_str())
                .with("lastValidByteReceived", i64::try_from(at.0).unwrap_or(i64::MAX) - 1)
        };
        let push = &call.services().push;
        let failed = |error| upload_failure(error, &input.upload_id, &name, &registry_id);
        if last.checked_sub(first).is_none_or(|span| span.saturating_add(1) != part.len() as u64) {
            let at = push.status(call.permit, &name, &input.upload_id).await.map_err(failed)?;
            let text = "The layer part size does not match its first and last byte";
            return Err(invalid(at, text.to_owned()).into());
        }
        let appended = push.append_part(call.permit, &name, &input.upload_id, first, Bytes::from(part)).await;
        let at = match appended {
            Err(ServiceError::Push(PushError::OutOfOrder { at })) => {
                return Err(invalid(at, format!("The upload continues at byte {}", at.0)).into());
            }
            appended => appended.map_err(failed)?,
        };
        Ok(UploadLayerPartOutput {
            registry_id,
            repository_name: input.repository_name,
            upload_id: input.upload_id,
            last_byte_received: at.0.saturating_sub(1),
        })
    }
}

async fn complete_layer_upload(
    call: Call<'_>,
    input: CompleteLayerUploadInput,
) -> Result<CompleteLayerUploadOutput, Failure> {
    let (registry_id, name) = existing_repository(call, input.registry_id.as_deref(), &input.repository_name).await?;
    let digests = input.layer_digests.iter().map(|text| digest("layerDigests", text, "InvalidLayerException"));
    let digests = digests.collect::<Result<Vec<_>, _>>()?;
    let digest = digests.first().ok_or_else(|| InvalidParameter::new("layerDigests", "must not be empty"))?;
    let push = &call.services().push;
    match push.status(call.permit, &name, &input.upload_id).await {
        Ok(ByteLen(0)) => {
            let text = "The specified layer upload does not contain any layer parts";
            return Err(AwsError::new(ErrorCode("EmptyUploadException"), text).into());
        }
        Ok(_) => {
            if !call.services().images.stored_layers(call.permit, &name, &[*digest]).await?.is_empty() {
                push.cancel(call.permit, &name, &input.upload_id).await?;
                let text = format!("The layer with digest '{digest}' already exists in the repository");
                return Err(AwsError::new(ErrorCode("LayerAlreadyExistsException"), text).into());
            }
        }
        // An unknown upload is not an error yet, because this call may be a retry. The first attempt may have
        // closed the upload, and then failed to record the layer or to reply. `finish` below handles that case.
        Err(ServiceError::Push(PushError::UnknownUpload)) => {}
        Err(error) => return Err(error.into()),
    }
    let finished = push.finish(call.permit, &name, &input.upload_id, digest, None, Bytes::new().into()).await;
    finished.map_err(|error| upload_failure(error, &input.upload_id, &name, &registry_id))?;
    Ok(CompleteLayerUploadOutput {
        registry_id,
        repository_name: input.repository_name,
        upload_id: input.upload_id,
        layer_digest: digest.to_string(),
    })
}

async fn batch_check_layer_availability(
    call: Call<'_>,
    input: BatchCheckLayerAvailabilityInput,
) -> Result<BatchCheckLayerAvailabilityOutput, Failure> {
    let name = existing_repository(call, input.registry_id.as_deref(), &input.repository_name).await?.1;
    let mut output = BatchCheckLayerAvailabilityOutput::default();
    let requested = distinct(input.layer_digests, String::clone);
    let digests: Vec<Digest> = requested.iter().filter_map(|text| text.parse().ok()).collect();
    let layers = call.services().images.layers(call.permit, &name, &digests).await?;
    for layer_digest in requested {
        let Ok(digest) = layer_digest.parse::<Digest>() else {
            let (code, reason) = match layer_digest.is_empty() {
                true => ("MissingLayerDigest", "The layer digest is missing"),
                false => ("InvalidLayerDigest", "The layer digest is invalid"),
            };
            let (failure_code, failure_reason) = (code.to_owned(), reason.to_owned());
            output.failures.push(LayerFailure { layer_digest, failure_code, failure_reason });
            continue;
        };
        let layer = layers.get(&digest);
        let availability = match layer {
            Some(layer) if layer.is_archived => "ARCHIVED",
            Some(_) => "AVAILABLE",
            None => "UNAVAILABLE",
        };
        output.layers.push(Layer {
            layer_digest,
            layer_availability: availability.to_owned(),
            layer_size: layer.map(|layer| layer.size.0),
            media_type: layer.and_then(|layer| layer.media_type.clone()).map(|media_type| media_type.0),
        });
    }
    Ok(output)
}

async fn get_download_url_for_layer(
    call: Call<'_>,
    input: GetDownloadUrlForLayerInput,
) -> Result<GetDownloadUrlForLayerOutput, Failure> {
    let name = existing_repository(call, input.registry_id.as_deref(), &input.repository_name).await?.1;
    let digest = digest("layerDigest", &input.layer_digest, "LayersNotFoundException")?;
    // A cached image can have layers that nobody has pulled yet. So check for the layer as the registry API does
    // for a HEAD request, which asks the upstream if necessary.
    let (access, pull) = (&call.services().access, &call.services().pull);
    let allowed =
        access.allow_pull(call.permit.caller(), &PULL_LAYER, pull.target(&name), RequestedContent::Blob(&digest));
    let (permit, target) = allowed.await?;
    let found = pull.blob_len(permit, &target, &digest).await;
    found.map_err(|error| upstream_failure(call, &error, "UnableToGetUpstreamLayerException"))?;
    let token = call.services().access.layer_token(call.permit, &name, &digest).await?;
    let parameter = flotilla_server::LAYER_TOKEN;
    let download_url = format!("{}/v2/{name}/blobs/{digest}?{parameter}={token}", call.context.public_url);
    Ok(GetDownloadUrlForLayerOutput { download_url, layer_digest: digest.to_string() })
}

impl Handle for PutImage {
    const ACTION: Action = Action("ecr:PutImage");
    /// Large enough for a 4 MiB manifest even if JSON escaping doubles its size.
    const BODY_LIMIT_BYTES: usize = 9 << 20;

    fn resource(input: &PutImageInput) -> Result<Resource, InvalidParameter> {
        repository_resource(&input.repository_name)
    }

    async fn handle(call: Call<'_>, input: PutImageInput) -> Result<PutImageOutput, Failure> {
        let (registry_id, name) =
            existing_repository(call, input.registry_id.as_deref(), &input.repository_name).await?;
        let tag = input.image_tag.as_deref().map(str::parse::<Tag>).transpose();
        let tag = tag.map_err(|_| InvalidParameter::new("imageTag", "is not a tag"))?;
        let digest =
            input.image_digest.as_deref().map(|text| digest("imageDigest", text, DIGEST_MISMATCH)).transpose()?;
        check_media_type(&input)?;
        let bytes = Bytes::from(input.image_manifest.clone());
        let new = NewManifest {
            reference: digest.map(Reference::Digest),
            tags: tag.into_iter().collect(),
            media_type: input.image_manifest_media_type.clone(),
            bytes: bytes.clone(),
        };
        let pushed = call.services().push.put_manifest(call.permit, &name, new).await;
        let pushed = pushed.map_err(|error| match error {
            ServiceError::Push(PushError::Mismatch) => {
                let text = "The calculated digest of the manifest does not match the one that was given";
                AwsError::new(ErrorCode(DIGEST_MISMATCH), text).into()
            }
            // The manifest refers to content that the repository lacks. For a manifest list that content is images, not
            // layers, so AWS uses a different error code.
            ServiceError::Refused(Refusal::Unlinked { .. })
                if is_list(input.image_manifest_media_type.as_deref(), &bytes) =>
            {
                AwsError::new(ErrorCode("ReferencedImagesNotFoundException"), error.to_string()).into()
            }
            error => Failure::from(error),
        })?;
        if pushed.known {
            let tag = input.image_tag.map_or_else(String::new, |tag| format!(" and tag '{tag}'"));
            let text = format!(
                "Image with digest '{}'{tag} already exists in the repository with name '{name}' in registry with id \
                 '{registry_id}'",
                pushed.digest
            );
            return Err(AwsError::new(ErrorCode::IMAGE_ALREADY_EXISTS, text).into());
        }
        let image = Image {
            registry_id,
            repository_name: input.repository_name,
            image_id: ImageIdentifier { image_digest: Some(pushed.digest.to_string()), image_tag: input.image_tag },
            image_manifest: input.image_manifest,
            image_manifest_media_type: Some(pushed.media_type.0),
        };
        Ok(PutImageOutput { image })
    }
}

impl Handle for ListImageReferrers {
    const ACTION: Action = Action("ecr:ListImageReferrers");
    /// Skips the permission check for `ACTION`, because that action does not exist in AWS policies. Instead, `handle`
    /// checks that the caller may pull images from the repository.
    const OPEN_TO: OpenTo = OpenTo::Signers;

    fn resource(input: &ListImageReferrersInput) -> Result<Resource, InvalidParameter> {
        repository_resource(&input.repository_name)
    }

    async fn handle(call: Call<'_>, input: ListImageReferrersInput) -> Result<ListImageReferrersOutput, Failure> {
        let target = call.services().pull.target(&repository("repositoryName", &input.repository_name)?);
        let pull = [Action("ecr:BatchGetImage"), Action("ecr:BatchImportUpstreamImage")];
        let actions = if target.origin.is_some() { &pull[..] } else { &pull[..1] };
        let allowed = call.services().access.allow_pull(call.permit.caller(), actions, target, RequestedContent::List);
        let (permit, target) = allowed.await?;
        let name = existing_repository(call, input.registry_id.as_deref(), &input.repository_name).await?.1;
        let page = Page::read::<Self>(
            call,
            input.next_token.as_deref(),
            input.max_results.or(Some(DEFAULT_REFERRERS_PER_PAGE)),
        )?;
        let subject = input.subject_id.image_digest.parse::<Digest>();
        let subject = subject.map_err(|error| InvalidParameter::new("subjectId.imageDigest", error.to_string()))?;
        let requested = input.filter.unwrap_or_default();
        if wants_activating(requested.artifact_status.as_deref()) {
            return Ok(ListImageReferrersOutput::default());
        }
        let archived = archived(requested.artifact_status.as_deref());
        let filter = ReferrerFilter { types: requested.artifact_types.unwrap_or_default(), archived };
        let after: Option<Digest> = page.after.as_deref().and_then(|after| after.parse().ok());
        let images = &call.services().images;
        let (mut found, next) = images.referrers(permit, &name, &subject, &filter, after.as_ref(), page.limit())?;
        if page.after.is_none() {
            // The first page also includes the referrers that the upstream lists. The OCI distribution API of this node
            // does the same.
            let upstream_referrers = images.upstream_referrers(permit, &target, &subject, &filter).await;
            let failed =
                |error: ServiceError| upstream_failure(call, &error, "UnableToListUpstreamImageReferrersException");
            for other in upstream_referrers.map_err(failed)? {
                let comes_later =
                    next.is_some_and(|end| images.is_later_referrer(&name, &subject, &other.digest, &end));
                if !comes_later && found.iter().all(|local| local.digest != other.digest) {
                    found.push(other);
                }
            }
        }
        let next_token = next.map(|next| page::token::<Self>(call, &next.to_string())).transpose()?;
        let referrers = found.into_iter().map(|referrer| ImageReferrer {
            digest: referrer.digest.to_string(),
            media_type: referrer.media_type.0,
            artifact_type: referrer.artifact_type.map(|artifact_type| artifact_type.0),
            size: referrer.size.0,
            annotations: referrer.annotations,
            artifact_status: Some(if referrer.is_archived { "ARCHIVED" } else { "ACTIVE" }.to_owned()),
        });
        Ok(ListImageReferrersOutput { referrers: referrers.collect(), next_token })
    }
}

/// Parses a digest. Invalid text normally causes an invalid parameter error.
///
/// The exception is text such as `sha256:aa`, which fits ECR's pattern for digests but can never match any content. It
/// fails with the error code given in `unmatched`.
fn digest(member: &'static str, text: &str, unmatched: &'static str) -> Result<Digest, AwsError> {
    text.parse::<Digest>().map_err(|error| match is_digest(text) {
        true => AwsError::new(ErrorCode(unmatched), format!("'{member}' matches no content: {error}")),
        false => InvalidParameter::new(member, error.to_string()).into(),
    })
}

/// Refuses the call unless the manifest or the request gives a media type. The error message starts with the same words
/// as ECR's.
fn check_media_type(input: &PutImageInput) -> Result<(), InvalidParameter> {
    #[derive(Deserialize)]
    #[serde(rename_all = "camelCase")]
    struct Typed {
        media_type: Option<String>,
    }
    let is_missing = |media_type: &Option<String>| media_type.as_deref().is_none_or(|text| text.trim().is_empty());
    // Invalid JSON passes this check. It is rejected later, when the manifest is parsed.
    if is_missing(&input.image_manifest_media_type)
        && serde_json::from_str::<Typed>(&input.image_manifest).is_ok_and(|typed| is_missing(&typed.media_type))
    {
        let why = "Invalid JSON syntax: the manifest has no mediaType, so imageManifestMediaType must be given";
        return Err(InvalidParameter::new("ImageManifest", why));
    }
    Ok(())
}

/// Converts an upload error. An unknown upload gets AWS's message, which names the upload.
fn upload_failure(error: ServiceError, upload_id: &str, name: &Name, registry_id: &str) -> Failure {
    match error {
        ServiceError::Push(PushError::UnknownUpload) => {
            let text = format!(
                "Upload with id '{upload_id}' could not be found for the repository with name '{name}' in the registry with \
                 id '{registry_id}'"
            );
            AwsError::new(ErrorCode("UploadNotFoundException"), text).into()
        }
        error => error.into(),
    }
}

/// Converts a service error to an AWS error. If the upstream failed, the result has the error code `code`. The caller
/// chooses this code, because AWS uses different ones for images, layers and referrers.
fn upstream_failure(call: Call<'_>, error: &ServiceError, code: &'static str) -> Failure {
    let error = AwsError::from_service(error, &call.app.account_id());
    error.replace_code(ErrorCode::UNABLE_TO_GET_UPSTREAM_IMAGE, ErrorCode(code)).into()
}

fn is_list(media_type: Option<&str>, manifest: &[u8]) -> bool {
    Manifest::parse(media_type, manifest).is_ok_and(|manifest| !manifest.children.is_empty())
}

/// Returns the registry id and the parsed repository name. Fails if the repository does not exist; it is never created
/// here.
async fn existing_repository(call: Call<'_>, registry: Option<&str>, name: &str) -> Result<(String, Name), Failure> {
    let registry_id = call.registry_of(registry, name)?;
    let name = repository("repositoryName", name)?;
    call.services().repositories.get(call.permit, &name).await?;
    Ok((registry_id, name))
}
