use serde::{Deserialize, Serialize};

use super::common::check_id;
use crate::{
    operation::operation,
    validate::{self, Checked},
};

operation!(
    SecretsManager::PutResourcePolicy(PutResourcePolicyInput) -> ResourcePolicyOutput, check = check_put
);
operation!(
    SecretsManager::GetResourcePolicy(SecretInput) -> GetResourcePolicyOutput,
    check = |input| check_id(&input.secret_id)
);
operation!(
    SecretsManager::DeleteResourcePolicy(SecretInput) -> ResourcePolicyOutput,
    check = |input| check_id(&input.secret_id)
);
operation!(
    /// Checks whether a text is a valid policy, without storing it.
    SecretsManager::ValidateResourcePolicy(ValidateResourcePolicyInput) -> ValidateResourcePolicyOutput,
    check = check_validate
);

/// The input of operations that take only a secret id.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct SecretInput {
    pub secret_id: String,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct PutResourcePolicyInput {
    pub secret_id: String,
    pub resource_policy: String,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ResourcePolicyOutput {
    #[serde(rename = "ARN")]
    pub arn: String,
    pub name: String,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct GetResourcePolicyOutput {
    #[serde(rename = "ARN")]
    pub arn: String,
    pub name: String,
    /// The secret's policy. It must be absent rather than empty if there is none, because infrastructure tools rely on
    /// that.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub resource_policy: Option<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ValidateResourcePolicyInput {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub secret_id: Option<String>,
    pub resource_policy: String,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ValidateResourcePolicyOutput {
    pub policy_validation_passed: bool,
    pub validation_errors: Vec<ValidationError>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ValidationError {
    pub check_name: String,
    pub error_message: String,
}

fn check_text(text: &str) -> Checked {
    validate::required("ResourcePolicy", text)?;
    validate::length("ResourcePolicy", text, 1, 20_480)
}

fn check_put(input: &PutResourcePolicyInput) -> Checked {
    check_id(&input.secret_id)?;
    check_text(&input.resource_policy)
}

fn check_validate(input: &ValidateResourcePolicyInput) -> Checked {
    input.secret_id.as_deref().map_or(Ok(()), check_id)?;
    check_text(&input.resource_policy)
}
