//! A repository's Scanning tab: the settings that apply to it, its gates, and the results of its images.

use std::cmp::Reverse;

use super::{findings, gates, image, prelude::*, repositories};

/// Maximum number of images that are read. The API lists them by digest, so they are sorted here.
const MAX_IMAGES: i64 = 1_000;

pub(crate) async fn show(cx: &Context<'_>) -> Reply {
    let name = cx.query.get("name");
    let input = DescribeRepositoryScanningInput { repository_name: name.to_owned() };
    let scanning = cx.call::<DescribeRepositoryScanning>(&input).await?;
    let has_own_gate = scanning.gates.iter().any(|gate| gate.repository_name == name);
    let add_gate = if has_own_gate { None } else { gates::create_button(cx, name) };
    let no_gate = "No gate covers this repository, so neither findings nor a missing signature stop a pull.";
    let missing = scanning.missing_scanner.as_ref().map(|why| format!("Images are not scanned. {why}"));
    Ok(repositories::repository_page(cx, name)
        .live()
        .add(missing.map(|text| notice(Tone::Warning, text)))
        .add(settings(cx, name, &scanning))
        .add(card("Gates", add_gate, gates::gate_table(cx, &scanning.gates, no_gate)))
        .add(results(cx, name).await?)
        .into())
}

fn settings(cx: &Context<'_>, name: &str, scanning: &RepositoryScanning) -> Html {
    let is_enhanced = scanning.scan_type == "ENHANCED";
    let packages = if is_enhanced { "and of programming languages" } else { "only" };
    let (frequency, cause) = frequency(scanning);
    let ignored = is_enhanced.then(|| detail("Enhanced scanning ignores this setting"));
    let facts = facts(vec![
        (
            "Scan type",
            text(words(&scanning.scan_type)) + detail(format!("Packages of the operating system {packages}")),
        ),
        ("Scan frequency", text(frequency) + detail(cause)),
        ("Scan on push", text(if scanning.scan_on_push { "On" } else { "Off" }) + ignored),
    ]);
    let scope = Scope::Repository(name);
    let may_edit = cx.allows::<PutImageScanningConfiguration>(scope) && cx.allows::<DescribeRepositories>(scope);
    let sees_rules = cx.allows::<GetRegistryScanningConfiguration>(Scope::Registry);
    let links = Html::default()
        + may_edit.then(|| button(Tone::Plain, "Change scan on push", &repository_url("/settings", name)))
        + sees_rules.then(|| button(Tone::Plain, "Registry's rules", &url("/registry/scanning", &[])));
    card("Scan settings", links, facts)
}

/// Returns when the repository's images are scanned, and why.
fn frequency(scanning: &RepositoryScanning) -> (&'static str, String) {
    let by_rule = || format!("Because of the registry's rule for {}", scanning.applied_filters.join(", "));
    match scanning.scan_frequency.as_str() {
        "CONTINUOUS_SCAN" => ("Continuous", by_rule()),
        _ if scanning.gates.iter().any(ScanGate::checks_findings) => {
            ("Continuous", "Because a gate covers the repository".to_owned())
        }
        "SCAN_ON_PUSH" if scanning.applied_filters.is_empty() => {
            ("On push", "Because of the repository's own setting".to_owned())
        }
        "SCAN_ON_PUSH" => ("On push", by_rule()),
        _ if scanning.scan_type == "ENHANCED" => ("Off", "No rule of the registry covers the repository".to_owned()),
        _ => ("Manual", "No rule of the registry covers the repository, and scan on push is off".to_owned()),
    }
}

fn is_scanned(image: &ImageDetail) -> bool {
    matches!(image.image_scan_status.as_ref().and_then(|it| it.status.as_deref()), Some("COMPLETE" | "ACTIVE"))
}

/// Returns a key that sorts the most severe findings first, and unscanned images before clean ones.
fn urgency(image: &ImageDetail) -> Reverse<([u64; 4], bool, u64)> {
    let counts = image.image_scan_findings_summary.as_ref().and_then(|it| it.finding_severity_counts.as_ref());
    let of = |severity: &str| counts.and_then(|counts| counts.get(severity).copied()).unwrap_or_default();
    Reverse((["CRITICAL", "HIGH", "MEDIUM", "LOW"].map(of), !is_scanned(image), image.image_pushed_at as u64))
}

async fn results(cx: &Context<'_>, name: &str) -> Result<Option<Html>, ApiError> {
    let input =
        DescribeImagesInput { repository_name: name.to_owned(), max_results: Some(MAX_IMAGES), ..Default::default() };
    let Some(found) = cx.call_if_allowed::<DescribeImages>(Scope::Repository(name), &input).await? else {
        return Ok(None);
    };
    let mut images = found.image_details;
    // Signatures, charts and other artifacts have no packages.
    images.retain(|it| image::kind(it).starts_with("Image"));
    images.sort_by_cached_key(urgency);
    let rows = images.iter().take(PAGE_SIZE as usize).map(|it| {
        let (digest, tags) = (&it.image_digest, image::tags(it));
        let href = image_url("/findings", name, digest);
        let completed_at = it.image_scan_findings_summary.as_ref().and_then(|it| it.image_scan_completed_at);
        [
            tags.first()
                .map_or_else(|| digest_link(digest, &href), |tag| link(tag, &href) + detail(short_digest(digest))),
            text(image::kind(it)),
            Some(findings::summary(it))
                .filter(|it| !it.is_empty())
                .unwrap_or_else(|| badge(Tone::Warning, "Not scanned")),
            completed_at.map(|at| ago(cx, at)).unwrap_or_default(),
        ]
    });
    let table = table(["Image", "Type", "Findings", "Scanned"], rows, "This repository has no images.");
    let scanned = images.iter().filter(|it| is_scanned(it)).count() as u64;
    let totals = format!("{} of {} scanned", number(scanned), count(images.len() as u64, "image"));
    let rest = match (found.next_token, images.len() > PAGE_SIZE as usize) {
        (Some(_), _) => Some(format!("Only {} of the images were examined here.", number(MAX_IMAGES as u64))),
        (None, true) => Some(format!("These are the {PAGE_SIZE} most urgent images.")),
        (None, false) => None,
    };
    let rest = rest.map(|rest| paragraph(format!("{rest} The tab Images lists all of them, with their findings.")));
    Ok(Some(card("Findings", muted(totals), table + rest)))
}
