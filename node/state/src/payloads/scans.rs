//! The records and operations of vulnerability scans. See `docs/design/scanning.md`.

use flotilla_base::{ByteLen, NodeId, Timestamp};
use flotilla_oci::{Digest, Name};
use flotilla_registry::{
    document::ScanType,
    scan::{Coverage, MAX_FINDINGS, SeverityCounts},
};
use serde::{Deserialize, Serialize};

/// Maximum number of images or repositories in one operation. That many fit into a log entry with the longest names and
/// reasons.
pub const MAX_SCANNED_IMAGES: usize = 64;

/// Maximum length in bytes of the reason in a [`ScanFailure`].
const MAX_REASON_BYTES: usize = 500;

/// Maximum number of attempts per scan. Every kind of failure is retried, because overload can cause any of them.
const MAX_FAILURES: u8 = 3;

/// The scan of one manifest, shared by all repositories that have it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ScanRecord {
    /// The latest successful scan. A later failure does not remove it.
    pub result: Option<ScanResult>,
    /// Present while some repository waits for a scan of the manifest.
    pub task: Option<ScanTask>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ScanResult {
    /// Equal to `report` until the [`ScanFiles`] are added; see [`ScanResult::sbom`].
    pub sbom: ScanBlob,
    /// The version of Trivy that made the SBOM, and whether it had the Java index.
    pub sbom_maker: String,
    pub report: ScanBlob,
    pub completed_at: Timestamp,
    /// When the vulnerability database that was used had been built.
    pub database: Timestamp,
    pub coverage: Coverage,
    /// The findings in packages of the operating system.
    pub os_counts: SeverityCounts,
    pub all_counts: SeverityCounts,
    /// `None` for a result from below level 12. The details have their own row, and their own place in an operation.
    #[serde(skip)]
    pub details: Option<ScanDetails>,
}

/// The parts of a [`ScanResult`] that level 12 added.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ScanDetails {
    /// The image's *analysis*: its config, and what Trivy found in its layers. A later scan reads it instead of them.
    pub analysis: Option<ScanBlob>,
    /// Whether the image has JARs, and the node had no Java index.
    pub has_unchecked_jars: bool,
    /// Whether Trivy found more than [`MAX_FINDINGS`] findings.
    pub is_truncated: bool,
    /// The version of the VEX documents that were applied; `None` if Trivy found nothing that they could suppress.
    pub vex_version: Option<(u64, u64)>,
}

/// The blobs that a node stores after it has recorded a result, so that no pull waits for them.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ScanFiles {
    pub digest: Digest,
    /// The result's `completed_at`. The operation is refused if another result has replaced that one.
    pub completed_at: Timestamp,
    pub sbom: ScanBlob,
    pub analysis: ScanBlob,
    /// As in [`FinishScan`], like `copies`.
    pub home: String,
    pub copies: Vec<(Digest, Vec<NodeId>)>,
}

/// A manifest that was deleted behind a gate, and its counts in the order of [`ScanType::ALL`].
pub(crate) type FormerCounts = (Digest, [SeverityCounts; 2]);

/// A blob that a scan wrote. No repository has a link to it, so it cannot be pulled.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ScanBlob {
    pub digest: Digest,
    pub len: ByteLen,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ScanTask {
    pub priority: ScanPriority,
    pub queued_at: Timestamp,
    /// How often a node has claimed the task.
    pub attempts: u32,
    /// The node that works on the task, and since when.
    pub claim: Option<(NodeId, Timestamp)>,
}

/// A task's place in the queue. Lower values come first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum ScanPriority {
    /// A push or a caller asked for the scan at this time.
    Requested(Timestamp),
    /// The database has changed. The value is lower the more recently the image was used.
    Background(u64),
}

/// The state of scanning for one image of one repository.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ImageScan {
    /// When a scan of each type was last requested, in the order of [`ScanType::ALL`].
    pub requested_at: [Option<Timestamp>; 2],
    pub pending: Option<PendingScan>,
    /// Whether this repository may show the manifest's result. That needs proof that it has the image's layers, because
    /// a manifest alone must not reveal the packages of another repository's image.
    pub has_result: bool,
    /// The build time of the database at the last attempt; `None` if there was no database.
    pub database: Option<Timestamp>,
    /// Why the last attempt failed.
    pub failure: Option<ScanFailure>,
    /// The number of attempts that have failed since the last request or success.
    pub failures: u8,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum PendingScan {
    /// Callers see the scan as unfinished, and its end causes an event.
    Requested(ScanType),
    /// Callers still see the previous result.
    Rematch,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ScanFailure {
    pub reason: String,
    /// Whether the cause lies outside the image, so that the scan is repeated with every new database.
    pub is_temporary: bool,
}

/// A node that has Trivy.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ScannerRecord {
    /// Whether the node's kernel confines Trivy's file access with Landlock.
    pub has_landlock: bool,
    /// The build time of the database that the node uses.
    pub database: Option<Timestamp>,
    /// Why the node could not install or refresh a database.
    pub problem: Option<String>,
}

/// Ends a task.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FinishScan {
    pub digest: Digest,
    /// The task's `attempts`. The operation is refused if another node has claimed the task since.
    pub attempts: u32,
    pub database: Option<Timestamp>,
    pub result: Option<ScanResult>,
    /// The region of the node that wrote the result's blobs.
    pub home: String,
    /// The nodes that store each blob that was written for this result.
    pub copies: Vec<(Digest, Vec<NodeId>)>,
    /// The outcome for each repository. The task stays in the queue if others are still waiting.
    pub repositories: Vec<(Name, Option<ScanFailure>)>,
}

impl ScanResult {
    pub fn sbom(&self) -> Option<ScanBlob> {
        (self.sbom != self.report).then_some(self.sbom)
    }

    pub(crate) fn blobs(&self) -> impl Iterator<Item = ScanBlob> {
        [self.sbom, self.report].into_iter().chain(self.details.and_then(|details| details.analysis))
    }

    /// Returns whether a scan of this type has missed JARs. Basic scanning does not cover them anyway.
    pub fn lacks_jars(&self, scan_type: ScanType) -> bool {
        scan_type == ScanType::Enhanced && self.details.is_some_and(|details| details.has_unchecked_jars)
    }

    /// Returns a sentence that names what a scan of this type should have checked, but has not.
    pub fn gap(&self, scan_type: ScanType) -> Option<String> {
        Some(match &self.coverage {
            _ if self.lacks_jars(scan_type) => "Its JARs went unchecked, because the Java index is missing.".to_owned(),
            _ if self.details.is_some_and(|details| details.is_truncated) => {
                format!("Only its {MAX_FINDINGS} most severe findings were kept.")
            }
            Coverage::Unsupported(detail) => format!("Its operating system's packages went unchecked. {detail}"),
            _ => return None,
        })
    }

    pub fn counts(&self, scan_type: ScanType) -> SeverityCounts {
        match scan_type {
            ScanType::Basic => self.os_counts,
            ScanType::Enhanced => self.all_counts,
        }
    }

    /// Returns why the result does not count as a complete scan of this type.
    pub fn unsupported(&self, scan_type: ScanType) -> Option<String> {
        let detail = match (&self.coverage, scan_type) {
            // Clients read the findings only of a complete scan, and a scan that has some cannot be taken for clean.
            _ if self.details.is_some() && self.counts(scan_type) != SeverityCounts::default() => return None,
            (Coverage::Unsupported(detail), _) => detail,
            (Coverage::LanguagesOnly | Coverage::NoSystem, ScanType::Basic) => "The image has no operating system.",
            _ => return None,
        };
        Some(format!("UnsupportedImageError: The operating system and/or package manager are not supported. {detail}"))
    }
}

impl ImageScan {
    pub fn requested_at(&self, scan_type: ScanType) -> Option<Timestamp> {
        self.requested_at[scan_type as usize]
    }

    /// Returns whether a client may cause another attempt after a failure. The last one is left to the scheduler, or a
    /// fault of seconds could use up all of them.
    pub fn may_retry_now(&self) -> bool {
        self.failure.as_ref().is_some_and(|failure| failure.is_temporary || self.failures < MAX_FAILURES - 1)
    }

    /// Returns whether the image must be scanned again, given that the newest database was built at `newest`.
    /// `continuous` is the scan type, if a rule or a gate requires that the image always has a current scan.
    pub fn is_due(&self, continuous: Option<ScanType>, newest: Option<Timestamp>) -> bool {
        let is_new = continuous.is_some_and(|scan_type| self.requested_at(scan_type).is_none());
        // If an image has had a result, its failure may be the fault of a database.
        let follows_database = continuous.is_some() && (self.has_result || self.failure.is_none())
            || self.failure.as_ref().is_some_and(|failure| failure.is_temporary);
        let is_retried = self.failure.is_some() && self.failures < MAX_FAILURES;
        self.pending.is_none() && (is_new || is_retried || follows_database && self.database < newest)
    }
}

impl ScanFailure {
    pub fn new(reason: impl Into<String>, is_temporary: bool) -> Self {
        let mut reason = reason.into();
        reason.truncate(reason.floor_char_boundary(MAX_REASON_BYTES));
        Self { reason, is_temporary }
    }
}
