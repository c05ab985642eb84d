//! A repository's lifecycle policy as JSON, and the preview of what it would do. `rules` has the forms for its rules.

pub(crate) mod prefixes;
mod rule;
pub(crate) mod rules;

use super::{image_uses, prelude::*, repositories};

/// The paths of the list of rules and of the JSON editor, below `/repository`.
const RULES_PATH: &str = "/lifecycle/rules";
const JSON_PATH: &str = "/lifecycle";
const FIELD: &str = "lifecyclePolicyText";
const EXAMPLE: &str = r#"{"rules": [{
  "rulePriority": 1,
  "description": "Keep the 20 newest images",
  "selection": {"tagStatus": "any", "countType": "imageCountMoreThan", "countNumber": 20},
  "action": {"type": "expire"}
}]}"#;

fn repository_input(name: &str) -> RepositoryInput {
    RepositoryInput { repository_name: name.to_owned(), registry_id: None }
}

async fn stored_policy(cx: &Context<'_>, name: &str) -> Result<Option<String>, ApiError> {
    Ok(cx.find::<GetLifecyclePolicy>(&repository_input(name)).await?.map(|it| it.lifecycle_policy_text))
}

fn put(name: &str, lifecycle_policy_text: String) -> Step {
    let input = PutLifecyclePolicyInput { repository_name: name.to_owned(), lifecycle_policy_text, registry_id: None };
    Step::new::<PutLifecyclePolicy>(&input).about(FIELD)
}

pub(crate) async fn edit(cx: &Context<'_>) -> Reply {
    let name = cx.query.get("name");
    let policy = stored_policy(cx, name).await?;
    let field = Field::json(
        FIELD,
        "Lifecycle policy (JSON)",
        if policy.is_some() { 20 } else { 9 },
        policy.as_deref().unwrap_or_default(),
    )
    .help("Preview shows the images that this text would expire or archive, without saving it.");
    let mut form = with_preview(cx, name, Form::new(cx, "Save policy", vec![field]));
    let may_delete = policy.is_some() && cx.allows::<DeleteLifecyclePolicy>(Scope::Repository(name));
    let delete = may_delete.then(|| button(Tone::Bad, "Delete policy", &repository_url("/lifecycle/delete", name)));
    let typed = form.get(FIELD).to_owned();
    let example = || card("There is no policy yet. Here is an example.", None, command(EXAMPLE));
    let above = requested_preview(cx, &mut form, name, &typed).await.or_else(|| policy.is_none().then(example));
    let page = repositories::page_below("Lifecycle policy as JSON", name, RULES_PATH).action(delete).add(above);
    form.finish(page, vec![put(name, typed)], &cx.url_with(&[]), "saved").await
}

fn may_preview(cx: &Context<'_>, name: &str) -> bool {
    let scope = Scope::Repository(name);
    cx.allows::<StartLifecyclePolicyPreview>(scope) && cx.allows::<GetLifecyclePolicyPreview>(scope)
}

fn with_preview<'a>(cx: &Context<'_>, name: &str, form: Form<'a>) -> Form<'a> {
    if may_preview(cx, name) { form.with_preview("Preview") } else { form }
}

/// Returns the preview of `policy` if the user has pressed that button. The form shows a failure.
async fn requested_preview(cx: &Context<'_>, form: &mut Form<'_>, name: &str, policy: &str) -> Option<Html> {
    if form.intent() != "preview" || !form.can_change() {
        return None;
    }
    preview(cx, name, policy).await.inspect_err(|error| form.report(error, FIELD)).ok()
}

async fn preview(cx: &Context<'_>, name: &str, policy: &str) -> Result<Html, ApiError> {
    let (repository_name, lifecycle_policy_text) = (name.to_owned(), Some(policy.to_owned()));
    let input = StartLifecyclePolicyPreviewInput { repository_name, lifecycle_policy_text, registry_id: None };
    cx.call::<StartLifecyclePolicyPreview>(&input).await?;
    let input = GetLifecyclePolicyPreviewInput { repository_name: name.to_owned(), ..Default::default() };
    let found = cx.call::<GetLifecyclePolicyPreview>(&input).await?;
    // A repository has only one preview.
    if found.lifecycle_policy_text != policy {
        return Err(ApiError::new(ErrorCode::VALIDATION, "Someone else has just started another preview. Try again."));
    }
    let rows = found.preview_results.iter().map(|image| {
        let action = match image.action.r#type.as_str() {
            "EXPIRE" => badge(Tone::Bad, "Expire"),
            _ => badge(Tone::Warning, "Archive"),
        };
        [
            digest_link(&image.image_digest, &image_url("", name, &image.image_digest)),
            text(image.image_tags.join(", ")).or("None"),
            ago(cx, image.image_pushed_at),
            action + muted(format!("by rule {}", image.applied_rule_priority)),
        ]
    });
    let archived = found.summary.transitioning_image_total_counts.iter().flatten().map(|it| it.image_total_count).sum();
    let expired = count(found.summary.expiring_image_total_count, "image");
    let totals = muted(format!("{expired} would expire, and {} would be archived", number(archived)));
    let table = table(["Image", "Tags", "Added", "Action"], rows, "This policy would not change anything now.");
    let more = found.next_token.map(|_| paragraph("Only the first images are listed."));
    Ok(card("Preview", totals, table + more + image_uses::preview_warning(cx, name).await?))
}

pub(crate) async fn delete(cx: &Context<'_>) -> Reply {
    let name = cx.query.get("name");
    let form =
        Form::confirm(cx, "Delete policy", &format!("The images of `{name}` will no longer expire."), Vec::new());
    let page = repositories::page_below("Delete the lifecycle policy", name, RULES_PATH);
    let step = Step::new::<DeleteLifecyclePolicy>(&repository_input(name));
    form.finish(page, vec![step], &repository_url(RULES_PATH, name), "deleted").await
}
