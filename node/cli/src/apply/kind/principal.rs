//! IAM users and roles. Their policies are tracked as separate resources; see [`policy`].
//!
//! Flotilla does not enforce permissions boundaries, groups or login profiles. A template that sets one is rejected
//! with an error that names the property.

use std::collections::BTreeMap;

use flotilla_aws::iam::{
    self, CreateRole, CreateRoleInput, CreateUser, CreateUserInput, DeleteRole, DeleteUser, DeleteUserInput,
    ListAccessKeys, ListAccessKeysInput, ListRoles, ListRolesInput, ListUsers, ListUsersInput, RoleInput,
    UpdateAssumeRolePolicy, UpdateAssumeRolePolicyInput, UpdateRole, UpdateRoleInput,
};
use serde_json::json;

use super::{
    super::{
        evaluate::is_known,
        property::{Change, Default as Otherwise, NAMES, Shape, TAGS, property},
    },
    holder::{role, user},
    policy::{self, HolderKind},
    *,
};

const POLICIES: Shape = Shape::Set(&Shape::Record(&[("PolicyName", Shape::Text), ("PolicyDocument", Shape::Document)]));
/// Default of a role's `MaxSessionDuration`.
const DEFAULT_SESSION_SECONDS: i64 = 3600;

pub(super) static USER: ResourceKind = ResourceKind {
    name: "AWS::IAM::User",
    properties: &[
        property("UserName", Shape::Text, Change::Replaces).or(Otherwise::Anything),
        property("Path", Shape::Text, Change::Never).or(Otherwise::Json("\"/\"")),
        property("Policies", POLICIES, Change::NotCompared),
        property("ManagedPolicyArns", NAMES, Change::NotCompared),
        property("Tags", TAGS, Change::InPlace),
    ],
    identity: Identity::Generated("UserName", ""),
    attributes: &["Ref", "Arn"],
    handler: &Users,
};

pub(super) static ROLE: ResourceKind = ResourceKind {
    name: "AWS::IAM::Role",
    properties: &[
        property("RoleName", Shape::Text, Change::Replaces).or(Otherwise::Anything),
        property("Path", Shape::Text, Change::Never).or(Otherwise::Json("\"/\"")),
        property("Description", Shape::Text, Change::InPlace),
        property("MaxSessionDuration", Shape::Number, Change::InPlace).or(Otherwise::Json("3600")),
        property("AssumeRolePolicyDocument", Shape::Document, Change::InPlace),
        property("Policies", POLICIES, Change::NotCompared),
        property("ManagedPolicyArns", NAMES, Change::NotCompared),
        property("Tags", TAGS, Change::InPlace),
    ],
    identity: Identity::Generated("RoleName", ""),
    attributes: &["Ref", "Arn", "RoleId"],
    handler: &Roles,
};

/// Predicts the ARN that the node will assign, such as `arn:aws:iam::<account>:role/<path and name>`.
pub(super) fn arn(context: &DeployContext, kind: &str, resource: &DesiredResource) -> String {
    let path = text(&resource.wanted, "Path").unwrap_or_else(|| "/".to_owned());
    format!("arn:aws:iam::{}:{kind}{path}{}", context.account, resource.id)
}

fn attributes(name: &str, arn: &str) -> Attributes {
    [("Ref".to_owned(), name.to_owned()), ("Arn".to_owned(), arn.to_owned())].into()
}

/// Expands a user or role into the principal itself and one resource for each of its policies.
fn with_policies(kind: HolderKind, mut resource: DesiredResource) -> Result<Vec<DesiredResource>, TemplateError> {
    if !resource.wanted.get("ManagedPolicyArns").is_none_or(is_known) {
        return Err(TemplateError::Name("ManagedPolicyArns"));
    }
    let arns: Vec<String> = verbatim(&resource.wanted, "ManagedPolicyArns").unwrap_or_default();
    let attached = arns.iter().map(|arn| policy::attached(kind, &resource.id, arn));
    let inline = resource.wanted.get("Policies").and_then(Value::as_array).into_iter().flatten();
    let inline = inline.filter_map(Value::as_object).map(|given| policy::inline(kind, &resource.id, given));
    let policies: Vec<DesiredResource> = attached.chain(inline).collect();
    resource.wanted.retain(|property, _| !["ManagedPolicyArns", "Policies"].contains(&property.as_str()));
    Ok([resource].into_iter().chain(policies).collect())
}

struct Users;

impl ResourceHandler for Users {
    fn list<'a>(&'a self, session: &'a Session) -> Pending<'a, BTreeMap<String, LiveResource>> {
        Box::pin(async {
            let input = ListUsersInput { max_items: Some(1000), ..Default::default() };
            let live = |user: iam::User| {
                let properties = [("Path".to_owned(), user.path.into())].into_iter().collect();
                let attributes = attributes(&user.user_name, &user.arn);
                (user.user_name, LiveResource { properties, attributes })
            };
            Ok(session.call_all::<ListUsers>(input).await?.users.into_iter().map(live).collect())
        })
    }

    fn fetch_details<'a>(
        &'a self,
        session: &'a Session,
        _: &'a Properties,
        live: &'a mut LiveResource,
    ) -> Pending<'a, ()> {
        Box::pin(async move {
            let name = live.attributes.get("Ref").cloned().unwrap_or_default();
            live.properties.insert("Tags".into(), json!(user::tags(session, &name).await?));
            Ok(())
        })
    }

    fn predict_attributes(&self, context: &DeployContext, resource: &DesiredResource) -> Attributes {
        attributes(&resource.id, &arn(context, "user", resource))
    }

    fn expand(&self, _: &DeployContext, resource: DesiredResource) -> Result<Vec<DesiredResource>, TemplateError> {
        with_policies(HolderKind::User, resource)
    }

    fn child_id_start(&self, id: &str) -> Option<String> {
        Some(policy::id(HolderKind::User, id, ""))
    }

    fn child_kind(&self) -> Option<&'static ResourceKind> {
        Some(&policy::KIND)
    }

    fn check(&self, id: &str, wanted: &Properties) -> Checked {
        CreateUser::check(&user_input(id, wanted))
    }

    fn create<'a>(&'a self, session: &'a Session, id: &'a str, wanted: &'a Properties) -> Pending<'a, Attributes> {
        Box::pin(async move {
            let made = session.call::<CreateUser>(&user_input(id, wanted)).await?.user;
            Ok(attributes(id, &made.arn))
        })
    }

    /// Updates the tags, which are the only property of a user that changes in place.
    fn update<'a>(&'a self, session: &'a Session, change: Update<'a>) -> Pending<'a, ()> {
        Box::pin(user::put_tags(session, change))
    }

    fn obstacles<'a>(
        &'a self,
        session: &'a Session,
        user: &'a StackResource,
        pruned: Pruned<'a>,
    ) -> Pending<'a, Vec<String>> {
        Box::pin(async move {
            let mut found = policy::foreign_policies(session, (HolderKind::User, &user.physical_id), pruned).await?;
            let input = ListAccessKeysInput { user_name: Some(user.physical_id.clone()), ..Default::default() };
            let keys = session.call::<ListAccessKeys>(&input).await?.access_key_metadata;
            found.extend(keys.iter().map(|key| format!("has the access key {}", key.access_key_id)));
            Ok(found)
        })
    }

    /// Deletes the user. This fails if the user still has access keys. They are deliberately not deleted here, because
    /// they may still be in use.
    fn delete<'a>(&'a self, session: &'a Session, id: &'a str, _: bool) -> Pending<'a, ()> {
        Box::pin(async move {
            session.call::<DeleteUser>(&DeleteUserInput { user_name: id.to_owned() }).await?;
            Ok(())
        })
    }
}

fn user_input(id: &str, wanted: &Properties) -> CreateUserInput {
    CreateUserInput {
        user_name: id.to_owned(),
        path: text(wanted, "Path"),
        permissions_boundary: None,
        tags: verbatim(wanted, "Tags").unwrap_or_default(),
    }
}

struct Roles;

impl ResourceHandler for Roles {
    fn list<'a>(&'a self, session: &'a Session) -> Pending<'a, BTreeMap<String, LiveResource>> {
        Box::pin(async {
            let input = ListRolesInput { max_items: Some(1000), ..Default::default() };
            let roles = session.call_all::<ListRoles>(input).await?.roles;
            Ok(roles.into_iter().map(|role| (role.role_name.clone(), live_role(role))).collect())
        })
    }

    fn fetch_details<'a>(
        &'a self,
        session: &'a Session,
        _: &'a Properties,
        live: &'a mut LiveResource,
    ) -> Pending<'a, ()> {
        Box::pin(async move {
            let name = live.attributes.get("Ref").cloned().unwrap_or_default();
            live.properties.insert("Tags".into(), json!(role::tags(session, &name).await?));
            Ok(())
        })
    }

    fn predict_attributes(&self, context: &DeployContext, resource: &DesiredResource) -> Attributes {
        attributes(&resource.id, &arn(context, "role", resource))
    }

    fn expand(&self, _: &DeployContext, resource: DesiredResource) -> Result<Vec<DesiredResource>, TemplateError> {
        with_policies(HolderKind::Role, resource)
    }

    fn child_id_start(&self, id: &str) -> Option<String> {
        Some(policy::id(HolderKind::Role, id, ""))
    }

    fn child_kind(&self) -> Option<&'static ResourceKind> {
        Some(&policy::KIND)
    }

    fn check(&self, id: &str, wanted: &Properties) -> Checked {
        CreateRole::check(&role_input(id, wanted))
    }

    fn create<'a>(&'a self, session: &'a Session, id: &'a str, wanted: &'a Properties) -> Pending<'a, Attributes> {
        Box::pin(
            async move { Ok(live_role(session.call::<CreateRole>(&role_input(id, wanted)).await?.role).attributes) },
        )
    }

    fn update<'a>(&'a self, session: &'a Session, change: Update<'a>) -> Pending<'a, ()> {
        Box::pin(async move {
            if change.touches(&["AssumeRolePolicyDocument"]) {
                let policy_document = document(change.wanted, "AssumeRolePolicyDocument").unwrap_or_default();
                let input = UpdateAssumeRolePolicyInput { role_name: change.id.to_owned(), policy_document };
                session.call::<UpdateAssumeRolePolicy>(&input).await?;
            }
            if change.touches(&["Description", "MaxSessionDuration"]) {
                let input = UpdateRoleInput {
                    role_name: change.id.to_owned(),
                    description: Some(text(change.wanted, "Description").unwrap_or_default()),
                    max_session_duration: Some(
                        verbatim(change.wanted, "MaxSessionDuration").unwrap_or(DEFAULT_SESSION_SECONDS),
                    ),
                };
                session.call::<UpdateRole>(&input).await?;
            }
            if change.touches(&["Tags"]) {
                role::put_tags(session, change).await?;
            }
            Ok(())
        })
    }

    fn obstacles<'a>(
        &'a self,
        session: &'a Session,
        role: &'a StackResource,
        pruned: Pruned<'a>,
    ) -> Pending<'a, Vec<String>> {
        Box::pin(policy::foreign_policies(session, (HolderKind::Role, &role.physical_id), pruned))
    }

    fn delete<'a>(&'a self, session: &'a Session, id: &'a str, _: bool) -> Pending<'a, ()> {
        Box::pin(async move {
            session.call::<DeleteRole>(&RoleInput { role_name: id.to_owned() }).await?;
            Ok(())
        })
    }
}

fn role_input(id: &str, wanted: &Properties) -> CreateRoleInput {
    CreateRoleInput {
        role_name: id.to_owned(),
        path: text(wanted, "Path"),
        assume_role_policy_document: document(wanted, "AssumeRolePolicyDocument").unwrap_or_default(),
        description: text(wanted, "Description"),
        max_session_duration: verbatim(wanted, "MaxSessionDuration"),
        permissions_boundary: None,
        tags: verbatim(wanted, "Tags").unwrap_or_default(),
    }
}

fn live_role(role: iam::Role) -> LiveResource {
    let mut attributes = attributes(&role.role_name, &role.arn);
    attributes.insert("RoleId".into(), role.role_id);
    let properties = [
        ("Path".to_owned(), json!(role.path)),
        ("Description".to_owned(), json!(role.description)),
        ("MaxSessionDuration".to_owned(), json!(role.max_session_duration)),
        ("AssumeRolePolicyDocument".to_owned(), json!(role.assume_role_policy_document.0)),
    ];
    LiveResource { properties: properties.into_iter().collect(), attributes }
}
