//! The findings of vulnerability scans: of one image, and of all.

use std::collections::BTreeMap;

use base64::{Engine, engine::general_purpose::STANDARD};

use super::{affected, image, prelude::*};

/// The severities, most severe first. Enhanced scans say `UNTRIAGED` where basic ones say `UNDEFINED`.
const SEVERITIES: [(&str, Tone); 7] = [
    ("CRITICAL", Tone::Bad),
    ("HIGH", Tone::Serious),
    ("MEDIUM", Tone::Warning),
    ("LOW", Tone::Plain),
    ("INFORMATIONAL", Tone::Plain),
    ("UNDEFINED", Tone::Plain),
    ("UNTRIAGED", Tone::Plain),
];
/// Maximum number of characters of a description that are shown. The advisory has the rest.
const MAX_DESCRIPTION_CHARS: usize = 240;

type SeverityCounts = BTreeMap<String, u64>;

fn severity_name(severity: &str) -> String {
    if severity.starts_with("UN") { "Unrated".to_owned() } else { words(severity) }
}

pub(super) fn severity_badge(severity: &str) -> Html {
    badge(
        SEVERITIES.iter().find(|(name, _)| *name == severity).map_or(Tone::Plain, |(_, tone)| *tone),
        severity_name(severity),
    )
}

/// Shows the number of findings of each severity.
pub(super) fn count_badges(counts: impl Fn(&str) -> Option<u64>) -> Html {
    let of = |(name, tone): &(&str, Tone)| {
        counts(name)
            .filter(|count| *count > 0)
            .map(|count| badge(*tone, format!("{} {}", number(count), severity_name(name).to_lowercase())))
    };
    SEVERITIES.iter().filter_map(of).collect()
}

/// Returns why a finished scan may have missed something. The API adds that as a second sentence to its description.
fn caveat(status: &ImageScanStatus) -> Option<&str> {
    status.description.as_deref()?.split_once(". ").map(|(_, caveat)| caveat)
}

/// Shows the result of an image's scan, or nothing if there is none.
pub(super) fn summary(image: &ImageDetail) -> Html {
    let counts = image.image_scan_findings_summary.as_ref().and_then(|it| it.finding_severity_counts.as_ref());
    let badges = count_badges(|severity| counts?.get(severity).copied());
    let status = image.image_scan_status.clone().unwrap_or_default();
    // Nearly every cached index lacks some platforms, which nobody uses.
    let is_partial = caveat(&status).is_some_and(|caveat| !caveat.starts_with("It covers only the cached images"));
    match status.status.as_deref() {
        Some("COMPLETE" | "ACTIVE") if is_partial => badges + badge(Tone::Warning, "Partial scan"),
        Some("COMPLETE" | "ACTIVE") if badges.is_empty() => badge(Tone::Good, "No findings"),
        Some("COMPLETE" | "ACTIVE") | None => badges,
        Some("IN_PROGRESS" | "PENDING") => badge(Tone::Accent, "Scanning") + badges,
        Some("FAILED") => badge(Tone::Bad, "Scan failed") + badges,
        Some(other) => muted(words(other)) + badges,
    }
}

/// Returns links that each select one severity. With `counts`, they show their number, and empty ones are left out.
fn severity_choice(cx: &Context<'_>, counts: Option<&SeverityCounts>) -> Html {
    let to = |severity: &str, label: String, count: Option<u64>| Link {
        text: count.map_or_else(|| label.clone(), |count| format!("{label} ({})", number(count))),
        href: cx.url_with(&[("severity", severity), ("after", "")]),
        is_current: cx.query.get("severity") == severity,
    };
    let mut links = vec![to("", "All".to_owned(), counts.map(|counts| counts.values().sum()))];
    links.extend(SEVERITIES.iter().enumerate().filter_map(|(at, (name, _))| match counts {
        Some(counts) => counts.get(*name).map(|count| to(name, severity_name(name), Some(*count))),
        None => (at < 4).then(|| to(name, severity_name(name), None)),
    }));
    choice("Severity", links)
}

pub(crate) async fn of_image(cx: &Context<'_>) -> Reply {
    let image = image::describe(cx).await?;
    let (name, digest) = (&image.repository_name, &image.image_digest);
    let input = ListFindingsInput {
        repository_name: name.clone(),
        image_digest: digest.clone(),
        fixable_only: !cx.query.get("fixable").is_empty(),
        severity: cx.query.optional("severity"),
        text: cx.query.optional("q"),
        next_token: cx.query.optional("after"),
        max_results: Some(PAGE_SIZE),
    };
    let may_scan = cx.allows::<StartImageScan>(Scope::Repository(name));
    let page = image::image_page(cx, &image)
        .action(may_scan.then(|| button(Tone::Plain, "Scan now", &image_url("/scan", name, digest))));
    let Some(found) = cx.find::<ListFindings>(&input).await? else {
        return Ok(page.live().add(card("", None, empty("This image has not been scanned."))).into());
    };
    let ImageScanStatus { status, description } = &found.image_scan_status;
    let (page, tone) = match status.as_deref().unwrap_or_default() {
        "COMPLETE" | "ACTIVE" => (page.add(caveat(&found.image_scan_status).map(|it| notice(Tone::Warning, it))), None),
        "IN_PROGRESS" | "PENDING" => (page.live(), Some(Tone::Accent)),
        _ => (page, Some(Tone::Warning)),
    };
    let page = page.add(tone.map(|tone| notice(tone, sentence(description.as_deref().unwrap_or_default()))));
    // An empty table would look like a clean image.
    let Some(completed_at) = found.completed_at.filter(|_| tone.is_none() || !found.severity_counts.is_empty()) else {
        return Ok(page.into());
    };
    let mut inputs = Vec::from(["name", "digest", "tag", "severity"].map(|name| Field::new(name, "", Control::Hidden)));
    inputs.push(Field::text("q", "Filter findings").placeholder("Vulnerability or package"));
    inputs.push(Field::checkbox("fixable", "Only with a fix", false));
    let nothing = if found.severity_counts.is_empty() { "The scan found nothing." } else { "No finding matches." };
    let headings = ["Vulnerability", "Severity", "Score", "Package", "Fixed in"];
    let table = table(headings, found.findings.iter().map(finding_row), nothing);
    Ok(page
        .add(severity_choice(cx, Some(&found.severity_counts)))
        .add(filter(cx, inputs, "Filter"))
        .add(card(&count(found.matching, "finding"), muted("Scanned") + ago(cx, completed_at), table))
        .add(pager(cx, found.next_token.as_deref()))
        .into())
}

fn finding_row(finding: &ListedFinding) -> [Html; 5] {
    let id = &finding.vulnerability_id;
    let mut description: String = finding.description.chars().take(MAX_DESCRIPTION_CHARS).collect();
    if description.len() < finding.description.len() {
        description.push('…');
    }
    let advisory = finding.url.as_deref().and_then(|href| external_link("Advisory", href));
    [
        link(id, &url("/findings", &[("id", id)])) + advisory + detail(description),
        severity_badge(&finding.severity) + finding.exemption.as_ref().map(detail),
        finding.score.map(|score| text(format!("{score:.1}"))).unwrap_or_default(),
        affected::package_link(&finding.package_name)
            + detail(&finding.package_version)
            + finding.file_path.as_ref().map(detail),
        fixed_version(finding.fixed_in_version.as_deref()),
    ]
}

pub(super) fn fixed_version(version: Option<&str>) -> Html {
    version.map_or_else(|| muted("No fix yet"), |version| badge(Tone::Good, version))
}

/// Links to an image's page at `path`, filtered by `search`.
pub(super) fn image_cell(path: &str, repository: &str, digest: &str, tags: &[String], search: &str) -> Html {
    let href = url(path, &[("name", repository), ("digest", digest), ("q", search)]);
    let name = tags.first().map_or_else(|| repository.to_owned(), |tag| format!("{repository}:{tag}"));
    link(name, &href) + detail(short_digest(digest))
}

pub(super) async fn scanned_images(cx: &Context<'_>, page: Page) -> Result<Page, ApiError> {
    let input =
        ListScannedImagesInput { severity: cx.query.optional("severity"), next_token: cx.query.optional("after") };
    let found = cx.call::<ListScannedImages>(&input).await?;
    let rows = found.images.iter().map(|image| {
        [
            image_cell("/image/findings", &image.repository_name, &image.image_digest, &image.image_tags, ""),
            count_badges(|severity| image.severity_counts.get(severity).copied()),
            ago(cx, image.completed_at),
        ]
    });
    let nothing = match (found.scanned, &found.next_token) {
        (_, Some(_)) => "Nothing was found so far. The list continues on the next page.",
        (0, None) if input.next_token.is_none() => "None of the images that you may see has been scanned.",
        (_, None) => "None of these images has such findings.",
    };
    let table = table(["Image", "Findings", "Scanned"], rows, nothing);
    let list = card("Images with findings", muted(format!("{} checked", count(found.scanned, "scanned image"))), table);
    Ok(page.live().add(severity_choice(cx, None)).add(list).add(pager(cx, found.next_token.as_deref())))
}

pub(crate) async fn start_scan(cx: &Context<'_>) -> Reply {
    let image = image::describe(cx).await?;
    let lead = format!(
        "This checks `{}` against the current vulnerability database. With enhanced scanning, only a failed scan can \
         be started again.",
        image::name(&image)
    );
    let form = Form::new(cx, "Start scan", Vec::new()).lead(&lead);
    let next = image_url("/findings", &image.repository_name, &image.image_digest);
    let step = Step::new::<StartImageScan>(&image::input(&image));
    form.finish(image::page_below("Scan image", &image), vec![step], &next, "scanning").await
}

pub(crate) async fn download_sbom(cx: &Context<'_>) -> Reply {
    let found = cx.call::<GetImageSbom>(&image::input(&image::describe(cx).await?)).await?;
    let content =
        STANDARD.decode(found.sbom_gzip).map_err(|error| ApiError::new(ErrorCode::SERVER, error.to_string()))?;
    Ok(Outcome::Download {
        name: format!("{}.cdx.json.gz", short_digest(&found.image_digest).replace(':', "-")),
        content,
    })
}
