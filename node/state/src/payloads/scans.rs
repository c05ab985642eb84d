//! The records and operations of vulnerability scans. See `docs/design/scanning.md`.

use flotilla_base::{ByteLen, NodeId, Timestamp};
use flotilla_oci::{Digest, Name};
use flotilla_registry::{
    document::ScanType,
    scan::{Coverage, SeverityCounts},
};
use serde::{Deserialize, Serialize};

/// Maximum number of images or repositories in one operation. That many fit into a log entry with the longest names and
/// reasons.
pub const MAX_SCANNED_IMAGES: usize = 64;

/// Maximum length in bytes of the reason in a [`ScanFailure`].
const MAX_REASON_BYTES: usize = 500;

/// A failed scan is repeated until it has failed this often, because a busy node may be the cause of any failure.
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
}

/// A blob that a scan wrote. No repository is linked to it, so it cannot be pulled.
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
    pub fn counts(&self, scan_type: ScanType) -> SeverityCounts {
        match scan_type {
            ScanType::Basic => self.os_counts,
            ScanType::Enhanced => self.all_counts,
        }
    }

    /// Returns why the result does not count as a complete scan of this type.
    pub fn unsupported(&self, scan_type: ScanType) -> Option<String> {
        let detail = match (&self.coverage, scan_type) {
            (Coverage::Unsupported(detail), _) => detail,
            (Coverage::LanguagesOnly, ScanType::Basic) => "The image has no operating system.",
            _ => return None,
        };
        Some(format!("UnsupportedImageError: The operating system and/or package manager are not supported. {detail}"))
    }
}

impl ImageScan {
    pub fn requested_at(&self, scan_type: ScanType) -> Option<Timestamp> {
        self.requested_at[scan_type as usize]
    }

    /// Returns whether the image must be scanned again, given that the newest database was built at `newest`.
    pub fn is_due(&self, is_continuous: bool, newest: Option<Timestamp>) -> bool {
        let is_new = is_continuous && self.requested_at(ScanType::Enhanced).is_none();
        let follows_database = self.failure.as_ref().map_or(is_continuous, |failure| failure.is_temporary);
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
