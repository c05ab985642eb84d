//! The search for the images that have a vulnerability or a package, and the form that scans those it cannot search.

use flotilla_base::terminal;

use super::{findings, image_uses, prelude::*};

/// The parameters that describe a search.
const PARAMETERS: [&str; 5] = ["id", "package", "version", "exact", "prefix"];

/// Maximum number of packages in an image's row. The image's own page has the rest.
const SHOWN_PACKAGES: usize = 5;

/// Links to all images that have a package.
pub(super) fn package_link(name: &str) -> Html {
    link(terminal::escape(name), &url("/findings/packages", &[("package", name), ("exact", "on")]))
}

/// Links to all images that have this version of a package.
pub(super) fn version_link(name: &str, version: &str) -> Html {
    if !version.starts_with(|c: char| c.is_ascii_alphanumeric()) || !version.contains(|c: char| c.is_ascii_digit()) {
        return text(terminal::escape(version));
    }
    let href = url("/findings/packages", &[("package", name), ("version", &format!("={version}")), ("exact", "on")]);
    link(terminal::escape(version), &href)
}

fn frame(cx: &Context<'_>) -> Page {
    Page::new("Findings")
        .intro("The vulnerabilities and the packages in the scanned images of all repositories.")
        .tab(cx, "By vulnerability", url("/findings", &[]))
        .tab(cx, "By package", url("/findings/packages", &[]))
}

fn prefix_field() -> Field {
    Field::text("prefix", "Repository or prefix").placeholder("All")
}

fn prefix(text: &str) -> Option<String> {
    Some(text.trim_end_matches("/*").trim_end_matches('/').to_owned()).filter(|prefix| !prefix.is_empty())
}

/// Returns the URL of `path` with the parameters of this search.
fn with_search(cx: &Context<'_>, path: &str) -> String {
    url(path, &PARAMETERS.map(|name| (name, cx.query.get(name))))
}

pub(crate) async fn by_vulnerability(cx: &Context<'_>) -> Reply {
    let mut inputs = vec![Field::text("id", "Search by CVE").placeholder("CVE-2024-3094")];
    let vulnerability_id = cx.query.optional("id");
    inputs.extend(vulnerability_id.is_some().then(prefix_field));
    let page = frame(cx).add(filter(cx, inputs, "Search"));
    if vulnerability_id.is_none() {
        return Ok(findings::scanned_images(cx, page).await?.into());
    }
    Ok(answer(cx, page, FindImagesInput { vulnerability_id, ..Default::default() }).await.into())
}

pub(crate) async fn by_package(cx: &Context<'_>) -> Reply {
    let inputs = vec![
        Field::text("package", "Package").placeholder("log4j"),
        Field::text("version", "Version").placeholder("2.14 or >=2.0,<2.17.1"),
        prefix_field(),
        Field::checkbox("exact", "Whole name", false),
    ];
    let page = frame(cx).add(filter(cx, inputs, "Search"));
    let [package, version, exact] = ["package", "version", "exact"].map(|name| cx.query.optional(name));
    if package.is_none() {
        let hint = "Name a package to find the images that have it, even if no advisory exists yet.";
        return Ok(page.add(card("", None, empty(hint))).into());
    }
    Ok(answer(cx, page, FindImagesInput { package, version, exact: exact.is_some(), ..Default::default() })
        .await
        .into())
}

async fn answer(cx: &Context<'_>, page: Page, sought: FindImagesInput) -> Page {
    let (next_token, prefix) = (cx.query.optional("after"), prefix(cx.query.get("prefix")));
    let input = FindImagesInput { quick: next_token.is_none(), next_token, prefix, ..sought };
    let FindImagesOutput { mut images, coverage, next_token } = match cx.call::<FindImages>(&input).await {
        Ok(found) => found,
        Err(error) => return page.failed(&in_plain_words(error)),
    };
    let is_idle = |image: &VulnerableImage| image.uses.iter().flatten().all(|used| used.ended);
    images.sort_by_cached_key(|image| (is_idle(image), image.repository_name.clone(), image.image_tags.clone()));
    let nothing = match (&next_token, coverage.found) {
        (Some(_), 0) => "Nothing was found so far.",
        (None, 0) if coverage.searched == 0 => "No image could be searched.",
        (None, 0) if input.package.is_some() => "None of the searched images has this package.",
        (None, 0) => {
            "None of the searched images has this vulnerability. If it is newer than their scans, search by package."
        }
        _ => "The images found so far are on the earlier pages.",
    };
    let columns = ["Image", "Severity", "Package", "Fixed in", "Where it runs", "Last pulled"];
    let table = table(columns, images.iter().map(|image| row(cx, &input, image)), nothing);
    let mut parts = vec![
        coverage_card(cx, &coverage, next_token.is_some()),
        card("Affected images", muted(format!("{} found", count(coverage.found, "image"))), table),
    ];
    // The script follows this link by itself, and gathers the rows.
    let more =
        next_token.as_deref().map(|it| button(Tone::Plain, "Continue the search", &cx.url_with(&[("after", it)])));
    parts.extend(more.map(|more| group("pager", vec![more])));
    let doubt = "This does not look like the id of a vulnerability. For a package, choose \"By package\".";
    let page = if coverage.pending > 0 && input.quick && next_token.is_none() { page.live() } else { page };
    page.add(input.has_doubtful_id().then(|| notice(Tone::Warning, doubt)))
        .add(input.alias_warning().map(|text| notice(Tone::Plain, text)))
        .add(group("answer", parts))
}

/// Rewords the API's complaint about a member as one about a field.
fn in_plain_words(error: ApiError) -> ApiError {
    let rest = error.message.strip_prefix("Invalid parameter at '").and_then(|rest| rest.strip_suffix('\''));
    match rest.and_then(|rest| rest.split_once("' failed to satisfy constraint: '")) {
        Some(("nextToken", _)) => ApiError::new(error.code, "This search has expired. Start it again."),
        Some((member, why)) => ApiError::new(error.code, format!("The {} {why}.", member.trim_end_matches("Id"))),
        None => error,
    }
}

fn coverage_card(cx: &Context<'_>, coverage: &SearchCoverage, continues: bool) -> Html {
    let mut sentences = coverage.describe().into_iter();
    let title = sentences.next().unwrap_or_default();
    let progress = continues.then(|| match coverage.percent {
        100 => notice(Tone::Accent, "All scans were read. The count of the other images is not finished."),
        percent => {
            notice(Tone::Accent, format!("The search is not finished. It has read about {percent}% of the scans."))
        }
    });
    let causes = Vec::from_iter(sentences).join(" ");
    let causes = match (causes.is_empty(), coverage.total) {
        (false, _) => Some(notice(Tone::Warning, causes)),
        _ if continues || !coverage.counted => None,
        (true, 0) => {
            Some(notice(Tone::Warning, "No repository of this search has images whose findings you may read."))
        }
        (true, _) => Some(paragraph("The search covers the stored images whose findings you may read.")),
    };
    let scan = coverage.needs_scans().then(|| button(Tone::Accent, "Scan them", &with_search(cx, "/findings/scan")));
    card(title.trim_end_matches('.'), scan, progress.unwrap_or_default() + causes)
}

/// Returns an image's row. All rows of a search fill the same cells, so that the script can join its pages.
fn row(cx: &Context<'_>, input: &FindImagesInput, image: &VulnerableImage) -> [Html; 6] {
    let (path, search) = match &input.vulnerability_id {
        Some(id) => ("/image/findings", id.as_str()),
        None => ("/image/packages", input.package.as_deref().unwrap_or_default()),
    };
    let shown = || image.packages.iter().take(SHOWN_PACKAGES);
    let packages = shown().map(|it| {
        let name = package_link(&it.name) + detail(terminal::escape(&it.version));
        name + it.file_path.as_ref().map(|path| detail(terminal::escape(path)))
    });
    let more = image.packages.len().saturating_sub(SHOWN_PACKAGES);
    let mut fixes = Vec::from_iter(shown().map(|package| package.fixed_in_version.as_deref()));
    fixes.dedup();
    let of_finding = |cell: Html| if input.vulnerability_id.is_some() { cell } else { Html::default() };
    let unknown = || muted("Unknown") + detail("No cluster reports it, or you may not see that");
    [
        findings::image_cell(path, &image.repository_name, &image.image_digest, &image.image_tags, search)
            + image.platform.as_ref().map(detail)
            + image.operating_system.as_ref().map(detail),
        of_finding(findings::severity_badge(&image.severity)),
        packages.collect::<Html>() + (more > 0).then(|| muted(format!("and {more} more"))),
        of_finding(fixes.into_iter().map(findings::fixed_version).collect()),
        if image.uses.is_some() { image_uses::cell(image.uses.as_deref()) } else { unknown() },
        image.last_recorded_pull_time.map_or_else(|| muted("Never"), |at| ago(cx, at)),
    ]
}

pub(crate) async fn scan(cx: &Context<'_>) -> Reply {
    let (id, package) = (cx.query.get("id"), format!("--package={}", cx.query.get("package")));
    let back = with_search(cx, if id.is_empty() { "/findings/packages" } else { "/findings" });
    let lead = format!(
        "This queues the images that lack a successful scan{}, in the repositories that you may scan. Scans of new \
         pushes go first. A scan fetches missing layers from their upstream, and cannot be cancelled.",
        if id.is_empty() { "" } else { " with the newest database" }
    );
    let form = Form::new(cx, "Start scans", vec![prefix_field().value(cx.query.get("prefix"))]).lead(&lead);
    let (prefix, next_token) = (prefix(form.get("prefix")), cx.query.optional("after"));
    let input = ScanImagesInput { outdated: !id.is_empty(), prefix, next_token };
    let mut words = vec!["image", "affected", if id.is_empty() { package.as_str() } else { id }, "--scan"];
    words.extend(input.prefix.iter().flat_map(|prefix| ["--prefix", prefix.as_str()]));
    let step = Step::new::<ScanImages>(&input).shown_as_flotilla(cx, &words);
    let page = || Page::new("Scan images").below("Findings", back.clone());
    form.finish_showing(page(), vec![step], &back, |outputs| {
        let done = outputs.of::<ScanImages>().unwrap_or_default();
        let mut warnings = done.omissions();
        let mut buttons = vec![button(Tone::Accent, "Back to the search", &back)];
        if let Some(after) = done.next_token.as_deref() {
            let rest = cx.url_with(&[("after", after), ("prefix", input.prefix.as_deref().unwrap_or_default())]);
            warnings.push("There are more images than one request can examine.".to_owned());
            buttons.push(button(Tone::Plain, "Continue with the others", &rest));
        }
        let tone = if done.queued > 0 { Tone::Good } else { Tone::Plain };
        let page = page().add(notice(tone, format!("Queued {} for a scan.", count(done.queued, "image"))));
        warnings.iter().fold(page, |page, text| page.add(notice(Tone::Warning, text))).add(group("buttons", buttons))
    })
    .await
}
