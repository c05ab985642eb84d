//! Blocks images, and lists and lifts the blocks.

use super::{image, prelude::*, repositories};
use crate::format::principal_name;

pub(crate) async fn list(cx: &Context<'_>) -> Reply {
    let input = ListBlockedImagesInput { next_token: cx.query.optional("after"), max_results: Some(PAGE_SIZE) };
    let found = cx.call::<ListBlockedImages>(&input).await?;
    let may_unblock = cx.allows::<UnblockImage>(Scope::Registry);
    let rows = found.blocked_images.iter().map(|block| {
        let unblock = button(Tone::Plain, "Unblock", &url("/repositories/unblock", &[("image", &block.image)]));
        let by = ago(cx, block.blocked_at) + detail(format!("by {}", principal_name(&block.blocked_by)));
        [code(&block.image), text(&block.reason), by, if may_unblock { unblock } else { Html::default() }]
    });
    let table = table(["Image", "Reason", "Blocked", "Actions"], rows, "No image is blocked.");
    Ok(repositories::list_page(cx).add(card("", None, table)).add(pager(cx, found.next_token.as_deref())).into())
}

/// Asks which of a page's images are blocked.
pub(super) async fn check(
    cx: &Context<'_>,
    repository: &str,
    images: &[ImageDetail],
) -> Result<CheckImagesOutput, ApiError> {
    if images.is_empty() {
        return Ok(CheckImagesOutput::default());
    }
    let image_digests = images.iter().map(|image| image.image_digest.clone()).collect();
    let input = CheckImagesInput { repository_name: repository.to_owned(), image_digests, blocks_only: Some(true) };
    match cx.call::<CheckImages>(&input).await {
        Err(error) if error.code == ErrorCode::ACCESS_DENIED => Ok(CheckImagesOutput::default()),
        checked => checked,
    }
}

pub(super) fn badge_of(checked: &CheckImagesOutput, digest: &String) -> Option<Html> {
    let partly = || checked.partly_blocked.contains(digest).then(|| badge(Tone::Warning, "Partly blocked"));
    checked.blocked.contains(digest).then(|| badge(Tone::Bad, "Blocked")).or_else(partly)
}

pub(crate) async fn block(cx: &Context<'_>) -> Reply {
    let image = image::describe(cx).await?;
    let (name, digest) = (&image.repository_name, &image.image_digest);
    let reason = Field::text("reason", "Reason").help("Everybody who tries to pull the image sees this text.");
    let warning = format!("No node will serve `{}`, under this or any other name.", image::name(&image));
    let form = Form::confirm(cx, "Block image", &warning, vec![reason]);
    let input = BlockImageInput {
        repository_name: name.clone(),
        reason: form.get("reason").to_owned(),
        image_tag: None,
        image_digest: Some(digest.clone()),
    };
    let command = ["image", "block", &format!("{name}@{digest}"), &format!("--reason={}", input.reason)];
    let step = Step::new::<BlockImage>(&input).shown_as_flotilla(cx, &command);
    form.finish(image::page_below("Block image", &image), vec![step], &image_url("", name, digest), "blocked").await
}

pub(crate) async fn unblock(cx: &Context<'_>) -> Reply {
    let image = cx.query.get("image");
    let (name, image_tag, image_digest) = match (image.split_once('@'), image.split_once(':')) {
        (Some((name, digest)), _) => (name, None, Some(digest.to_owned())),
        (None, Some((name, tag))) => (name, Some(tag.to_owned()), None),
        (None, None) => (image, None, None),
    };
    let input = UnblockImageInput { repository_name: name.to_owned(), image_tag, image_digest };
    let step = Step::new::<UnblockImage>(&input).shown_as_flotilla(cx, &["image", "unblock", image]);
    let form = Form::confirm(
        cx,
        "Unblock",
        &format!("Clients will be able to pull `{image}` again, unless another block covers it."),
        Vec::new(),
    );
    let list = url("/repositories/blocks", &[]);
    form.finish(Page::new("Unblock image").below("Blocked images", list.clone()), vec![step], &list, "unblocked").await
}
