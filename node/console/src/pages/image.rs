//! One image: its platforms, layers and copies, labels, signatures, and how to pull it.

use std::collections::BTreeMap;

use flotilla_oci::{AttachmentKind, Digest};
use futures_util::future::join_all;

use super::{findings, image_content, image_signatures, image_uses, prelude::*, replication, repositories};

/// Looks up the image that the URL names by its digest or tag.
pub(super) async fn describe(cx: &Context<'_>) -> Result<ImageDetail, ApiError> {
    let id = ImageIdentifier { image_digest: cx.query.optional("digest"), image_tag: cx.query.optional("tag") };
    Ok(cx.call::<DescribeImages>(&one_image(cx.query.get("name"), id)).await?.image_details.pop().unwrap_or_default())
}

pub(super) fn one_image(repository: &str, id: ImageIdentifier) -> DescribeImagesInput {
    DescribeImagesInput { repository_name: repository.to_owned(), image_ids: Some(vec![id]), ..Default::default() }
}

pub(super) fn input(image: &ImageDetail) -> ImageInput {
    let id = ImageIdentifier { image_digest: Some(image.image_digest.clone()), image_tag: None };
    ImageInput { repository_name: image.repository_name.clone(), image_id: Some(id), registry_id: None }
}

pub(super) fn tags(image: &ImageDetail) -> &[String] {
    image.image_tags.as_deref().unwrap_or_default()
}

/// Returns the name by which a client pulls the image, without the registry's host.
pub(super) fn name(image: &ImageDetail) -> String {
    match tags(image).first() {
        Some(tag) => format!("{}:{tag}", image.repository_name),
        None => format!("{}@{}", image.repository_name, image.image_digest),
    }
}

pub(super) fn is_archived(image: &ImageDetail) -> bool {
    image.image_status.as_deref() == Some("ARCHIVED")
}

fn label(image: &ImageDetail) -> &str {
    tags(image).first().map_or_else(|| short_digest(&image.image_digest), String::as_str)
}

/// Returns the kind of attachment that cosign stores under such a tag.
fn cosign_kind(tag: &str) -> Option<&'static str> {
    AttachmentKind::of_tag(&tag.parse().ok()?).map(AttachmentKind::name)
}

/// Returns whether an image belongs to another one, as a signature does, and has no tag that a user chose.
pub(super) fn is_attachment(image: &ImageDetail) -> bool {
    match tags(image) {
        [] => image.subject_manifest_digest.is_some(),
        tags => tags.iter().all(|tag| cosign_kind(tag).is_some()),
    }
}

pub(super) fn kind(image: &ImageDetail) -> &'static str {
    let media_type = image.image_manifest_media_type.as_deref().unwrap_or_default();
    match (tags(image).iter().find_map(|tag| cosign_kind(tag)), image.artifact_media_type.as_deref()) {
        (Some(kind), _) => kind,
        _ if media_type.contains("index") || media_type.contains("list") => "Image index",
        (_, Some(artifact)) if !artifact.contains("image.config") && !artifact.contains("container.image") => {
            artifact_kind(artifact)
        }
        _ => "Image",
    }
}

fn artifact_kind(media_type: &str) -> &'static str {
    let other = if media_type.contains("helm") { "Helm chart" } else { "Artifact" };
    AttachmentKind::of_type(media_type).map_or(other, AttachmentKind::name)
}

/// Returns the frame of the pages about one image.
pub(super) fn image_page(cx: &Context<'_>, image: &ImageDetail) -> Page {
    let (name, digest) = (&image.repository_name, &image.image_digest);
    let page = repositories::page_below(label(image), name, "").tab(cx, "Details", image_url("", name, digest));
    let scope = Scope::Repository(name);
    let tabs = [
        ("Findings", "/findings", cx.allows::<DescribeImageScanFindings>(scope)),
        ("Packages", "/packages", cx.allows::<DescribeImageScanFindings>(scope)),
        ("Manifest", "/manifest", cx.allows::<BatchGetImage>(scope)),
        ("Pulls", "/pulls", cx.allows::<ListPulls>(scope)),
    ];
    let allowed = tabs.into_iter().filter(|(.., is_allowed)| *is_allowed);
    allowed.fold(page, |page, (text, path, _)| page.tab(cx, text, image_url(path, name, digest)))
}

pub(super) fn page_below(title: &str, image: &ImageDetail) -> Page {
    let name = &image.repository_name;
    repositories::page_below(title, name, "").below(label(image), image_url("", name, &image.image_digest))
}

pub(crate) async fn show(cx: &Context<'_>) -> Reply {
    let image = describe(cx).await?;
    let (repository, digest) = (&image.repository_name, &image.image_digest);
    let scope = Scope::Repository(repository);
    let action = |is_allowed: bool, tone, text, page| {
        is_allowed.then(|| button(tone, text, &image_url(page, repository, digest)))
    };
    let warm = button(Tone::Plain, "Warm", &url("/rollouts/warm", &[("image", &name(&image))]));
    let page = image_page(cx, &image)
        .live()
        .action(cx.allows::<WarmImage>(scope).then_some(warm))
        .action(action(cx.allows::<BlockImage>(Scope::Registry), Tone::Plain, "Block", "/block"))
        .action(action(cx.allows::<BatchDeleteImage>(scope), Tone::Bad, "Delete", "/delete"));
    // A disabled key hides the content, but the rest of the page is still of use.
    let content = match cx.allows::<BatchGetImage>(scope) {
        true => cx.call::<DescribeImageContent>(&input(&image)).await,
        false => Ok(ImageContent::default()),
    };
    let content = content.unwrap_or_else(|error| ImageContent { refusal: Some(error.message), ..Default::default() });
    let pull = format!("docker pull {}", shell_quote(&format!("{}/{}", cx.request.host, name(&image))));
    // For a cached image, the API also asks the upstream for that list.
    let artifacts = deferred("Show signatures and SBOMs", &image_url("/artifacts", repository, digest));
    Ok(page
        .add(content.refusal.as_ref().map(|refusal| notice(Tone::Bad, sentence(refusal))))
        .add(content.gate_report.as_ref().map(|report| notice(Tone::Warning, sentence(report))))
        .add(card("", None, summary(cx, &image, &content).await? + command(&pull)))
        .add(image_signatures::of_image(cx, &image).await)
        .add(image_uses::of_image(cx, repository, digest).await?)
        .add(platforms(repository, &content.children))
        .add((!content.omissions.is_empty()).then(|| notice(Tone::Plain, content.omissions.join(" "))))
        .add(content.configuration.as_ref().map(image_content::configuration))
        .add(content.configuration.as_ref().and_then(image_content::environment))
        .add(image_content::layers(&content))
        .add(cx.allows::<BatchGetImage>(scope).then_some(artifacts))
        .add(pairs("Labels", &content.labels))
        .add(pairs("Annotations", &content.annotations))
        .add(content.truncated.then(|| notice(Tone::Plain, "This image has more entries than are shown here.")))
        .into())
}

async fn summary(cx: &Context<'_>, image: &ImageDetail, content: &ImageContent) -> Result<Html, ApiError> {
    let (repository, digest) = (&image.repository_name, &image.image_digest);
    let check = CheckImagesInput {
        blocks_only: None,
        repository_name: repository.clone(),
        image_digests: vec![digest.clone()],
    };
    let stored = match cx.call::<CheckImages>(&check).await?.complete.first() {
        _ if is_archived(image) => badge(Tone::Plain, "Archived"),
        Some(true) => badge(Tone::Good, "Complete") + detail("It needs no upstream."),
        _ => badge(Tone::Warning, "Incomplete") + detail("Some of its parts are on no reachable node."),
    };
    let subject = image.subject_manifest_digest.as_ref().map(|it| digest_link(it, &image_url("", repository, it)));
    // A reproducible build gives the start of 1970 as its time.
    let built_at = content.configuration.as_ref().and_then(|config| config.created_at).filter(|at| *at > 0.0);
    Ok(facts(vec![
        ("Tags", tags(image).iter().map(|tag| badge(Tone::Accent, tag)).collect::<Html>().or("None")),
        ("Type", text(kind(image)) + content.platform.as_ref().map(muted)),
        ("Belongs to", subject.unwrap_or_default()),
        ("Size", image.image_size_in_bytes.map(|size| text(bytes(size))).unwrap_or_default()),
        ("Stored", stored),
        ("Built", built_at.map(|at| ago(cx, at)).unwrap_or_default()),
        ("Added", ago(cx, image.image_pushed_at)),
        ("Last pulled", image.last_recorded_pull_time.map_or_else(|| muted("Never"), |at| ago(cx, at))),
        ("Findings", findings::summary(image).or("Not scanned")),
        ("Replication", replication::of_image(cx, image).await?),
    ]) + facts(vec![("Digest", code(digest))]))
}

fn platforms(repository: &str, children: &[ChildImage]) -> Option<Html> {
    let rows = children.iter().map(|ChildImage { image_digest: digest, stored, blocked, platform, size_bytes }| {
        let (platform, href) = (platform.as_deref().unwrap_or("unknown"), image_url("", repository, digest));
        [
            if *stored { link(platform, &href) } else { text(platform) },
            code(short_digest(digest)),
            match (blocked, stored) {
                (true, _) => badge(Tone::Bad, "Blocked"),
                (false, true) => badge(Tone::Good, "Stored"),
                (false, false) => badge(Tone::Plain, "Not pulled yet"),
            },
            size_bytes.map(|size| text(bytes(size))).unwrap_or_default(),
        ]
    });
    let hint = muted("Choose one to see its configuration and layers");
    (!children.is_empty()).then(|| card("Platforms", hint, table(["Platform", "Digest", "State", "Size"], rows, "")))
}

/// Lists the signatures, SBOMs and other artifacts that belong to an image.
pub(crate) async fn artifacts(cx: &Context<'_>) -> Reply {
    const TITLE: &str = "Signatures and SBOMs";
    let image = describe(cx).await?;
    let (repository, digest) = (&image.repository_name, &image.image_digest);
    let input = ListImageReferrersInput {
        repository_name: repository.clone(),
        subject_id: SubjectIdentifier { image_digest: digest.clone() },
        ..Default::default()
    };
    let (listed, note) = match cx.call::<ListImageReferrers>(&input).await {
        Ok(found) => (found.referrers, found.next_token.map(|_| paragraph("Only the first ones are listed."))),
        Err(error) => (Vec::new(), Some(notice(Tone::Warning, format!("The list is incomplete: {}", error.message)))),
    };
    let stored = async |image_digest: Option<String>, image_tag: Option<String>| {
        let found =
            cx.find::<DescribeImages>(&one_image(repository, ImageIdentifier { image_digest, image_tag })).await;
        found.ok().flatten()?.image_details.pop()
    };
    let row = |kind: &str, about: &str, digest: &str, is_stored: bool| match is_stored {
        true => [
            link(kind, &image_url("", repository, digest)) + detail(about),
            code(short_digest(digest)),
            badge(Tone::Good, "Stored"),
        ],
        false => [text(kind) + detail(about), code(short_digest(digest)), badge(Tone::Plain, "Not pulled yet")],
    };
    let copies = join_all(listed.iter().map(|referrer| stored(Some(referrer.digest.clone()), None))).await;
    let referrers = listed.iter().zip(copies).map(|(referrer, copy)| {
        let media_type = referrer.artifact_type.as_ref().unwrap_or(&referrer.media_type);
        row(artifact_kind(media_type), media_type, &referrer.digest, copy.is_some())
    });
    let tags = digest.parse().map(|it: Digest| Vec::from_iter(it.attachment_tags())).unwrap_or_default();
    let tagged = Vec::from_iter(
        tags.iter().filter(|tag| AttachmentKind::of_tag(tag).is_some()).map(|tag| stored(None, Some(tag.to_string()))),
    );
    let tagged =
        join_all(tagged).await.into_iter().flatten().map(|it| row(kind(&it), "cosign tag", &it.image_digest, true));
    let table = table(["Artifact", "Digest", "State"], referrers.chain(tagged), "None was found for this image.");
    let may_read = cx.allows::<DescribeImageScanFindings>(Scope::Repository(repository));
    let sbom = (may_read && image.image_scan_findings_summary.is_some())
        .then(|| button(Tone::Plain, "Download the scan's SBOM", &image_url("/sbom", repository, digest)));
    Ok(page_below(TITLE, &image).add(card(TITLE, sbom, table + note)).into())
}

fn pairs(title: &str, pairs: &BTreeMap<String, String>) -> Option<Html> {
    let rows = pairs.iter().map(|(key, value)| [code(key), text(value)]);
    (!pairs.is_empty()).then(|| card(title, None, table(["Key", "Value"], rows, "")))
}
