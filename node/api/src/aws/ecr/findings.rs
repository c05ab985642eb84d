//! Starts the scan of an image, and returns its findings.

use std::collections::{BTreeMap, BTreeSet};

use flotilla_aws::{ErrorCode, Operation, ecr::*};
use flotilla_registry::{
    document::ScanType,
    scan::{FindingContext, FindingKey},
};
use flotilla_service::{FoundUse, ImageFinding, ImageFindings, NotStarted, ScanStatus};

use super::usage::FoundImage;
use crate::aws::{
    AwsError, Call, Failure, calls,
    page::{Page, invalid_token},
};

/// Maximum length of an attribute's value in AWS's model.
const MAX_ATTRIBUTE_CHARS: usize = 256;

calls! {
    "ecr" registry {} repository {
        StartImageScan: start,
        DescribeImageScanFindings: findings,
    }
}

pub(in crate::aws) fn status_shape(status: &ScanStatus) -> ImageScanStatus {
    ImageScanStatus { status: Some(status.name().to_owned()), description: Some(status.description.clone()) }
}

/// Returns the summary of `DescribeImages`, or `None` if there is no result yet.
pub(super) fn summary_shape(status: &ScanStatus) -> Option<ImageScanFindingsSummary> {
    let results = || status.results.iter().map(|(_, result)| result);
    Some(ImageScanFindingsSummary {
        image_scan_completed_at: Some(results().map(|result| result.completed_at).max()?.seconds()),
        vulnerability_source_updated_at: Some(results().map(|result| result.database).min()?.seconds()),
        finding_severity_counts: Some(status.counts().by_name(status.scan_type)),
    })
}

async fn start(call: Call<'_>, input: ImageInput) -> Result<StartImageScanOutput, Failure> {
    let image = call.image(input).await?;
    if image.is_archived {
        let text = format!("The image is archived in the repository with name '{}'", image.repository);
        return Err(AwsError::new(ErrorCode("ImageArchivedException"), text).into());
    }
    let (code, text) = match call.services().scans.start(call.permit, &image.repository, &image.digest).await? {
        Ok(status) => {
            return Ok(StartImageScanOutput {
                registry_id: image.registry_id,
                repository_name: image.repository.to_string(),
                image_id: image.id,
                image_scan_status: status_shape(&status),
            });
        }
        Err(NotStarted::Unscannable(media_type)) => (
            ErrorCode("UnsupportedImageTypeException"),
            format!("An artifact with media type '{media_type}' cannot be scanned."),
        ),
        Err(NotStarted::Enhanced) => (ErrorCode::VALIDATION, "This feature is disabled".to_owned()),
        Err(NotStarted::NoScanner(why)) => (ErrorCode::VALIDATION, format!("This feature is disabled: {why}")),
    };
    Err(AwsError::new(code, text).into())
}

async fn findings(
    call: Call<'_>,
    input: DescribeImageScanFindingsInput,
) -> Result<DescribeImageScanFindingsOutput, Failure> {
    let DescribeImageScanFindingsInput { repository_name, image_id, registry_id, next_token, max_results } = input;
    let page = Page::read::<DescribeImageScanFindings>(call, next_token.as_deref(), max_results)?;
    let asked = image_id.clone().unwrap_or_default();
    let image = call.image(ImageInput { repository_name, image_id, registry_id }).await?;
    let found = call.services().scans.findings(call.permit, &image.repository, &image.digest).await?;
    let found = found.ok_or_else(|| scan_not_found(&image, &asked))?;
    let (scan_type, mut listed) = (found.status.scan_type, found.list());
    // A basic finding has no status, so a client would take a suppressed one for an active one.
    listed.retain(|listed| scan_type == ScanType::Enhanced || listed.suppressed_by.is_none());
    let mut groups = found.groups(&listed);
    let next_token = keep_page::<DescribeImageScanFindings>(call, &page, &mut groups)?;
    let results = || found.images.iter().map(|image| &image.result);
    let mut findings = ImageScanFindings {
        finding_severity_counts: found.counts(&listed).by_name(scan_type),
        image_scan_completed_at: results().map(|result| result.completed_at).max().map(|at| at.seconds()),
        vulnerability_source_updated_at: results().map(|result| result.database).min().map(|at| at.seconds()),
        ..ImageScanFindings::default()
    };
    match scan_type {
        ScanType::Basic => findings.findings = groups.iter().map(|group| basic_shape(&found, &group[0])).collect(),
        ScanType::Enhanced => {
            let (region, mut uses) = (call.region(), BTreeMap::new());
            for digest in found.images.iter().map(|scanned| scanned.record.digest) {
                let visible =
                    call.services().image_uses.visible(call.permit, &image.repository, &digest, usize::MAX)?;
                uses.extend(visible.map(|visible| (digest, visible)));
            }
            let shapes = groups.iter().map(|group| {
                let mut json = enhanced_shape(&image, &region, &found, group);
                if let Some(uses) = uses.get(&group[0].image.record.digest) {
                    add_uses(&mut json["resources"][0]["details"]["awsEcrContainerImage"], uses);
                }
                json
            });
            findings.enhanced_findings = Some(shapes.collect());
        }
    }
    Ok(DescribeImageScanFindingsOutput {
        registry_id: image.registry_id,
        repository_name: image.repository.to_string(),
        image_id: image.id,
        image_scan_status: status_shape(&found.status),
        // A script that checks only for an empty list must not take a failed scan for a clean one.
        image_scan_findings: (found.status.is_complete() || !findings.finding_severity_counts.is_empty())
            .then_some(findings),
        next_token,
    })
}

/// Reduces `groups` to those of `page`, and returns the next page's token if there are more.
pub(in crate::aws) fn keep_page<O: Operation>(
    call: Call<'_>,
    page: &Page,
    groups: &mut Vec<&[ImageFinding<'_>]>,
) -> Result<Option<String>, Failure> {
    // A token holds a finding's sort key, so that paging stays correct when a new database adds findings meanwhile.
    fn key<'a>(group: &[ImageFinding<'a>]) -> (bool, FindingKey<&'a str>) {
        (group[0].suppressed_by.is_some(), group[0].finding.key())
    }
    if let Some(after) = &page.after {
        let (is_suppressed, (severity, id, path, name, version, arch)): (bool, FindingKey<String>) =
            serde_json::from_str(after).map_err(|_| invalid_token())?;
        let after = (is_suppressed, (severity, &*id, path.as_deref(), &*name, &*version, arch.as_deref()));
        groups.retain(|group| key(group) > after);
    }
    Ok(page.truncate::<O, _>(call, groups, |group| serde_json::json!(key(group)).to_string())?)
}

pub(in crate::aws) fn scan_not_found(image: &FoundImage, asked: &ImageIdentifier) -> AwsError {
    let text = format!(
        "Image scan does not exist for the image with '{{imageDigest:'{}', imageTag:'{}'}}' in the repository with \
         name '{}' in the registry with id '{}'",
        asked.image_digest.as_deref().unwrap_or("null"),
        asked.image_tag.as_deref().unwrap_or("null"),
        image.repository,
        image.registry_id
    );
    AwsError::new(ErrorCode("ScanNotFoundException"), text)
}

fn basic_shape(found: &ImageFindings, listed: &ImageFinding<'_>) -> ImageScanFinding {
    let finding = listed.image.report.with_texts(listed.finding);
    let package = &finding.package;
    let mut attributes = Vec::new();
    let mut add = |key: String, value: &str| {
        let value: String = value.chars().take(MAX_ATTRIBUTE_CHARS).collect();
        attributes.extend((!value.is_empty()).then_some(ScanAttribute { key, value: Some(value) }));
    };
    for major in ['3', '4', '2'] {
        if let Some(cvss) = finding.cvss.iter().find(|cvss| cvss.version.starts_with(major)) {
            add(format!("CVSS{major}_SCORE"), &cvss.score().to_string());
            add(format!("CVSS{major}_VECTOR"), &cvss.vector);
        }
    }
    add("package_name".to_owned(), package.source_name.as_deref().unwrap_or(&package.name));
    add("package_version".to_owned(), &package.version);
    add("installed_package_name".to_owned(), &package.name);
    add("fixed_version".to_owned(), package.fixed_version.as_deref().unwrap_or_default());
    add("exemption".to_owned(), &found.exemption(listed).unwrap_or_default());
    ImageScanFinding {
        name: finding.id,
        severity: finding.severity.name(ScanType::Basic).to_owned(),
        attributes,
        description: Some(finding.description),
        uri: finding.url,
    }
}

/// Adds the number of clusters that use an image, and the time of its last use, to the image's `details`.
fn add_uses(details: &mut serde_json::Value, uses: &[FoundUse]) {
    let clusters: BTreeSet<&String> =
        uses.iter().filter(|it| it.mark.ended_at.is_none()).map(|it| &it.cluster).collect();
    details["inUseCount"] = clusters.len().into();
    if let Some(at) = uses.iter().map(|it| it.last_in_use_at).max() {
        details["lastInUseAt"] = at.seconds().into();
    }
}

fn enhanced_shape(
    image: &FoundImage,
    region: &str,
    found: &ImageFindings,
    group: &[ImageFinding<'_>],
) -> serde_json::Value {
    let ImageFinding { finding, image: scanned, .. } = group[0];
    let context = FindingContext {
        account_id: &image.registry_id,
        region,
        repository: &image.repository,
        digest: &scanned.record.digest,
        tags: &scanned.tags,
        os: scanned.report.os.as_deref(),
        pushed_at: scanned.record.pushed_at,
        scanned_at: scanned.result.completed_at,
    };
    let others: Vec<_> = group[1..].iter().map(|other| other.finding.package.clone()).collect();
    let mut json = context.to_json(&scanned.report.with_texts(finding), &others, |at| at.seconds().into());
    if let Some([exemption, ..]) = group.iter().map(|it| found.exemption(it)).collect::<Option<Vec<_>>>().as_deref() {
        // The AWS clients drop members that their model lacks, so the reason takes the place of the advice.
        json["status"] = "SUPPRESSED".into();
        json["remediation"]["recommendation"]["text"] = exemption.as_str().into();
    }
    json
}
