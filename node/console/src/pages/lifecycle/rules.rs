//! Lists, adds, changes and deletes the rules of a lifecycle policy. A form writes the other rules back unchanged.

use serde_json::{Value, json};

use super::{
    JSON_PATH, RULES_PATH, may_preview, preview, put, repository_input, requested_preview, rule, stored_policy,
    with_preview,
};
use crate::pages::{prelude::*, repositories};

/// Returns the repository's rules in the order of their priorities.
async fn stored_rules(cx: &Context<'_>, name: &str) -> Result<Vec<Value>, ApiError> {
    let Some(policy) = stored_policy(cx, name).await? else { return Ok(Vec::new()) };
    let policy: Value = serde_json::from_str(&policy).unwrap_or_default();
    let unreadable = || ApiError::new(ErrorCode::SERVER, "The stored lifecycle policy has no list of rules.");
    let mut rules = policy["rules"].as_array().cloned().ok_or_else(unreadable)?;
    rules.sort_by_key(rule::priority);
    Ok(rules)
}

/// Removes the rule whose priority the URL names, and returns it.
fn take_named(cx: &Context<'_>, rules: &mut Vec<Value>) -> Result<Value, ApiError> {
    let gone = || ApiError::new(ErrorCode::RESOURCE_NOT_FOUND, "This rule has been changed or deleted meanwhile.");
    let at = rules.iter().position(|it| rule::priority(it).to_string() == cx.query.get("rule")).ok_or_else(gone)?;
    Ok(rules.remove(at))
}

fn policy_text(mut rules: Vec<Value>) -> String {
    rules.sort_by_key(rule::priority);
    json!({"rules": rules}).to_string()
}

/// Lists the rules. A POST request also shows their preview.
pub(crate) async fn list(cx: &Context<'_>) -> Reply {
    let name = cx.query.get("name");
    let (rules, scope) = (stored_rules(cx, name).await?, Scope::Repository(name));
    let may_put = cx.allows::<PutLifecyclePolicy>(scope);
    let may_delete = if rules.len() == 1 { cx.allows::<DeleteLifecyclePolicy>(scope) } else { may_put };
    let rows = rules.iter().map(|it| {
        let priority = rule::priority(it).to_string();
        let to = |page: &str| url(&format!("/repository{RULES_PATH}{page}"), &[("name", name), ("rule", &priority)]);
        let actions = Html::default()
            + may_put.then(|| button(Tone::Plain, "Edit", &to("/edit")))
            + may_delete.then(|| button(Tone::Bad, "Delete", &to("/delete")));
        let [priority, images, condition, action] = rule::cells(it);
        [priority, images, condition, action, actions]
    });
    let headings = ["Priority", "Images", "Condition", "Effect", "Actions"];
    let table = table(headings, rows, "There are no rules yet, so no image expires.");
    let has_preview = !rules.is_empty() && may_preview(cx, name);
    let page = repositories::repository_page(cx, name)
        .action(has_preview.then(|| post_button(cx, "Preview", &cx.url_with(&[]))))
        .action(button(Tone::Plain, if may_put { "Edit JSON" } else { "View JSON" }, &repository_url(JSON_PATH, name)))
        .action(may_put.then(|| button(Tone::Accent, "Add rule", &repository_url("/lifecycle/rules/create", name))))
        .add(card("Lifecycle rules", muted("The cluster applies them every hour"), table));
    if cx.submission.is_none() || rules.is_empty() {
        return Ok(page.into());
    }
    Ok(match preview(cx, name, &policy_text(rules)).await {
        Ok(preview) => page.add(preview),
        Err(error) => page.failed(&error),
    }
    .into())
}

/// Adds a rule, or changes the one that the URL names.
pub(crate) async fn edit(cx: &Context<'_>) -> Reply {
    let name = cx.query.get("name");
    let mut rules = stored_rules(cx, name).await?;
    let (title, submit, old) = match cx.path.ends_with("/create") {
        true => ("Add a lifecycle rule", "Add rule", rule::suggested(&rules)),
        false => ("Edit a lifecycle rule", "Save", take_named(cx, &mut rules)?),
    };
    let mut page = repositories::page_below(title, name, RULES_PATH);
    if !rule::fits_form(&old) {
        let why = "The form would change a text of this rule, such as a line break, or a comma in a tag pattern.";
        let editor = button(Tone::Accent, "Edit JSON", &repository_url(JSON_PATH, name));
        return Ok(page.action(editor).add(notice(Tone::Warning, why)).into());
    }
    let mut form = with_preview(cx, name, Form::new(cx, submit, rule::fields(&old)));
    rules.push(rule::submitted(&form, &old));
    let policy = policy_text(rules);
    if rule::check(&mut form, &policy) {
        page = page.add(requested_preview(cx, &mut form, name, &policy).await);
    }
    form.finish(page, vec![put(name, policy)], &repository_url(RULES_PATH, name), "saved").await
}

pub(crate) async fn delete(cx: &Context<'_>) -> Reply {
    let name = cx.query.get("name");
    let mut rules = stored_rules(cx, name).await?;
    let deleted = table(["Priority", "Images", "Condition", "Effect"], [rule::cells(&take_named(cx, &mut rules)?)], "");
    let page = repositories::page_below("Delete a lifecycle rule", name, RULES_PATH).add(card("", None, deleted));
    let confirm = |warning: &str| Form::confirm(cx, "Delete rule", warning, Vec::new());
    let next = repository_url(RULES_PATH, name);
    // A policy cannot be empty.
    if rules.is_empty() {
        let form = confirm(&format!("This is the only rule, so the images of `{name}` will no longer expire."));
        let step = Step::new::<DeleteLifecyclePolicy>(&repository_input(name));
        return form.finish(page, vec![step], &next, "deleted").await;
    }
    let mut form = with_preview(cx, name, confirm("Later rules may then expire the images that this rule selects."));
    let policy = policy_text(rules);
    let page = page.add(requested_preview(cx, &mut form, name, &policy).await);
    form.finish(page, vec![put(name, policy)], &next, "deleted").await
}
