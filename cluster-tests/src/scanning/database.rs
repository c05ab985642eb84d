use std::{
    io::Write,
    time::{SystemTime, UNIX_EPOCH},
};

use flate2::{Compression, write::GzEncoder};
use flotilla_base::Timestamp;
use serde_json::json;

use super::bolt::Bucket;
use crate::{Content, Image, image::OCI_MANIFEST};

/// The registry from which a cluster fetches the database by default, and its repository there.
pub const DATABASE_HOST: &str = "public.ecr.aws";
pub const DATABASE_NAME: &str = "aquasecurity/trivy-db";

/// The registry that a cluster tries when the first one fails.
pub const FALLBACK_HOST: &str = "ghcr.io";

/// The content of a vulnerability database. The ids are real, but the ratings and texts are made up.
#[derive(Clone, Debug, Default)]
pub struct Advisories(Bucket);

impl Advisories {
    /// Returns advisories for the packages in [`super::images`].
    pub fn common() -> Self {
        Self::default()
            .with("debian 12", "glibc", "CVE-2023-4911", "2.36-9+deb12u3", "CRITICAL")
            .with("debian 12", "zlib", "CVE-2023-45853", "", "MEDIUM")
            .with("debian 12", "zlib", "CVE-2022-37434", "1:1.2.11.dfsg-4.1", "HIGH")
            .with("alpine 3.18", "openssl", "CVE-2023-5363", "3.1.4-r0", "HIGH")
            .with("amazon linux 2023", "curl", "CVE-2023-38545", "8.3.0-1.amzn2023.0.2", "UNKNOWN")
            .with("pip::advisories", "pyyaml", "CVE-2020-14343", "5.4", "CRITICAL")
            .with("npm::advisories", "lodash", "CVE-2021-23337", "4.17.21", "LOW")
            .with("maven::advisories", "org.apache.logging.log4j:log4j-core", "CVE-2021-44228", "2.15.0", "CRITICAL")
    }

    /// Adds an advisory for the versions of `package` below `fixed`. If `fixed` is empty, all versions are affected.
    #[must_use]
    pub fn with(mut self, source: &str, package: &str, id: &str, fixed: &str, severity: &str) -> Self {
        let advisory = match source.contains("::") {
            true => json!({"VulnerableVersions": [format!("<{fixed}")], "PatchedVersions": [fixed]}),
            false => json!({"FixedVersion": fixed}),
        };
        self.0.put(&[source, package, id], advisory.to_string());
        let rank = ["UNKNOWN", "LOW", "MEDIUM", "HIGH", "CRITICAL"].iter().position(|name| *name == severity);
        let details = json!({
            "Title": id, "Description": format!("A flaw in {package}. ").repeat(12), "Severity": severity,
            "VendorSeverity": {"nvd": rank}, "PublishedDate": "2023-10-03T18:15:10.463Z",
            "CVSS": {"nvd": {"V3Score": 7.8, "V3Vector": "CVSS:3.1/AV:L/AC:L/PR:L/UI:N/S:U/C:H/I:H/A:H"}},
            "References": [format!("https://advisories.example/{id}"), "javascript:alert(1)"],
        });
        self.0.put(&["vulnerability", id], details.to_string());
        self
    }

    /// Replaces the made-up rating and texts of a vulnerability.
    #[must_use]
    pub fn with_details(self, id: &str, details: &serde_json::Value) -> Self {
        self.with_entry(&["vulnerability", id], details)
    }

    /// Stores `value` under the last part of `path`, in the buckets that the other parts name.
    #[must_use]
    pub fn with_entry(mut self, path: &[&str], value: &serde_json::Value) -> Self {
        self.0.put(path, value.to_string());
        self
    }

    /// Returns the file `trivy.db`.
    pub fn to_file(&self) -> Vec<u8> {
        self.0.to_file()
    }

    /// Returns the OCI artifact of a database that was built `age_hours` ago.
    pub fn artifact(&self, age_hours: u64) -> Image {
        artifact("trivy.db", self.to_file(), 2, age_hours)
    }
}

/// Returns an OCI artifact in the form in which Trivy's databases are published.
pub fn artifact(file_name: &str, file: Vec<u8>, schema: u32, age_hours: u64) -> Image {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).expect("a clock after 1970").as_secs();
    let at = |seconds: u64| Timestamp(seconds * 1000).to_rfc3339();
    let metadata = json!({"Version": schema, "UpdatedAt": at(now - age_hours * 3600), "NextUpdate": at(now + 3600)});
    let files = [(file_name, 0o644, file.into()), ("metadata.json", 0o644, metadata.to_string().into())];
    let (config, layer) = (Content::from_bytes("{}"), Content::from_bytes(gzip(&Content::files(&files).bytes())));
    let descriptor = |kind: &str, of: &Content| json!({"mediaType": kind, "digest": of.digest(), "size": of.len()});
    let manifest = json!({
        "schemaVersion": 2, "mediaType": OCI_MANIFEST, "artifactType": "application/vnd.aquasec.trivy.config.v1+json",
        "config": descriptor("application/vnd.oci.empty.v1+json", &config),
        "layers": [descriptor("application/vnd.aquasec.trivy.db.layer.v1.tar+gzip", &layer)],
    });
    Image::from_parts(OCI_MANIFEST, Content::from_bytes(manifest.to_string()), vec![config, layer], Vec::new())
}

pub fn gzip(bytes: &[u8]) -> Vec<u8> {
    let mut encoder = GzEncoder::new(Vec::new(), Compression::fast());
    encoder.write_all(bytes).and_then(|()| encoder.finish()).expect("compressing in memory")
}
