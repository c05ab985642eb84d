//! The replicated state: its tables over any [`flotilla_base::store`], the commands that change it, and queries.
//! Everything here is deterministic: no clock, no randomness, no I/O of its own, no `HashMap`. Start reading at [`Op`],
//! then [`apply()`].
//!
//! Readers use a published [`View`]. It holds the small tables (rules, templates, settings) in parsed form, and reads
//! the large ones (repositories, tags, images, manifests, blobs) by key through [`Tables`]. The only writer is the
//! `consensus` crate.
//!
//! Invariants:
//! - Nodes with the same applied index and level have the same [`StateHash`] (invariant 9).
//! - An immutable tag never moves (invariant 5).
//! - An import moves a tag only from the version that it read (invariant 14).
//! - A command that this program does not understand stops the node (invariant 18).
//! - State time, the leader's clock as recorded in the log, never goes backwards (invariant 19).

mod apply;
mod arrivals;
mod cluster;
mod command;
mod comparisons;
mod deleted;
mod format;
mod hash;
mod image_uses;
mod known_row;
mod meta;
mod migrations;
mod objects;
mod op;
mod outcome;
mod overlay;
mod payloads;
mod policies;
mod protection;
mod pull_counts;
mod recent_blobs;
mod records;
mod refetch;
mod refounding;
mod repository_names;
mod signature_fetches;
mod signing;
mod tables;
#[cfg(test)]
mod tests;
mod traffic;
mod usage;
mod view;

pub use apply::{ApplyError, MAX_UNSETTLED_EPOCHS, apply, apply_at_level};
pub use arrivals::Arrival;
pub use cluster::{Cluster, ClusterNode, DesiredVoters};
pub use command::{COMMAND_LIMIT, Command, CommandBatch, IdempotencyKey};
pub use comparisons::{Comparison, ComparisonStep, Comparisons, Difference};
pub use deleted::{DeletedImage, UNDELETE_WINDOW};
pub use format::{BOOKKEEPING, TABLES, decode_error};
pub use hash::StateHash;
pub use image_uses::{
    ImageMark, MAX_MARKS, MAX_REPORTER_SILENCE, MAX_REPORTERS, MarkChange, MarkChanges, Reporter, Workload,
};
pub use known_row::BackupRow;
pub use meta::{MAX_LEVEL, Meta};
pub use migrations::{MAX_RUN_NOTES, SaveMigration};
pub use objects::{BucketObject, OBJECT_FOLDER, ObjectChange, ObjectId};
pub use op::{
    MAX_BLOBS, MAX_EVENTS, MAX_KEY_USES, MAX_ROOTS, Op, PART_LIMIT,
    properties::{OpProperties, Survives, WaitsFor},
};
pub use outcome::{Outcome, Reply};
pub use overlay::{Changes, Overlay};
pub use payloads::{
    config::{CacheRuleUpdate, Founding, TemplateSettingsUpdate, TemplateUpdate},
    images::{ImageDeletion, ImportImage, LinkBlob, PushBlob, PushImage, TagUpdate, UsageReport},
    lifecycle::{DueImage, LifecycleRun, MAX_LIFECYCLE_IMAGES, policy_hash},
    membership::{Authority, Join, JoinRequest, JoinToken},
    promotion::Promotion,
    referrers::{RecordReferrers, ReferrerList},
    replication::{
        Backfill, BackfillPage, BackfillStatus, DeletionCause, DeletionCounts, DeletionTerms, ListedImages,
        MAX_REMOTE_DELETIONS, MAX_REPLICATIONS, RemoteDeletion, ReplicationOutcome, ReplicationRecord,
        ReplicationReport, ReplicationState, WaitingImage,
    },
    scans::{
        FinishScan, ImageScan, MAX_SCANNED_IMAGES, PendingScan, ScanBlob, ScanDetails, ScanFailure, ScanFiles,
        ScanPriority, ScanRecord, ScanResult, ScanTask, ScannerRecord,
    },
};
pub use protection::{KeyShare, Protection};
pub use pull_counts::{DailyPulls, HOUR_MS, MAX_PULL_COUNTS, PULL_COUNT_HOURS, PullCounts};
pub use recent_blobs::RecentBlobs;
pub use records::{
    ArchiveRecord, BlobRecord, EventRange, KeyUse, LinkRecord, MIN_BLOB_GRACE, ManifestRecord, Placement, TagRecord,
};
pub use refetch::RefetchInputs;
pub use refounding::Refounding;
pub use repository_names::{RepositoryNames, RepositorySummary};
pub use signature_fetches::{FetchedSignatures, KeepSignatures};
pub use signing::{
    FinishSigning, SigningCounts, SigningFailure, SigningPermission, SigningRecord, SigningRequest, SigningState,
};
pub use tables::{
    Tables,
    due::Standing,
    listing::ImageRows,
    remotes::Route,
    spared::Spared,
    wanted::{WantedImage, WantedTag},
};
pub use traffic::{KEPT_TRAFFIC_BUCKETS, MAX_TRAFFIC_BUCKETS, TRAFFIC_BUCKET_MS, Traffic};
pub use usage::{RepositoryUsage, Usage, WorstFinding};
pub use view::View;
