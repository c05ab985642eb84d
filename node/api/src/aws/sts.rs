use std::time::Duration;

use flotilla_aws::{
    ErrorCode,
    arn::PrincipalArn,
    query::Time,
    secretsmanager::Sensitive,
    sts::{
        AssumeRole, AssumeRoleInput, AssumeRoleOutput, AssumeRoleWithWebIdentity, AssumeRoleWithWebIdentityInput,
        AssumeRoleWithWebIdentityOutput, AssumedRoleUser, Credentials, GetAccessKeyInfo, GetAccessKeyInfoInput,
        GetAccessKeyInfoOutput, GetCallerIdentity, GetCallerIdentityInput, GetCallerIdentityOutput, GetSessionToken,
        GetSessionTokenInput, GetSessionTokenOutput,
    },
    validate::InvalidParameter,
};
use flotilla_registry::{
    access::{Action, Resource},
    document::{Role, User},
    policy::Kind,
};
use flotilla_service::{AssumeRoleOptions, AssumedRoleSession, ServiceError, SessionKeys, WebIdentityError};

use super::{AwsError, Call, Failure, Handle, OpenTo};

/// The session name used when the caller gives none, as in AWS.
const DEFAULT_SESSION_NAME: &str = "web-identity";

impl Handle for GetCallerIdentity {
    const ACTION: Action = Action("sts:GetCallerIdentity");
    const OPEN_TO: OpenTo = OpenTo::Signers;

    fn resource(_: &GetCallerIdentityInput) -> Result<Resource, InvalidParameter> {
        Ok(Resource::Cluster)
    }

    async fn handle(call: Call<'_>, _: GetCallerIdentityInput) -> Result<GetCallerIdentityOutput, Failure> {
        let other_account = call.services().access.other_account(call.permit.caller());
        let account = other_account.map_or_else(|| call.app.account_id(), str::to_owned);
        let arn = call.permit.caller().principal.to_string();
        let principals = &call.services().principals;
        let user_id = match PrincipalArn::parse(&arn) {
            Some(PrincipalArn::User { name, .. } | PrincipalArn::Role { name, .. }) => {
                let short_name = name.rsplit('/').next().unwrap_or_default();
                principals.get_local::<User>(short_name).map_or(name, |user| user.id)
            }
            // In AWS, the root principal's user id is the account id.
            Some(PrincipalArn::Root { .. }) => account.clone(),
            None => {
                session_id(&arn, |role| Some(principals.get_local::<Role>(role)?.id)).unwrap_or_else(|| account.clone())
            }
        };
        Ok(GetCallerIdentityOutput { arn, user_id, account })
    }
}

impl Handle for AssumeRole {
    const ACTION: Action = Action("sts:AssumeRole");
    const OPEN_TO: OpenTo = OpenTo::Signers;

    fn resource(_: &AssumeRoleInput) -> Result<Resource, InvalidParameter> {
        Ok(Resource::Cluster)
    }

    async fn handle(call: Call<'_>, input: AssumeRoleInput) -> Result<AssumeRoleOutput, Failure> {
        check_policy(input.policy.as_deref())?;
        let role_arn = input.role_arn.clone();
        let options = AssumeRoleOptions {
            role_arn: input.role_arn,
            session_name: input.role_session_name,
            policy: input.policy,
            duration: session_duration(input.duration_seconds),
            external_id: input.external_id,
            tags: input.tags.into_iter().map(|tag| (tag.key, tag.value)).collect(),
        };
        let assumed = call.services().sessions.assume_role(call.permit, options).await;
        let assumed = assumed.map_err(|error| denied(error, &call.permit.caller().principal.0, &role_arn))?;
        let (credentials, assumed_role_user) = assumed_role_shapes(assumed);
        Ok(AssumeRoleOutput { credentials, assumed_role_user })
    }
}

impl Handle for AssumeRoleWithWebIdentity {
    const ACTION: Action = Action("sts:AssumeRoleWithWebIdentity");
    const OPEN_TO: OpenTo = OpenTo::Unsigned;

    fn resource(_: &AssumeRoleWithWebIdentityInput) -> Result<Resource, InvalidParameter> {
        Ok(Resource::Cluster)
    }

    async fn handle(
        call: Call<'_>,
        input: AssumeRoleWithWebIdentityInput,
    ) -> Result<AssumeRoleWithWebIdentityOutput, Failure> {
        check_policy(input.policy.as_deref())?;
        let options = AssumeRoleOptions {
            role_arn: input.role_arn,
            session_name: Some(input.role_session_name)
                .filter(|name| !name.is_empty())
                .unwrap_or_else(|| DEFAULT_SESSION_NAME.to_owned()),
            policy: input.policy,
            duration: session_duration(input.duration_seconds),
            ..AssumeRoleOptions::default()
        };
        let sessions = &call.services().sessions;
        let (token, access_token) = (&input.web_identity_token.0, input.access_token.as_ref().map(|it| it.0.as_str()));
        let assumed = sessions.assume_role_with_web_identity(call.permit, options, token, access_token).await;
        let (assumed, identity) = assumed.map_err(web_identity_failure)?;
        let (credentials, assumed_role_user) = assumed_role_shapes(assumed);
        Ok(AssumeRoleWithWebIdentityOutput {
            credentials,
            assumed_role_user,
            subject_from_web_identity_token: identity.subject,
            provider: identity.provider.issuer.clone(),
            audience: identity.audience,
        })
    }
}

impl Handle for GetSessionToken {
    const ACTION: Action = Action("sts:GetSessionToken");
    const OPEN_TO: OpenTo = OpenTo::Signers;

    fn resource(_: &GetSessionTokenInput) -> Result<Resource, InvalidParameter> {
        Ok(Resource::Cluster)
    }

    async fn handle(call: Call<'_>, input: GetSessionTokenInput) -> Result<GetSessionTokenOutput, Failure> {
        let keys =
            call.services().sessions.session_token(call.permit, session_duration(input.duration_seconds)).await?;
        Ok(GetSessionTokenOutput { credentials: credentials(keys) })
    }
}

impl Handle for GetAccessKeyInfo {
    const ACTION: Action = Action("sts:GetAccessKeyInfo");

    fn resource(_: &GetAccessKeyInfoInput) -> Result<Resource, InvalidParameter> {
        Ok(Resource::Cluster)
    }

    async fn handle(call: Call<'_>, input: GetAccessKeyInfoInput) -> Result<GetAccessKeyInfoOutput, Failure> {
        // Session keys (prefix `ASIA`) are not stored, so only other keys can be checked for existence.
        if !input.access_key_id.starts_with("ASIA") {
            call.services().principals.last_use(call.permit, &input.access_key_id).await?;
        }
        Ok(GetAccessKeyInfoOutput { account: call.app.account_id() })
    }
}

fn check_policy(policy: Option<&str>) -> Result<(), AwsError> {
    policy.map_or(Ok(()), |policy| super::policy_review::check_policy(policy, Kind::Identity).map(drop))
}

/// Converts seconds to a `Duration`. They are never negative, because input validation requires at least 15 minutes.
fn session_duration(seconds: Option<i64>) -> Option<Duration> {
    seconds.map(|seconds| Duration::from_secs(seconds.unsigned_abs()))
}

/// Returns `<role id>:<session name>` if `arn` is the ARN of a role session.
fn session_id(arn: &str, id_of: impl FnOnce(&str) -> Option<String>) -> Option<String> {
    let (role, session) = arn.split_once(":assumed-role/")?.1.split_once('/')?;
    Some(format!("{}:{session}", id_of(role)?))
}

fn assumed_role_shapes(
    AssumedRoleSession { keys, principal, id }: AssumedRoleSession,
) -> (Credentials, AssumedRoleUser) {
    (credentials(keys), AssumedRoleUser { assumed_role_id: id, arn: principal.to_string() })
}

fn credentials(keys: SessionKeys) -> Credentials {
    Credentials {
        access_key_id: keys.id,
        secret_access_key: Sensitive(keys.secret.expose_str().unwrap_or_default().to_owned()),
        session_token: Sensitive(keys.token),
        expiration: Time(keys.expires_at),
    }
}

/// Converts an error. A denial gets AWS's message, which names the role.
fn denied(error: ServiceError, principal: &str, role_arn: &str) -> Failure {
    match error {
        ServiceError::Denied { action, .. } => {
            let text = format!("User: {principal} is not authorized to perform: {} on resource: {role_arn}", action.0);
            AwsError::new(ErrorCode::ACCESS_DENIED, text).into()
        }
        error => error.into(),
    }
}

pub(super) fn web_identity_failure(error: WebIdentityError) -> Failure {
    let code = match error {
        WebIdentityError::Untrusted(_) => ErrorCode::ACCESS_DENIED,
        WebIdentityError::Service(error) => return error.into(),
        WebIdentityError::Malformed
        | WebIdentityError::Issuer(_)
        | WebIdentityError::Signature
        | WebIdentityError::Algorithm
        | WebIdentityError::NoPerson
        | WebIdentityError::ClaimOverflow(_) => ErrorCode::INVALID_IDENTITY_TOKEN,
        WebIdentityError::Expired => ErrorCode::EXPIRED_IDENTITY_TOKEN,
        WebIdentityError::Keys => ErrorCode::IDP_COMMUNICATION,
    };
    AwsError::new(code, error.to_string()).into()
}
