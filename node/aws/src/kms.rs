//! The part of the Key Management Service's API that manages symmetric keys and their aliases.
//!
//! [`Decrypt`] and [`GenerateDataKey`] are only sent, to an external key service. This registry does not serve them.

use serde_json::Value;

use crate::{
    flotilla::Base64,
    operation::operation,
    secretsmanager::Sensitive,
    shape::shapes,
    validate::{self, Checked, InvalidParameter},
};

/// The name of a key's only policy.
pub const POLICY_NAME: &str = "default";
pub const KEY_SPEC: &str = "SYMMETRIC_DEFAULT";
pub const KEY_USAGE: &str = "ENCRYPT_DECRYPT";
pub const ORIGIN: &str = "AWS_KMS";

operation!(Kms::CreateKey(CreateKeyInput) -> KeyMetadataOutput, check = check_create);
operation!(Kms::DescribeKey(KeyInput) -> KeyMetadataOutput);
operation!(Kms::ListKeys(ListInput) -> ListKeysOutput, check = check_list);
operation!(Kms::EnableKey(KeyInput) -> NoOutput);
operation!(Kms::DisableKey(KeyInput) -> NoOutput);
operation!(
    Kms::UpdateKeyDescription(UpdateKeyDescriptionInput) -> NoOutput,
    check = |input| validate::length("Description", &input.description, 0, 8192)
);
operation!(
    Kms::ScheduleKeyDeletion(ScheduleKeyDeletionInput) -> ScheduleKeyDeletionOutput,
    check = |input| check_range("PendingWindowInDays", input.pending_window_in_days, 7, 30)
);
operation!(Kms::CancelKeyDeletion(KeyInput) -> KeyInput);
operation!(Kms::GetKeyPolicy(KeyPolicyInput) -> GetKeyPolicyOutput);
operation!(Kms::PutKeyPolicy(KeyPolicyInput) -> NoOutput);
operation!(Kms::ListKeyPolicies(ListInput) -> ListKeyPoliciesOutput, check = check_list);
operation!(Kms::ListGrants(ListInput) -> ListGrantsOutput, check = check_list);
operation!(Kms::GetKeyRotationStatus(KeyInput) -> GetKeyRotationStatusOutput);
operation!(
    Kms::EnableKeyRotation(EnableKeyRotationInput) -> NoOutput,
    check = |input| check_range("RotationPeriodInDays", input.rotation_period_in_days, 90, 2560)
);
operation!(Kms::DisableKeyRotation(KeyInput) -> NoOutput);
operation!(Kms::RotateKeyOnDemand(KeyInput) -> KeyInput);
operation!(Kms::ListKeyRotations(ListInput) -> ListKeyRotationsOutput, check = check_list);
operation!(Kms::TagResource(TagResourceInput) -> NoOutput);
operation!(Kms::UntagResource(UntagResourceInput) -> NoOutput);
operation!(Kms::ListResourceTags(ListInput) -> ListResourceTagsOutput, check = check_list);
operation!(Kms::CreateAlias(AliasInput) -> NoOutput, check = check_alias);
operation!(Kms::UpdateAlias(AliasInput) -> NoOutput, check = check_alias);
operation!(Kms::DeleteAlias(AliasInput) -> NoOutput, check = check_alias);
operation!(Kms::ListAliases(ListInput) -> ListAliasesOutput, check = check_list);
operation!(Kms::GenerateDataKey(DataKeyInput) -> DataKeyOutput);
operation!(Kms::Decrypt(DataKeyInput) -> DataKeyOutput);

shapes! {
    case = "PascalCase";

    NoOutput {}

    /// Names a key by its id or ARN. `DescribeKey` also takes an alias.
    KeyInput {
        key_id: String,
    }

    /// Asks for one page of a list, which belongs to the key if there is one.
    ListInput {
        + key_id: String,
        + limit: i64,
        + marker: String,
    }

    Tag {
        tag_key: String,
        tag_value: String,
    }

    CreateKeyInput {
        bypass_policy_lockout_safety_check: bool,
        multi_region: bool,
        + policy: String,
        + description: String,
        + key_usage: String,
        + key_spec: String,
        + customer_master_key_spec: String,
        + origin: String,
        + custom_key_store_id: String,
        + tags: Vec<Tag>,
    }

    KeyMetadata {
        #[serde(rename = "AWSAccountId")]
        aws_account_id: String,
        key_id: String,
        arn: String,
        creation_date: f64,
        enabled: bool,
        description: String,
        key_usage: String,
        /// `Enabled`, `Disabled` or `PendingDeletion`.
        key_state: String,
        origin: String,
        /// `CUSTOMER`, or `AWS` for the key that the registry manages.
        key_manager: String,
        customer_master_key_spec: String,
        key_spec: String,
        encryption_algorithms: Vec<String>,
        multi_region: bool,
        + deletion_date: f64,
    }

    KeyMetadataOutput {
        key_metadata: KeyMetadata,
    }

    KeyListEntry {
        key_id: String,
        key_arn: String,
    }

    ListKeysOutput {
        keys: Vec<KeyListEntry>,
        truncated: bool,
        + next_marker: String,
    }

    UpdateKeyDescriptionInput {
        key_id: String,
        description: String,
    }

    ScheduleKeyDeletionInput {
        key_id: String,
        + pending_window_in_days: u32,
    }

    ScheduleKeyDeletionOutput {
        key_id: String,
        deletion_date: f64,
        key_state: String,
        pending_window_in_days: u32,
    }

    /// Reads or replaces a key's policy.
    KeyPolicyInput {
        key_id: String,
        + policy_name: String,
        + policy: String,
        + bypass_policy_lockout_safety_check: bool,
    }

    GetKeyPolicyOutput {
        policy: String,
        policy_name: String,
    }

    ListKeyPoliciesOutput {
        policy_names: Vec<String>,
        truncated: bool,
    }

    ListGrantsOutput {
        grants: Vec<Value>,
        truncated: bool,
    }

    GetKeyRotationStatusOutput {
        key_id: String,
        key_rotation_enabled: bool,
        + rotation_period_in_days: u32,
        + next_rotation_date: f64,
    }

    EnableKeyRotationInput {
        key_id: String,
        + rotation_period_in_days: u32,
    }

    Rotation {
        key_id: String,
        rotation_date: f64,
        /// `AUTOMATIC` or `ON_DEMAND`.
        rotation_type: String,
    }

    ListKeyRotationsOutput {
        rotations: Vec<Rotation>,
        truncated: bool,
        + next_marker: String,
    }

    TagResourceInput {
        key_id: String,
        tags: Vec<Tag>,
    }

    UntagResourceInput {
        key_id: String,
        tag_keys: Vec<String>,
    }

    ListResourceTagsOutput {
        tags: Vec<Tag>,
        truncated: bool,
        + next_marker: String,
    }

    /// Creates, moves or deletes an alias.
    AliasInput {
        /// The name, which begins with `alias/`.
        alias_name: String,
        + target_key_id: String,
    }

    AliasListEntry {
        alias_name: String,
        alias_arn: String,
        target_key_id: String,
        creation_date: f64,
        last_updated_date: f64,
    }

    ListAliasesOutput {
        aliases: Vec<AliasListEntry>,
        truncated: bool,
        + next_marker: String,
    }

    DataKeyInput {
        key_id: String,
        encryption_context: std::collections::BTreeMap<String, String>,
        + number_of_bytes: u32,
        + ciphertext_blob: Base64,
    }

    DataKeyOutput {
        /// The ARN of the key.
        key_id: String,
        ciphertext_blob: Base64,
        /// The data key in base64.
        plaintext: Sensitive,
    }
}

fn check_create(input: &CreateKeyInput) -> Checked {
    validate::length("Description", input.description.as_deref().unwrap_or_default(), 0, 8192)?;
    for (member, value, only) in [
        ("KeyUsage", &input.key_usage, KEY_USAGE),
        ("KeySpec", &input.key_spec, KEY_SPEC),
        ("CustomerMasterKeySpec", &input.customer_master_key_spec, KEY_SPEC),
        ("Origin", &input.origin, ORIGIN),
    ] {
        if value.as_ref().is_some_and(|value| value != only) {
            return Err(InvalidParameter::new(member, format!("only {only} is supported here")));
        }
    }
    if input.custom_key_store_id.is_some() {
        return Err(InvalidParameter::new("CustomKeyStoreId", "is not supported here"));
    }
    Ok(())
}

fn check_list(input: &ListInput) -> Checked {
    match input.limit {
        Some(limit) if !(1..=1000).contains(&limit) => Err(InvalidParameter::new("Limit", "must be 1 to 1000")),
        _ => Ok(()),
    }
}

fn check_range(member: &str, days: Option<u32>, min: u32, max: u32) -> Checked {
    match days {
        Some(days) if !(min..=max).contains(&days) => {
            Err(InvalidParameter::new(member, format!("must be {min} to {max}")))
        }
        _ => Ok(()),
    }
}

fn check_alias(input: &AliasInput) -> Checked {
    let is_name = |name: &str| {
        (1..=250).contains(&name.len()) && name.bytes().all(|c| c.is_ascii_alphanumeric() || b"/_-".contains(&c))
    };
    let why = "must be 'alias/' and then 1 to 250 letters, digits, '/', '_' or '-'";
    let is_valid = input.alias_name.strip_prefix("alias/").is_some_and(is_name);
    if is_valid { Ok(()) } else { Err(InvalidParameter::new("AliasName", why)) }
}

#[cfg(test)]
mod model_tests;
