//! Lists users and roles and shows their policies. Robots and keys are further tabs of the same page.

use flotilla_aws::iam::{self, role, trust::GroupTrust, user};

use super::{keys, permissions::account_warning, prelude::*};
use crate::format::duration;

/// Returns the tabs that the user may open, each with its path.
pub(crate) fn tabs(cx: &Context<'_>) -> Vec<(&'static str, &'static str)> {
    let tabs = [
        ("Robots", "/identities/robots", cx.allows::<ListRobots>(Scope::Cluster)),
        ("Roles", "/identities/roles", cx.allows::<iam::ListRoles>(Scope::Cluster)),
        ("Users", "/identities/users", cx.allows::<iam::ListUsers>(Scope::Cluster)),
        ("Access keys", "/identities/keys", cx.allows::<ListAccessKeys>(Scope::Cluster)),
    ];
    tabs.into_iter().filter(|(_, _, is_allowed)| *is_allowed).map(|(text, path, _)| (text, path)).collect()
}

pub(crate) async fn first_tab(cx: &Context<'_>) -> Reply {
    Ok(Outcome::redirect(url(tabs(cx).first().map_or("/identities/robots", |(_, path)| path), &[])))
}

pub(super) fn page(cx: &Context<'_>) -> Page {
    let page = Page::new("Identities").intro("Everybody who can sign in. A use appears here within a minute.");
    tabs(cx).into_iter().fold(page, |page, (text, path)| page.tab(cx, text, url(path, &[])))
}

/// Shows the time of a last use, in seconds since the Unix epoch.
pub(super) fn used(cx: &Context<'_>, at: Option<f64>) -> Html {
    at.map_or_else(|| muted("No use recorded"), |at| ago(cx, at))
}

pub(crate) async fn users(cx: &Context<'_>) -> Reply {
    let input =
        iam::ListUsersInput { path_prefix: None, marker: cx.query.optional("after"), max_items: Some(PAGE_SIZE) };
    let found = cx.call::<iam::ListUsers>(&input).await?;
    let all_keys = keys::all_if_allowed(cx).await?;
    let rows = found.users.iter().map(|user| {
        let count = all_keys.as_ref().map(|keys| keys.iter().filter(|key| key.principal_arn == user.arn).count());
        [
            link(&user.user_name, &url("/identities/users/show", &[("name", &user.user_name)])),
            count.map(|count| text(count.to_string())).unwrap_or_default(),
            ago(cx, user.create_date.0.seconds()),
            keys::last_use(cx, all_keys.as_deref(), &user.arn),
        ]
    });
    let table = table(["User", "Keys", "Created", "Last used"], rows, "There are no users.");
    Ok(page(cx).add(card("", None, table)).add(pager(cx, found.marker.as_deref())).into())
}

pub(crate) async fn roles(cx: &Context<'_>) -> Reply {
    let input =
        iam::ListRolesInput { path_prefix: None, marker: cx.query.optional("after"), max_items: Some(PAGE_SIZE) };
    let found = cx.call::<iam::ListRoles>(&input).await?;
    let rows = found.roles.iter().map(|role| {
        let name = link(&role.role_name, &url("/identities/roles/show", &[("name", &role.role_name)]));
        let created = ago(cx, role.create_date.0.seconds());
        [name + role.description.as_ref().map(detail), groups(role), created, last_use(cx, role)]
    });
    let table = table(["Role", "Groups", "Created", "Last used"], rows, "There are no roles.");
    Ok(page(cx).add(card("", None, table)).add(pager(cx, found.marker.as_deref())).into())
}

/// Adds the policies of a user or role to a page. The arguments after its name are the operations that read them.
macro_rules! with_policies {
    ($cx:ident, $page:expr, $name:expr, $kind:ident: $attached:ident $list:ident $get:ident) => {{
        let listing = $kind::Listing { owner: $name.clone(), ..Default::default() };
        let attached = $cx.call_if_allowed::<$kind::$attached>(Scope::Cluster, &listing).await?;
        let inline = $cx.call_if_allowed::<$kind::$list>(Scope::Cluster, &listing).await?;
        let is_complete = attached.is_some() && inline.is_some();
        let mut policies = Vec::new();
        for policy in attached.unwrap_or_default().attached_policies {
            policies.push((format!("Managed policy {}", policy.policy_name), managed($cx, &policy.policy_arn).await?));
        }
        for policy_name in inline.unwrap_or_default().policy_names {
            let title = format!("Inline policy {policy_name}");
            let input = $kind::PolicyNamed { owner: $name.clone(), policy_name };
            let found = $cx.call_if_allowed::<$kind::$get>(Scope::Cluster, &input).await?;
            policies.push((title, found.map_or_else(unreadable, |found| document($cx, &found.policy_document.0))));
        }
        add_policies($page, policies, is_complete)
    }};
}

pub(crate) async fn show_user(cx: &Context<'_>) -> Reply {
    let input = iam::GetUserInput { user_name: Some(cx.query.get("name").to_owned()) };
    let found = cx.call::<iam::GetUser>(&input).await?.user;
    let facts = facts(vec![("Created", ago(cx, found.create_date.0.seconds())), ("ARN", code(&found.arn))]);
    let page = Page::new(format!("User {}", found.user_name))
        .below("Users", url("/identities/users", &[]))
        .add(card("", None, facts))
        .add(keys::of_owner(cx, keys::Owner::User(&found.user_name), &found.arn).await?);
    Ok(with_policies!(cx, page, found.user_name, user: ListAttachedUserPolicies ListUserPolicies GetUserPolicy).into())
}

pub(crate) async fn show_role(cx: &Context<'_>) -> Reply {
    let found = cx.call::<iam::GetRole>(&iam::RoleInput { role_name: cx.query.get("name").to_owned() }).await?.role;
    let facts = facts(vec![
        ("Groups", groups(&found)),
        ("Sessions", text(format!("Up to {}", duration(found.max_session_duration.unsigned_abs())))),
        ("Created", ago(cx, found.create_date.0.seconds())),
        ("Last used", last_use(cx, &found)),
        ("ARN", code(&found.arn)),
    ]);
    let page = Page::new(format!("Role {}", found.role_name))
        .below("Roles", url("/identities/roles", &[]))
        .add(card("", None, facts))
        .add(card("Trust policy", None, document(cx, &found.assume_role_policy_document.0)));
    Ok(with_policies!(cx, page, found.role_name, role: ListAttachedRolePolicies ListRolePolicies GetRolePolicy).into())
}

fn add_policies(page: Page, policies: Vec<(String, Html)>, is_complete: bool) -> Page {
    let remark = match (is_complete, policies.is_empty()) {
        (false, _) => Some("You may not list all of its policies."),
        (true, true) => Some("It has no policies of its own."),
        (true, false) => None,
    };
    let page = policies.into_iter().fold(page, |page, (title, body)| page.add(card(&title, None, body)));
    page.add(remark.map(|remark| card("Policies", None, empty(remark))))
}

async fn managed(cx: &Context<'_>, arn: &str) -> Result<Html, ApiError> {
    if arn.starts_with("arn:aws:iam::aws:") {
        return Ok(empty("This policy is built in, and allows the same as in AWS."));
    }
    let input = iam::PolicyInput { policy_arn: arn.to_owned() };
    let Some(found) = cx.call_if_allowed::<iam::GetPolicy>(Scope::Cluster, &input).await? else {
        return Ok(unreadable());
    };
    let input = iam::PolicyVersionInput { policy_arn: input.policy_arn, version_id: found.policy.default_version_id };
    let version = cx.call_if_allowed::<iam::GetPolicyVersion>(Scope::Cluster, &input).await?;
    let text = version.and_then(|version| version.policy_version.document);
    Ok(text.map_or_else(unreadable, |text| document(cx, &text.0)))
}

fn document(cx: &Context<'_>, text: &str) -> Html {
    let indented = serde_json::from_str::<serde_json::Value>(text).map(|policy| format!("{policy:#}"));
    Html::default() + account_warning(cx, text) + command(indented.as_deref().unwrap_or(text))
}

fn unreadable() -> Html {
    empty("You may not read this policy.")
}

fn groups(role: &iam::Role) -> Html {
    let trust = GroupTrust::parse(&role.assume_role_policy_document.0);
    trust.iter().flat_map(|trust| &trust.groups).map(|group| badge(Tone::Plain, group)).collect()
}

fn last_use(cx: &Context<'_>, role: &iam::Role) -> Html {
    used(cx, role.role_last_used.as_ref().map(|last| last.last_used_date.0.seconds()))
}
