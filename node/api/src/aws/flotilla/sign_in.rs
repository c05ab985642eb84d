//! The operations with which a client signs a person in.

use flotilla_aws::{
    ErrorCode,
    ecr::NoInput,
    events::NoOutput,
    flotilla::{
        AssumableRole, DescribeSignIn, DescribeSignInOutput, EndSession, IdentityClaim, ListAssumableRoles,
        ListAssumableRolesInput, ListAssumableRolesOutput, RelaySignIn, RelaySignInInput, RelaySignInOutput,
        SignInProvider,
    },
    secretsmanager::Sensitive,
    validate::InvalidParameter,
};
use flotilla_registry::access::{Action, Resource};
use flotilla_service::SignOnError;

use crate::aws::{AwsError, Call, Failure, Handle, OpenTo, sts::web_identity_failure};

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
            client_id,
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
        let (sessions, access_token) = (&call.services().sessions, input.access_token.as_ref().map(|it| it.0.as_str()));
        let found = sessions.assumable_roles(call.permit, &input.web_identity_token.0, access_token).await;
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
            hints: sessions.hints(call.permit.caller(), &identity),
            claims: identity.claims.into_iter().map(|(name, values)| IdentityClaim { name, values }).collect(),
        })
    }
}

impl Handle for RelaySignIn {
    const ACTION: Action = Action("flotilla:RelaySignIn");
    const OPEN_TO: OpenTo = OpenTo::Unsigned;

    fn resource(_: &RelaySignInInput) -> Result<Resource, InvalidParameter> {
        Ok(Resource::Cluster)
    }

    async fn handle(call: Call<'_>, input: RelaySignInInput) -> Result<RelaySignInOutput, Failure> {
        let client = (input.issuer.as_str(), input.client_id.as_str());
        match call.services().sessions.relay(call.permit, client, &input.endpoint, &input.form.0).await {
            Ok((status, body)) => {
                Ok(RelaySignInOutput { status, body: Sensitive(String::from_utf8_lossy(&body).into()) })
            }
            Err(SignOnError::Service(error)) => Err(error.into()),
            Err(error) => Err(AwsError::new(ErrorCode::IDP_COMMUNICATION, error.to_string()).into()),
        }
    }
}

impl Handle for EndSession {
    const ACTION: Action = Action("flotilla:EndSession");
    const OPEN_TO: OpenTo = OpenTo::Signers;

    fn resource(_: &NoInput) -> Result<Resource, InvalidParameter> {
        Ok(Resource::Cluster)
    }

    async fn handle(call: Call<'_>, _: NoInput) -> Result<NoOutput, Failure> {
        call.services().access.end_session(call.permit).await?;
        Ok(NoOutput {})
    }
}
