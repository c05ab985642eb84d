//! `flotilla image show`: says what is in a stored image. It is no pull, so it also shows an image that is refused.

use std::collections::BTreeMap;

use clap::Args;
use flotilla_aws::{
    ErrorCode,
    ecr::{DescribeImages, DescribeImagesInput, ImageDetail, ImageIdentifier, ImageInput},
    flotilla::{
        ChildImage, DescribeImageContent, ImageConfiguration, ImageContent, ImagePackage, ImageUse, ListImagePackages,
        ListImagePackagesInput,
    },
};
use flotilla_base::{ByteLen, Timestamp};
use serde::Serialize;

use super::scan::image_input;
use crate::{
    error::CliError,
    in_use,
    output::{age, facts, plain, short_digest, table, yes_no},
    session::{Report, Session, paged},
};

/// Maximum number of packages that are printed without `--packages`. More would push the rest off the screen.
const SHOWN_PACKAGES: usize = 20;

paged!(ListImagePackages, packages);

#[derive(Args, Clone, Debug)]
#[command(after_long_help = "Examples:\n  \
    flotilla image show team/app:v3\n  \
    flotilla image show team/app:v3 --platform linux/arm64 --packages\n  \
    flotilla image show team/app:v3 --manifest")]
pub struct ShowOptions {
    /// The image
    #[arg(value_name = "REPOSITORY[:TAG|@DIGEST]")]
    image: String,
    /// The image of an index to show [default: the first stored one]
    #[arg(long, value_name = "OS/ARCH")]
    platform: Option<String>,
    /// Print only the packages, and all of them
    #[arg(long, conflicts_with = "manifest")]
    packages: bool,
    /// Print only the manifest, as it is stored
    #[arg(long)]
    manifest: bool,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct Image {
    #[serde(flatten)]
    detail: ImageDetail,
    #[serde(flatten)]
    content: ImageContent,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct Shown {
    #[serde(flatten)]
    image: Image,
    /// The index through which the image was named.
    #[serde(skip_serializing_if = "Option::is_none")]
    index: Option<Image>,
    uses: Vec<ImageUse>,
    packages: Vec<ImagePackage>,
    /// Why packages may be missing.
    package_gaps: Vec<String>,
}

pub(super) async fn run(options: ShowOptions, session: &Session) -> Result<Report, CliError> {
    let ImageInput { repository_name: repository, image_id, .. } = image_input(&options.image, session).await?;
    let (mut image, mut index) = (describe(&repository, image_id.unwrap_or_default(), session).await?, None);
    let child = choose(&image.content, options.platform.as_deref())?;
    if let Some(child) = child.filter(|_| !options.manifest || options.platform.is_some()) {
        let child = describe(&repository, by_digest(&child.image_digest), session).await?;
        index = Some(std::mem::replace(&mut image, child));
    }
    if image.content.manifest.is_none() && image.content.omissions.is_empty() {
        image.content.omissions.push("Upgrade the node to see the configuration and the manifest.".to_owned());
    }
    if options.manifest {
        let ImageContent { manifest, omissions, .. } = image.content;
        return manifest.map(Report::of).ok_or_else(|| CliError::Outcome(plain(&omissions.join(" "))));
    }
    let (packages, package_gaps) = packages(&image.detail, session).await?;
    if options.packages && packages.is_empty() && !package_gaps.is_empty() {
        return Err(CliError::Outcome(plain(&package_gaps.join(" "))));
    }
    let uses = in_use::first_uses(session, &repository, &by_digest(&image.detail.image_digest)).await;
    let shown = Shown { image, index, uses, packages, package_gaps };
    let mut report = session
        .report(&shown, || if options.packages { package_table(&shown.packages) } else { text(&shown, session.now) });
    let content = &shown.image.content;
    report.notes.extend(content.omissions.iter().chain(&shown.package_gaps).map(|note| plain(note)));
    report.notes.extend(content.truncated.then(|| "the image has more entries than are shown".to_owned()));
    if shown.index.is_some() && options.platform.is_none() {
        let platform = plain(content.platform.as_deref().unwrap_or("the first stored platform"));
        report.notes.push(format!("this is the index's image for {platform}; --platform chooses another"));
    }
    Ok(report)
}

fn by_digest(digest: &str) -> ImageIdentifier {
    ImageIdentifier { image_digest: Some(digest.to_owned()), image_tag: None }
}

async fn describe(repository: &str, id: ImageIdentifier, session: &Session) -> Result<Image, CliError> {
    let input =
        DescribeImagesInput { repository_name: repository.into(), image_ids: Some(vec![id]), ..Default::default() };
    let detail = session.call::<DescribeImages>(&input).await?.image_details.pop().unwrap_or_default();
    let image_id = Some(by_digest(&detail.image_digest));
    let input = ImageInput { repository_name: repository.into(), image_id, registry_id: None };
    Ok(Image { detail, content: session.call::<DescribeImageContent>(&input).await? })
}

/// Returns the stored image of an index that has the `wanted` platform, or else the first that is no attestation.
fn choose<'a>(content: &'a ImageContent, wanted: Option<&str>) -> Result<Option<&'a ChildImage>, CliError> {
    let stored = || content.children.iter().filter(|it| it.stored && it.platform.as_deref() != Some("unknown/unknown"));
    let Some(wanted) = wanted else { return Ok(stored().next()) };
    let fits = |platform: Option<&str>| platform.is_some_and(|it| format!("{it}/").starts_with(&format!("{wanted}/")));
    let child = stored().find(|child| fits(child.platform.as_deref()));
    if child.is_some() || fits(content.platform.as_deref()) {
        return Ok(child);
    }
    let others: Vec<&str> =
        stored().filter_map(|it| it.platform.as_deref()).chain(content.platform.as_deref()).collect();
    let others = if others.is_empty() { "none".to_owned() } else { others.join(", ") };
    Err(CliError::Outcome(plain(&format!("--platform {wanted} is not stored; known platforms: {others}"))))
}

/// Returns an image's packages, and why some may be missing.
async fn packages(image: &ImageDetail, session: &Session) -> Result<(Vec<ImagePackage>, Vec<String>), CliError> {
    let (repository_name, image_digest) = (image.repository_name.clone(), image.image_digest.clone());
    let input = ListImagePackagesInput { repository_name, image_digest, max_results: Some(1000), ..Default::default() };
    let why = match session.call_all::<ListImagePackages>(input).await {
        Ok(found) => return Ok((found.packages, found.gaps)),
        Err(error) if error.service_code() == Some(ErrorCode::ACCESS_DENIED.0) => {
            "The packages need the permission ecr:DescribeImageScanFindings."
        }
        Err(error) if error.service_code() == Some(ErrorCode::UNKNOWN_OPERATION.0) => {
            "Upgrade the node to see the packages, or use `flotilla image sbom`."
        }
        Err(error) => return Err(error),
    };
    Ok((Vec::new(), vec![why.to_owned()]))
}

fn text(shown: &Shown, now: Timestamp) -> String {
    let (content, named) = (&shown.image.content, shown.index.as_ref().unwrap_or(&shown.image));
    let platforms = named.content.children.iter().map(|child| {
        [child.platform.clone().unwrap_or_else(|| "-".into()), short_digest(&child.image_digest), yes_no(child.stored)]
    });
    let environment = content.configuration.iter().flat_map(|config| &config.environment);
    let pairs = |title, all: &BTreeMap<String, String>| table([title], all.iter().map(|(k, v)| [format!("{k}={v}")]));
    let layers = content.steps_and_layers().into_iter().map(|(step, blob)| {
        let step = step.map(|step| Vec::from_iter(step.created_by.split_whitespace()).join(" "));
        let (digest, size) = blob.map(|it| (short_digest(&it.digest), ByteLen(it.size_bytes).to_string())).unzip();
        [digest, size, step].map(|cell| cell.unwrap_or_else(|| "-".into()))
    });
    let (first, rest) = shown.packages.split_at(shown.packages.len().min(SHOWN_PACKAGES));
    let more = if rest.is_empty() { String::new() } else { format!("and {} more: use --packages\n", rest.len()) };
    let mut sections = vec![
        summary(shown, named, now),
        table(["PLATFORM", "DIGEST", "STORED"], platforms),
        table(["ENVIRONMENT"], environment.map(|entry| [entry.clone()])),
        pairs("LABELS", &content.labels),
        pairs("ANNOTATIONS", &content.annotations),
        table(["LAYER", "SIZE", "BUILD STEP"], layers),
        package_table(first) + &more,
    ];
    sections.retain(|section| section.lines().count() > 1);
    sections.join("\n")
}

/// Lists the facts about an image. `named` is the image itself or its index.
fn summary(shown: &Shown, named: &Image, now: Timestamp) -> String {
    let Image { detail, content } = &shown.image;
    let (config, ago) = (content.configuration.as_ref(), |at: f64| format!("{} ago", age(at, now)));
    let line = ImageConfiguration::command_line;
    let counts = detail.image_scan_findings_summary.iter().flat_map(|it| it.finding_severity_counts.iter().flatten());
    let counts = Vec::from_iter(counts.map(|(severity, count)| format!("{count} {severity}"))).join(", ");
    facts([
        ("image", Some(format!("{}@{}", detail.repository_name, detail.image_digest))),
        ("index", shown.index.as_ref().map(|index| index.detail.image_digest.clone())),
        ("tags", named.detail.image_tags.as_ref().map(|tags| tags.join(", "))),
        ("refused", named.content.refusal.clone().or_else(|| content.refusal.clone())),
        ("gate's report", named.content.gate_report.clone()),
        ("platform", content.platform.clone()),
        ("size", detail.image_size_in_bytes.map(|size| ByteLen(size).to_string())),
        ("built", config.and_then(|it| it.created_at).filter(|at| *at > 0.0).map(ago)),
        ("added", Some(ago(detail.image_pushed_at))),
        ("last pull", named.detail.last_recorded_pull_time.map(ago)),
        ("scan", detail.image_scan_status.as_ref().and_then(|scan| scan.description.clone())),
        ("findings", Some(counts).filter(|counts| !counts.is_empty())),
        ("in use", in_use::summary(&shown.uses)),
        ("user", config.map(|it| it.user.clone().unwrap_or_else(|| "root (the image names no user)".into()))),
        ("entry point", config.and_then(|it| line(&it.entrypoint))),
        ("command", config.and_then(|it| line(&it.command))),
        ("directory", config.and_then(|it| it.working_directory.clone())),
        ("ports", config.and_then(|it| line(&it.ports))),
        ("volumes", config.and_then(|it| line(&it.volumes))),
    ])
}

fn package_table(packages: &[ImagePackage]) -> String {
    let rows = packages.iter().cloned().map(|it| {
        let cells = [it.name, it.version, it.kind, it.file_path.unwrap_or_default()];
        cells.map(|cell| if cell.is_empty() { "-".to_owned() } else { cell })
    });
    table(["PACKAGE", "VERSION", "TYPE", "FILE"], rows)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_index_is_shown_through_a_stored_image() {
        let children =
            [("linux/amd64", false), ("unknown/unknown", true), ("linux/arm64/v8", true), ("linux/arm", true)];
        let child =
            |(name, stored): (&str, bool)| ChildImage { platform: Some(name.into()), stored, ..Default::default() };
        let index = ImageContent { children: children.map(child).into(), ..Default::default() };
        for (wanted, at) in [(None, 2), (Some("linux/arm64"), 2), (Some("linux/arm"), 3)] {
            assert_eq!(choose(&index, wanted).unwrap(), Some(&index.children[at]));
        }
        let error = choose(&index, Some("linux/amd64")).unwrap_err().to_string();
        assert!(error.ends_with("known platforms: linux/arm64/v8, linux/arm"), "{error}");
    }
}
