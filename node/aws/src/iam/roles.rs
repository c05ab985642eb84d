use super::{
    common::{Done, check_boundary, check_description, check_document, check_page, check_path, check_tags},
    role::{Listing, check_owner},
};
use crate::{
    ecr::Tag,
    operation::operation,
    query::{PolicyText, Time},
    shape::shapes,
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

shapes! {
    case = "PascalCase";

    CreateRoleInput {
        role_name: String,
        + path: String,
        /// The trust policy, which says which principals may assume the role.
        assume_role_policy_document: String,
        + description: String,
        + /// The maximum session duration in seconds.
        max_session_duration: i64,
        + permissions_boundary: String,
        #[serde(skip_serializing_if = "Vec::is_empty")]
        tags: Vec<Tag>,
    }

    RoleInput {
        role_name: String,
    }

    RoleOutput {
        role: Role,
    }

    Role {
        path: String,
        role_name: String,
        role_id: String,
        arn: String,
        create_date: Time,
        assume_role_policy_document: PolicyText,
        + description: String,
        max_session_duration: i64,
        /// The role's tags; omitted in listings.
        #[serde(skip_serializing_if = "Vec::is_empty")]
        tags: Vec<Tag>,
        + /// When the role was last assumed. Unlike in AWS, listings have this member too.
        role_last_used: RoleLastUsed,
    }

    RoleLastUsed {
        last_used_date: Time,
        region: String,
    }

    ListRolesInput {
        + path_prefix: String,
        + marker: String,
        + max_items: i64,
    }

    ListRolesOutput {
        roles: Vec<Role>,
        is_truncated: bool,
        + marker: String,
    }

    /// The input of `UpdateRole`. Absent members are left unchanged.
    UpdateRoleInput {
        role_name: String,
        + description: String,
        + max_session_duration: i64,
    }

    UpdateRoleDescriptionInput {
        role_name: String,
        + /// The new description. Required; an empty string removes the description.
        description: String,
    }

    UpdateAssumeRolePolicyInput {
        role_name: String,
        policy_document: String,
    }

    InstanceProfiles {
        instance_profiles: Vec<Done>,
        is_truncated: bool,
    }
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
