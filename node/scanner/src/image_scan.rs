//! The runs of Trivy on one image. The first one reads the layers that the image's [`Analysis`] lacks. The others read
//! only the analysis.

use std::fs::File;

use flotilla_base::{ByteLen, text};
use flotilla_oci::{Digest, Manifest};
use flotilla_registry::{
    document::{Documents, VexImage},
    scan::Coverage,
};

use crate::{
    Database, DatabaseKind, Matched, ScanError, Scanner, Workspace, canary, java,
    trivy::OFFLINE,
    vex,
    workspace::{CACHE_FILE, blob_path},
};

/// Maximum size of Trivy's cache file in an analysis. An image with a larger one is read again for each scan.
const CACHE_LIMIT: ByteLen = ByteLen::mib(100);

const SCAN_IMAGE: &str = "image --input image --cache-backend fs";

/// Everything that Trivy needs to scan an image without its blobs.
#[derive(Default)]
pub struct Analysis {
    pub config: Vec<u8>,
    /// Trivy's cache file, which is empty before the first run.
    pub cache: Vec<u8>,
}

pub struct ImageScan<'a> {
    scanner: &'a Scanner,
    pub workspace: &'a Workspace,
    /// The vulnerability database, followed by the Java index if there is one.
    databases: Vec<&'a Database>,
    config: Vec<u8>,
}

impl Analysis {
    /// Returns the stored form: the config's length in eight big-endian bytes, the config, and the cache file.
    pub fn encode(self) -> Vec<u8> {
        [&(self.config.len() as u64).to_be_bytes()[..], &self.config, &self.cache].concat()
    }

    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let (len, rest) = bytes.split_first_chunk()?;
        let (config, cache) = rest.split_at_checked(u64::from_be_bytes(*len).try_into().ok()?)?;
        Some(Self { config: config.to_vec(), cache: cache.to_vec() })
    }
}

impl<'a> ImageScan<'a> {
    /// Empties a workspace, and puts the image into it, without its layers.
    ///
    /// # Errors
    /// Fails if the disk does, or if there is no vulnerability database.
    pub async fn new(
        scanner: &'a Scanner,
        is_encrypted: bool,
        (digest, manifest, manifest_bytes): (&Digest, &Manifest, &[u8]),
        Analysis { config, cache }: Analysis,
    ) -> Result<Self, ScanError> {
        let missing = || ScanError::Database("there is none".to_owned());
        let mut databases = vec![scanner.database(DatabaseKind::Vulnerabilities).ok_or_else(missing)?];
        databases.extend(scanner.database(DatabaseKind::Java));
        let workspace = scanner.workspace(is_encrypted);
        workspace.reset(&databases).await?;
        workspace.add_manifest(digest, &manifest.media_type, manifest_bytes).await?;
        if let Some(descriptor) = manifest.blobs.first() {
            workspace.write(&blob_path(&descriptor.digest), config.clone()).await?;
        }
        workspace.write(CACHE_FILE, cache).await?;
        Ok(Self { scanner, workspace, databases, config })
    }

    /// Gives Trivy an empty Java index if the node has none. Trivy then recognises only JARs that name their artifact.
    ///
    /// # Errors
    /// Fails if the disk does.
    pub async fn tolerate_jars(&self) -> Result<(), ScanError> {
        if self.scanner.database(DatabaseKind::Java).is_none() {
            self.workspace.write("input/cache/java-db/metadata.json", br#"{"Version":1}"#.to_vec()).await?;
            self.workspace.write("input/cache/java-db/trivy-java.db", java::EMPTY_INDEX.to_vec()).await?;
        }
        Ok(())
    }

    /// Returns Trivy's findings. Pass them to [`ImageScan::complete`].
    ///
    /// # Errors
    /// Fails if Trivy does, as it does for a layer that is neither analysed nor present, or if it exceeds a limit.
    pub async fn find_vulnerabilities(&self) -> Result<Matched, ScanError> {
        self.scanner.report(self.workspace, &self.databases, SCAN_IMAGE).await
    }

    /// Checks that the database knows the operating system, and applies the VEX documents among `documents`.
    ///
    /// # Errors
    /// Fails if Trivy does, or if it exceeds a limit.
    pub async fn complete(
        &self,
        mut matched: Matched,
        documents: &Documents,
        images: &[VexImage],
    ) -> Result<Matched, ScanError> {
        let coverage = self.coverage(&matched).await?;
        if let Some(document) = vex::document(documents, images, &matched) {
            drop(matched);
            self.workspace.write("input/vex.json", document).await?;
            let command = format!("{SCAN_IMAGE} --vex vex.json --show-suppressed");
            matched = self.scanner.report(self.workspace, &self.databases, &command).await?;
        }
        Ok(Matched { coverage, ..matched })
    }

    async fn coverage(&self, matched: &Matched) -> Result<Coverage, ScanError> {
        let has_packages = matches!(matched.coverage, Coverage::Full | Coverage::EndOfLife);
        let Some(os) = matched.report.os.as_ref().filter(|_| has_packages && !matched.has_os_findings()) else {
            return Ok(matched.coverage.clone());
        };
        let (family, release) = os.split_once(' ').unwrap_or((os, ""));
        let repository =
            if family == "alpine" { canary::alpine_repository(&self.analysis().await.cache) } else { None };
        let release = repository.unwrap_or_else(|| release.to_owned());
        let (os, database) = (format!("{family} {release}"), self.databases[0]);
        let known_releases = || database.known_releases.lock();
        if !known_releases().contains(&os) {
            let sbom = self.sbom().await?;
            let canary = self.workspace.blocking.run(move || canary::for_sbom(&sbom, &release)).await?;
            if !self.scanner.detects(self.workspace, database, canary).await? {
                return Ok(Coverage::Unsupported(format!("The vulnerability database has no advisories for {os}.")));
            }
            known_releases().insert(os);
        }
        Ok(matched.coverage.clone())
    }

    /// Returns the image's SBOM, in the CycloneDX format.
    ///
    /// # Errors
    /// Fails if Trivy does, or if it exceeds a limit.
    pub async fn sbom(&self) -> Result<Vec<u8>, ScanError> {
        let arguments = format!("{SCAN_IMAGE} {OFFLINE} --format cyclonedx");
        self.scanner.trivy.run(self.workspace, &self.databases, &arguments).await?.read(self.workspace).await
    }

    /// Returns the analysis. Its cache is empty if the file is too large or cannot be read.
    pub async fn analysis(&self) -> Analysis {
        let path = self.workspace.path(CACHE_FILE);
        let cache = self.workspace.blocking.run(move || text::read_bytes(File::open(path)?, CACHE_LIMIT)).await;
        Analysis { config: self.config.clone(), cache: cache.unwrap_or_default() }
    }
}
