use super::common::{
    Done, Tags, check_description, check_document, check_name, check_page, check_path, check_policy_arn, check_tags,
};
use crate::{
    ecr::Tag,
    operation::operation,
    query::{PolicyText, Time},
    shape::shapes,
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

shapes! {
    case = "PascalCase";

    CreatePolicyInput {
        policy_name: String,
        + path: String,
        policy_document: String,
        + description: String,
        #[serde(skip_serializing_if = "Vec::is_empty")]
        tags: Vec<Tag>,
    }

    PolicyInput {
        policy_arn: String,
    }

    PolicyOutput {
        policy: Policy,
    }

    Policy {
        policy_name: String,
        policy_id: String,
        arn: String,
        path: String,
        /// The id of the version in effect, such as `v1`.
        default_version_id: String,
        /// The number of users and roles that the policy is attached to.
        attachment_count: u32,
        is_attachable: bool,
        + description: String,
        create_date: Time,
        update_date: Time,
        /// The policy's tags; omitted in listings.
        #[serde(skip_serializing_if = "Vec::is_empty")]
        tags: Vec<Tag>,
    }

    ListPoliciesInput {
        + /// `All`, `AWS` or `Local`.
        scope: String,
        + only_attached: bool,
        + path_prefix: String,
        + marker: String,
        + max_items: i64,
    }

    ListPoliciesOutput {
        policies: Vec<Policy>,
        is_truncated: bool,
        + marker: String,
    }

    CreatePolicyVersionInput {
        policy_arn: String,
        policy_document: String,
        + set_as_default: bool,
    }

    PolicyVersionInput {
        policy_arn: String,
        version_id: String,
    }

    PolicyVersionOutput {
        policy_version: PolicyVersion,
    }

    PolicyVersion {
        + /// The policy document; omitted in listings.
        document: PolicyText,
        version_id: String,
        is_default_version: bool,
        create_date: Time,
    }

    ListOfPolicyInput {
        policy_arn: String,
        + marker: String,
        + max_items: i64,
    }

    ListPolicyVersionsOutput {
        versions: Vec<PolicyVersion>,
        is_truncated: bool,
        + marker: String,
    }

    ListEntitiesForPolicyInput {
        policy_arn: String,
        + entity_filter: String,
        + path_prefix: String,
        + policy_usage_filter: String,
        + marker: String,
        + max_items: i64,
    }

    /// The users and roles that a managed policy is attached to.
    PolicyEntities {
        policy_groups: Vec<Done>,
        policy_users: Vec<PolicyUser>,
        policy_roles: Vec<PolicyRole>,
        is_truncated: bool,
        + marker: String,
    }

    PolicyUser {
        user_name: String,
        user_id: String,
    }

    PolicyRole {
        role_name: String,
        role_id: String,
    }

    TagPolicyInput {
        policy_arn: String,
        tags: Vec<Tag>,
    }

    UntagPolicyInput {
        policy_arn: String,
        tag_keys: Vec<String>,
    }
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
