//! The replicated state: its tables over any [`flotilla_base::store`], the commands that change it, and queries.
//! Everything here is deterministic: no clock, no randomness, no I/O of its own, no `HashMap`. Start reading at [`Op`],
//! then [`apply()`].
//!
//! Readers use a published [`View`]. It holds the small tables (rules, templates, settings) in parsed form, and reads
//! the large ones (repositories, tags, images, manifests, blobs) by key through [`Tables`]. The only writer is the
//! `consensus` crate.
//!
//! Invariants:
//! - Nodes with the same applied index and cluster version have the same [`StateHash`] (invariant 9).
//! - An immutable tag never moves (invariant 5).
//! - An import moves a tag only from the version that it read (invariant 14).
//! - A command that this program does not understand stops the node (invariant 18).
//! - State time, the leader's clock as recorded in the log, never goes backwards (invariant 19).

mod apply;
mod cluster;
mod command;
mod deleted;
mod format;
mod hash;
mod images;
mod known_row;
mod lifecycle;
mod membership;
mod meta;
mod op;
mod overlay;
mod promotion;
mod recent_blobs;
mod records;
mod referrers;
mod refounding;
mod replication;
mod tables;
#[cfg(test)]
mod tests;
mod view;

pub use apply::{ApplyError, UNSETTLED_MAX, apply, apply_speaking};
pub use cluster::{Cluster, ClusterNode, DesiredVoters};
pub use command::{
    BLOBS_MAX, COMMAND_LIMIT, CacheRuleUpdate, Command, CommandBatch, EVENTS_MAX, Founding, IdempotencyKey,
    KEY_USES_MAX, Op, Outcome, PART_LIMIT, ROOTS_MAX, Reply, TemplateSettingsUpdate, TemplateUpdate,
};
pub use deleted::{DeletedImage, UNDELETE_WINDOW};
pub use format::{BOOKKEEPING, TABLES, unreadable};
pub use hash::StateHash;
pub use images::{ImageDeletion, ImportImage, LinkBlob, PushBlob, PushImage, TagUpdate, Use};
pub use known_row::KnownRow;
pub use lifecycle::{DueImage, LIFECYCLE_MAX, LifecycleRun, tags_mark, text_mark};
pub use membership::{Authority, Join, JoinRequest, JoinToken};
pub use meta::{CLUSTER_VERSION, Meta};
pub use op::OpProperties;
pub use overlay::{Changes, Overlay};
pub use promotion::Promotion;
pub use recent_blobs::RecentBlobs;
pub use records::{
    ArchiveRecord, BLOB_GRACE_MIN, BlobRecord, EventRange, KeyUse, LinkRecord, ManifestRecord, Placement, TagRecord,
};
pub use referrers::{RecordReferrers, ReferrerList};
pub use refounding::Refounding;
pub use replication::{
    Backfill, BackfillPage, BackfillStatus, ListedImages, REPLICATIONS_MAX, ReplicationOutcome, ReplicationRecord,
    ReplicationReport, ReplicationState, WaitingImage,
};
pub use tables::Tables;
pub use view::View;
