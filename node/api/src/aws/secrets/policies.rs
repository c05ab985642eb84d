//! Resource policies of secrets.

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
    policy::Kind,
};
use flotilla_service::{Demand, ServiceError};

use super::{
    super::{AwsError, Call, Failure, Handle},
    resource,
};
use crate::aws::policy_review::check_policy;

impl Handle for PutResourcePolicy {
    const ACTION: Action = Action("secretsmanager:PutResourcePolicy");

    fn resource(input: &PutResourcePolicyInput) -> Result<Resource, InvalidParameter> {
        resource(&input.secret_id)
    }

    fn demand(input: &Self::Input, demand: &mut Demand) {
        demand.key("secretsmanager:BlockPublicPolicy", input.block_public_policy);
    }

    async fn handle(call: Call<'_>, input: PutResourcePolicyInput) -> Result<ResourcePolicyOutput, Failure> {
        if check_policy(&input.resource_policy, Kind::Key)?.is_public() && input.block_public_policy == Some(true) {
            return Err(
                AwsError::new(ErrorCode("PublicPolicyException"), "The policy grants access to everybody.").into()
            );
        }
        let secret = call.services().secrets.describe(call.permit).await?;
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

    async fn handle(call: Call<'_>, _: SecretInput) -> Result<GetResourcePolicyOutput, Failure> {
        let secret = call.services().secrets.describe(call.permit).await?;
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
    async fn handle(call: Call<'_>, _: SecretInput) -> Result<ResourcePolicyOutput, Failure> {
        let secret = call.services().secrets.describe(call.permit).await?;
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
        let error = check_policy(&input.resource_policy, Kind::Key).err().map(|error| ValidationError {
            check_name: "POLICY_SYNTAX".to_owned(),
            error_message: error.message().to_owned(),
        });
        Ok(ValidateResourcePolicyOutput {
            policy_validation_passed: error.is_none(),
            validation_errors: error.into_iter().collect(),
        })
    }
}
