use std::collections::BTreeMap;

use super::common::{
    Sensitive, check_described, check_id, check_name, check_page, check_secret_tags, check_token, check_value,
};
use crate::{
    ecr::Tag,
    operation::operation,
    shape::shapes,
    validate::{self, Checked, InvalidParameter},
};

operation!(
    /// Creates a secret. The value is optional, because infrastructure tools create the secret first and set its value
    /// later.
    SecretsManager::CreateSecret(CreateSecretInput) -> CreateSecretOutput, check = check_create
);
operation!(
    SecretsManager::UpdateSecret(UpdateSecretInput) -> UpdateSecretOutput, check = check_update
);
operation!(
    /// Returns a secret's metadata, without its value.
    SecretsManager::DescribeSecret(DescribeSecretInput) -> DescribeSecretOutput,
    check = |input| check_id(&input.secret_id)
);
operation!(
    SecretsManager::ListSecrets(ListSecretsInput) -> ListSecretsOutput, check = check_list
);
operation!(
    /// Schedules a secret for deletion, or deletes it immediately.
    SecretsManager::DeleteSecret(DeleteSecretInput) -> DeleteSecretOutput, check = check_delete
);
operation!(
    SecretsManager::RestoreSecret(RestoreSecretInput) -> RestoreSecretOutput,
    check = |input| check_id(&input.secret_id)
);

shapes! {
    case = "PascalCase";

    CreateSecretInput {
        name: String,
        + client_request_token: String,
        + description: String,
        + /// Stored and returned, but not used: values are encrypted with the cluster's own key.
        kms_key_id: String,
        + secret_string: Sensitive,
        + /// A binary value in Base64.
        secret_binary: Sensitive,
        + tags: Vec<Tag>,
        + /// Rejected unless empty, because every node already has every secret.
        add_replica_regions: Vec<ReplicaRegion>,
    }

    ReplicaRegion {
        region: String,
        + kms_key_id: String,
    }

    CreateSecretOutput {
        #[serde(rename = "ARN")]
        arn: String,
        name: String,
        + /// The id of the first version; absent if the secret was created without a value.
        version_id: String,
    }

    /// The input of `UpdateSecret`. Absent members are left unchanged.
    UpdateSecretInput {
        secret_id: String,
        + client_request_token: String,
        + description: String,
        + kms_key_id: String,
        + secret_string: Sensitive,
        + secret_binary: Sensitive,
    }

    UpdateSecretOutput {
        #[serde(rename = "ARN")]
        arn: String,
        name: String,
        + version_id: String,
    }

    DescribeSecretInput {
        secret_id: String,
    }

    DescribeSecretOutput {
        #[serde(rename = "ARN")]
        arn: String,
        name: String,
        + description: String,
        + kms_key_id: String,
        rotation_enabled: bool,
        last_changed_date: f64,
        + /// When the deletion was requested; present only while the secret is scheduled for deletion.
        deleted_date: f64,
        tags: Vec<Tag>,
        version_ids_to_stages: BTreeMap<String, Vec<String>>,
        created_date: f64,
    }

    ListSecretsInput {
        + /// Whether to include secrets that are scheduled for deletion.
        include_planned_deletion: bool,
        + max_results: i64,
        + next_token: String,
        + /// The filters, all of which a secret must match to be listed.
        filters: Vec<Filter>,
        + /// The order by name: `asc` (the default) or `desc`.
        sort_order: String,
    }

    /// A listing filter, which matches if any of its values matches. Values are prefixes, and a leading `!` negates a
    /// value.
    Filter {
        key: String,
        values: Vec<String>,
    }

    ListSecretsOutput {
        secret_list: Vec<SecretListEntry>,
        + next_token: String,
    }

    SecretListEntry {
        #[serde(rename = "ARN")]
        arn: String,
        name: String,
        + description: String,
        + kms_key_id: String,
        rotation_enabled: bool,
        last_changed_date: f64,
        + deleted_date: f64,
        tags: Vec<Tag>,
        secret_versions_to_stages: BTreeMap<String, Vec<String>>,
        created_date: f64,
    }

    DeleteSecretInput {
        secret_id: String,
        + /// The days until the secret is deleted, from 7 to 30; 30 by default.
        recovery_window_in_days: i64,
        + force_delete_without_recovery: bool,
    }

    DeleteSecretOutput {
        #[serde(rename = "ARN")]
        arn: String,
        name: String,
        /// When the secret is deleted permanently.
        deletion_date: f64,
    }

    RestoreSecretInput {
        secret_id: String,
    }

    RestoreSecretOutput {
        #[serde(rename = "ARN")]
        arn: String,
        name: String,
    }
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
