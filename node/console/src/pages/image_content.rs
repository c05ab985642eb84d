//! The contents of an image: its configuration, layers and history, packages and manifest.

use super::{affected, image, prelude::*};

/// Shows how a container of the image starts.
pub(super) fn configuration(config: &ImageConfiguration) -> Html {
    let words = |words: &[String]| ImageConfiguration::command_line(words).map(code).unwrap_or_default();
    let all = [
        ("User", config.user.as_ref().map_or_else(|| text("root") + muted("(the image names no user)"), code)),
        ("Entry point", words(&config.entrypoint)),
        ("Command", words(&config.command)),
        ("Working directory", config.working_directory.as_ref().map(code).unwrap_or_default()),
        ("Ports", words(&config.ports)),
        ("Volumes", words(&config.volumes)),
    ];
    card("Configuration", None, group("compact", vec![facts(all.into())]))
}

pub(super) fn environment(config: &ImageConfiguration) -> Option<Html> {
    let pairs = config.environment.iter().map(|entry| entry.split_once('=').unwrap_or((entry, "")));
    let table = table(["Variable", "Value"], pairs.map(|(name, value)| [code(name), code(value)]), "");
    (!config.environment.is_empty()).then(|| card("Environment", None, table))
}

pub(super) fn layers(content: &ImageContent) -> Option<Html> {
    let row = |part: String, step: Option<&BuildStep>, blob: Option<&ImageBlob>| {
        let step = step.map(|step| code(&step.created_by)).unwrap_or_default();
        let Some(blob) = blob else { return [muted("Step"), step, Html::default(), Html::default(), Html::default()] };
        let digest = code(short_digest(&blob.digest)) + detail(blob.media_type.trim_start_matches("application/vnd."));
        [text(part), step, digest, copies(blob), text(bytes(blob.size_bytes))]
    };
    let (mut rows, mut layers) = (vec![row("Configuration".to_owned(), None, Some(content.blobs.first()?))], 0);
    for (step, blob) in content.steps_and_layers() {
        layers += u32::from(blob.is_some());
        rows.push(row(format!("Layer {layers}"), step, blob));
    }
    Some(card("Layers", None, table(["Part", "Build step", "Blob", "Copies", "Size"], rows, "")))
}

fn copies(blob: &ImageBlob) -> Html {
    let copies = match blob.copies {
        0 if blob.in_bucket => Html::default(),
        0 => badge(Tone::Warning, "No copy"),
        copies if blob.node_names.is_empty() => text(count(copies, "copy")),
        _ => blob.node_names.iter().map(|node| badge(Tone::Plain, node)).collect(),
    };
    copies + blob.in_bucket.then(|| badge(Tone::Accent, "Bucket"))
}

pub(crate) async fn manifest(cx: &Context<'_>) -> Reply {
    let image = image::describe(cx).await?;
    let page = image::image_page(cx, &image);
    let content = match cx.call::<DescribeImageContent>(&image::input(&image)).await {
        Ok(content) => content,
        Err(error) => return Ok(page.failed(&error).into()),
    };
    let Some(raw) = content.manifest else {
        return Ok(page.add(content.omissions.iter().map(|why| notice(Tone::Warning, why)).collect::<Html>()).into());
    };
    if cx.query.optional("download").is_some() {
        let name = format!("{}.json", short_digest(&image.image_digest).replace(':', "-"));
        return Ok(Outcome::Download { name, content: raw.into_bytes() });
    }
    // Indenting can multiply the size of a deeply nested text.
    let is_one_short_line = raw.len() <= 64 << 10 && !raw.trim().contains('\n');
    let parsed = is_one_short_line.then(|| serde_json::from_str::<serde_json::Value>(&raw).ok()).flatten();
    let note = parsed.is_some().then(|| paragraph("This is indented for reading. The download has the exact bytes."));
    let shown = command(&parsed.map_or(raw, |json| format!("{json:#}")));
    let download = button(Tone::Plain, "Download", &cx.url_with(&[("download", "1")]));
    Ok(page.add(card("Manifest", download, shown + note)).into())
}

pub(crate) async fn packages(cx: &Context<'_>) -> Reply {
    let image = image::describe(cx).await?;
    let (name, digest) = (&image.repository_name, &image.image_digest);
    let input = ListImagePackagesInput {
        repository_name: name.clone(),
        image_digest: digest.clone(),
        text: cx.query.get("q").to_owned(),
        next_token: cx.query.optional("after"),
        max_results: Some(4 * PAGE_SIZE),
    };
    let page = image::image_page(cx, &image);
    let found = match cx.call::<ListImagePackages>(&input).await {
        Ok(found) => found,
        Err(error) => return Ok(page.failed(&error).into()),
    };
    let page = if found.pending { page.live() } else { page };
    let page = found.gaps.iter().fold(page, |page, gap| page.add(notice(Tone::Warning, gap)));
    // An empty table would look like an image without packages.
    if found.matching == 0 && input.text.is_empty() && !found.gaps.is_empty() {
        let may_scan = !found.pending && cx.allows::<StartImageScan>(Scope::Repository(name));
        return Ok(page
            .action(may_scan.then(|| button(Tone::Plain, "Scan now", &image_url("/scan", name, digest))))
            .into());
    }
    let mut inputs = Vec::from(["name", "digest", "tag"].map(|name| Field::new(name, "", Control::Hidden)));
    inputs.push(Field::text("q", "Filter packages").placeholder("Name"));
    let rows = found.packages.iter().map(|package| {
        let source = package.source_name.as_ref().map(|source| detail(format!("from {source}")));
        [
            affected::package_link(&package.name) + source,
            affected::version_link(&package.name, &package.version),
            text(&package.kind),
            package.file_path.as_ref().map(code).unwrap_or_default(),
        ]
    });
    let table = table(["Package", "Version", "Type", "File"], rows, "No package matches.");
    let hint = muted("Choose a name or a version to find all images that have it");
    Ok(page
        .add(filter(cx, inputs, "Filter"))
        .add(card(&count(found.matching, "package"), hint, table))
        .add(pager(cx, found.next_token.as_deref()))
        .into())
}
