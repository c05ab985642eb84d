//! The results of vulnerability scans. See `docs/design/scanning.md`.
//!
//! These types are stored in events and in reports, so fields and variants may only be added in a new format version.

mod inspector;
mod report;
mod versions;

use std::{cmp::Reverse, collections::BTreeMap};

use flotilla_base::Timestamp;
use flotilla_oci::{Manifest, MediaType};
use serde::{Deserialize, Serialize};

pub use self::{
    inspector::{FindingContext, inspector_date},
    report::{MAX_FINDINGS, Report, Texts},
    versions::{InvalidVersions, Versions},
};
use crate::document::ScanType;

/// How to install the scanner. Every message about its absence ends with this.
pub const INSTALL_HINT: &str = "Install Trivy (https://trivy.dev) on the PATH of one node, or set scanning.trivy.";

const LAYER_PREFIXES: [&str; 3] =
    ["application/vnd.oci.image.layer.", "application/vnd.docker.image.rootfs.", "application/octet-stream"];

/// The severity of a finding, from lowest to highest.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Severity {
    /// No source has rated the vulnerability.
    #[default]
    Undefined,
    Low,
    Medium,
    High,
    Critical,
}

/// The number of findings of each severity, in the order of [`Severity::ALL`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SeverityCounts(pub [u32; 5]);

/// The sort key of a finding: its severity, id, file, package, version and architecture.
pub type FindingKey<Text> = (Reverse<Severity>, Text, Option<Text>, Text, Text, Option<Text>);

/// One vulnerability in one package.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Finding {
    /// The vulnerability's id, such as `CVE-2023-4911`.
    pub id: String,
    pub severity: Severity,
    /// The source that rated the severity, such as `nvd` or `debian`.
    pub source: String,
    /// Empty in a [`Report`], like `references`; see [`Report::with_texts`].
    pub description: String,
    pub url: Option<String>,
    pub references: Vec<String>,
    pub published_at: Option<Timestamp>,
    pub modified_at: Option<Timestamp>,
    /// The CVSS ratings, most relevant first.
    pub cvss: Vec<Cvss>,
    pub package: Package,
    /// When a scan first reported this finding for the image.
    pub first_seen_at: Timestamp,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Cvss {
    pub source: String,
    /// The version of CVSS, such as `3.1`.
    pub version: String,
    /// Ten times the base score.
    pub tenths: u8,
    pub vector: String,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Package {
    pub name: String,
    /// The source package from which a package of the operating system was built.
    pub source_name: Option<String>,
    /// The complete version, with its epoch and release.
    pub version: String,
    pub fixed_version: Option<String>,
    pub arch: Option<String>,
    /// Amazon Inspector's name for the package manager, such as `OS` or `PYTHONPKG`.
    pub manager: String,
    pub path: Option<String>,
    /// The digest of the layer that installed the package.
    pub layer: Option<String>,
}

/// Which of an image's packages a scan could check. A scan without findings means "clean" only as far as this says.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Coverage {
    Full,
    /// All packages were checked, but the vendor no longer publishes advisories for the operating system.
    EndOfLife,
    /// Trivy has found language packages, and no operating system.
    LanguagesOnly,
    /// The operating system's packages could not be checked, for the given reason.
    Unsupported(String),
    /// Like `LanguagesOnly`, and a search of the layers has confirmed it. Recorded from level 33 on.
    NoSystem,
}

impl Severity {
    pub const ALL: [Self; 5] = [Self::Undefined, Self::Low, Self::Medium, Self::High, Self::Critical];

    /// Returns AWS's name for the severity. The two scan types differ only in their name for an unrated finding.
    pub fn name(self, scan_type: ScanType) -> &'static str {
        match (self, scan_type) {
            (Self::Undefined, ScanType::Basic) => "UNDEFINED",
            (Self::Undefined, ScanType::Enhanced) => "UNTRIAGED",
            (Self::Low, _) => "LOW",
            (Self::Medium, _) => "MEDIUM",
            (Self::High, _) => "HIGH",
            (Self::Critical, _) => "CRITICAL",
        }
    }

    /// Parses a name of either scan type.
    pub fn from_name(name: &str) -> Option<Self> {
        let has_name = |severity: &Self| ScanType::ALL.iter().any(|scan_type| severity.name(*scan_type) == name);
        Self::ALL.into_iter().find(has_name)
    }
}

impl SeverityCounts {
    /// Counts findings, which must be ordered by [`Finding::key`], as a scan of this type lists them.
    pub fn of<'a>(findings: impl IntoIterator<Item = &'a Finding>, scan_type: ScanType) -> Self {
        let (mut counts, mut previous) = (Self::default(), None);
        for finding in findings {
            if previous.replace(finding).is_some_and(|previous| finding.is_grouped_with(previous, scan_type)) {
                continue;
            }
            let count = &mut counts.0[finding.severity as usize];
            *count = count.saturating_add(1);
        }
        counts
    }

    pub fn get(&self, severity: Severity) -> u32 {
        self.0[severity as usize]
    }

    /// Returns the number of findings with at least this severity.
    pub fn at_least(&self, severity: Severity) -> u64 {
        self.0[severity as usize..].iter().copied().map(u64::from).sum()
    }

    /// Returns the counts by AWS's names, without the severities that do not occur.
    pub fn by_name(&self, scan_type: ScanType) -> BTreeMap<String, u64> {
        let occurring = Severity::ALL.into_iter().filter(|severity| self.get(*severity) > 0);
        occurring.map(|severity| (severity.name(scan_type).to_owned(), self.get(severity).into())).collect()
    }
}

impl Finding {
    /// Returns the values that identify this finding among those of one image, in every scan of that image.
    pub fn identity(&self) -> (&str, &str, &str, Option<&str>) {
        (&self.id, &self.package.name, &self.package.version, self.package.path.as_deref())
    }

    /// Returns a sort key that puts the most severe findings first.
    pub fn key(&self) -> FindingKey<&str> {
        let Package { name, version, path, arch, .. } = &self.package;
        (Reverse(self.severity), &self.id, path.as_deref(), name, version, arch.as_deref())
    }

    /// Returns whether a scan of this type shows the finding. Basic scanning leaves out language packages.
    pub fn is_shown(&self, scan_type: ScanType) -> bool {
        scan_type == ScanType::Enhanced || self.package.manager == "OS"
    }

    /// Returns whether a scan of this type shows both findings as one. Enhanced scanning groups the packages that have
    /// one vulnerability, if they all belong to the operating system or to one file.
    pub fn is_grouped_with(&self, other: &Self, scan_type: ScanType) -> bool {
        scan_type == ScanType::Enhanced
            && (self.severity, &self.id, &self.package.path) == (other.severity, &other.id, &other.package.path)
    }
}

impl Cvss {
    pub fn score(&self) -> f64 {
        f64::from(self.tenths) / 10.0
    }
}

/// Returns the media type that keeps a manifest from being scanned, such as the config type of a Helm chart or the
/// layer type of an attestation. Returns `None` for a container image and for an index.
pub fn unscannable_type(manifest: &Manifest) -> Option<&MediaType> {
    let (config, layers) = manifest.blobs.split_first()?;
    if !config.media_type.is_image_config() {
        return manifest.artifact_type.as_ref().or(Some(&config.media_type));
    }
    let is_layer = |media_type: &&MediaType| LAYER_PREFIXES.iter().any(|prefix| media_type.0.starts_with(prefix));
    // One file system layer is enough, so that adding a layer of another type cannot exempt an image from scans.
    let mut types = layers.iter().map(|layer| &layer.media_type);
    if types.clone().any(|media_type| is_layer(&media_type)) { None } else { types.next() }
}

/// Returns whether a container engine might run a manifest although it has an [`unscannable_type`]. docker accepts
/// more media types than a scan does.
pub fn might_run(manifest: &Manifest) -> bool {
    let Some(config) = manifest.blobs.first() else { return false };
    let (is_image_config, config) = (config.media_type.is_image_config(), config.media_type.0.as_str());
    let is_layer = |name: &str| {
        name.is_empty() || name.starts_with("application/vnd.oci.image") || name.starts_with("application/vnd.docker")
    };
    let is_config = is_image_config
        || ["", "application/octet-stream", "application/json", "text/html"].contains(&config)
        || config.starts_with("application/vnd.docker.distribution.");
    is_config && manifest.named_blobs().skip(1).any(|layer| is_layer(&layer.media_type.0))
}
