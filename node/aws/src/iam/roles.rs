use serde::{Deserialize, Serialize};

use super::{
    common::{Done, check_boundary, check_description, check_document, check_page, check_path, check_tags},
    role::{Listing, check_owner},
};
use crate::{
    ecr::Tag,
    operation::operation,
    query::{PolicyText, Time},
    validate::{Checked, InvalidParameter},
};

operation!(Iam::CreateRole(CreateRoleInput) -> RoleOutput, check = check_create);
operation!(Iam::GetRole(RoleInput) -> RoleOutput, check = check_role);
operation!(Iam::ListRoles(ListRolesInput) -> ListRolesOutput, check = check_list);
operation!(Iam::UpdateRole(UpdateRoleInput) -> Done, check = check_update);
operation!(Iam::UpdateRoleDescription(UpdateRoleDescriptionInput) -> RoleOutput, check = check_new_description);
operation!(Iam::UpdateAssumeRolePolicy(UpdateAssumeRolePolicyInput) -> Done, check = check_trust);
operation!(Iam::DeleteRole(RoleInput) -> Done, check = check_role);
operation!(
    /// Returns an empty list, because instance profiles exist only for EC2.
    Iam::ListInstanceProfilesForRole(Listing) -> InstanceProfiles, check = |input| check_owner(&input.owner)
);

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct CreateRoleInput {
    pub role_name: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub path: Option<String>,
    /// The trust policy, which says which principals may assume the role.
    pub assume_role_policy_document: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub description: Option<String>,
    /// The maximum session duration in seconds.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub max_session_duration: Option<i64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub permissions_boundary: Option<String>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub tags: Vec<Tag>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct RoleInput {
    pub role_name: String,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct RoleOutput {
    pub role: Role,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Role {
    pub path: String,
    pub role_name: String,
    pub role_id: String,
    pub arn: String,
    pub create_date: Time,
    pub assume_role_policy_document: PolicyText,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub description: Option<String>,
    pub max_session_duration: i64,
    /// The role's tags; omitted in listings.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub tags: Vec<Tag>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ListRolesInput {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub path_prefix: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub marker: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub max_items: Option<i64>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ListRolesOutput {
    pub roles: Vec<Role>,
    pub is_truncated: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub marker: Option<String>,
}

/// The input of `UpdateRole`. Absent members are left unchanged.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct UpdateRoleInput {
    pub role_name: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub description: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub max_session_duration: Option<i64>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct UpdateRoleDescriptionInput {
    pub role_name: String,
    /// The new description. Required; an empty string removes the description.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub description: Option<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct UpdateAssumeRolePolicyInput {
    pub role_name: String,
    pub policy_document: String,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct InstanceProfiles {
    pub instance_profiles: Vec<Done>,
    pub is_truncated: bool,
}

fn check_create(input: &CreateRoleInput) -> Checked {
    check_owner(&input.role_name)?;
    check_document("AssumeRolePolicyDocument", &input.assume_role_policy_document)?;
    check_path(input.path.as_deref())?;
    check_description(input.description.as_deref())?;
    check_duration(input.max_session_duration)?;
    check_boundary(input.permissions_boundary.as_deref())?;
    check_tags(&input.tags)
}

fn check_role(input: &RoleInput) -> Checked {
    check_owner(&input.role_name)
}

fn check_list(input: &ListRolesInput) -> Checked {
    check_page(input.marker.as_deref(), input.max_items)
}

fn check_update(input: &UpdateRoleInput) -> Checked {
    check_owner(&input.role_name)?;
    check_description(input.description.as_deref())?;
    check_duration(input.max_session_duration)
}

fn check_new_description(input: &UpdateRoleDescriptionInput) -> Checked {
    check_owner(&input.role_name)?;
    if input.description.is_none() {
        return Err(InvalidParameter::new("Description", "must not be null"));
    }
    check_description(input.description.as_deref())
}

fn check_trust(input: &UpdateAssumeRolePolicyInput) -> Checked {
    check_owner(&input.role_name)?;
    check_document("PolicyDocument", &input.policy_document)
}

fn check_duration(seconds: Option<i64>) -> Checked {
    match seconds {
        Some(seconds) if !(3600..=43_200).contains(&seconds) => {
            Err(InvalidParameter::new("MaxSessionDuration", "must have value between 3600 and 43200"))
        }
        _ => Ok(()),
    }
}
