//! Handlers for archiving images, and for ECR's *pull time update exclusions*. An exclusion names a principal. Pulls by
//! that principal leave an image's last pull time unchanged.

use flotilla_aws::{ErrorCode, ecr::*};
use flotilla_oci::{Digest, Name};
use flotilla_registry::{access::PrincipalArn, document::PullTimeExclusion, image::ImageId};
use flotilla_service::ServiceError;

use super::images::{image_id, status};
use crate::aws::{AwsError, Call, Failure, calls, page::Page};

calls! {
    "ecr" registry {
        RegisterPullTimeUpdateExclusion: exclude,
        DeregisterPullTimeUpdateExclusion: include,
        ListPullTimeUpdateExclusions: list,
    } repository {
        UpdateImageStorageClass: update_storage_class,
    }
}

async fn exclude(
    call: Call<'_>,
    input: PullTimeUpdateExclusionInput,
) -> Result<RegisterPullTimeUpdateExclusionOutput, Failure> {
    let exclusion = PullTimeExclusion { principal: PrincipalArn(input.principal_arn.clone()) };
    let record = call.services().configuration.create(call.permit, exclusion.into()).await?;
    Ok(RegisterPullTimeUpdateExclusionOutput {
        principal_arn: input.principal_arn,
        created_at: record.created_at.seconds(),
    })
}

async fn include(
    call: Call<'_>,
    input: PullTimeUpdateExclusionInput,
) -> Result<DeregisterPullTimeUpdateExclusionOutput, Failure> {
    let deleted: PullTimeExclusion = call.services().configuration.delete(call.permit, &input.principal_arn).await?;
    Ok(DeregisterPullTimeUpdateExclusionOutput { principal_arn: deleted.principal.0 })
}

async fn list(
    call: Call<'_>,
    input: ListPullTimeUpdateExclusionsInput,
) -> Result<ListPullTimeUpdateExclusionsOutput, Failure> {
    let (token, max_results) = (input.next_token.as_deref(), input.max_results);
    let page = Page::read::<ListPullTimeUpdateExclusions>(call, token, max_results)?;
    let configuration = &call.services().configuration;
    let mut found: Vec<PullTimeExclusion> = configuration.list(call.permit, page.after.as_deref(), page.fetch_count());
    let next_token =
        page.truncate::<ListPullTimeUpdateExclusions, _>(call, &mut found, |exclusion| exclusion.principal.0.clone())?;
    Ok(ListPullTimeUpdateExclusionsOutput {
        pull_time_update_exclusions: found.into_iter().map(|exclusion| exclusion.principal.0).collect(),
        next_token,
    })
}

async fn update_storage_class(
    call: Call<'_>,
    input: UpdateImageStorageClassInput,
) -> Result<UpdateImageStorageClassOutput, Failure> {
    let UpdateImageStorageClassInput { repository_name, target_storage_class, image_id, registry_id } = input;
    let (registry_id, name, requested, id) =
        call.parse_image_id(registry_id.as_deref(), &repository_name, image_id).await?;
    let is_archive = target_storage_class == "ARCHIVE";
    let image = call.services().images.set_archived(call.permit, &name, &id, is_archive).await;
    let image = image.map_err(|error| match error {
        ServiceError::NotNow(text) => {
            Failure::Aws(AwsError::new(ErrorCode("ImageStorageClassUpdateNotSupportedException"), text))
        }
        error => Failure::Service(error),
    })?;
    Ok(UpdateImageStorageClassOutput {
        registry_id,
        repository_name,
        image_id: requested,
        image_status: status(&image.archive).to_owned(),
    })
}

/// An existing image that a call refers to.
pub(in crate::aws) struct FoundImage {
    pub(in crate::aws) registry_id: String,
    pub(in crate::aws) repository: Name,
    /// The image's digest, and the tag if the call named one.
    pub(in crate::aws) id: ImageIdentifier,
    pub(in crate::aws) digest: Digest,
    pub(in crate::aws) is_archived: bool,
}

impl Call<'_> {
    async fn parse_image_id(
        &self,
        registry_id: Option<&str>,
        repository_name: &str,
        requested: Option<ImageIdentifier>,
    ) -> Result<(String, Name, ImageIdentifier, ImageId), Failure> {
        let (registry_id, name) = self.target(registry_id, repository_name)?;
        // Look up the repository first, so that a missing repository is reported even if the image id is invalid too.
        self.services().repositories.get(self.permit, &name).await?;
        let requested = requested.unwrap_or_default();
        let id = image_id(&requested, repository_name, &registry_id)?;
        Ok((registry_id, name, requested, id))
    }

    /// Looks up the image that `input` names.
    ///
    /// # Errors
    /// `RepositoryNotFoundException` if the repository does not exist. `ImageNotFoundException` if it has no such
    /// image.
    pub(in crate::aws) async fn image(&self, input: ImageInput) -> Result<FoundImage, Failure> {
        let ImageInput { repository_name, image_id, registry_id } = input;
        let (registry_id, repository, requested, id) =
            self.parse_image_id(registry_id.as_deref(), &repository_name, image_id).await?;
        let found = self.services().images.describe(self.permit, &repository, &[id]).await?;
        let image = found.first().ok_or(ServiceError::Unexpected("describe"))?;
        let id = ImageIdentifier { image_digest: Some(image.record.digest.to_string()), ..requested };
        let (digest, is_archived) = (image.record.digest, image.archive.archived);
        Ok(FoundImage { registry_id, repository, id, digest, is_archived })
    }
}
