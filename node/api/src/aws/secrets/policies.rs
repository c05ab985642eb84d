//! Resource policies of secrets. They are stored and returned, but not enforced: only identity policies control access
//! to a secret.

use flotilla_aws::{
    ErrorCode,
    secretsmanager::{
        DeleteResourcePolicy, GetResourcePolicy, GetResourcePolicyOutput, PutResourcePolicy, PutResourcePolicyInput,
        ResourcePolicyOutput, SecretInput, ValidateResourcePolicy, ValidateResourcePolicyInput,
        ValidateResourcePolicyOutput, ValidationError,
    },
    validate::InvalidParameter,
};
use flotilla_registry::{
    Refusal,
    access::{Action, Resource},
    document::SecretPolicy,
};
use flotilla_service::ServiceError;
use serde_json::Value;

use super::{
    super::{AwsError, Call, Failure, Handle},
    resource,
};

/// Checks only that the policy is JSON with a `Statement` that is an object or a list of objects. Nothing more is
/// needed, because the policies of secrets are never evaluated.
fn check(text: &str) -> Result<(), &'static str> {
    let document: Option<Value> = serde_json::from_str(text).ok();
    match document.as_ref().and_then(|document| document.get("Statement")) {
        Some(Value::Object(_)) => Ok(()),
        Some(Value::Array(statements)) if statements.iter().all(Value::is_object) => Ok(()),
        _ => Err("This resource policy contains a syntax error."),
    }
}

impl Handle for PutResourcePolicy {
    const ACTION: Action = Action("secretsmanager:PutResourcePolicy");

    fn resource(input: &PutResourcePolicyInput) -> Result<Resource, InvalidParameter> {
        resource(&input.secret_id)
    }

    async fn handle(call: Call<'_>, input: PutResourcePolicyInput) -> Result<ResourcePolicyOutput, Failure> {
        let malformed = |text| AwsError::new(ErrorCode::MALFORMED_POLICY_DOCUMENT, text);
        check(&input.resource_policy).map_err(malformed)?;
        let secret = call.services().secrets.describe(call.permit, &input.secret_id).await?;
        if secret.is_deleted() {
            return Err(ServiceError::from(Refusal::SecretDeleted(secret.name)).into());
        }
        let policy = SecretPolicy { secret: secret.name.clone(), text: input.resource_policy };
        call.services().configuration.put(call.permit, policy).await?;
        Ok(ResourcePolicyOutput { arn: call.secret_arn(&secret), name: secret.name })
    }
}

impl Handle for GetResourcePolicy {
    const ACTION: Action = Action("secretsmanager:GetResourcePolicy");

    fn resource(input: &SecretInput) -> Result<Resource, InvalidParameter> {
        resource(&input.secret_id)
    }

    async fn handle(call: Call<'_>, input: SecretInput) -> Result<GetResourcePolicyOutput, Failure> {
        let secret = call.services().secrets.describe(call.permit, &input.secret_id).await?;
        let policy = call.services().configuration.find::<SecretPolicy>(call.permit, &secret.name).await;
        let resource_policy = match policy {
            Ok(policy) => Some(policy.text),
            Err(ServiceError::Refused(Refusal::NoDocument(_))) => None,
            Err(error) => return Err(error.into()),
        };
        Ok(GetResourcePolicyOutput { arn: call.secret_arn(&secret), name: secret.name, resource_policy })
    }
}

impl Handle for DeleteResourcePolicy {
    const ACTION: Action = Action("secretsmanager:DeleteResourcePolicy");

    fn resource(input: &SecretInput) -> Result<Resource, InvalidParameter> {
        resource(&input.secret_id)
    }

    /// Succeeds even if the secret has no policy.
    async fn handle(call: Call<'_>, input: SecretInput) -> Result<ResourcePolicyOutput, Failure> {
        let secret = call.services().secrets.describe(call.permit, &input.secret_id).await?;
        match call.services().configuration.delete::<SecretPolicy>(call.permit, &secret.name).await {
            Ok(_) | Err(ServiceError::Refused(Refusal::NoDocument(_))) => {}
            Err(error) => return Err(error.into()),
        }
        Ok(ResourcePolicyOutput { arn: call.secret_arn(&secret), name: secret.name })
    }
}

impl Handle for ValidateResourcePolicy {
    const ACTION: Action = Action("secretsmanager:ValidateResourcePolicy");

    fn resource(input: &ValidateResourcePolicyInput) -> Result<Resource, InvalidParameter> {
        input.secret_id.as_deref().map_or(Ok(Resource::Registry), resource)
    }

    async fn handle(_: Call<'_>, input: ValidateResourcePolicyInput) -> Result<ValidateResourcePolicyOutput, Failure> {
        let error = check(&input.resource_policy)
            .err()
            .map(|text| ValidationError { check_name: "POLICY_SYNTAX".to_owned(), error_message: text.to_owned() });
        Ok(ValidateResourcePolicyOutput {
            policy_validation_passed: error.is_none(),
            validation_errors: error.into_iter().collect(),
        })
    }
}
