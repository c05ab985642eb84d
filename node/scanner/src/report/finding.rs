//! Converts one vulnerability of Trivy's report into a finding. Every text is cut to a limit, because it comes from the
//! image or from the database.

use std::collections::BTreeMap;

use flotilla_base::Timestamp;
use flotilla_registry::scan::{Cvss, Finding, Package, Severity};
use serde::Deserialize;

const MAX_NAME_BYTES: usize = 255;
const MAX_URL_BYTES: usize = 500;
const MAX_DESCRIPTION_BYTES: usize = 2_000;
const MAX_REFERENCES: usize = 10;
const MAX_RATINGS: usize = 4;

/// The operating system, a file, or all installed packages of one language.
#[derive(Default)]
pub(super) struct Target {
    pub(super) name: String,
    pub(super) is_os: bool,
    pub(super) r#type: String,
    /// The packages of the operating system, by their UID.
    pub(super) packages: BTreeMap<String, TrivyPackage>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(super) struct TrivyPackage {
    pub(super) identifier: Identifier,
    src_name: Option<String>,
    arch: Option<String>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct Identifier {
    #[serde(rename = "UID")]
    pub(super) uid: String,
    #[serde(rename = "PURL")]
    pub(super) purl: String,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(super) struct Vulnerability {
    #[serde(rename = "VulnerabilityID")]
    id: String,
    #[serde(rename = "VendorIDs")]
    pub(super) vendor_ids: Vec<String>,
    pkg_name: String,
    pkg_path: Option<String>,
    pub(super) pkg_identifier: Identifier,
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

pub(super) fn finding(found: &Vulnerability, target: &Target, now: Timestamp) -> Finding {
    let package = target.packages.get(&found.pkg_identifier.uid);
    let path = found.pkg_path.as_ref().or((!target.is_os).then_some(&target.name));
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
            manager: name(manager(target)).to_uppercase().replace('-', ""),
            path: path.map(|path| cut(path, 1_024)),
            layer: found.layer.digest.as_deref().map(name),
        },
        first_seen_at: now,
    }
}

/// Returns the package manager's name. Inspector's names are Trivy's in upper case and without hyphens.
fn manager(target: &Target) -> &str {
    if target.is_os { "OS" } else { &target.r#type }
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

pub(super) fn cut(text: &str, limit_bytes: usize) -> String {
    text[..text.floor_char_boundary(limit_bytes)].to_owned()
}
