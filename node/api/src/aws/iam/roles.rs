use std::time::Duration;

use flotilla_aws::{
    iam::{
        self, CreateRole, DeleteRole, Done, GetRole, InstanceProfiles, ListInstanceProfilesForRole, ListRoles,
        ListRolesOutput, RoleLastUsed, RoleOutput, UpdateAssumeRolePolicy, UpdateRole, UpdateRoleDescription,
    },
    query::PolicyText,
};
use flotilla_registry::document::Role;
use flotilla_service::{DocumentEntry, RoleUpdate, ServiceError};

use super::{Kind, check_policy, page, serve, tag_map, tag_shapes, time};
use crate::aws::Call;

/// Default maximum session duration of a role, the same as in AWS.
const DEFAULT_MAX_SESSION_SECONDS: i64 = 3600;

serve!(CreateRole, |call, input| {
    check_policy(&input.assume_role_policy_document, Kind::Trust)?;
    let role = Role {
        name: input.role_name,
        path: input.path.unwrap_or_else(|| "/".to_owned()),
        description: input.description.filter(|text| !text.is_empty()),
        max_session: seconds(input.max_session_duration.unwrap_or(DEFAULT_MAX_SESSION_SECONDS)),
        trust: input.assume_role_policy_document,
        tags: tag_map(input.tags),
        ..Role::default()
    };
    let entry = call.principals().create_role(call.permit, role).await?;
    RoleOutput { role: shape(call, entry)? }
});

serve!(GetRole, |call, input| {
    let entry = call.principals().find(call.permit, &input.role_name).await?;
    RoleOutput { role: shape(call, entry)? }
});

serve!(ListRoles, |call, input| {
    let prefix = input.path_prefix.unwrap_or_default();
    let mut all = call.principals().all::<Role>(call.permit);
    all.retain(|role| role.value.path.starts_with(&prefix));
    let window = (input.marker.as_deref(), input.max_items);
    let (found, marker) = page::<Self, _>(call, all, window, |role| &role.name)?;
    let without_tags = |role| shape(call, role).map(|role| iam::Role { tags: Vec::new(), ..role });
    let roles = found.into_iter().map(without_tags).collect::<Result<_, _>>()?;
    ListRolesOutput { roles, is_truncated: marker.is_some(), marker }
});

serve!(UpdateRole, |call, input| {
    let update = RoleUpdate {
        description: input.description,
        max_session: input.max_session_duration.map(seconds),
        trust: None,
    };
    call.principals().update_role(call.permit, &input.role_name, update).await?;
    Done {}
});

serve!(UpdateRoleDescription, |call, input| {
    let update = RoleUpdate { description: input.description, ..RoleUpdate::default() };
    let entry = call.principals().update_role(call.permit, &input.role_name, update).await?;
    RoleOutput { role: shape(call, entry)? }
});

serve!(UpdateAssumeRolePolicy, |call, input| {
    check_policy(&input.policy_document, Kind::Trust)?;
    let update = RoleUpdate { trust: Some(input.policy_document), ..RoleUpdate::default() };
    call.principals().update_role(call.permit, &input.role_name, update).await?;
    Done {}
});

serve!(DeleteRole, |call, input| {
    call.principals().delete_role(call.permit, &input.role_name).await?;
    Done {}
});

serve!(ListInstanceProfilesForRole, |call, input| {
    call.principals().find::<Role>(call.permit, &input.owner).await?;
    InstanceProfiles::default()
});

/// Converts a session duration. Input validation guarantees 1 to 12 hours.
fn seconds(seconds: i64) -> Duration {
    Duration::from_secs(seconds.unsigned_abs())
}

fn shape(call: Call<'_>, entry: DocumentEntry<Role>) -> Result<iam::Role, ServiceError> {
    let DocumentEntry { value: role, created_at, .. } = entry;
    let last_use = call.services().sessions.last_use(call.permit, &role.name)?;
    Ok(iam::Role {
        arn: role.arn(&call.app.account_id()),
        path: role.path,
        role_name: role.name,
        role_id: role.id,
        create_date: time(created_at),
        assume_role_policy_document: PolicyText(role.trust),
        description: role.description,
        max_session_duration: i64::try_from(role.max_session.as_secs()).unwrap_or(i64::MAX),
        tags: tag_shapes(&role.tags),
        role_last_used: last_use.map(|last| RoleLastUsed { last_used_date: time(last.at), region: last.region }),
    })
}
