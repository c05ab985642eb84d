use serde::{Deserialize, Serialize};

use super::common::{
    Done, Tags, check_description, check_document, check_name, check_page, check_path, check_policy_arn, check_tags,
};
use crate::{
    ecr::Tag,
    operation::operation,
    query::{PolicyText, Time},
    validate::{self, Checked, InvalidParameter},
};

operation!(Iam::CreatePolicy(CreatePolicyInput) -> PolicyOutput, check = check_create);
operation!(Iam::GetPolicy(PolicyInput) -> PolicyOutput, check = check_policy);
operation!(
    /// Lists the managed policies of this account. AWS's built-in policies are not listed.
    Iam::ListPolicies(ListPoliciesInput) -> ListPoliciesOutput, check = check_list
);
operation!(Iam::DeletePolicy(PolicyInput) -> Done, check = check_policy);
operation!(Iam::CreatePolicyVersion(CreatePolicyVersionInput) -> PolicyVersionOutput, check = check_create_version);
operation!(Iam::GetPolicyVersion(PolicyVersionInput) -> PolicyVersionOutput, check = check_version);
operation!(Iam::ListPolicyVersions(ListOfPolicyInput) -> ListPolicyVersionsOutput, check = check_list_of);
operation!(Iam::SetDefaultPolicyVersion(PolicyVersionInput) -> Done, check = check_version);
operation!(Iam::DeletePolicyVersion(PolicyVersionInput) -> Done, check = check_version);
operation!(Iam::TagPolicy(TagPolicyInput) -> Done, check = check_tag);
operation!(Iam::UntagPolicy(UntagPolicyInput) -> Done, check = check_untag);
operation!(Iam::ListPolicyTags(ListOfPolicyInput) -> Tags, check = check_list_of);
operation!(Iam::ListEntitiesForPolicy(ListEntitiesForPolicyInput) -> PolicyEntities, check = check_list_entities);

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct CreatePolicyInput {
    pub policy_name: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub path: Option<String>,
    pub policy_document: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub description: Option<String>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub tags: Vec<Tag>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct PolicyInput {
    pub policy_arn: String,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct PolicyOutput {
    pub policy: Policy,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Policy {
    pub policy_name: String,
    pub policy_id: String,
    pub arn: String,
    pub path: String,
    /// The id of the version in effect, such as `v1`.
    pub default_version_id: String,
    /// The number of users and roles that the policy is attached to.
    pub attachment_count: u32,
    pub is_attachable: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub description: Option<String>,
    pub create_date: Time,
    pub update_date: Time,
    /// The policy's tags; omitted in listings.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub tags: Vec<Tag>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ListPoliciesInput {
    /// `All`, `AWS` or `Local`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub scope: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub only_attached: Option<bool>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub path_prefix: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub marker: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub max_items: Option<i64>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ListPoliciesOutput {
    pub policies: Vec<Policy>,
    pub is_truncated: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub marker: Option<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct CreatePolicyVersionInput {
    pub policy_arn: String,
    pub policy_document: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub set_as_default: Option<bool>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct PolicyVersionInput {
    pub policy_arn: String,
    pub version_id: String,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct PolicyVersionOutput {
    pub policy_version: PolicyVersion,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct PolicyVersion {
    /// The policy document; omitted in listings.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub document: Option<PolicyText>,
    pub version_id: String,
    pub is_default_version: bool,
    pub create_date: Time,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ListOfPolicyInput {
    pub policy_arn: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub marker: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub max_items: Option<i64>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ListPolicyVersionsOutput {
    pub versions: Vec<PolicyVersion>,
    pub is_truncated: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ListEntitiesForPolicyInput {
    pub policy_arn: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub entity_filter: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub path_prefix: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub policy_usage_filter: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub marker: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub max_items: Option<i64>,
}

/// The users and roles that a managed policy is attached to.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct PolicyEntities {
    pub policy_groups: Vec<Done>,
    pub policy_users: Vec<PolicyUser>,
    pub policy_roles: Vec<PolicyRole>,
    pub is_truncated: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub marker: Option<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct PolicyUser {
    pub user_name: String,
    pub user_id: String,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct PolicyRole {
    pub role_name: String,
    pub role_id: String,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct TagPolicyInput {
    pub policy_arn: String,
    pub tags: Vec<Tag>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct UntagPolicyInput {
    pub policy_arn: String,
    pub tag_keys: Vec<String>,
}

/// Parses the number from a version id such as `v1`.
pub fn version_number(id: &str) -> Option<u32> {
    let digits = id.strip_prefix('v').filter(|digits| !digits.starts_with(['0', '+']))?;
    digits.parse().ok()
}

fn check_create(input: &CreatePolicyInput) -> Checked {
    check_name("PolicyName", &input.policy_name, 128)?;
    check_document("PolicyDocument", &input.policy_document)?;
    check_path(input.path.as_deref())?;
    check_description(input.description.as_deref())?;
    check_tags(&input.tags)
}

fn check_policy(input: &PolicyInput) -> Checked {
    check_policy_arn(&input.policy_arn)
}

fn check_list(input: &ListPoliciesInput) -> Checked {
    if let Some(scope) = &input.scope {
        validate::one_of("Scope", scope, &["All", "AWS", "Local"])?;
    }
    check_page(input.marker.as_deref(), input.max_items)
}

fn check_create_version(input: &CreatePolicyVersionInput) -> Checked {
    check_policy_arn(&input.policy_arn)?;
    check_document("PolicyDocument", &input.policy_document)
}

fn check_version(input: &PolicyVersionInput) -> Checked {
    check_policy_arn(&input.policy_arn)?;
    match version_number(&input.version_id) {
        Some(_) => Ok(()),
        None => Err(InvalidParameter::new("VersionId", "must satisfy regular expression 'v[1-9][0-9]*'")),
    }
}

fn check_list_of(input: &ListOfPolicyInput) -> Checked {
    check_policy_arn(&input.policy_arn)?;
    check_page(input.marker.as_deref(), input.max_items)
}

fn check_list_entities(input: &ListEntitiesForPolicyInput) -> Checked {
    check_policy_arn(&input.policy_arn)?;
    if let Some(filter) = &input.entity_filter {
        validate::one_of("EntityFilter", filter, &["User", "Role", "Group", "LocalManagedPolicy", "AWSManagedPolicy"])?;
    }
    if let Some(filter) = &input.policy_usage_filter {
        validate::one_of("PolicyUsageFilter", filter, &["PermissionsPolicy", "PermissionsBoundary"])?;
    }
    check_page(input.marker.as_deref(), input.max_items)
}

fn check_tag(input: &TagPolicyInput) -> Checked {
    check_policy_arn(&input.policy_arn)?;
    check_tags(&input.tags)
}

fn check_untag(input: &UntagPolicyInput) -> Checked {
    check_policy_arn(&input.policy_arn)?;
    validate::count("TagKeys", &input.tag_keys, 0, 50)
}
