//! `flotilla image scan`: starts the scan of an image, and shows its findings.

use std::time::Duration;

use clap::{Args, ValueEnum};
use flotilla_aws::{
    ErrorCode,
    ecr::{
        DescribeImageScanFindings, DescribeImageScanFindingsInput, DescribeImageScanFindingsOutput, ImageIdentifier,
        ImageInput, ImageScanFinding, ImageScanFindings, StartImageScan,
    },
    flotilla::{CheckFindings, CheckFindingsInput, CheckFindingsOutput},
};
use serde_json::Value;

use crate::{
    error::CliError,
    names,
    output::{age, plain, table},
    session::{Paged, Report, Session},
};

/// How long `--wait` waits. A scan may first have to fetch the database and the image's layers.
const WAIT_TIMEOUT: Duration = Duration::from_secs(3600);
const FIRST_PAUSE: Duration = Duration::from_millis(100);
const LONGEST_PAUSE: Duration = Duration::from_secs(2);

/// Number of failed calls in a row that `--wait` tolerates, so that it outlasts a restart of the node.
const MAX_FAILURES: u32 = 30;

/// The severities in AWS's two vocabularies, highest first.
const SEVERITIES: [&str; 6] = ["CRITICAL", "HIGH", "MEDIUM", "LOW", "UNDEFINED", "UNTRIAGED"];

#[derive(Args, Clone, Debug)]
#[command(after_long_help = "Examples:\n  \
    flotilla image scan docker-hub/library/nginx:1.27 --wait\n  \
    flotilla image scan team/app:v3 --fail-on high      # for CI\n\n\
    An image that was scanned within the last 24 hours is not scanned again; its findings are shown. The exit code is \
    1 if the scan failed or could not check the image, or if --fail-on finds something. Findings that the \
    repository's gates accept or ignore do not count.")]
pub struct ScanOptions {
    /// The image to scan
    #[arg(value_name = "REPOSITORY[:TAG|@DIGEST]")]
    image: String,
    /// Wait until the scan has ended
    #[arg(long)]
    wait: bool,
    /// Wait, and exit with 1 if a finding has at least this severity, or if packages went unchecked
    #[arg(long, value_name = "SEVERITY", ignore_case = true)]
    fail_on: Option<Severity>,
}

#[derive(ValueEnum, Clone, Copy, Debug)]
pub enum Severity {
    Critical,
    High,
    Medium,
    Low,
}

impl Severity {
    pub(crate) fn name(self) -> &'static str {
        SEVERITIES[self as usize]
    }
}

impl Paged for DescribeImageScanFindings {
    fn token(input: &mut Self::Input) -> &mut Option<String> {
        &mut input.next_token
    }

    fn next_token(output: &mut Self::Output) -> &mut Option<String> {
        &mut output.next_token
    }

    fn append(all: &mut Self::Output, page: Self::Output) {
        if let (Some(all), Some(page)) = (&mut all.image_scan_findings, page.image_scan_findings) {
            all.findings.extend(page.findings);
            all.enhanced_findings
                .iter_mut()
                .for_each(|all| all.extend(page.enhanced_findings.iter().flatten().cloned()));
        }
    }
}

/// Resolves an image name. Without a tag or a digest, it means the tag `latest`.
pub(super) async fn image_input(image: &str, session: &Session) -> Result<ImageInput, CliError> {
    let name = names::image(image, session).await?;
    let image_tag = name.digest.is_none().then(|| name.reference());
    let image_id = Some(ImageIdentifier { image_digest: name.digest.map(|digest| digest.to_string()), image_tag });
    Ok(ImageInput { repository_name: name.repository, image_id, registry_id: None })
}

pub(super) async fn run(options: ScanOptions, session: &Session) -> Result<Report, CliError> {
    let image = image_input(&options.image, session).await?;
    // These refusals are expected if the image already has a scan, so they are reported only if it has none.
    let expected =
        [ErrorCode::LIMIT_EXCEEDED, ErrorCode::VALIDATION, ErrorCode::ACCESS_DENIED].map(|code| Some(code.0));
    let refusal = match session.call::<StartImageScan>(&image).await {
        Ok(_) => None,
        Err(error) if expected.contains(&error.service_code()) => Some(error),
        Err(error) => return Err(error),
    };
    let ImageInput { repository_name, image_id, registry_id } = image;
    let input = DescribeImageScanFindingsInput {
        repository_name,
        image_id,
        registry_id,
        next_token: None,
        max_results: Some(1000),
    };
    let waits = options.wait || options.fail_on.is_some();
    let found = match (describe(&input, waits, session).await, refusal) {
        (Err(error), Some(refusal)) if error.is_not_found() => return Err(explain(refusal)),
        (found, _) => found?,
    };
    let mut report = session.report(&found, || text(&found, session));
    let (status, description) = status_of(&found);
    report.outcome = match (status, options.fail_on) {
        ("IN_PROGRESS" | "PENDING", _) if waits => Err(CliError::Outcome("the scan did not end within an hour".into())),
        ("IN_PROGRESS" | "PENDING", _) => {
            report.notes.push("use --wait to see the findings".to_owned());
            Ok(())
        }
        ("COMPLETE" | "ACTIVE", None) => Ok(()),
        ("COMPLETE" | "ACTIVE", Some(severity)) => {
            let checked = check(&found, severity, session).await?;
            report.notes.extend(checked.gate_objection.as_deref().map(plain));
            checked.failure.map_or(Ok(()), |why| Err(CliError::Outcome(plain(&why))))
        }
        _ => Err(CliError::Outcome(format!("the image was not fully scanned: {description}"))),
    };
    Ok(report)
}

/// Asks the node whether a scanned image passes at `severity`. Waits while the node repeats an outdated scan.
async fn check(
    found: &DescribeImageScanFindingsOutput,
    severity: Severity,
    session: &Session,
) -> Result<CheckFindingsOutput, CliError> {
    let input = CheckFindingsInput {
        repository_name: found.repository_name.clone(),
        image_digest: found.image_id.image_digest.clone().unwrap_or_default(),
        severity: severity.name().to_owned(),
    };
    let deadline = tokio::time::Instant::now() + WAIT_TIMEOUT;
    loop {
        match session.call::<CheckFindings>(&input).await {
            Ok(checked) if checked.pending && tokio::time::Instant::now() < deadline => {
                tokio::time::sleep(LONGEST_PAUSE).await;
            }
            Err(error) if error.service_code() == Some(ErrorCode::UNKNOWN_OPERATION.0) => break,
            checked => return checked,
        }
    }
    // A node of release 0.2.0 has only the counts.
    let count_of = |name: &&str| found.image_scan_findings.as_ref()?.finding_severity_counts.get(*name);
    let count: u64 = SEVERITIES[..=severity as usize].iter().filter_map(count_of).sum();
    let failure = (count > 0).then(|| format!("findings of severity {} or higher: {count}", severity.name()));
    Ok(CheckFindingsOutput { failure, ..CheckFindingsOutput::default() })
}

/// Adds the reason to the bare refusal that ECR gives under enhanced scanning.
fn explain(refusal: CliError) -> CliError {
    match &refusal {
        CliError::Call(crate::client::CallError::Service { message, .. }) if message == "This feature is disabled" => {
            CliError::Outcome(
                "the registry uses enhanced scanning, and none of its rules has scanned this image".into(),
            )
        }
        _ => refusal,
    }
}

/// Returns the status and all findings. With `waits`, repeats the call while the scan is unfinished.
async fn describe(
    input: &DescribeImageScanFindingsInput,
    waits: bool,
    session: &Session,
) -> Result<DescribeImageScanFindingsOutput, CliError> {
    let (deadline, mut pause, mut failures) = (tokio::time::Instant::now() + WAIT_TIMEOUT, FIRST_PAUSE, 0);
    loop {
        let found = session.call_all::<DescribeImageScanFindings>(input.clone()).await;
        failures = if found.is_err() { failures + 1 } else { 0 };
        let is_unfinished = match &found {
            Ok(found) => matches!(status_of(found).0, "IN_PROGRESS" | "PENDING"),
            Err(error) => error.is_transient() && failures < MAX_FAILURES,
        };
        if !(waits && is_unfinished && tokio::time::Instant::now() < deadline) {
            return found;
        }
        tokio::time::sleep(pause).await;
        pause = pause.mul_f32(1.3).min(LONGEST_PAUSE);
    }
}

fn status_of(found: &DescribeImageScanFindingsOutput) -> (&str, &str) {
    let status = &found.image_scan_status;
    (status.status.as_deref().unwrap_or_default(), status.description.as_deref().unwrap_or_default())
}

fn text(found: &DescribeImageScanFindingsOutput, session: &Session) -> String {
    let (status, description) = status_of(found);
    let status = plain(&format!("{status}: {description}"));
    let Some(findings) = &found.image_scan_findings else { return status + "\n" };
    let enhanced = findings.enhanced_findings.iter().flatten().flat_map(enhanced_rows);
    let rows: Vec<_> = findings.findings.iter().map(basic_row).chain(enhanced).collect();
    let header = ["SEVERITY", "VULNERABILITY", "PACKAGE", "INSTALLED", "FIXED IN", "FILE", "EXEMPTION"];
    let table = if rows.is_empty() { String::new() } else { table(header, rows) + "\n" };
    format!("{table}{status}\n{}\n", totals(findings, session))
}

fn totals(findings: &ImageScanFindings, session: &Session) -> String {
    let count = |name: &&str| Some(format!("{} {name}", findings.finding_severity_counts.get(*name)?));
    let counts: Vec<String> = SEVERITIES.iter().filter_map(count).collect();
    let counts = if counts.is_empty() { "none".to_owned() } else { counts.join(", ") };
    let database = findings.vulnerability_source_updated_at.map(|at| age(at, session.now));
    format!("Findings: {counts}. The database was built {} ago.", database.as_deref().unwrap_or("?"))
}

fn basic_row(finding: &ImageScanFinding) -> [String; 7] {
    let attribute = |key: &str| {
        let found = finding.attributes.iter().find(|attribute| attribute.key == key);
        found.and_then(|attribute| attribute.value.clone()).unwrap_or_else(|| "-".to_owned())
    };
    let [package, installed, fixed] = ["installed_package_name", "package_version", "fixed_version"].map(attribute);
    [finding.severity.clone(), finding.name.clone(), package, installed, fixed, "-".to_owned(), attribute("exemption")]
}

fn enhanced_rows(finding: &Value) -> impl Iterator<Item = [String; 7]> {
    let packages = finding["packageVulnerabilityDetails"]["vulnerablePackages"].as_array();
    packages.into_iter().flatten().map(|package| enhanced_row(finding, package))
}

fn enhanced_row(finding: &Value, package: &Value) -> [String; 7] {
    let details = &finding["packageVulnerabilityDetails"];
    let text = |value: &Value| value.as_str().filter(|text| *text != "NotAvailable").unwrap_or("-").to_owned();
    let epoch =
        package["epoch"].as_u64().filter(|epoch| *epoch > 0).map_or_else(String::new, |epoch| format!("{epoch}:"));
    let release = package["release"].as_str().map_or_else(String::new, |release| format!("-{release}"));
    let installed = format!("{epoch}{}{release}", text(&package["version"]));
    let [severity, id, name, fixed] =
        [&finding["severity"], &details["vulnerabilityId"], &package["name"], &package["fixedInVersion"]].map(text);
    let is_exempt = finding["status"] == "SUPPRESSED";
    let exemption = if is_exempt { &finding["remediation"]["recommendation"]["text"] } else { &Value::Null };
    [severity, id, name, installed, fixed, text(&package["filePath"]), text(exemption)]
}
