use flotilla_aws::{
    ecr::{
        CreateRepository, CreateRepositoryInput, CreateRepositoryOutput, DeleteRepository, DeleteRepositoryInput,
        DeleteRepositoryOutput, DescribeRepositories, DescribeRepositoriesInput, DescribeRepositoriesOutput,
        ImageScanningConfiguration, PutImageScanningConfiguration, PutImageScanningConfigurationInput,
        PutImageScanningConfigurationOutput, PutImageTagMutability, PutImageTagMutabilityInput,
        PutImageTagMutabilityOutput,
    },
    validate::InvalidParameter,
};
use flotilla_oci::Name;
use flotilla_registry::access::{Action, Resource};
use flotilla_service::{Demand, Need, NewRepository};

use crate::aws::{
    Call, Failure, Handle, calls, calls_on,
    page::{Page, invalid_token, token},
    repository, repository_resource, shapes,
};

calls! {
    "ecr" registry {} repository {
        DeleteRepository: delete_repository,
        PutImageTagMutability: put_image_tag_mutability,
        PutImageScanningConfiguration: put_image_scanning_configuration,
    }
}

calls_on! { "ecr" |input, demand|
    DescribeRepositories: describe_repositories, first_of(input.repository_names.as_deref().unwrap_or_default())?,
        on_each(demand, Self::ACTION, input.repository_names.as_deref().unwrap_or_default());
}

/// Returns the first repository that a call names, or else the registry.
pub(super) fn first_of(names: &[String]) -> Result<Resource, InvalidParameter> {
    names.first().map_or(Ok(Resource::Registry), |name| repository("repositoryNames", name).map(Resource::Repository))
}

/// Demands `action` on the other repositories. The handler refuses an invalid name.
pub(super) fn on_each(demand: &mut Demand, action: Action, names: &[String]) {
    for name in names.iter().skip(1).filter_map(|name| name.parse().ok()) {
        demand.also_on(Need::Allowed, action.0, Resource::Repository(name));
    }
}

impl Handle for CreateRepository {
    const ACTION: Action = Action("ecr:CreateRepository");

    fn resource(input: &CreateRepositoryInput) -> Result<Resource, InvalidParameter> {
        repository_resource(&input.repository_name)
    }

    fn demand(input: &Self::Input, demand: &mut Demand) {
        // AWS also demands an Allow, but the stored policies of teams' writers have none.
        demand.first_tags(shapes::request_tags(input.tags.as_deref()), Need::NotDenied, "ecr:TagResource");
    }

    async fn handle(call: Call<'_>, input: CreateRepositoryInput) -> Result<CreateRepositoryOutput, Failure> {
        call.registry(input.registry_id.as_deref())?;
        let name = repository("repositoryName", &input.repository_name)?;
        if call.services().access.other_account(call.permit.caller()).is_some() {
            let repository = call.services().push.create_for_replication(call.permit, &name).await?;
            return Ok(CreateRepositoryOutput { repository: call.repository_shape(&repository) });
        }
        let filters = input.image_tag_mutability_exclusion_filters;
        let new = NewRepository {
            name,
            mutability: input.image_tag_mutability.map(|mode| shapes::mutability(Some(&mode), filters)),
            scan_on_push: input.image_scanning_configuration.map(|scanning| scanning.scan_on_push),
            encryption: input.encryption_configuration.map(|given| shapes::encryption(Some(given))),
            resource_tags: shapes::resource_tags(input.tags.unwrap_or_default())?,
        };
        let repository = call.services().repositories.create(call.permit, new).await?;
        Ok(CreateRepositoryOutput { repository: call.repository_shape(&repository) })
    }
}

async fn describe_repositories(
    call: Call<'_>,
    input: DescribeRepositoriesInput,
) -> Result<DescribeRepositoriesOutput, Failure> {
    let repositories = &call.services().repositories;
    if let Some(names) = input.repository_names {
        let mut found = Vec::with_capacity(names.len());
        for name in shapes::distinct(names, String::clone) {
            call.registry_of(input.registry_id.as_deref(), &name)?;
            let name = repository("repositoryNames", &name)?;
            found.push(call.repository_shape(&repositories.get(call.permit, &name).await?));
        }
        return Ok(DescribeRepositoriesOutput { repositories: found, next_token: None });
    }
    call.registry(input.registry_id.as_deref())?;
    let page = Page::read::<DescribeRepositories>(call, input.next_token.as_deref(), input.max_results)?;
    let after: Option<Name> = page.after.as_ref().map(|name| name.parse()).transpose().map_err(|_| invalid_token())?;
    let (found, next) = repositories.list(call.permit, after.as_ref(), page.limit()).await?;
    let next_token = next.map(|name| token::<DescribeRepositories>(call, name.as_str())).transpose()?;
    Ok(DescribeRepositoriesOutput {
        repositories: found.iter().map(|repository| call.repository_shape(repository)).collect(),
        next_token,
    })
}

async fn delete_repository(call: Call<'_>, input: DeleteRepositoryInput) -> Result<DeleteRepositoryOutput, Failure> {
    call.registry_of(input.registry_id.as_deref(), &input.repository_name)?;
    let name = repository("repositoryName", &input.repository_name)?;
    let deleted = call.services().repositories.delete(call.permit, &name, input.force).await?;
    Ok(DeleteRepositoryOutput { repository: call.repository_shape(&deleted) })
}

async fn put_image_tag_mutability(
    call: Call<'_>,
    input: PutImageTagMutabilityInput,
) -> Result<PutImageTagMutabilityOutput, Failure> {
    let registry_id = call.registry_of(input.registry_id.as_deref(), &input.repository_name)?;
    let name = repository("repositoryName", &input.repository_name)?;
    let mode = Some(input.image_tag_mutability.as_str());
    let mutability = shapes::mutability(mode, input.image_tag_mutability_exclusion_filters);
    let changed = call.services().repositories.put_mutability(call.permit, &name, mutability).await?;
    let (image_tag_mutability, image_tag_mutability_exclusion_filters) =
        shapes::mutability_shape(&changed.settings.mutability);
    Ok(PutImageTagMutabilityOutput {
        registry_id,
        repository_name: input.repository_name,
        image_tag_mutability,
        image_tag_mutability_exclusion_filters,
    })
}

async fn put_image_scanning_configuration(
    call: Call<'_>,
    input: PutImageScanningConfigurationInput,
) -> Result<PutImageScanningConfigurationOutput, Failure> {
    let registry_id = call.registry_of(input.registry_id.as_deref(), &input.repository_name)?;
    let name = repository("repositoryName", &input.repository_name)?;
    let scan_on_push = input.image_scanning_configuration.unwrap_or_default().scan_on_push;
    let changed = call.services().repositories.put_scan_on_push(call.permit, &name, scan_on_push).await?;
    Ok(PutImageScanningConfigurationOutput {
        registry_id,
        repository_name: input.repository_name,
        image_scanning_configuration: ImageScanningConfiguration { scan_on_push: changed.settings.scan_on_push },
    })
}
