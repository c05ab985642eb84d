//! The operations with which a client signs a person in.

use flotilla_aws::{
    ecr::NoInput,
    flotilla::{
        AssumableRole, DescribeSignIn, DescribeSignInOutput, IdentityClaim, ListAssumableRoles,
        ListAssumableRolesInput, ListAssumableRolesOutput, SignInProvider,
    },
    validate::InvalidParameter,
};
use flotilla_registry::access::{Action, Resource};

use crate::aws::{Call, Failure, Handle, OpenTo, sts::web_identity_failure};

impl Handle for DescribeSignIn {
    const ACTION: Action = Action("flotilla:DescribeSignIn");
    const OPEN_TO: OpenTo = OpenTo::Unsigned;

    fn resource(_: &NoInput) -> Result<Resource, InvalidParameter> {
        Ok(Resource::Cluster)
    }

    async fn handle(call: Call<'_>, _: NoInput) -> Result<DescribeSignInOutput, Failure> {
        let providers = call.services().sessions.providers().map(|(provider, client_id)| SignInProvider {
            issuer: provider.issuer.clone(),
            provider_arn: provider.arn(&call.app.account_id()),
            condition_prefix: provider.name().to_owned(),
            client_id: client_id.to_owned(),
            has_secret: provider.client_secret_file.is_some(),
            scopes: provider.scopes(),
            claims: provider.claims(),
        });
        Ok(DescribeSignInOutput { providers: providers.collect() })
    }
}

impl Handle for ListAssumableRoles {
    const ACTION: Action = Action("flotilla:ListAssumableRoles");
    const OPEN_TO: OpenTo = OpenTo::Unsigned;

    fn resource(_: &ListAssumableRolesInput) -> Result<Resource, InvalidParameter> {
        Ok(Resource::Cluster)
    }

    async fn handle(call: Call<'_>, input: ListAssumableRolesInput) -> Result<ListAssumableRolesOutput, Failure> {
        let found = call.services().sessions.assumable_roles(call.permit, &input.web_identity_token.0).await;
        let (identity, roles) = found.map_err(web_identity_failure)?;
        let account_id = call.app.account_id();
        let roles = roles.into_iter().map(|role| AssumableRole {
            role_arn: role.arn(&account_id),
            max_session_seconds: role.max_session.as_secs(),
            role_name: role.name,
        });
        Ok(ListAssumableRolesOutput {
            session_name: identity.session_name(),
            roles: roles.collect(),
            claims: identity.claims.into_iter().map(|(name, values)| IdentityClaim { name, values }).collect(),
        })
    }
}
