//! Converts Trivy's JSON report into findings. Every text is cut to a limit, because it comes from the image or from
//! the database.

use std::collections::BTreeMap;

use flotilla_base::Timestamp;
use flotilla_registry::scan::{Coverage, Cvss, Finding, Package, Report, Severity};
use serde::Deserialize;

use crate::ScanError;

const MAX_FINDINGS: usize = 50_000;
const MAX_NAME_BYTES: usize = 255;
const MAX_URL_BYTES: usize = 500;
const MAX_DESCRIPTION_BYTES: usize = 2_000;
const MAX_REFERENCES: usize = 10;
const MAX_RATINGS: usize = 4;

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct TrivyReport {
    schema_version: u32,
    #[serde(default)]
    metadata: Metadata,
    results: Option<Vec<Target>>,
}

#[derive(Default, Deserialize)]
struct Metadata {
    #[serde(rename = "OS")]
    os: Option<Os>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct Os {
    family: String,
    name: String,
    #[serde(rename = "EOSL")]
    is_end_of_life: bool,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct Target {
    class: String,
    r#type: String,
    packages: Vec<TrivyPackage>,
    vulnerabilities: Vec<Vulnerability>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct TrivyPackage {
    identifier: Identifier,
    src_name: Option<String>,
    arch: Option<String>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Identifier {
    #[serde(rename = "UID")]
    uid: String,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct Vulnerability {
    #[serde(rename = "VulnerabilityID")]
    id: String,
    pkg_name: String,
    pkg_path: Option<String>,
    pkg_identifier: Identifier,
    installed_version: String,
    fixed_version: Option<String>,
    layer: Layer,
    severity: String,
    severity_source: Option<String>,
    title: Option<String>,
    description: Option<String>,
    #[serde(rename = "PrimaryURL")]
    primary_url: Option<String>,
    references: Vec<String>,
    published_date: Option<String>,
    last_modified_date: Option<String>,
    #[serde(rename = "CVSS")]
    cvss: BTreeMap<String, Rating>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct Layer {
    digest: Option<String>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct Rating {
    v2_vector: Option<String>,
    v2_score: f64,
    v3_vector: Option<String>,
    v3_score: f64,
    v40_vector: Option<String>,
    v40_score: f64,
}

/// Parses a report. The coverage assumes that the database knows the operating system; the caller must check that.
pub(crate) fn parse(json: &[u8], now: Timestamp) -> Result<(Report, Coverage), ScanError> {
    let parsed: TrivyReport = serde_json::from_slice(json).map_err(|error| ScanError::Output(error.to_string()))?;
    if parsed.schema_version != 2 {
        return Err(ScanError::Output(format!("its schema version is {} instead of 2", parsed.schema_version)));
    }
    let targets = parsed.results.unwrap_or_default();
    if targets.iter().map(|target| target.vulnerabilities.len()).sum::<usize>() > MAX_FINDINGS {
        return Err(ScanError::Output(format!("it has more than {MAX_FINDINGS} findings")));
    }
    let has_packages = |class: &str| targets.iter().any(|target| target.class == class && !target.packages.is_empty());
    let os = parsed.metadata.os.filter(|os| !os.family.is_empty());
    let name = os.as_ref().map(|os| cut(format!("{} {}", os.family, os.name).trim(), 60));
    let coverage = match (&os, &name) {
        (Some(os), _) if has_packages("os-pkgs") && os.is_end_of_life => Coverage::EndOfLife,
        (Some(_), _) if has_packages("os-pkgs") => Coverage::Full,
        (_, Some(name)) => {
            Coverage::Unsupported(format!("Trivy found no list of packages that it supports in {name}."))
        }
        _ if has_packages("lang-pkgs") => Coverage::LanguagesOnly,
        _ => Coverage::Unsupported("Trivy found neither an operating system nor any package.".to_owned()),
    };
    let mut findings = Vec::new();
    for target in &targets {
        let packages: BTreeMap<&str, &TrivyPackage> =
            target.packages.iter().map(|package| (package.identifier.uid.as_str(), package)).collect();
        findings.extend(target.vulnerabilities.iter().map(|found| {
            finding(found, manager(target), packages.get(found.pkg_identifier.uid.as_str()).copied(), now)
        }));
    }
    findings.sort_by(|a, b| a.key().cmp(&b.key()));
    findings.dedup_by(|a, b| a.key() == b.key());
    Ok((Report { os: name, findings }, coverage))
}

fn finding(found: &Vulnerability, manager: &str, package: Option<&TrivyPackage>, now: Timestamp) -> Finding {
    let name = |text: &str| cut(text, MAX_NAME_BYTES);
    let time = |text: &Option<String>| Timestamp::from_rfc3339(text.as_deref()?);
    let is_url =
        |url: &&String| url.len() <= MAX_URL_BYTES && ["https://", "http://"].iter().any(|to| url.starts_with(to));
    let source = name(found.severity_source.as_deref().unwrap_or("nvd"));
    let mut cvss: Vec<Cvss> = found.cvss.iter().flat_map(|(source, rating)| ratings(source, rating)).collect();
    cvss.sort_by_key(|rating| (rating.version.starts_with('2'), rating.source != source, rating.source != "nvd"));
    cvss.truncate(MAX_RATINGS);
    let description = found.description.as_ref().or(found.title.as_ref()).unwrap_or(&found.id);
    Finding {
        id: cut(&found.id, 64),
        severity: Severity::from_name(&found.severity).unwrap_or_default(),
        source,
        description: cut(description, MAX_DESCRIPTION_BYTES),
        url: found.primary_url.as_ref().filter(is_url).cloned(),
        references: found.references.iter().filter(is_url).take(MAX_REFERENCES).cloned().collect(),
        published_at: time(&found.published_date),
        modified_at: time(&found.last_modified_date),
        cvss,
        package: Package {
            name: name(&found.pkg_name),
            source_name: package.and_then(|package| package.src_name.as_deref()).map(name),
            version: name(&found.installed_version),
            fixed_version: found.fixed_version.as_deref().filter(|version| !version.is_empty()).map(name),
            arch: package.and_then(|package| package.arch.as_deref()).map(name),
            manager: name(manager).to_uppercase().replace('-', ""),
            path: found.pkg_path.as_deref().map(|path| cut(path, 1_024)),
            layer: found.layer.digest.as_deref().map(name),
        },
        first_seen_at: now,
    }
}

/// Returns the package manager's name. Inspector's names are Trivy's in upper case and without hyphens.
fn manager(target: &Target) -> &str {
    if target.class == "os-pkgs" { "OS" } else { &target.r#type }
}

fn ratings(source: &str, rating: &Rating) -> Vec<Cvss> {
    let all = [
        (&rating.v3_vector, rating.v3_score, "3.1"),
        (&rating.v40_vector, rating.v40_score, "4.0"),
        (&rating.v2_vector, rating.v2_score, "2.0"),
    ];
    let convert = |(vector, score, version): (&Option<String>, f64, &str)| {
        let vector = cut(vector.as_deref()?, MAX_NAME_BYTES);
        let version = if vector.starts_with("CVSS:3.0") { "3.0" } else { version }.to_owned();
        Some(Cvss { source: cut(source, 64), version, tenths: (score * 10.0).round() as u8, vector })
    };
    all.into_iter().filter_map(convert).collect()
}

fn cut(text: &str, limit_bytes: usize) -> String {
    text[..text.floor_char_boundary(limit_bytes)].to_owned()
}
