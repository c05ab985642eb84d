//! Listing repositories together with their tags and policies in one call.

use flotilla_aws::flotilla::{
    DescribeRepositorySettings, DescribeRepositorySettingsInput, DescribeRepositorySettingsOutput, RepositorySettings,
};
use flotilla_oci::Name;
use flotilla_registry::{
    Repository,
    access::{Action, Resource},
    kms::KeyId,
};

use super::super::{
    Call, Failure, calls,
    page::{Page, invalid_token, token},
    repository, shapes,
};

calls! {
    "flotilla" registry {
        DescribeRepositorySettings: describe_repository_settings,
    } repository {}
}

async fn describe_repository_settings(
    call: Call<'_>,
    input: DescribeRepositorySettingsInput,
) -> Result<DescribeRepositorySettingsOutput, Failure> {
    let page = Page::read::<DescribeRepositorySettings>(call, input.next_token.as_deref(), input.max_results)?;
    let after: Option<Name> = page.after.as_ref().map(|name| name.parse()).transpose().map_err(|_| invalid_token())?;
    let (services, mut repository_settings) = (call.services(), Vec::new());
    let (found, next) = match &input.repository_name {
        Some(name) => {
            // A listing shows only the repositories that the caller may describe.
            let name = repository("repositoryName", name)?;
            let on = Resource::Repository(name.clone());
            services.access.allow(call.permit.caller(), Action("ecr:DescribeRepositories"), &on).await?;
            (vec![services.repositories.get(call.permit, &name).await?], None)
        }
        None => services.repositories.list(call.permit, after.as_ref(), page.limit()).await?,
    };
    for repository in found {
        repository_settings.push(shape(call, repository).await);
    }
    Ok(DescribeRepositorySettingsOutput {
        repository_settings,
        next_token: next.map(|name| token::<DescribeRepositorySettings>(call, name.as_str())).transpose()?,
    })
}

/// Returns the kind of key that really encrypts the repository, and why its KMS key cannot be used.
pub(super) async fn encryption_facts(call: Call<'_>, repository: &Repository) -> (&'static str, Option<String>) {
    let keys = &call.services().keys;
    match keys.effective_key(repository) {
        None => ("NONE", None),
        Some(KeyId::CLUSTER) => ("CLUSTER_KEY", None),
        Some(key) => ("KMS_KEY", keys.check(key).await.err().map(|error| error.to_string())),
    }
}

async fn shape(call: Call<'_>, repository: Repository) -> RepositorySettings {
    let (encrypted_with, key_problem) = encryption_facts(call, &repository).await;
    RepositorySettings {
        repository: call.repository_shape(&repository),
        tags: shapes::resource_tags_shape(&repository.settings.resource_tags),
        repository_policy: repository.settings.policy,
        lifecycle_policy: repository.settings.lifecycle,
        encrypted_with: Some(encrypted_with.to_owned()),
        key_problem,
    }
}
