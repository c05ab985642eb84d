//! Inline and attached policies of users and roles. Each is tracked as a resource of its own, with an id such as
//! `role/ci/pull` (inline) or `role/ci/arn:aws:iam::…:policy/pull` (attached).
//!
//! Several resources, stacks and operators may add policies to the same role, and each removes only the policies that
//! it added.

use std::collections::BTreeMap;

use flotilla_aws::{
    ErrorCode,
    flotilla::{DeleteRoleWithPolicies, DeleteRoleWithPoliciesInput},
    iam::{ListRoles, ListRolesInput, ListUsers, ListUsersInput},
};
use futures_util::{StreamExt, TryStreamExt, stream};

use super::{
    super::{
        MAX_CONCURRENT_CALLS,
        evaluate::is_known,
        plan::ResourceId,
        property::{Change, NAMES, Shape, property},
    },
    holder::{role, user},
    *,
};

pub(in crate::apply) static KIND: ResourceKind = ResourceKind {
    name: "AWS::IAM::Policy",
    properties: &[
        property("PolicyName", Shape::Text, Change::NotCompared),
        property(DOCUMENT, Shape::Document, Change::InPlace),
        property("Users", NAMES, Change::NotCompared),
        property("Roles", NAMES, Change::NotCompared),
    ],
    identity: Identity::Named("PolicyName"),
    attributes: &["Ref"],
    handler: &Policies,
};

const DOCUMENT: &str = "PolicyDocument";

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum HolderKind {
    User,
    Role,
}

/// A parsed policy id: the user or role that has the policy, and the policy itself.
struct PolicyId<'a> {
    kind: HolderKind,
    holder: &'a str,
    /// The name of an inline policy, or the ARN of an attached one.
    policy: &'a str,
}

impl<'a> PolicyId<'a> {
    /// Parses an id. Only the first two slashes separate parts, because an ARN may contain further ones.
    fn parse(id: &'a str) -> Self {
        let mut parts = id.splitn(3, '/');
        let kind = if parts.next() == Some("role") { HolderKind::Role } else { HolderKind::User };
        Self { kind, holder: parts.next().unwrap_or_default(), policy: parts.next().unwrap_or_default() }
    }

    fn is_attached(&self) -> bool {
        self.policy.starts_with("arn:")
    }

    /// Returns the document of an inline policy, or `None` for an attached policy.
    fn text(&self, wanted: &Properties) -> Option<String> {
        (!self.is_attached()).then(|| document(wanted, DOCUMENT).unwrap_or_default())
    }
}

pub(super) fn id(kind: HolderKind, holder: &str, policy: &str) -> String {
    let kind = match kind {
        HolderKind::User => "user",
        HolderKind::Role => "role",
    };
    format!("{kind}/{holder}/{policy}")
}

/// Builds the resource for attaching a managed policy to a user or role.
pub(super) fn attached(kind: HolderKind, holder: &str, arn: &str) -> DesiredResource {
    DesiredResource { kind: &KIND, id: id(kind, holder, arn), wanted: Properties::new() }
}

/// Builds the resource for an inline policy from a map with its `PolicyName` and `PolicyDocument`.
pub(super) fn inline(kind: HolderKind, holder: &str, given: &Properties) -> DesiredResource {
    let wanted = given.get(DOCUMENT).map(|document| (DOCUMENT.to_owned(), document.clone())).into_iter().collect();
    DesiredResource { kind: &KIND, id: id(kind, holder, &text(given, "PolicyName").unwrap_or_default()), wanted }
}

/// Returns the users and roles in a policy's `Users` and `Roles` properties.
///
/// # Errors
/// Fails if a name depends on a resource that has not been created yet.
pub(super) fn holders(wanted: &Properties) -> Result<Vec<(HolderKind, String)>, TemplateError> {
    let mut holders = Vec::new();
    for (property, kind) in [("Users", HolderKind::User), ("Roles", HolderKind::Role)] {
        if !wanted.get(property).is_none_or(is_known) {
            return Err(TemplateError::Name(property));
        }
        let names: Vec<String> = verbatim(wanted, property).unwrap_or_default();
        holders.extend(names.into_iter().map(|name| (kind, name)));
    }
    Ok(holders)
}

struct Policies;

impl ResourceHandler for Policies {
    /// Lists the policies of each user and role separately, because no API call lists them all. The documents are
    /// fetched later, only where needed.
    fn list<'a>(&'a self, session: &'a Session) -> Pending<'a, BTreeMap<String, LiveResource>> {
        Box::pin(async move {
            let users = ListUsersInput { max_items: Some(1000), ..Default::default() };
            let users = session.call_all::<ListUsers>(users).await?.users.into_iter();
            let roles = ListRolesInput { max_items: Some(1000), ..Default::default() };
            let roles = session.call_all::<ListRoles>(roles).await?.roles.into_iter();
            let users = users.map(|user| (HolderKind::User, user.user_name));
            let holders = users.chain(roles.map(|role| (HolderKind::Role, role.role_name)));
            let ids: Vec<_> = holders.map(|(kind, holder)| ids_of(session, kind, holder)).collect();
            let ids: Vec<Vec<String>> = stream::iter(ids).buffer_unordered(MAX_CONCURRENT_CALLS).try_collect().await?;
            let live = |id: String| {
                let attributes = only_ref(&id);
                (id, LiveResource { properties: Properties::new(), attributes })
            };
            Ok(ids.into_iter().flatten().map(live).collect())
        })
    }

    fn fetch_details<'a>(
        &'a self,
        session: &'a Session,
        _: &'a Properties,
        live: &'a mut LiveResource,
    ) -> Pending<'a, ()> {
        Box::pin(async move {
            let id = live.attributes.get("Ref").cloned().unwrap_or_default();
            let policy_id = PolicyId::parse(&id);
            if policy_id.is_attached() {
                return Ok(());
            }
            let text = match policy_id.kind {
                HolderKind::User => user::read(session, policy_id.holder, policy_id.policy).await?,
                HolderKind::Role => role::read(session, policy_id.holder, policy_id.policy).await?,
            };
            live.properties.insert(DOCUMENT.into(), text.into());
            Ok(())
        })
    }

    /// Returns one inline policy for each user and role that the resource names.
    fn expand(&self, _: &DeployContext, resource: DesiredResource) -> Result<Vec<DesiredResource>, TemplateError> {
        let holders = holders(&resource.wanted)?;
        if holders.is_empty() {
            return Err(TemplateError::Unsupported(vec!["Users or Roles must name at least one user or role".into()]));
        }
        Ok(holders.iter().map(|(kind, holder)| inline(*kind, holder, &resource.wanted)).collect())
    }

    fn child_kind(&self) -> Option<&'static ResourceKind> {
        Some(&KIND)
    }

    /// Returns the part of the id that names the policy's user or role. The server stores all policies of a user or
    /// role in one record. Using this key ensures that those policies are changed one at a time.
    fn record_key<'a>(&self, id: &'a str) -> &'a str {
        let policy_id = PolicyId::parse(id);
        id.strip_suffix(policy_id.policy).unwrap_or(id)
    }

    fn check(&self, id: &str, wanted: &Properties) -> Checked {
        let policy_id = PolicyId::parse(id);
        let text = policy_id.text(wanted);
        match policy_id.kind {
            HolderKind::User => user::check(policy_id.holder, policy_id.policy, text.as_deref()),
            HolderKind::Role => role::check(policy_id.holder, policy_id.policy, text.as_deref()),
        }
    }

    fn create<'a>(&'a self, session: &'a Session, id: &'a str, wanted: &'a Properties) -> Pending<'a, Attributes> {
        Box::pin(async move {
            give(session, id, wanted).await?;
            Ok(Attributes::new())
        })
    }

    fn update<'a>(&'a self, session: &'a Session, change: Update<'a>) -> Pending<'a, ()> {
        Box::pin(give(session, change.id, change.wanted))
    }

    fn delete<'a>(&'a self, session: &'a Session, id: &'a str, _: bool) -> Pending<'a, ()> {
        Box::pin(async move {
            let policy_id = PolicyId::parse(id);
            match policy_id.kind {
                HolderKind::User => {
                    user::take(session, policy_id.holder, policy_id.policy, policy_id.is_attached()).await
                }
                HolderKind::Role => {
                    role::take(session, policy_id.holder, policy_id.policy, policy_id.is_attached()).await
                }
            }
        })
    }
}

/// Returns the user or role that has the resource, if that is a policy.
pub(in crate::apply) fn holder_of(resource: &StackResource) -> Option<ResourceId> {
    let PolicyId { kind, holder, .. } = PolicyId::parse(&resource.physical_id);
    let kind = if kind == HolderKind::Role { &principal::ROLE } else { &principal::USER };
    (resource.resource_type == KIND.name).then(|| (kind.name.to_owned(), holder.to_owned()))
}

/// Returns whether removing the policy `id` could give its user or role more access. A policy that both allows and
/// denies cannot do so if the `revoked` ones are all that its holder has.
pub(in crate::apply) async fn may_restrain(session: &Session, id: &str, revoked: &[String]) -> Result<bool, CliError> {
    let (policy_id, none) = (PolicyId::parse(id), Properties::new());
    let read = async {
        let (kind, mut live) = match policy_id.is_attached() {
            true => {
                let mut all = managed_policy::KIND.handler.list(session).await?.into_values();
                let found = all.find(|live| live.attributes.get("Ref").is_some_and(|arn| arn == policy_id.policy));
                let Some(live) = found else { return Ok(true) };
                (&managed_policy::KIND, live)
            }
            false => (&KIND, LiveResource { properties: Properties::new(), attributes: only_ref(id) }),
        };
        kind.handler.fetch_details(session, &none, &mut live).await?;
        let Some(text) = live.properties.get(DOCUMENT).map(Value::to_string) else { return Ok(true) };
        if !(text.contains("Deny") && text.contains("Allow")) {
            return Ok(text.contains("Deny"));
        }
        let held = ids_of(session, policy_id.kind, policy_id.holder.to_owned()).await?;
        Ok::<_, CliError>(!held.iter().all(|id| revoked.contains(id)))
    };
    read.await.or_else(|error| if error.is_not_found() || error.is_access_denied() { Ok(true) } else { Err(error) })
}

/// Names the policies of a user or role that are not among the `pruned` ones.
pub(super) async fn foreign_policies(
    session: &Session,
    (kind, holder): (HolderKind, &str),
    pruned: Pruned<'_>,
) -> Result<Vec<String>, CliError> {
    let foreign =
        ids_of(session, kind, holder.to_owned()).await?.into_iter().filter(|id| !is_pruned(pruned, &KIND, id));
    Ok(foreign.map(|id| format!("has the policy {} from elsewhere", PolicyId::parse(&id).policy)).collect())
}

/// Returns the role that has the policy `id`, if that role is among the `pruned` resources.
pub(in crate::apply) fn pruned_role<'a>(id: &str, pruned: &[&'a StackResource]) -> Option<&'a StackResource> {
    let PolicyId { kind: HolderKind::Role, holder, .. } = PolicyId::parse(id) else { return None };
    pruned.iter().copied().find(|it| it.resource_type == principal::ROLE.name && it.physical_id == holder)
}

/// Deletes a role in one change with its policies, so that its sessions never lack a Deny. Returns `false` if the node
/// runs an earlier release, which cannot do that.
///
/// # Errors
/// Fails, and removes nothing, if the role has a policy that is not `pruned`.
pub(in crate::apply) async fn prune_role(
    session: &Session,
    name: &str,
    pruned: &[&StackResource],
) -> Result<bool, CliError> {
    let policies = pruned.iter().filter(|it| it.resource_type == KIND.name).map(|it| PolicyId::parse(&it.physical_id));
    let own = policies.filter(|id| matches!(id.kind, HolderKind::Role) && id.holder == name);
    let only_policies = Some(own.map(|id| id.policy.to_owned()).collect());
    let input = DeleteRoleWithPoliciesInput { role_name: name.to_owned(), only_policies };
    match session.call::<DeleteRoleWithPolicies>(&input).await {
        Err(error) if error.service_code() == Some(ErrorCode::UNKNOWN_OPERATION.0) => Ok(false),
        deleted => deleted.map(|_| true),
    }
}

async fn give(session: &Session, id: &str, wanted: &Properties) -> Result<(), CliError> {
    let policy_id = PolicyId::parse(id);
    let text = policy_id.text(wanted);
    match policy_id.kind {
        HolderKind::User => user::give(session, policy_id.holder, policy_id.policy, text.as_deref()).await,
        HolderKind::Role => role::give(session, policy_id.holder, policy_id.policy, text.as_deref()).await,
    }
}

fn ids_of(session: &Session, kind: HolderKind, holder: String) -> Pending<'_, Vec<String>> {
    Box::pin(async move {
        let policies = match kind {
            HolderKind::User => user::policies(session, &holder).await,
            HolderKind::Role => role::policies(session, &holder).await,
        };
        match policies {
            Ok(policies) => Ok(policies.iter().map(|policy| id(kind, &holder, policy)).collect()),
            // The user or role was deleted after it was listed.
            Err(error) if error.is_not_found() => Ok(Vec::new()),
            Err(error) => Err(error),
        }
    })
}
