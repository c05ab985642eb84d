//! Repository and registry policies.

use flotilla_aws::{
    ecr::{
        DeleteRegistryPolicy, DeleteRegistryPolicyInput, DeleteRegistryPolicyOutput, DeleteRepositoryPolicy,
        DeleteRepositoryPolicyInput, DeleteRepositoryPolicyOutput, GetRegistryPolicy, GetRegistryPolicyInput,
        GetRegistryPolicyOutput, GetRepositoryPolicy, GetRepositoryPolicyInput, GetRepositoryPolicyOutput,
        PutRegistryPolicy, PutRegistryPolicyInput, PutRegistryPolicyOutput, SetRepositoryPolicy,
        SetRepositoryPolicyInput, SetRepositoryPolicyOutput,
    },
    validate::InvalidParameter,
};
use flotilla_registry::policy::{Kind, Policy};

use crate::aws::{Call, Failure, calls, policy_review, repository};

calls! {
    "ecr" registry {
        PutRegistryPolicy: put_registry_policy,
        GetRegistryPolicy: get_registry_policy,
        DeleteRegistryPolicy: delete_registry_policy,
    } repository {
        SetRepositoryPolicy: set_repository_policy,
        GetRepositoryPolicy: get_repository_policy,
        DeleteRepositoryPolicy: delete_repository_policy,
    }
}

async fn set_repository_policy(
    call: Call<'_>,
    input: SetRepositoryPolicyInput,
) -> Result<SetRepositoryPolicyOutput, Failure> {
    let registry_id = call.registry_of(input.registry_id.as_deref(), &input.repository_name)?;
    let name = repository("repositoryName", &input.repository_name)?;
    let policy_text = input.policy_text.unwrap_or_default();
    check_repository_policy(&policy_text)?;
    call.services().policies.set(call.permit, &name, policy_text.clone(), input.force).await?;
    Ok(SetRepositoryPolicyOutput { registry_id, repository_name: input.repository_name, policy_text })
}

async fn get_repository_policy(
    call: Call<'_>,
    input: GetRepositoryPolicyInput,
) -> Result<GetRepositoryPolicyOutput, Failure> {
    let registry_id = call.registry_of(input.registry_id.as_deref(), &input.repository_name)?;
    let name = repository("repositoryName", &input.repository_name)?;
    let policy_text = call.services().policies.get(call.permit, &name).await?;
    Ok(GetRepositoryPolicyOutput { registry_id, repository_name: input.repository_name, policy_text })
}

async fn delete_repository_policy(
    call: Call<'_>,
    input: DeleteRepositoryPolicyInput,
) -> Result<DeleteRepositoryPolicyOutput, Failure> {
    let registry_id = call.registry_of(input.registry_id.as_deref(), &input.repository_name)?;
    let name = repository("repositoryName", &input.repository_name)?;
    let policy_text = call.services().policies.delete(call.permit, &name).await?;
    Ok(DeleteRepositoryPolicyOutput { registry_id, repository_name: input.repository_name, policy_text })
}

async fn put_registry_policy(
    call: Call<'_>,
    input: PutRegistryPolicyInput,
) -> Result<PutRegistryPolicyOutput, Failure> {
    let policy_text = input.policy_text.unwrap_or_default();
    if let Ok(policy) = Policy::parse(&policy_text, Kind::Registry) {
        policy_review::check_effect(&policy).map_err(|why| InvalidParameter::new("PolicyText", why))?;
    }
    call.services().policies.put_registry(call.permit, policy_text.clone()).await?;
    Ok(PutRegistryPolicyOutput { registry_id: call.app.account_id(), policy_text })
}

async fn get_registry_policy(call: Call<'_>, _: GetRegistryPolicyInput) -> Result<GetRegistryPolicyOutput, Failure> {
    let policy_text = call.services().policies.registry(call.permit).await?;
    Ok(GetRegistryPolicyOutput { registry_id: call.app.account_id(), policy_text })
}

async fn delete_registry_policy(
    call: Call<'_>,
    _: DeleteRegistryPolicyInput,
) -> Result<DeleteRegistryPolicyOutput, Failure> {
    let policy_text = call.services().policies.delete_registry(call.permit).await?;
    Ok(DeleteRegistryPolicyOutput { registry_id: call.app.account_id(), policy_text })
}

/// Checks that `text` is a valid repository policy.
///
/// # Errors
/// Fails with AWS's message if it is not.
pub(in crate::aws) fn check_repository_policy(text: &str) -> Result<(), InvalidParameter> {
    Policy::parse(text, Kind::Repository).map(|_| ()).map_err(|error| {
        tracing::debug!(%error, "a repository policy was refused");
        InvalidParameter::new("PolicyText", "Invalid repository policy provided")
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn malformed_repository_policies_are_rejected() {
        let statement = r#"{"Effect":"Allow","Principal":"*","Action":"ecr:*"}"#;
        assert!(check_repository_policy(&format!(r#"{{"Version":"2012-10-17","Statement":[{statement}]}}"#)).is_ok());
        assert!(check_repository_policy(&format!(r#"{{"Statement":{statement}}}"#)).is_ok());
        for bad in ["", "{", "[]", "{}", r#"{"Statement":"x"}"#, r#"{"Statement":[]}"#, r#"{"Statement":[1]}"#] {
            let error = check_repository_policy(bad).unwrap_err().to_string();
            assert_eq!(
                error,
                "Invalid parameter at 'PolicyText' failed to satisfy constraint: 'Invalid repository policy provided'"
            );
        }
    }
}
