use std::collections::BTreeMap;

use flotilla_aws::{
    iam::{
        self, CreatePolicy, CreatePolicyVersion, DeletePolicy, DeletePolicyVersion, Done, GetPolicy, GetPolicyVersion,
        ListEntitiesForPolicy, ListPolicies, ListPoliciesOutput, ListPolicyTags, ListPolicyVersions,
        ListPolicyVersionsOutput, PolicyEntities, PolicyOutput, PolicyRole, PolicyUser, PolicyVersionOutput,
        SetDefaultPolicyVersion, TagPolicy, UntagPolicy, version_number,
    },
    query::PolicyText,
    validate::InvalidParameter,
};
use flotilla_registry::{
    document::{ManagedPolicy, PolicyVersion, Role, User},
    policy::managed,
};
use flotilla_service::DocumentEntry;

use super::{Call, Failure, Kind, Page, check_policy, page, page_of, serve, tag_map, tag_page, tag_shapes, time};

serve!(CreatePolicy, |call, input| {
    check_policy(&input.policy_document, Kind::Identity)?;
    let policy = ManagedPolicy {
        name: input.policy_name,
        path: input.path.unwrap_or_else(|| "/".to_owned()),
        description: input.description.filter(|text| !text.is_empty()),
        tags: tag_map(input.tags),
        ..ManagedPolicy::default()
    };
    let entry = call.principals().create_policy(call.permit, policy, input.policy_document).await?;
    PolicyOutput { policy: shape(call, entry) }
});

serve!(GetPolicy, |call, input| {
    let entry = call.principals().policy(call.permit, &input.policy_arn).await?;
    PolicyOutput { policy: shape(call, entry) }
});

serve!(ListPolicies, |call, input| {
    let (prefix, account_id) = (input.path_prefix.unwrap_or_default(), call.app.account_id());
    let mut all = call.principals().all::<ManagedPolicy>(call.permit);
    let only_attached = input.only_attached.unwrap_or_default();
    all.retain(|policy| {
        let is_wanted = policy.value.path.starts_with(&prefix) && input.scope.as_deref() != Some("AWS");
        is_wanted && (!only_attached || call.principals().attachments(&policy.value.arn(&account_id)) > 0)
    });
    let window = (input.marker.as_deref(), input.max_items);
    let (found, marker) = page::<Self, _>(call, all, window, |policy| &policy.name)?;
    let policies = found.into_iter().map(|policy| iam::Policy { tags: Vec::new(), ..shape(call, policy) }).collect();
    ListPoliciesOutput { policies, is_truncated: marker.is_some(), marker }
});

serve!(ListEntitiesForPolicy, |call, input| {
    let (principals, arn) = (call.principals(), &input.policy_arn);
    if managed::text(arn).is_none() {
        principals.policy(call.permit, arn).await?;
    }
    let roles = principals.all::<Role>(call.permit).into_iter().map(|role| role.value);
    let roles = roles.filter(|role| role.policies.attached.contains(arn));
    let users = principals.all::<User>(call.permit).into_iter().map(|user| user.value);
    let users = users.filter(|user| user.policies.attached.contains(arn));
    // Flotilla does not support IAM permissions boundaries. So if the request asks who uses the policy as a boundary,
    // the list is empty.
    let is_boundary = input.policy_usage_filter.as_deref() == Some("PermissionsBoundary");
    let page = Page::read::<Self>(call, input.marker.as_deref(), input.max_items)?;
    let mut found: Vec<Entity> = roles
        .map(|role| Entity { kind: "Role", name: role.name, id: role.id, path: role.path })
        .chain(users.map(|user| Entity { kind: "User", name: user.name, id: user.id, path: user.path }))
        .filter(|entity| !is_boundary && input.entity_filter.as_deref().is_none_or(|kind| kind == entity.kind))
        .filter(|entity| entity.path.starts_with(input.path_prefix.as_deref().unwrap_or_default()))
        .filter(|entity| page.after.as_deref().is_none_or(|after| entity.sort_key().as_str() > after))
        .collect();
    found.sort_by_cached_key(Entity::sort_key);
    found.truncate(page.fetch_count());
    let marker = page.truncate::<Self, _>(call, &mut found, Entity::sort_key)?;
    let (roles, users): (Vec<_>, Vec<_>) = found.into_iter().partition(|entity| entity.kind == "Role");
    PolicyEntities {
        policy_groups: Vec::new(),
        policy_users: users.into_iter().map(|user| PolicyUser { user_name: user.name, user_id: user.id }).collect(),
        policy_roles: roles.into_iter().map(|role| PolicyRole { role_name: role.name, role_id: role.id }).collect(),
        is_truncated: marker.is_some(),
        marker,
    }
});

/// A user or a role. `ListEntitiesForPolicy` merges both kinds into one list for paging.
struct Entity {
    /// `"User"` or `"Role"`, as in the `EntityFilter` parameter.
    kind: &'static str,
    name: String,
    id: String,
    path: String,
}

impl Entity {
    fn sort_key(&self) -> String {
        format!("{}/{}", self.kind, self.name)
    }
}

serve!(DeletePolicy, |call, input| {
    call.principals().delete_policy(call.permit, &input.policy_arn).await?;
    Done {}
});

serve!(CreatePolicyVersion, |call, input| {
    check_policy(&input.policy_document, Kind::Identity)?;
    let is_default = input.set_as_default.unwrap_or_default();
    let (arn, text) = (&input.policy_arn, &input.policy_document);
    let (policy, version) = call.principals().add_version(call.permit, arn, text, is_default).await?;
    let policy_version = version_shape(&policy, &version);
    PolicyVersionOutput { policy_version: iam::PolicyVersion { document: None, ..policy_version } }
});

serve!(GetPolicyVersion, |call, input| {
    let number = number(&input.version_id)?;
    let (policy, version) = call.principals().policy_version(call.permit, &input.policy_arn, number).await?;
    PolicyVersionOutput { policy_version: version_shape(&policy, &version) }
});

serve!(ListPolicyVersions, |call, input| {
    let policy = call.principals().policy(call.permit, &input.policy_arn).await?.value;
    // List the newest version first, as AWS does.
    let (versions, window) = (policy.versions.iter().collect(), (input.marker.as_deref(), input.max_items));
    let (versions, marker) = page_of::<Self, _>(call, versions, window, |version| format!("{:010}", !version.number))?;
    let versions = versions.into_iter().map(|version| version_shape(&policy, version));
    let versions = versions.map(|version| iam::PolicyVersion { document: None, ..version }).collect();
    ListPolicyVersionsOutput { versions, is_truncated: marker.is_some(), marker }
});

serve!(SetDefaultPolicyVersion, |call, input| {
    let number = number(&input.version_id)?;
    call.principals().set_default_version(call.permit, &input.policy_arn, number).await?;
    Done {}
});

serve!(DeletePolicyVersion, |call, input| {
    let number = number(&input.version_id)?;
    call.principals().delete_version(call.permit, &input.policy_arn, number).await?;
    Done {}
});

serve!(TagPolicy, |call, input| {
    let name = call.principals().policy(call.permit, &input.policy_arn).await?.value.name;
    call.principals().tag::<ManagedPolicy>(call.permit, &name, &tag_map(input.tags), &[]).await?;
    Done {}
});

serve!(UntagPolicy, |call, input| {
    let name = call.principals().policy(call.permit, &input.policy_arn).await?.value.name;
    call.principals().tag::<ManagedPolicy>(call.permit, &name, &BTreeMap::new(), &input.tag_keys).await?;
    Done {}
});

serve!(ListPolicyTags, |call, input| {
    let policy = call.principals().policy(call.permit, &input.policy_arn).await?.value;
    tag_page::<Self>(call, &policy.tags, (input.marker.as_deref(), input.max_items))?
});

/// Parses a version id such as `v3` into its number.
///
/// # Errors
/// Fails if the id is malformed, which input validation has already ruled out.
fn number(version_id: &str) -> Result<u32, Failure> {
    Ok(version_number(version_id).ok_or_else(|| InvalidParameter::new("VersionId", "is not a valid version id"))?)
}

fn shape(call: Call<'_>, entry: DocumentEntry<ManagedPolicy>) -> iam::Policy {
    let DocumentEntry { value: policy, created_at, changed_at, .. } = entry;
    let arn = policy.arn(&call.app.account_id());
    iam::Policy {
        attachment_count: u32::try_from(call.principals().attachments(&arn)).unwrap_or(u32::MAX),
        arn,
        policy_name: policy.name,
        policy_id: policy.id,
        path: policy.path,
        default_version_id: format!("v{}", policy.default_version),
        is_attachable: true,
        description: policy.description,
        create_date: time(created_at),
        update_date: time(changed_at),
        tags: tag_shapes(&policy.tags),
    }
}

fn version_shape(policy: &ManagedPolicy, version: &PolicyVersion) -> iam::PolicyVersion {
    iam::PolicyVersion {
        document: Some(PolicyText(version.text.clone())),
        version_id: format!("v{}", version.number),
        is_default_version: version.number == policy.default_version,
        create_date: time(version.created_at),
    }
}
