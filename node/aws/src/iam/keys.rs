use serde::{Deserialize, Serialize};

use super::{
    common::{Done, check_page},
    user::check_owner,
};
use crate::{
    operation::operation,
    query::Time,
    secretsmanager::Sensitive,
    validate::{self, Checked, InvalidParameter},
};

operation!(
    /// Creates an access key for the named user, or else for the caller. This is the only time that the secret is
    /// returned.
    Iam::CreateAccessKey(CreateAccessKeyInput) -> CreateAccessKeyOutput, check = |input| check_user(&input.user_name)
);
operation!(Iam::ListAccessKeys(ListAccessKeysInput) -> ListAccessKeysOutput, check = check_list);
operation!(Iam::UpdateAccessKey(UpdateAccessKeyInput) -> Done, check = check_update);
operation!(Iam::DeleteAccessKey(DeleteAccessKeyInput) -> Done, check = check_delete);
operation!(
    Iam::GetAccessKeyLastUsed(GetAccessKeyLastUsedInput) -> GetAccessKeyLastUsedOutput,
    check = |input| check_id(&input.access_key_id)
);

pub const ACTIVE: &str = "Active";
pub const INACTIVE: &str = "Inactive";

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct CreateAccessKeyInput {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub user_name: Option<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct CreateAccessKeyOutput {
    pub access_key: AccessKey,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct AccessKey {
    pub user_name: String,
    pub access_key_id: String,
    /// `Active` or `Inactive`.
    pub status: String,
    pub secret_access_key: Sensitive,
    pub create_date: Time,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ListAccessKeysInput {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub user_name: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub marker: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub max_items: Option<i64>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ListAccessKeysOutput {
    pub access_key_metadata: Vec<AccessKeyMetadata>,
    pub is_truncated: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct AccessKeyMetadata {
    pub user_name: String,
    pub access_key_id: String,
    pub status: String,
    pub create_date: Time,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct UpdateAccessKeyInput {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub user_name: Option<String>,
    pub access_key_id: String,
    pub status: String,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct DeleteAccessKeyInput {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub user_name: Option<String>,
    pub access_key_id: String,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct GetAccessKeyLastUsedInput {
    pub access_key_id: String,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct GetAccessKeyLastUsedOutput {
    pub user_name: String,
    pub access_key_last_used: AccessKeyLastUsed,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct AccessKeyLastUsed {
    /// When the key was last used; absent if no use was recorded.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub last_used_date: Option<Time>,
    /// The service that the key was last used with. This and `region` are `N/A` for an unused key.
    pub service_name: String,
    pub region: String,
}

fn check_user(name: &Option<String>) -> Checked {
    name.as_deref().map_or(Ok(()), check_owner)
}

fn check_id(id: &str) -> Checked {
    validate::required("AccessKeyId", id)?;
    validate::length("AccessKeyId", id, 16, 128)
}

fn check_list(input: &ListAccessKeysInput) -> Checked {
    check_user(&input.user_name)?;
    check_page(input.marker.as_deref(), input.max_items)
}

fn check_update(input: &UpdateAccessKeyInput) -> Checked {
    check_user(&input.user_name)?;
    check_id(&input.access_key_id)?;
    if input.status.is_empty() {
        return Err(InvalidParameter::new("Status", "must not be null"));
    }
    validate::one_of("Status", &input.status, &[ACTIVE, INACTIVE])
}

fn check_delete(input: &DeleteAccessKeyInput) -> Checked {
    check_user(&input.user_name)?;
    check_id(&input.access_key_id)
}
