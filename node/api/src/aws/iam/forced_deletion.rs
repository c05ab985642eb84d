//! Deletes a role with its policies in one change. Between separate calls, or after a failed one, the role's sessions
//! would go on without its Denies.

use flotilla_aws::{
    ErrorCode,
    events::NoOutput,
    flotilla::{DeleteRoleWithPolicies, DeleteRoleWithPoliciesInput},
    iam::{
        DeleteRole,
        role::{DeleteRolePolicy, DetachRolePolicy, PolicyAt, PolicyNamed},
    },
    validate::InvalidParameter,
};
use flotilla_registry::{
    access::{Action, Entity, Resource},
    document::Role,
};
use flotilla_service::Demand;

use crate::aws::{AwsError, Call, Failure, Handle, OpenTo, demand_of};

impl Handle for DeleteRoleWithPolicies {
    const ACTION: Action = Action("flotilla:DeleteRoleWithPolicies");
    const OPEN_TO: OpenTo = OpenTo::HoldersOf(DeleteRole::ACTION);

    fn resource(input: &DeleteRoleWithPoliciesInput) -> Result<Resource, InvalidParameter> {
        Ok(Entity::Role.named(&input.role_name))
    }

    async fn handle(call: Call<'_>, input: DeleteRoleWithPoliciesInput) -> Result<NoOutput, Failure> {
        let role = call.principals().find::<Role>(call.permit, &input.role_name).await?.value;
        let mut policies = role.policies.inline.keys().chain(&role.policies.attached);
        if let Some(other) = input.only_policies.and_then(|only| policies.find(|policy| !only.contains(policy))) {
            return Err(
                AwsError::new(ErrorCode::DELETE_CONFLICT, format!("the role also has the policy {other}")).into()
            );
        }
        for mut demand in policy_removals(&role)? {
            call.services().access.resolve(call.permit.caller(), &mut demand).await?;
            call.require(&demand)?;
        }
        call.principals().delete_role_with_policies(call.permit, &role).await?;
        Ok(NoOutput {})
    }
}

/// Returns the permissions that removing each policy of `role` would need.
///
/// # Errors
/// Same as [`demand_of`].
pub(in crate::aws) fn policy_removals(role: &Role) -> Result<Vec<Demand>, InvalidParameter> {
    let owner = || role.name.clone();
    let detach = |arn: &String| demand_of::<DetachRolePolicy>(&PolicyAt { owner: owner(), policy_arn: arn.clone() });
    let delete =
        |name: &String| demand_of::<DeleteRolePolicy>(&PolicyNamed { owner: owner(), policy_name: name.clone() });
    role.policies.attached.iter().map(detach).chain(role.policies.inline.keys().map(delete)).collect()
}
