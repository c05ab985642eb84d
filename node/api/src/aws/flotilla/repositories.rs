//! Listing repositories together with their tags and policies in one call.

use flotilla_aws::{
    flotilla::{
        DescribeRepositorySettings, DescribeRepositorySettingsInput, DescribeRepositorySettingsOutput,
        RepositorySettings,
    },
    validate::InvalidParameter,
};
use flotilla_oci::Name;
use flotilla_registry::{
    Repository,
    access::{Action, Resource},
};

use super::super::{
    Call, Failure, Handle,
    page::{Page, invalid_token, token},
    shapes,
};

impl Handle for DescribeRepositorySettings {
    const ACTION: Action = Action("flotilla:DescribeRepositorySettings");

    fn resource(_: &DescribeRepositorySettingsInput) -> Result<Resource, InvalidParameter> {
        Ok(Resource::Registry)
    }

    async fn handle(
        call: Call<'_>,
        input: DescribeRepositorySettingsInput,
    ) -> Result<DescribeRepositorySettingsOutput, Failure> {
        let page = Page::read::<Self>(call, input.next_token.as_deref(), input.max_results)?;
        let after: Option<Name> =
            page.after.as_ref().map(|name| name.parse()).transpose().map_err(|_| invalid_token())?;
        let (found, next) = call.services().repositories.list(call.permit, after.as_ref(), page.limit()).await?;
        let shape = |repository: &Repository| RepositorySettings {
            repository: call.repository_shape(repository),
            tags: shapes::resource_tags_shape(&repository.settings.resource_tags),
            repository_policy: repository.settings.policy.clone(),
            lifecycle_policy: repository.settings.lifecycle.clone(),
        };
        Ok(DescribeRepositorySettingsOutput {
            repository_settings: found.iter().map(shape).collect(),
            next_token: next.map(|name| token::<Self>(call, name.as_str())).transpose()?,
        })
    }
}
