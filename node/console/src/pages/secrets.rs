//! The credentials of upstream registries. No page asks for a value, so none can show one.

use flotilla_aws::secretsmanager::{
    DeleteSecret, DeleteSecretInput, ListSecrets, ListSecretsInput, NAME_PREFIX, PutSecretValue, RestoreSecret,
    RestoreSecretInput, SecretListEntry,
};
use flotilla_registry::secret::CURRENT;

use super::{cache_rules, credential_fields as credential, prelude::*, remotes};

const PATH: &str = "/registry/secrets";
const TITLE: &str = "Secrets";

pub(crate) async fn list(cx: &Context<'_>) -> Reply {
    let input = ListSecretsInput {
        include_planned_deletion: Some(true),
        max_results: Some(PAGE_SIZE),
        next_token: cx.query.optional("after"),
        ..Default::default()
    };
    let found = cx.call::<ListSecrets>(&input).await?;
    let rules = cache_rules::visible_rules(cx).await?;
    let remotes = remotes::visible(cx).await?;
    let sees_rules = cx.allows::<DescribePullThroughCacheRules>(Scope::Registry);
    let rows = found.secret_list.iter().map(|secret| {
        let uses = |rule: &&PullThroughCacheRule| {
            rule.credential_arn.as_ref().is_some_and(|arn| credential::names(arn, secret))
        };
        let writes = |remote: &&RemoteDescription| {
            remote.credential_arn.as_ref().is_some_and(|arn| credential::names(arn, secret))
        };
        let readers = rules.iter().filter(uses).map(|rule| badge(Tone::Plain, &rule.ecr_repository_prefix));
        let writers =
            remotes.iter().filter(writes).map(|remote| badge(Tone::Warning, format!("remote {}", remote.name)));
        let users: Html = readers.chain(writers).collect();
        [
            text(credential::short_name(&secret.name)) + state(secret) + secret.description.as_ref().map(detail),
            if sees_rules { users.or("None") } else { users },
            ago(cx, secret.last_changed_date),
            actions(cx, secret),
        ]
    });
    let table = table(["Name", "Cache rules and remotes", "Changed", "Actions"], rows, "There are no secrets yet.");
    // Whether the user may create a secret depends on its name, which is not known yet.
    Ok(Page::new(TITLE)
        .intro("Cache rules, migrations and remotes sign in with these credentials. The console never shows a value.")
        .action(button(Tone::Accent, "Create secret", &url("/registry/secrets/create", &[])))
        .add(card("", None, table))
        .add(pager(cx, found.next_token.as_deref()))
        .into())
}

fn state(secret: &SecretListEntry) -> Option<Html> {
    let has_value = secret.secret_versions_to_stages.values().flatten().any(|stage| stage == CURRENT);
    match secret.deleted_date {
        Some(_) => Some(badge(Tone::Bad, "Scheduled for deletion")),
        None => (!has_value).then(|| badge(Tone::Warning, "No value")),
    }
}

fn actions(cx: &Context<'_>, secret: &SecretListEntry) -> Html {
    let to = |page: &str| url(&format!("{PATH}{page}"), &[("name", credential::short_name(&secret.name))]);
    let scope = Scope::Secret(&secret.name);
    let first = match secret.deleted_date {
        Some(_) => cx.allows::<RestoreSecret>(scope).then(|| button(Tone::Plain, "Restore", &to("/restore"))),
        None => cx.allows::<PutSecretValue>(scope).then(|| button(Tone::Plain, "Replace value", &to("/edit"))),
    };
    first.unwrap_or_default() + cx.allows::<DeleteSecret>(scope).then(|| button(Tone::Bad, "Delete", &to("/delete")))
}

fn full_name(name: &str) -> String {
    format!("{NAME_PREFIX}{}", name.strip_prefix(NAME_PREFIX).unwrap_or(name))
}

/// Shows or carries out a form below the list. A user who may not open the list stays on the form.
async fn finish(cx: &Context<'_>, form: Form<'_>, title: &str, step: Step, done: &str) -> Reply {
    if cx.allows::<ListSecrets>(Scope::Registry) {
        form.finish(Page::new(title).below(TITLE, url(PATH, &[])), vec![step], &url(PATH, &[]), done).await
    } else {
        form.finish(Page::new(title), vec![step], &cx.url_with(&[]), done).await
    }
}

pub(crate) async fn create(cx: &Context<'_>) -> Reply {
    let name = Field::text("name", "Name")
        .placeholder("docker-hub")
        .help(format!("The AWS API calls the secret `{NAME_PREFIX}NAME`. Choose it afterwards in a cache rule."))
        .blamed_for(&["ResourceExistsException", "InvalidRequestException"]);
    let mut form = Form::new(cx, "Create secret", [name].into_iter().chain(credential::value_fields()).collect());
    if !form.is_on("name") {
        form.refuse("name", "This field is required.");
    }
    let name = full_name(form.get("name"));
    let step = credential::create_step(cx, &mut form, &name);
    finish(cx, form, "Create secret", step, "created").await
}

pub(crate) async fn replace(cx: &Context<'_>) -> Reply {
    let name = cx.query.get("name");
    let lead = format!("All rules with the credential `{name}` use the new value at once.");
    let mut form = Form::new(cx, "Replace value", credential::value_fields()).lead(&lead);
    let step = credential::replace_step(cx, &mut form, &full_name(name));
    finish(cx, form, "Replace a secret's value", step, "saved").await
}

pub(crate) async fn delete(cx: &Context<'_>) -> Reply {
    let name = cx.query.get("name");
    let warning = format!(
        "Cache rules with the credential `{name}` stop contacting their upstream at once, and serve only the images \
         that they have. Migrations and remotes with it stop too. The secret can be restored for 30 days, and its \
         name stays taken."
    );
    let now = Field::checkbox("now", "Delete it now and for good", false);
    let form = Form::confirm(cx, "Delete secret", &warning, vec![now]);
    let input = DeleteSecretInput {
        secret_id: full_name(name),
        force_delete_without_recovery: form.is_on("now").then_some(true),
        ..Default::default()
    };
    finish(cx, form, "Delete secret", Step::new::<DeleteSecret>(&input), "deleted").await
}

pub(crate) async fn restore(cx: &Context<'_>) -> Reply {
    let name = cx.query.get("name");
    let lead = format!("This cancels the deletion of `{name}`. Its cache rules use it again.");
    let form = Form::new(cx, "Restore secret", Vec::new()).lead(&lead);
    let step = Step::new::<RestoreSecret>(&RestoreSecretInput { secret_id: full_name(name) });
    finish(cx, form, "Restore secret", step, "saved").await
}
