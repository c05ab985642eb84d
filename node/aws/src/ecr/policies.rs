//! Policies of repositories and of the registry.

use serde::{Deserialize, Serialize};

use crate::{
    operation::operation,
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

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct SetRepositoryPolicyInput {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub registry_id: Option<String>,
    pub repository_name: String,
    /// The policy document. Required.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub policy_text: Option<String>,
    pub force: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct SetRepositoryPolicyOutput {
    pub registry_id: String,
    pub repository_name: String,
    pub policy_text: String,
}

operation!(
    Ecr::GetRepositoryPolicy(GetRepositoryPolicyInput) -> GetRepositoryPolicyOutput,
    check = |input| check_repository(&input.registry_id, &input.repository_name)
);

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct GetRepositoryPolicyInput {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub registry_id: Option<String>,
    pub repository_name: String,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct GetRepositoryPolicyOutput {
    pub registry_id: String,
    pub repository_name: String,
    pub policy_text: String,
}

operation!(
    Ecr::DeleteRepositoryPolicy(DeleteRepositoryPolicyInput) -> DeleteRepositoryPolicyOutput,
    check = |input| check_repository(&input.registry_id, &input.repository_name)
);

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct DeleteRepositoryPolicyInput {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub registry_id: Option<String>,
    pub repository_name: String,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct DeleteRepositoryPolicyOutput {
    pub registry_id: String,
    pub repository_name: String,
    /// The policy that was deleted.
    pub policy_text: String,
}

operation!(
    Ecr::PutRegistryPolicy(PutRegistryPolicyInput) -> PutRegistryPolicyOutput,
    check = |input| check_text(input.policy_text.as_deref())
);

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct PutRegistryPolicyInput {
    /// The policy document. Required.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub policy_text: Option<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct PutRegistryPolicyOutput {
    pub registry_id: String,
    pub policy_text: String,
}

operation!(Ecr::GetRegistryPolicy(GetRegistryPolicyInput) -> GetRegistryPolicyOutput);

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct GetRegistryPolicyInput {}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct GetRegistryPolicyOutput {
    pub registry_id: String,
    pub policy_text: String,
}

operation!(Ecr::DeleteRegistryPolicy(DeleteRegistryPolicyInput) -> DeleteRegistryPolicyOutput);

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct DeleteRegistryPolicyInput {}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct DeleteRegistryPolicyOutput {
    pub registry_id: String,
    pub policy_text: String,
}

fn check_repository(registry_id: &Option<String>, name: &str) -> Checked {
    validate::registry_id("registryId", registry_id.as_deref())?;
    validate::repository_name("repositoryName", name)
}

fn check_text(text: Option<&str>) -> Checked {
    let text = text.ok_or_else(|| InvalidParameter::new("policyText", "must not be null"))?;
    validate::length("policyText", text, 0, TEXT_MAX)
}
