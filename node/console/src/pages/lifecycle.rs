//! A repository's lifecycle policy, and the preview of what it would do.

use super::{prelude::*, repositories};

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

pub(crate) async fn edit(cx: &Context<'_>) -> Reply {
    let name = cx.query.get("name");
    let policy = cx.find::<GetLifecyclePolicy>(&repository_input(name)).await?.map(|it| it.lifecycle_policy_text);
    let field = Field::json(
        FIELD,
        "Lifecycle policy (JSON)",
        if policy.is_some() { 20 } else { 9 },
        policy.as_deref().unwrap_or_default(),
    )
    .help("Preview shows the images that this text would expire or archive, without saving it.");
    let mut form = Form::new(cx, "Save policy", vec![field]).with_preview("Preview");
    let may_delete = policy.is_some() && cx.allows::<DeleteLifecyclePolicy>(Scope::Repository(name));
    let delete = may_delete.then(|| button(Tone::Bad, "Delete policy", &repository_url("/lifecycle/delete", name)));
    let mut page = repositories::repository_page(cx, name).action(delete);
    if form.intent() == "preview" && form.can_change() {
        match preview(cx, name, form.get(FIELD)).await {
            Ok(preview) => page = page.add(preview),
            Err(error) => form.report(&error, FIELD),
        }
    } else if policy.is_none() {
        page = page.add(card("There is no policy yet. Here is an example.", None, command(EXAMPLE)));
    }
    let lifecycle_policy_text = form.get(FIELD).to_owned();
    let input = PutLifecyclePolicyInput { repository_name: name.to_owned(), lifecycle_policy_text, registry_id: None };
    form.finish(page, vec![Step::new::<PutLifecyclePolicy>(&input).about(FIELD)], &cx.url_with(&[]), "saved").await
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
    Ok(card("Preview", totals, table + found.next_token.map(|_| paragraph("Only the first images are listed."))))
}

pub(crate) async fn delete(cx: &Context<'_>) -> Reply {
    let name = cx.query.get("name");
    let form =
        Form::confirm(cx, "Delete policy", &format!("The images of `{name}` will no longer expire."), Vec::new());
    let page = repositories::page_below("Delete the lifecycle policy", name, "/lifecycle");
    let step = Step::new::<DeleteLifecyclePolicy>(&repository_input(name));
    form.finish(page, vec![step], &repository_url("/lifecycle", name), "deleted").await
}
