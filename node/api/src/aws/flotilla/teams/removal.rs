//! Plans the calls that remove a team. None of them touches a repository.

use flotilla_aws::{
    ErrorCode,
    ecr::{DeleteRepositoryCreationTemplate, DeleteRepositoryCreationTemplateInput},
    flotilla::{
        BYTES_QUOTA, DeleteRobot, DeleteRobotInput, DeleteRoleWithPolicies, DeleteRoleWithPoliciesInput, PutQuota,
        PutQuotaInput,
    },
    iam::{DeletePolicy, DeletePolicyVersion, PolicyInput, PolicyVersionInput},
};
use flotilla_registry::document::{ManagedPolicy, Role, User};

use super::{
    parts::{Inventory, Part, usage},
    plan::Plan,
    policies::Members,
};
use crate::aws::{AwsError, Call, Failure, iam::policy_removals};

pub(super) async fn plan(call: Call<'_>, inventory: &Inventory, prefix: &str) -> Result<Plan, Failure> {
    if !inventory.prefixes().contains(prefix) {
        return Err(AwsError::new(ErrorCode::RESOURCE_NOT_FOUND, format!("there is no team {prefix}")).into());
    }
    check_policies_are_unused(call, inventory, prefix)?;
    let mut plan = Plan::default();
    let own_robot = inventory.robot(prefix).own().map(|view| &view.robot.name);
    if let Some(name) = own_robot {
        plan.add::<DeleteRobot>(&DeleteRobotInput { robot_name: name.clone() })?;
    }
    let below = format!("{prefix}/");
    for view in inventory.robots.iter().filter(|view| Some(&view.robot.name) != own_robot) {
        if view.pushes.iter().chain(&view.robot.repositories).any(|glob| glob.0.starts_with(&below)) {
            plan.notes.push(format!("the robot {} keeps its access below {below}", view.robot.name));
        }
    }
    for role in Members::ALL.into_iter().filter_map(|members| inventory.role(prefix, members).own()) {
        delete_role(&mut plan, role)?;
    }
    match inventory.template(prefix) {
        Part::Own(template) => {
            let input = DeleteRepositoryCreationTemplateInput { prefix: prefix.to_owned() };
            plan.add::<DeleteRepositoryCreationTemplate>(&input)?;
            plan.notes.extend(template.settings.lifecycle.as_ref().map(|_| {
                format!(
                    "the repositories keep their lifecycle policies, so their images still expire: `flotilla lifecycle \
                     delete --prefix {prefix}` removes the prefix's policy"
                )
            }));
        }
        Part::Foreign(_) => plan.notes.push(format!("the template {prefix} was not made for the team, and stays")),
        Part::Missing => {}
    }
    match usage(call, prefix).await {
        Some((_, Some(_))) => plan.add::<PutQuota>(&quota(prefix, None))?,
        Some((_, None)) => {}
        None => plan.notes.push(format!("the usage of {below} could not be read, so its quota stays if it has one")),
    }
    for policy in Members::ALL.into_iter().filter_map(|members| inventory.policy(prefix, members).own()) {
        delete_policy(&mut plan, policy, &inventory.account_id)?;
    }
    Ok(plan)
}

/// Checks that only the team's own roles have its policies. Other users and roles are not the team's to change.
fn check_policies_are_unused(call: Call<'_>, inventory: &Inventory, prefix: &str) -> Result<(), Failure> {
    let own_roles = Members::ALL.map(|members| inventory.role(prefix, members).own().map(|role| &role.name));
    let roles = inventory.roles.iter().filter(|role| !own_roles.contains(&Some(&role.name)));
    let users = call.services().principals.all::<User>(call.permit);
    let holders = roles.map(|role| ("role", &role.name, &role.policies));
    let holders = holders.chain(users.iter().map(|user| ("user", &user.value.name, &user.value.policies)));
    let policies = Members::ALL.map(|members| inventory.policy(prefix, members).own());
    for (kind, name, held) in holders {
        let mut policies = policies.iter().flatten();
        if let Some(policy) = policies.find(|policy| held.attached.contains(&policy.arn(&inventory.account_id))) {
            let policy = &policy.name;
            let text = format!(
                "the {kind} {name} has the team's policy {policy}: first run `flotilla {kind} policy detach {name} \
                 {policy}`"
            );
            return Err(AwsError::new(ErrorCode::DELETE_CONFLICT, text).into());
        }
    }
    Ok(())
}

pub(super) fn delete_role(plan: &mut Plan, role: &Role) -> Result<(), Failure> {
    plan.further.extend(policy_removals(role)?);
    plan.add::<DeleteRoleWithPolicies>(&DeleteRoleWithPoliciesInput {
        role_name: role.name.clone(),
        only_policies: None,
    })
}

fn delete_policy(plan: &mut Plan, policy: &ManagedPolicy, account_id: &str) -> Result<(), Failure> {
    let policy_arn = policy.arn(account_id);
    for version in policy.versions.iter().filter(|version| version.number != policy.default_version) {
        let input = PolicyVersionInput { policy_arn: policy_arn.clone(), version_id: format!("v{}", version.number) };
        plan.add::<DeletePolicyVersion>(&input)?;
    }
    plan.add::<DeletePolicy>(&PolicyInput { policy_arn })
}

/// Returns the input that sets the quota of a prefix, or removes it.
pub(super) fn quota(prefix: &str, limit_bytes: Option<u64>) -> PutQuotaInput {
    PutQuotaInput { name: BYTES_QUOTA.to_owned(), value: limit_bytes, prefix: Some(prefix.to_owned()) }
}
