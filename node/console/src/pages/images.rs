//! Lists and deletes the images of a repository.

use flotilla_oci::{Digest, Tag as ImageTag};

use super::{blocks, findings, image, image_uses, prelude::*, replication, repositories};

/// The API lists images by digest. To show the newest first, this many are read and sorted at a time.
const BATCH_SIZE: i64 = 1_000;
const ROWS: usize = 25;
/// Maximum number of tags that are shown in one row.
const MAX_TAGS: usize = 6;

pub(crate) async fn list(cx: &Context<'_>) -> Reply {
    let (name, search) = (cx.query.get("name"), cx.query.get("q"));
    // A position consists of the number of rows to skip, and the token of the batch.
    let (skipped, batch) = cx.query.get("after").split_once('.').unwrap_or_default();
    let skipped: usize = skipped.parse().unwrap_or(0).min(BATCH_SIZE as usize);
    let input = DescribeImagesInput {
        repository_name: name.to_owned(),
        next_token: Some(batch.to_owned()).filter(|token| !token.is_empty()),
        max_results: Some(BATCH_SIZE),
        filter: Some(ImagesFilter { tag_status: None, image_status: Some("ANY".to_owned()) }),
        ..Default::default()
    };
    let DescribeImagesOutput { image_details: mut images, next_token } = cx.call::<DescribeImages>(&input).await?;
    let is_batched = next_token.is_some() || !batch.is_empty();
    let is_empty = images.is_empty() && !is_batched;
    // Signatures would crowd out their images, and the platforms of an index would crowd out the tagged images.
    if search.is_empty() && cx.query.get("attached").is_empty() && !images.iter().all(image::is_attachment) {
        images.retain(|it| !image::is_attachment(it));
    }
    let is_tagged = |it: &ImageDetail| !image::tags(it).is_empty() && !image::is_attachment(it);
    let hides_untagged = cx.query.get("untagged").is_empty() && images.iter().any(is_tagged);
    images.retain(|image| match search {
        "" => !hides_untagged || is_tagged(image) || image::is_attachment(image),
        _ => image.image_digest.contains(search) || image::tags(image).iter().any(|tag| tag.contains(search)),
    });
    if is_batched && batch.is_empty() && !search.is_empty() {
        let named = find_named(cx, name, search).await?;
        images.extend(named.filter(|named| images.iter().all(|it| it.image_digest != named.image_digest)));
    }
    images.sort_by(|a, b| b.image_pushed_at.total_cmp(&a.image_pushed_at));
    images.sort_by_key(|image| !image::tags(image).iter().any(|tag| tag == search));
    let next = match images.len() > skipped + ROWS {
        true => Some(format!("{}.{batch}", skipped + ROWS)),
        false => next_token.map(|token| format!("0.{token}")),
    };

    let images = Vec::from_iter(images.into_iter().skip(skipped).take(ROWS));
    let (mut rows, blocks) = (Vec::new(), blocks::check(cx, name, &images).await?);
    for image in &images {
        rows.push(row(cx, image, &blocks).await?);
    }
    let page = repositories::repository_page(cx, name).live();
    if is_empty {
        let push = format!("docker push {}", shell_quote(&format!("{}/{name}:latest", cx.request.host)));
        let body = paragraph("Give an image this repository's name, and push it:") + command(&push);
        return Ok(page.add(card("This repository has no images", None, body)).into());
    }
    let inputs = vec![
        Field::new("name", "", Control::Hidden),
        Field::text("q", "Search images").placeholder("Part of a tag or digest"),
        Field::checkbox("untagged", "Include untagged images", false),
        Field::checkbox("attached", "Include signatures and SBOMs", false),
    ];
    let headings = ["Image", "Type", "Size", "Findings", "Replication", "Added", "Last pulled"];
    let note = format!("This repository has many images. They are sorted and searched {BATCH_SIZE} at a time.");
    Ok(page
        .add(filter(cx, inputs, "Search"))
        .add(is_batched.then(|| notice(Tone::Plain, note)))
        .add(card("", None, table(headings, rows, "No image matches.")))
        .add(pager(cx, next.as_deref()))
        .into())
}

/// Looks up a whole tag or digest, whose image may be in any batch.
async fn find_named(cx: &Context<'_>, repository: &str, search: &str) -> Result<Option<ImageDetail>, ApiError> {
    let digest = search.parse::<Digest>().or_else(|_| format!("sha256:{search}").parse());
    let id = match (digest, search.parse::<ImageTag>()) {
        (Ok(digest), _) => ImageIdentifier { image_digest: Some(digest.to_string()), image_tag: None },
        (_, Ok(_)) => ImageIdentifier { image_digest: None, image_tag: Some(search.to_owned()) },
        _ => return Ok(None),
    };
    Ok(cx.find::<DescribeImages>(&image::one_image(repository, id)).await?.and_then(|mut it| it.image_details.pop()))
}

async fn row(cx: &Context<'_>, image: &ImageDetail, blocks: &CheckImagesOutput) -> Result<[Html; 7], ApiError> {
    let (digest, tags) = (&image.image_digest, image::tags(image));
    let href = image_url("", &image.repository_name, digest);
    let name = match tags.split_at_checked(MAX_TAGS) {
        _ if tags.is_empty() => digest_link(digest, &href),
        Some((shown, more @ [_, ..])) => link(shown.join(", "), &href) + muted(format!("and {} more", more.len())),
        _ => link(tags.join(", "), &href),
    };
    Ok([
        name + blocks::badge_of(blocks, digest)
            + (!tags.is_empty()).then(|| detail(short_digest(digest)))
            + image.subject_manifest_digest.as_ref().map(|subject| detail(format!("For {}", short_digest(subject)))),
        text(image::kind(image)) + image::is_archived(image).then(|| badge(Tone::Plain, "Archived")),
        image.image_size_in_bytes.map(|size| text(bytes(size))).unwrap_or_default(),
        findings::summary(image),
        replication::of_image(cx, image).await?,
        ago(cx, image.image_pushed_at),
        image.last_recorded_pull_time.map_or_else(|| muted("Never"), |at| ago(cx, at)),
    ])
}

pub(crate) async fn delete(cx: &Context<'_>) -> Reply {
    let image = image::describe(cx).await?;
    let (name, tags) = (&image.repository_name, image::tags(&image));
    let mut choices = vec![Choice::new("", "The image with all its tags")];
    choices.extend(tags.iter().map(|tag| Choice::new(tag, format!("Only the tag {tag}"))));
    // The field must exist even if the image has lost tags meanwhile. Otherwise the choice of one tag would be dropped,
    // and the whole image deleted.
    let has_choice = tags.len() > 1 || cx.submission.as_ref().is_some_and(|it| !it.get("imageTag").is_empty());
    let inputs = has_choice.then(|| Field::new("imageTag", "What to delete", Control::Select(choices)));
    let warning =
        format!("This deletes `{}` in all regions. A cached image returns with its next pull.", image::name(&image));
    let form = Form::confirm(cx, "Delete image", &warning, inputs.into_iter().collect());
    // A tag may have moved meanwhile, so the digest is always sent too.
    let id = ImageIdentifier { image_digest: Some(image.image_digest.clone()), image_tag: form.optional("imageTag") };
    let input = BatchDeleteImageInput { repository_name: name.clone(), registry_id: None, image_ids: vec![id] };
    let page = image::page_below("Delete image", &image);
    let page = page.add(image_uses::deletion_warning(cx, name, Some(&image.image_digest)).await);
    form.finish(page, vec![Step::new::<BatchDeleteImage>(&input)], &repository_url("", name), "deleted").await
}
