use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::common::{
    Sensitive, check_described, check_id, check_name, check_page, check_secret_tags, check_token, check_value,
};
use crate::{
    ecr::Tag,
    operation::operation,
    validate::{self, Checked, InvalidParameter},
};

operation!(
    /// Creates a secret. The value is optional, because infrastructure tools create the secret first and set its value
    /// later.
    SecretsManager::CreateSecret(CreateSecretInput) -> CreateSecretOutput, check = check_create
);

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct CreateSecretInput {
    pub name: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub client_request_token: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub description: Option<String>,
    /// Stored and returned, but not used: values are encrypted with the cluster's own key.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub kms_key_id: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub secret_string: Option<Sensitive>,
    /// A binary value in Base64.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub secret_binary: Option<Sensitive>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub tags: Option<Vec<Tag>>,
    /// Rejected unless empty, because every node already has every secret.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub add_replica_regions: Option<Vec<ReplicaRegion>>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ReplicaRegion {
    pub region: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub kms_key_id: Option<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct CreateSecretOutput {
    #[serde(rename = "ARN")]
    pub arn: String,
    pub name: String,
    /// The id of the first version; absent if the secret was created without a value.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub version_id: Option<String>,
}

operation!(
    SecretsManager::UpdateSecret(UpdateSecretInput) -> UpdateSecretOutput, check = check_update
);

/// The input of `UpdateSecret`. Absent members are left unchanged.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct UpdateSecretInput {
    pub secret_id: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub client_request_token: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub description: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub kms_key_id: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub secret_string: Option<Sensitive>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub secret_binary: Option<Sensitive>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct UpdateSecretOutput {
    #[serde(rename = "ARN")]
    pub arn: String,
    pub name: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub version_id: Option<String>,
}

operation!(
    /// Returns a secret's metadata, without its value.
    SecretsManager::DescribeSecret(DescribeSecretInput) -> DescribeSecretOutput,
    check = |input| check_id(&input.secret_id)
);

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct DescribeSecretInput {
    pub secret_id: String,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct DescribeSecretOutput {
    #[serde(rename = "ARN")]
    pub arn: String,
    pub name: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub description: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub kms_key_id: Option<String>,
    pub rotation_enabled: bool,
    pub last_changed_date: f64,
    /// When the deletion was requested; present only while the secret is scheduled for deletion.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub deleted_date: Option<f64>,
    pub tags: Vec<Tag>,
    pub version_ids_to_stages: BTreeMap<String, Vec<String>>,
    pub created_date: f64,
}

operation!(
    SecretsManager::ListSecrets(ListSecretsInput) -> ListSecretsOutput, check = check_list
);

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ListSecretsInput {
    /// Whether to include secrets that are scheduled for deletion.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub include_planned_deletion: Option<bool>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub max_results: Option<i64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub next_token: Option<String>,
    /// The filters, all of which a secret must match to be listed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub filters: Option<Vec<Filter>>,
    /// The order by name: `asc` (the default) or `desc`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub sort_order: Option<String>,
}

/// A listing filter, which matches if any of its values matches. Values are prefixes, and a leading `!` negates a
/// value.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Filter {
    pub key: String,
    pub values: Vec<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ListSecretsOutput {
    pub secret_list: Vec<SecretListEntry>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub next_token: Option<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct SecretListEntry {
    #[serde(rename = "ARN")]
    pub arn: String,
    pub name: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub description: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub kms_key_id: Option<String>,
    pub rotation_enabled: bool,
    pub last_changed_date: f64,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub deleted_date: Option<f64>,
    pub tags: Vec<Tag>,
    pub secret_versions_to_stages: BTreeMap<String, Vec<String>>,
    pub created_date: f64,
}

operation!(
    /// Schedules a secret for deletion, or deletes it immediately.
    SecretsManager::DeleteSecret(DeleteSecretInput) -> DeleteSecretOutput, check = check_delete
);

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct DeleteSecretInput {
    pub secret_id: String,
    /// The days until the secret is deleted, from 7 to 30; 30 by default.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub recovery_window_in_days: Option<i64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub force_delete_without_recovery: Option<bool>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct DeleteSecretOutput {
    #[serde(rename = "ARN")]
    pub arn: String,
    pub name: String,
    /// When the secret is deleted permanently.
    pub deletion_date: f64,
}

operation!(
    SecretsManager::RestoreSecret(RestoreSecretInput) -> RestoreSecretOutput,
    check = |input| check_id(&input.secret_id)
);

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct RestoreSecretInput {
    pub secret_id: String,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct RestoreSecretOutput {
    #[serde(rename = "ARN")]
    pub arn: String,
    pub name: String,
}

/// The valid keys of a [`Filter`].
pub const FILTER_KEYS: &[&str] =
    &["description", "name", "tag-key", "tag-value", "primary-region", "owning-service", "all"];

fn check_create(input: &CreateSecretInput) -> Checked {
    check_name(&input.name)?;
    check_token(input.client_request_token.as_deref())?;
    check_described(input.description.as_deref(), input.kms_key_id.as_deref())?;
    check_value(input.secret_string.as_ref(), input.secret_binary.as_ref())?;
    check_secret_tags(input.tags.as_deref().unwrap_or_default())?;
    if input.add_replica_regions.as_ref().is_some_and(|regions| !regions.is_empty()) {
        return Err(InvalidParameter::new("AddReplicaRegions", "is not served here: every node has every secret"));
    }
    Ok(())
}

fn check_update(input: &UpdateSecretInput) -> Checked {
    check_id(&input.secret_id)?;
    check_token(input.client_request_token.as_deref())?;
    check_described(input.description.as_deref(), input.kms_key_id.as_deref())?;
    check_value(input.secret_string.as_ref(), input.secret_binary.as_ref())
}

fn check_list(input: &ListSecretsInput) -> Checked {
    check_page(input.max_results)?;
    if let Some(order) = &input.sort_order {
        validate::one_of("SortOrder", order, &["asc", "desc"])?;
    }
    let filters = input.filters.as_deref().unwrap_or_default();
    validate::count("Filters", filters, 0, 10)?;
    for (at, filter) in filters.iter().enumerate() {
        validate::one_of(&format!("Filters.{}.member.Key", at + 1), &filter.key, FILTER_KEYS)?;
        validate::count(&format!("Filters.{}.member.Values", at + 1), &filter.values, 1, 10)?;
    }
    Ok(())
}

fn check_delete(input: &DeleteSecretInput) -> Checked {
    const WINDOW: &str = "RecoveryWindowInDays";
    check_id(&input.secret_id)?;
    match input.recovery_window_in_days {
        Some(_) if input.force_delete_without_recovery == Some(true) => {
            Err(InvalidParameter::new(WINDOW, "must not be given together with ForceDeleteWithoutRecovery"))
        }
        Some(days) if !(7..=30).contains(&days) => {
            Err(InvalidParameter::new(WINDOW, "must be between 7 and 30 days (inclusive)"))
        }
        _ => Ok(()),
    }
}
