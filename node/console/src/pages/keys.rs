//! Lists access keys, and creates, disables, enables and deletes them.

use flotilla_aws::{Operation, iam};

use super::{identities, prelude::*, robots};

const PATH: &str = "/identities/keys";
const TITLE: &str = "Access keys";
/// Maximum number of pages of 1,000 keys that are read. They hold two keys of every user and robot, and root's.
const MAX_KEY_PAGES: usize = 5;

#[derive(Clone, Copy)]
pub(super) enum Owner<'a> {
    Root,
    User(&'a str),
    Robot(&'a str),
    /// Another account, which replicates into this cluster.
    Account(&'a str),
}

impl<'a> Owner<'a> {
    fn of(key: &'a AccessKey) -> Self {
        let robot = key.robot_name.as_deref().map(Self::Robot);
        robot
            .or(key.account_id.as_deref().map(Self::Account))
            .or(key.user_name.as_deref().map(Self::User))
            .unwrap_or(Self::Root)
    }

    fn name(self) -> &'a str {
        if let Self::User(name) | Self::Robot(name) | Self::Account(name) = self { name } else { "root" }
    }

    fn url(self) -> String {
        match self {
            Self::Root | Self::Account(_) => url(PATH, &[]),
            Self::User(name) => url("/identities/users/show", &[("name", name)]),
            Self::Robot(name) => robots::robot_url("/show", name),
        }
    }

    fn kind(self) -> &'static str {
        match self {
            Self::Root => "root",
            Self::User(_) => "user",
            Self::Robot(_) => "robot",
            Self::Account(_) => "account",
        }
    }

    /// Returns the button that leads to a new key, if the user may create one. `replaced` is the key to rotate.
    fn create_button(self, cx: &Context<'_>, text: &str, replaced: &str) -> Option<Html> {
        let is_allowed = match self {
            Self::User(_) => cx.allows::<iam::CreateAccessKey>(Scope::Cluster),
            Self::Account(_) => cx.allows::<CreateAccountKey>(Scope::Cluster),
            Self::Root | Self::Robot(_) => cx.allows::<CreateAccessKey>(Scope::Cluster),
        };
        let href = url("/identities/keys/create", &[(self.kind(), self.name()), ("replaces", replaced)]);
        is_allowed.then(|| button(Tone::Plain, text, &href))
    }
}

pub(crate) async fn list(cx: &Context<'_>) -> Reply {
    let input = ListAccessKeysInput { next_token: cx.query.optional("after"), max_results: Some(PAGE_SIZE) };
    let found = cx.call::<ListAccessKeys>(&input).await?;
    let table = key_table(cx, &found.access_keys, true).await?;
    Ok(identities::page(cx).add(card("", None, table)).add(pager(cx, found.next_token.as_deref())).into())
}

pub(crate) async fn create(cx: &Context<'_>) -> Reply {
    let account = cx.query.get("account");
    let owner = match (cx.query.get("robot"), cx.query.get("user"), cx.query.get("root")) {
        ("", "", "") if !account.is_empty() => {
            CreateAccountKey::check(&CreateAccountKeyInput { account_id: account.to_owned() })?;
            Owner::Account(account)
        }
        ("", "", "") => return Err(ApiError::new(ErrorCode::INVALID_PARAMETER, "The address names no owner.")),
        ("", "", _) => Owner::Root,
        ("", name, _) => Owner::User(name),
        (name, _, _) => Owner::Robot(name),
    };
    cx.query.optional("replaces").as_deref().map_or(Ok(()), check_id)?;
    let mut fields = Vec::new();
    if let Owner::Robot(name) = owner {
        let is_expired = cx.allows::<ListRobots>(Scope::Cluster) && robots::describe(cx, name).await?.expired;
        let field = robots::expiry_field("As before", if is_expired { "90" } else { "" });
        fields.push(field.help("This applies to the robot, and so to both keys. A key that has expired is deleted."));
    }
    let lead = format!(
        "This creates a key for `{}`. An earlier key keeps working, so that clients can switch without an outage: \
         disable it afterwards, and then delete it. A user, robot or other account can have two keys.",
        owner.name()
    );
    let mut form = Form::new(cx, "Create key", fields).lead(&lead);
    let step = creation(cx, &mut form, owner);
    let page = |title: &str| Page::new(format!("{title} {}", owner.name())).below(TITLE, url(PATH, &[]));
    form.finish_showing(page("Create a key for"), vec![step], &owner.url(), |outputs| {
        let key = match owner {
            Owner::User(_) => outputs.of::<iam::CreateAccessKey>().map(|made| NewAccessKey {
                access_key_id: made.access_key.access_key_id.clone(),
                secret_access_key: made.access_key.secret_access_key.0.clone(),
                principal_arn: String::new(),
            }),
            Owner::Account(_) => outputs.of::<CreateAccountKey>().map(|made| made.access_key),
            Owner::Root | Owner::Robot(_) => outputs.of::<CreateAccessKey>().map(|made| made.access_key),
        };
        page("New key of").action(button(Tone::Plain, "Done", &owner.url())).add(key.map(|key| new_key(cx, &key)))
    })
    .await
}

fn creation(cx: &Context<'_>, form: &mut Form<'_>, owner: Owner<'_>) -> Step {
    let robot_name = match owner {
        Owner::User(name) => {
            return Step::new::<iam::CreateAccessKey>(&iam::CreateAccessKeyInput { user_name: Some(name.to_owned()) });
        }
        Owner::Account(id) => {
            let step = Step::new::<CreateAccountKey>(&CreateAccountKeyInput { account_id: id.to_owned() });
            return step.shown_as_flotilla(cx, &["key", "create", "--for-account", id]);
        }
        Owner::Robot(name) => Some(name.to_owned()),
        Owner::Root => None,
    };
    let step = Step::new::<CreateAccessKey>(&CreateAccessKeyInput { robot_name, expires_at: robots::expiry(cx, form) });
    let expires = form.optional("expiresAt").map(|days| format!("--expires={days}d"));
    match cx.query.get("replaces") {
        "" => step.shown_as(
            Step::new::<iam::CreateAccessKey>(&iam::CreateAccessKeyInput { user_name: cx.query.optional("robot") })
                .command(cx),
        ),
        id => {
            step.shown_as_flotilla(cx, &[vec!["key", "rotate", id], expires.as_deref().into_iter().collect()].concat())
        }
    }
}

/// Disables, enables or deletes a key, as the path says.
pub(crate) async fn change(cx: &Context<'_>) -> Reply {
    let id = cx.query.get("id");
    check_id(id)?;
    let key = all_if_allowed(cx).await?.into_iter().flatten().find(|key| key.access_key_id == id);
    let whose = key.as_ref().map(|key| format!(" of `{}`", Owner::of(key).name())).unwrap_or_default();
    let update = |enabled| {
        Step::new::<UpdateAccessKey>(&UpdateAccessKeyInput { access_key_id: id.to_owned(), enabled: Some(enabled) })
    };
    let (title, verb, effect, step) = match cx.path.rsplit('/').next() {
        Some("enable") => ("Enable key", "enable", "will work again", update(true)),
        Some("disable") => ("Disable key", "disable", "and its logins will be refused at once", update(false)),
        _ => {
            let step = Step::new::<DeleteAccessKey>(&DeleteAccessKeyInput { access_key_id: id.to_owned() });
            ("Delete key", "delete", "and its logins will be refused at once, and for good", step)
        }
    };
    let text = format!("The key `{id}`{whose} {effect}.");
    let form = match verb {
        "enable" => Form::new(cx, title, Vec::new()).lead(&text),
        _ => Form::confirm(cx, title, &text, Vec::new()),
    };
    let next = key.as_ref().map_or(Owner::Root, Owner::of).url();
    let (page, step) = (Page::new(title).below(TITLE, url(PATH, &[])), step.shown_as_flotilla(cx, &["key", verb, id]));
    form.finish(page, vec![step], &next, if verb == "delete" { "deleted" } else { "saved" }).await
}

/// Checks a key's id from the URL, so that a link cannot put an option into the equivalent command.
fn check_id(id: &str) -> Result<(), ApiError> {
    Ok(DeleteAccessKey::check(&DeleteAccessKeyInput { access_key_id: id.to_owned() })?)
}

/// Shows a new key with its secret. Only the answer to the form that made the key can show this.
pub(super) fn new_key(cx: &Context<'_>, key: &NewAccessKey) -> Html {
    let facts = facts(vec![("Access key", code(&key.access_key_id)), ("Secret", code(&key.secret_access_key))]);
    notice(Tone::Warning, "Copy the secret now. It is not shown again.")
        + card("New access key", None, facts)
        + card("Sign in with docker", None, command(&key.docker_login(&cx.request.host)))
}

/// Returns the card with the keys of one user or robot, if the user may see keys.
pub(super) async fn of_owner(cx: &Context<'_>, owner: Owner<'_>, arn: &str) -> Result<Option<Html>, ApiError> {
    let Some(mut keys) = all_if_allowed(cx).await? else { return Ok(None) };
    keys.retain(|key| key.principal_arn == arn);
    let create = owner.create_button(cx, "Create key", "").filter(|_| keys.is_empty());
    Ok(Some(card(TITLE, create, key_table(cx, &keys, false).await?)))
}

pub(super) async fn all_if_allowed(cx: &Context<'_>) -> Result<Option<Vec<AccessKey>>, ApiError> {
    if !cx.allows::<ListAccessKeys>(Scope::Cluster) {
        return Ok(None);
    }
    let (mut keys, mut next_token) = (Vec::new(), None);
    for _ in 0..MAX_KEY_PAGES {
        let page = cx.call::<ListAccessKeys>(&ListAccessKeysInput { next_token, max_results: Some(1_000) }).await?;
        keys.extend(page.access_keys);
        next_token = page.next_token;
        if next_token.is_none() {
            break;
        }
    }
    Ok(Some(keys))
}

/// Shows the last use of any present key of the principal `arn`. It is empty if the user may not see keys.
pub(super) fn last_use(cx: &Context<'_>, keys: Option<&[AccessKey]>, arn: &str) -> Html {
    let Some(keys) = keys else { return Html::default() };
    let uses = keys.iter().filter(|key| key.principal_arn == arn).filter_map(|key| key.last_used_at);
    identities::used(cx, uses.reduce(f64::max))
}

async fn key_table(cx: &Context<'_>, keys: &[AccessKey], shows_owners: bool) -> Result<Html, ApiError> {
    let robots = if cx.allows::<ListRobots>(Scope::Cluster) { robots::all(cx).await? } else { Vec::new() };
    let may_update = cx.allows::<UpdateAccessKey>(Scope::Cluster);
    let may_delete = cx.allows::<DeleteAccessKey>(Scope::Cluster);
    let rows = keys.iter().map(|key| {
        let (owner, id) = (Owner::of(key), &key.access_key_id);
        let to = |tone, text: &str| button(tone, text, &url(&format!("{PATH}/{}", text.to_lowercase()), &[("id", id)]));
        let is_expired = robots.iter().any(|robot| robot.expired && robot.principal_arn == key.principal_arn);
        let state = match (key.enabled, is_expired) {
            (false, _) => badge(Tone::Plain, "Disabled"),
            (true, true) => badge(Tone::Bad, "Expired"),
            (true, false) => badge(Tone::Good, "Enabled"),
        };
        let whose = match owner {
            _ if !shows_owners => Html::default(),
            Owner::Root => text("root"),
            Owner::Account(id) => text(id) + detail("another account"),
            _ => link(owner.name(), &owner.url()) + detail(owner.kind()),
        };
        let actions = Html::default()
            + owner.create_button(cx, "Rotate", id)
            + may_update.then(|| to(Tone::Plain, if key.enabled { "Disable" } else { "Enable" }))
            + may_delete.then(|| to(Tone::Bad, "Delete"));
        [code(id), whose, state, ago(cx, key.created_at), identities::used(cx, key.last_used_at), actions]
    });
    Ok(table(["Key", "Owner", "State", "Created", "Last used", "Actions"], rows, "There are no keys."))
}
