use std::{fs, path::Path, process::Command};

use serde_json::{Value, json};
use tempfile::TempDir;

use super::{Tool, conda::installed, run};
use crate::{Image, scanning::Advisories};

/// Trivy on its own, to compare Flotilla's findings and speed with.
pub struct Trivy {
    tool: Tool,
    home: TempDir,
}

impl Trivy {
    /// Returns `None` if Trivy is not installed.
    pub fn find() -> Option<Self> {
        Some(Self { tool: installed("trivy")?, home: TempDir::new().expect("a temporary folder") })
    }

    pub fn path(&self) -> &Path {
        &self.tool.0
    }

    /// Writes the database and the image that [`Trivy::scan`] reads.
    pub fn prepare(&self, advisories: &Advisories, image: &Image) {
        self.write("cache/db/trivy.db", &advisories.to_file());
        self.write("cache/db/metadata.json", br#"{"Version": 2, "UpdatedAt": "2026-01-01T00:00:00Z"}"#);
        self.write("cache/java-db/metadata.json", br#"{"Version": 1}"#);
        for blob in image.blobs.iter().chain([&image.manifest]) {
            self.write(&format!("image/blobs/{}", blob.digest().replace(':', "/")), &blob.bytes());
        }
        let manifest = json!({"mediaType": image.media_type, "digest": image.digest(), "size": image.manifest.len()});
        self.write("image/index.json", json!({"schemaVersion": 2, "manifests": [manifest]}).to_string().as_bytes());
        self.write("image/oci-layout", br#"{"imageLayoutVersion": "1.0.0"}"#);
    }

    /// Writes the file `trivy-java.db`, which [`Trivy::scan`] needs for an image with Java archives.
    pub fn prepare_java_index(&self, index: &[u8]) {
        self.write("cache/java-db/trivy-java.db", index);
    }

    fn write(&self, name: &str, bytes: &[u8]) {
        let path = self.home.path().join(name);
        fs::create_dir_all(path.parent().expect("a folder")).and_then(|()| fs::write(path, bytes)).expect("a file");
    }

    /// Scans the prepared image in one step, without a network, and returns Trivy's report.
    #[track_caller]
    pub fn scan(&self) -> Value {
        let arguments = "image --input image --cache-dir cache --cache-backend memory --scanners vuln --format json \
            --skip-db-update --skip-java-db-update --offline-scan --disable-telemetry --skip-version-check --quiet";
        let mut command = Command::new(self.path());
        command.env_clear().envs(super::GO_ENVIRONMENT).env("HOME", self.home.path()).env("TMPDIR", self.home.path());
        let report = run(command.current_dir(self.home.path()).args(arguments.split(' ')));
        serde_json::from_str(&report).expect("a report in JSON")
    }
}
