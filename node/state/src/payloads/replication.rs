//! Records of the replication of images to other regions and to remotes, and the reports that update them.
//!
//! For a remote, each `region` is its destination's queue name.

use std::collections::{BTreeMap, BTreeSet};

use flotilla_base::Timestamp;
use flotilla_oci::{Digest, Name, Tag};
use flotilla_registry::{ReplicationFailure, document::Replication};
use serde::{Deserialize, Serialize};

use crate::ClusterNode;

/// Maximum number of images in one replication operation. Each image has a repository name of up to 256 bytes, and all
/// must fit into one log entry.
pub const MAX_REPLICATIONS: usize = 128;

/// Maximum number of deletions of images and tags that wait for one remote. Further ones are dropped, and counted.
pub const MAX_REMOTE_DELETIONS: u64 = 50_000;

/// The replication state of one image for one region. An image that predates the replication rule has no record.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplicationRecord {
    pub state: ReplicationState,
    /// When the image was queued for the region.
    pub wanted_at: Timestamp,
    /// Number of attempts reported so far.
    pub attempts: u32,
    /// The earliest time for the next attempt.
    pub retry_at: Timestamp,
    /// The number of the backfill (a job that replicates existing images) that is waiting for this image, if any.
    pub backfill: Option<u64>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ReplicationState {
    Waiting,
    /// The region has received the required number of copies of every blob. If the image is only cached, some of those
    /// copies may have been evicted since.
    Complete,
    /// The last attempt failed. It is retried, unless the failure [is final](ReplicationFailure::is_final).
    Failed(ReplicationFailure),
}

/// An entry in a region's replication queue. Entries sort oldest first.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct WaitingImage {
    pub wanted_at: Timestamp,
    pub repository: Name,
    pub digest: Digest,
}

/// A node's report on replicating a queued image to its region.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplicationReport {
    pub region: String,
    /// The queue entry that this report is about. If the image has been queued again since the node read this entry,
    /// the report is ignored.
    pub image: WaitingImage,
    /// The repository's incarnation number. A repository gets a new number when it is deleted and created again. The
    /// report is ignored if that has happened.
    pub incarnation: u64,
    pub outcome: ReplicationOutcome,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ReplicationOutcome {
    Complete,
    Failed(ReplicationFailure),
    /// The attempt must be repeated later, because a node was unreachable or the image's fills from its upstream are
    /// still running.
    NotYet,
    /// The image no longer has to be copied to the region. Neither a replication rule nor a backfill (a job that copies
    /// existing images) requires it. The state machine checks this again before it removes the image from the queue.
    Unwanted,
}

/// Adds the remaining child images of a manifest list to a region's replication queue.
///
/// When a manifest list is queued, only a limited number of its children are queued with it. This operation queues the
/// rest, even children that are older than the replication rule. It also queues the attachments of any image, such as
/// its signatures.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ListedImages {
    pub region: String,
    /// The manifest list's entry in the replication queue. The children are queued only if this exact entry is still
    /// there. If the list has been queued anew in the meantime, nothing happens.
    pub list: WaitingImage,
    /// The repository's incarnation number, which changes when it is deleted and created again. Nothing is queued if
    /// the repository has another number by now.
    pub incarnation: u64,
    /// The children to queue, at most [`MAX_REPLICATIONS`].
    pub images: Vec<Digest>,
}

/// A job that replicates old images to a region. It is started on demand, for images that existed before the
/// replication rule.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Backfill {
    /// The backfill's id. Later backfills have higher numbers.
    pub number: u64,
    pub region: String,
    pub status: BackfillStatus,
    pub started_at: Timestamp,
    pub ended_at: Option<Timestamp>,
    /// How far the search for images to replicate has come, as a repository and the last image seen in it. The digest
    /// is `None` once that repository is finished.
    pub position: Option<(Name, Option<Digest>)>,
    /// Number of images that the backfill queued. Images already replicated or queued are not counted.
    pub total: u64,
    pub completed: u64,
    pub failed: u64,
    pub failures: BTreeSet<ReplicationFailure>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum BackfillStatus {
    /// The repositories are being scanned for images.
    Preparing,
    InProgress,
    Stopping,
    Complete,
    /// None of the backfill's images could be replicated.
    Failed,
    Stopped,
}

/// One page of the images that a backfill's scan has found.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackfillPage {
    pub number: u64,
    /// The images to queue, at most [`MAX_REPLICATIONS`].
    pub images: Vec<(Name, Digest)>,
    /// The new [`Backfill::position`]; `None` if this is the last page.
    pub position: Option<(Name, Option<Digest>)>,
}

/// The deletion of an image or a tag that has yet to be made at a remote.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RemoteDeletion {
    /// The deletion's id. Later deletions have higher numbers.
    pub number: u64,
    pub deleted_at: Timestamp,
    pub repository: Name,
    pub digest: Digest,
    /// The tag to remove if it still has `digest` there, or `None` to delete the image.
    pub tag: Option<Tag>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeletionCounts {
    pub waiting: u64,
    /// Number of deletions that found the queue full, or that the remote would not make. Each comparison tries the
    /// latter again. The count ends when no rule asks for deletions there.
    pub dropped: u64,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeletionTerms {
    pub cause: DeletionCause,
    /// Whether the tag's last value was unsent, so that the remote may have an earlier one.
    pub was_unsent: bool,
}

/// The reason for a deletion, which decides what it spares at a remote.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum DeletionCause {
    /// A client named the image or the tag.
    #[default]
    Request,
    /// A rule made the deletion, which spares what others have tagged or are running, and the attachments of both.
    Expiry,
    /// The image went with its last tag here, so it stays where it has another. This cause needs level 24.
    LastTag,
}

impl ReplicationState {
    pub const MISSING: Self = Self::Failed(ReplicationFailure::Missing);
}

impl ReplicationRecord {
    pub fn is_waiting(&self) -> bool {
        match self.state {
            ReplicationState::Waiting => true,
            ReplicationState::Complete => false,
            ReplicationState::Failed(why) => !why.is_final(),
        }
    }
}

impl Backfill {
    pub fn is_finished(&self) -> bool {
        self.ended_at.is_some()
    }

    /// Returns the status with which the backfill should now end. Returns `None` if it is still listing its images, or
    /// if some of them have no result yet.
    pub(crate) fn final_status(&self) -> Option<BackfillStatus> {
        let left = self.total.saturating_sub(self.completed).saturating_sub(self.failed);
        match self.status {
            _ if left > 0 => None,
            BackfillStatus::InProgress if self.failed > 0 && self.completed == 0 => Some(BackfillStatus::Failed),
            BackfillStatus::InProgress => Some(BackfillStatus::Complete),
            BackfillStatus::Stopping => Some(BackfillStatus::Stopped),
            _ => None,
        }
    }
}

/// Returns the regions that should have the images of `repository`. These are the regions that its replication rules
/// name, plus the disaster recovery regions, which store everything.
///
/// If `repository` is `None`, all replication rules count.
pub(crate) fn wanted_regions<'a>(
    repository: Option<&Name>,
    account_id: &str,
    replication: Option<&Replication>,
    nodes: impl Iterator<Item = &'a ClusterNode>,
) -> BTreeSet<String> {
    // A region is a disaster recovery region if all its nodes are marked as such.
    let mut regions: BTreeMap<&str, bool> = BTreeMap::new();
    for node in nodes {
        let is_for_recovery = node.member.as_ref().is_some_and(|member| member.dr);
        *regions.entry(&node.record.region).or_insert(true) &= is_for_recovery;
    }
    let for_recovery = regions.into_iter().filter(|(_, is_for_recovery)| *is_for_recovery);
    let mut wanted: BTreeSet<String> = for_recovery.map(|(region, _)| region.to_owned()).collect();
    let destinations = replication.into_iter().flat_map(|replication| match repository {
        Some(repository) => replication.destinations_of(repository),
        None => replication.rules.iter().flat_map(|rule| &rule.destinations).collect(),
    });
    let own = destinations.filter(|destination| destination.account_id == account_id);
    wanted.extend(own.map(|destination| destination.region.clone()));
    wanted
}
