//! Compares Flotilla's findings with those of `trivy image`, on the kinds of image that Trivy's own integration tests
//! scan and on some more. The images and the advisories are made up.

mod formats;
mod languages;
mod systems;

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use cluster_tests::{
    Content, Image,
    clients::{Python, required},
    scanning::{Advisories, DATABASE_NAME, artifact},
    wait_for_some,
};
use serde_json::{Value, json};

use super::fixture::{Fixture, ended, status};
use crate::support::common::WAIT_TIMEOUT;

/// A file's path and content.
type File = (String, Bytes);

fn file(path: &str, content: impl AsRef<[u8]>) -> File {
    (path.to_owned(), Bytes::copy_from_slice(content.as_ref()))
}

/// A kind of image, and the advisories for its packages. All kinds share one database.
struct Kind {
    name: &'static str,
    /// The number of findings that Trivy must report, so that no comparison is empty by accident.
    findings: usize,
    layers: Vec<Content>,
    advisories: Vec<[&'static str; 3]>,
}

impl Kind {
    fn new(name: &'static str, findings: usize) -> Self {
        Self { name, findings, layers: Vec::new(), advisories: Vec::new() }
    }

    /// Adds a layer. Its files are executable, because Trivy looks for Go and Rust programs only among those.
    fn layer(mut self, files: &[File]) -> Self {
        let files: Vec<_> = files.iter().map(|(path, content)| (path.as_str(), 0o755, content.clone())).collect();
        self.layers.push(Content::files(&files));
        self
    }

    /// Adds an advisory as [`Advisories::with`] does. For Red Hat, `source` is one of [`systems::RED_HAT_SOURCES`].
    fn advisory(mut self, source: &'static str, package: &'static str, fixed: &'static str) -> Self {
        self.advisories.push([source, package, fixed]);
        self
    }
}

/// Returns a database in which each source rates a vulnerability differently from the NVD.
fn database(kinds: &[Kind]) -> Advisories {
    let advisories: BTreeSet<_> = kinds.iter().flat_map(|kind| &kind.advisories).collect();
    let mut database = Advisories::common();
    for (number, &[source, package, fixed]) in advisories.into_iter().enumerate() {
        let (id, rank) = (format!("CVE-2099-{}", 1000 + number), number % 4);
        database = match systems::RED_HAT_SOURCES.iter().position(|(_, name)| *name == source) {
            Some(product) => {
                let entry = json!({"FixedVersion": fixed, "Affected": [product], "Cves": [{"Severity": rank}]});
                database
                    .with_entry(&["Red Hat CPE", systems::RED_HAT_SOURCES[product].0, source], &json!([product]))
                    .with_entry(&["Red Hat", package, &id], &json!({"Entries": [entry]}))
            }
            None if ["rocky 8", "Oracle Linux 8"].contains(&source) => {
                let entry = json!({"FixedVersion": fixed, "Arches": ["x86_64"]});
                database.with_entry(&[source, package, &id], &json!({"Entries": [entry]}))
            }
            None => database.with(source, package, &id, fixed, "CRITICAL"),
        };
        let details = json!({"Title": id, "Severity": "CRITICAL", "VendorSeverity": {"nvd": 4, "vendor": rank}});
        database = database.with_details(&id, &details).with_entry(&["data-source", source], &json!({"ID": "vendor"}));
    }
    database
}

fn list(value: &Value) -> impl Iterator<Item = &Value> {
    value.as_array().into_iter().flatten()
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or("-")
}

/// Returns each finding of Trivy's report as its id, package, version, fix, severity and file.
fn trivys_findings(report: &Value) -> Vec<String> {
    let mut lines = Vec::new();
    for result in list(&report["Results"]) {
        for found in list(&result["Vulnerabilities"]) {
            let members = ["VulnerabilityID", "PkgName", "InstalledVersion", "FixedVersion", "Severity"];
            let path = found.get("PkgPath").unwrap_or(&result["Target"]);
            let path = if result["Class"] == "os-pkgs" { "-" } else { text(path) };
            lines.push(format!("{} {path}", members.map(|member| text(&found[member])).join(" ")));
        }
    }
    lines
}

/// Returns each package of each enhanced finding in the form of [`trivys_findings`].
fn our_findings(found: &Value) -> Vec<String> {
    let mut lines = Vec::new();
    for finding in list(&found["imageScanFindings"]["enhancedFindings"]) {
        let details = &finding["packageVulnerabilityDetails"];
        let id = text(&details["vulnerabilityId"]);
        let severity = text(&finding["severity"]).replace("UNTRIAGED", "UNKNOWN");
        for package in list(&details["vulnerablePackages"]) {
            let epoch = package["epoch"].as_u64().filter(|epoch| *epoch > 0);
            let epoch = epoch.map_or_else(String::new, |epoch| format!("{epoch}:"));
            let release = package["release"].as_str().map_or_else(String::new, |release| format!("-{release}"));
            let (name, version) = (text(&package["name"]), text(&package["version"]));
            let fixed = text(&package["fixedInVersion"]).replace("NotAvailable", "-");
            let path = if package["packageManager"] == "OS" { "-" } else { text(&package["filePath"]) };
            lines.push(format!("{id} {name} {epoch}{version}{release} {fixed} {severity} {path}"));
        }
    }
    lines
}

/// Describes how Flotilla's scan of one kind differs from Trivy's report. A repeated finding is a difference too.
fn differences(kind: &Kind, report: &Value, found: &Value) -> Vec<String> {
    let (name, trivys, ours) = (kind.name, trivys_findings(report), our_findings(found));
    let mut lines = Vec::new();
    if trivys.len() != kind.findings {
        lines.push(format!("{name}: Trivy must report {} findings, but reported {trivys:?}", kind.findings));
    }
    if status(found) != "ACTIVE" {
        lines.push(format!("{name}: the scan ended with {}", found["imageScanStatus"]));
    }
    let mut counts: BTreeMap<&str, (usize, usize)> = BTreeMap::new();
    trivys.iter().for_each(|finding| counts.entry(finding).or_default().0 += 1);
    ours.iter().for_each(|finding| counts.entry(finding).or_default().1 += 1);
    for (finding, (trivy, flotilla)) in counts {
        if trivy != flotilla {
            lines.push(format!("{name}: Trivy has {trivy} and Flotilla has {flotilla} of {finding}"));
        }
    }
    lines
}

#[test]
fn findings_equal_those_of_trivy_image_for_every_kind_of_image() {
    let Some(python) = required(Python::find(), "the aws command line and boto3") else { return };
    let Some(fixture) = Fixture::start(1, "") else { return };
    let kinds: Vec<Kind> = systems::kinds(&python).chain(languages::kinds(&python)).collect();
    let (database, java_index) = (database(&kinds), languages::java_index(&python));
    fixture.trivy.prepare_java_index(&java_index);
    fixture.publisher.put("aquasecurity/trivy-java-db", "1", &artifact("trivy-java.db", java_index, 1, 1));
    fixture.publisher.put(DATABASE_NAME, "2", &database.artifact(2));
    fixture.use_enhanced("CONTINUOUS_SCAN");

    let (mut all, mut reports) = (Vec::new(), Vec::new());
    for kind in &kinds {
        let (repository, image) = (format!("team/{}", kind.name), Image::of_layers(1, kind.layers.clone()));
        fixture.push(&repository, &image);
        fixture.trivy.prepare(&database, &image);
        let (report, found) = (fixture.trivy.scan(), ended(&fixture.aws(), &repository));
        all.extend(differences(kind, &report, &found));
        reports.push((kind, repository, report, found));
    }
    // A new database is matched against the stored analyses, which must lose nothing.
    fixture.publish(&database.artifact(1));
    let built_at = |found: &Value| found["imageScanFindings"]["vulnerabilitySourceUpdatedAt"].clone();
    for (kind, repository, report, first) in reports {
        let found = wait_for_some("the scan with the new database", WAIT_TIMEOUT, || {
            Some(ended(&fixture.aws(), &repository))
                .filter(|found| status(found) != "ACTIVE" || built_at(found) != built_at(&first))
        });
        all.extend(differences(kind, &report, &found));
    }
    assert!(all.is_empty(), "{} differences among {} kinds of image:\n{}", all.len(), kinds.len(), all.join("\n"));
    assert_eq!(
        fixture.cluster.sum("flotilla_scan_sboms_total", &[]),
        kinds.len() as f64,
        "the layers must be read only once"
    );
}
