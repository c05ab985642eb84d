//! `flotilla image sbom` and `flotilla image affected`, which tell what is in scanned images.

use base64::{Engine, engine::general_purpose::STANDARD};
use flate2::read::GzDecoder;
use flotilla_aws::flotilla::{
    FindVulnerableImages, FindVulnerableImagesInput, GetImageSbom, VulnerableImage, VulnerablePackage,
};
use flotilla_base::{ByteLen, text};

use super::scan::image_input;
use crate::{
    error::CliError,
    in_use,
    output::{age, short_digest, table},
    session::{Paged, Report, Session, json},
};

const SBOM_LIMIT: ByteLen = ByteLen::mib(256);

impl Paged for FindVulnerableImages {
    fn token(input: &mut Self::Input) -> &mut Option<String> {
        &mut input.next_token
    }

    fn next_token(output: &mut Self::Output) -> &mut Option<String> {
        &mut output.next_token
    }

    fn append(all: &mut Self::Output, page: Self::Output) {
        all.images.extend(page.images);
        all.searched += page.searched;
        all.unknown += page.unknown;
    }
}

pub(super) async fn sbom(image: &str, session: &Session) -> Result<Report, CliError> {
    let output = session.call::<GetImageSbom>(&image_input(image, session)?).await?;
    let decode = || {
        let compressed = STANDARD.decode(&output.sbom_gzip).ok()?;
        let bytes = text::read_bytes(GzDecoder::new(&compressed[..]), SBOM_LIMIT).ok()?;
        serde_json::from_slice::<serde_json::Value>(&bytes).ok()
    };
    let mut sbom = decode().ok_or_else(|| CliError::Outcome("the node sent an SBOM that cannot be decoded".into()))?;
    // One SBOM serves every repository that has the image, so the stored one does not name it.
    if let Some(name) = sbom.pointer_mut("/metadata/component/name") {
        *name = format!("{}@{}", image_input(image, session)?.repository_name, output.image_digest).into();
    }
    Ok(session.report(&sbom, || json(&sbom)))
}

pub(super) async fn affected(vulnerability_id: String, session: &Session) -> Result<Report, CliError> {
    let input = FindVulnerableImagesInput { vulnerability_id, next_token: None };
    let mut found = session.call_all::<FindVulnerableImages>(input).await?;
    let pulled_at = |image: &VulnerableImage| image.last_recorded_pull_time.unwrap_or_default();
    found.images.sort_by(|a, b| pulled_at(b).total_cmp(&pulled_at(a)).then(a.repository_name.cmp(&b.repository_name)));
    let row = |image: &VulnerableImage| {
        let package = |package: &VulnerablePackage| format!("{} {}", package.name, package.version);
        [
            image.repository_name.clone(),
            if image.image_tags.is_empty() { "-".to_owned() } else { image.image_tags.join(",") },
            short_digest(&image.image_digest),
            image.last_recorded_pull_time.map_or_else(|| "-".to_owned(), |at| age(at, session.now)),
            image.severity.clone(),
            image.packages.iter().map(package).collect::<Vec<_>>().join(", "),
            match (&image.platform, &image.operating_system) {
                (Some(platform), Some(os)) => format!("{platform} ({os})"),
                (platform, os) => platform.as_deref().or(os.as_deref()).unwrap_or("-").to_owned(),
            },
        ]
    };
    let header = ["REPOSITORY", "TAGS", "DIGEST", "LAST PULL", "SEVERITY", "PACKAGES", "PLATFORM"];
    let place = |image: &VulnerableImage| {
        Some([image.repository_name.clone(), short_digest(&image.image_digest), in_use::summary(image.uses.as_ref()?)?])
    };
    let mut report = session.report(&found, || {
        let (images, places) =
            (table(header, found.images.iter().map(row)), Vec::from_iter(found.images.iter().filter_map(place)));
        if places.is_empty() { images } else { images + "\n" + &table(["REPOSITORY", "DIGEST", "IN USE"], places) }
    });
    let (searched, unknown) = (found.searched, found.unknown);
    report.notes.push(format!(
        "images searched: {searched}; without a complete scan: {unknown}; those never scanned are not counted"
    ));
    Ok(report)
}
