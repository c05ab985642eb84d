//! Policies of repositories and of the registry.

use crate::{
    operation::operation,
    shape::shapes,
    validate::{self, Checked, InvalidParameter},
};

/// Maximum length of a repository policy or registry policy.
const TEXT_MAX: usize = 10_240;

operation!(
    /// Sets a repository's policy. `force` is required if the new policy would prevent the caller from changing it
    /// again.
    Ecr::SetRepositoryPolicy(SetRepositoryPolicyInput) -> SetRepositoryPolicyOutput,
    check = |input| {
        check_repository(&input.registry_id, &input.repository_name)?;
        check_text(input.policy_text.as_deref())
    }
);
operation!(
    Ecr::GetRepositoryPolicy(GetRepositoryPolicyInput) -> GetRepositoryPolicyOutput,
    check = |input| check_repository(&input.registry_id, &input.repository_name)
);
operation!(
    Ecr::DeleteRepositoryPolicy(DeleteRepositoryPolicyInput) -> DeleteRepositoryPolicyOutput,
    check = |input| check_repository(&input.registry_id, &input.repository_name)
);
operation!(
    Ecr::PutRegistryPolicy(PutRegistryPolicyInput) -> PutRegistryPolicyOutput,
    check = |input| check_text(input.policy_text.as_deref())
);
operation!(Ecr::GetRegistryPolicy(GetRegistryPolicyInput) -> GetRegistryPolicyOutput);
operation!(Ecr::DeleteRegistryPolicy(DeleteRegistryPolicyInput) -> DeleteRegistryPolicyOutput);

shapes! {
    SetRepositoryPolicyInput {
        + registry_id: String,
        repository_name: String,
        + /// The policy document. Required.
        policy_text: String,
        force: bool,
    }

    SetRepositoryPolicyOutput {
        registry_id: String,
        repository_name: String,
        policy_text: String,
    }

    GetRepositoryPolicyInput {
        + registry_id: String,
        repository_name: String,
    }

    GetRepositoryPolicyOutput {
        registry_id: String,
        repository_name: String,
        policy_text: String,
    }

    DeleteRepositoryPolicyInput {
        + registry_id: String,
        repository_name: String,
    }

    DeleteRepositoryPolicyOutput {
        registry_id: String,
        repository_name: String,
        /// The policy that was deleted.
        policy_text: String,
    }

    PutRegistryPolicyInput {
        + /// The policy document. Required.
        policy_text: String,
    }

    PutRegistryPolicyOutput {
        registry_id: String,
        policy_text: String,
    }

    GetRegistryPolicyInput {}

    GetRegistryPolicyOutput {
        registry_id: String,
        policy_text: String,
    }

    DeleteRegistryPolicyInput {}

    DeleteRegistryPolicyOutput {
        registry_id: String,
        policy_text: String,
    }
}

fn check_repository(registry_id: &Option<String>, name: &str) -> Checked {
    validate::registry_id("registryId", registry_id.as_deref())?;
    validate::repository_name("repositoryName", name)
}

fn check_text(text: Option<&str>) -> Checked {
    let text = text.ok_or_else(|| InvalidParameter::new("policyText", "must not be null"))?;
    validate::length("policyText", text, 0, TEXT_MAX)
}
