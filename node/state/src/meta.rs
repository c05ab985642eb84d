use flotilla_base::{ClusterId, Epoch, Timestamp};
use flotilla_oci::{ShortDigest, Tag};
use serde::{Deserialize, Serialize};

/// The highest *level* that this program supports.
///
/// A level is a version of the replicated state's format and rules. A cluster has one level, [`Meta::level`]. It starts
/// at the highest level of the founding node, rises once all nodes support a higher one, and never falls. Nothing that
/// needs a higher level is proposed before then, and a node stops if it has to apply a command that it does not
/// support.
pub const MAX_LEVEL: u16 = 37;

/// The level of release 0.1.0, and so the lowest that a cluster can have.
pub(crate) const MIN_LEVEL: u16 = 5;

/// Metadata about the replicated state as a whole.
///
/// The `last_*` counters give each new repository, tag version and rule version a unique number. The log index would
/// not be unique, because it can repeat after a disaster recovery or a restore.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Meta {
    /// `None` until the cluster is founded.
    pub cluster: Option<ClusterId>,
    pub cluster_epoch: Epoch,
    pub ring_epoch: u64,
    /// The cluster's level (see [`MAX_LEVEL`]); 0 until the cluster is founded.
    pub level: u16,
    /// State time: the leader's clock as stamped on log entries. Never goes backwards.
    pub time: Timestamp,
    pub last_incarnation: u64,
    pub last_tag_version: u64,
    pub last_rule_version: u64,
}

impl Meta {
    /// Whether the strict rules for proofs apply:
    /// - The upstream must answer with 2xx. A redirect alone is not enough.
    /// - Nodes record which operator-added hosts have sent each blob.
    pub fn has_strict_proofs(&self) -> bool {
        self.level >= 6
    }

    /// Whether all nodes understand a cache rule's prefetch options and the `Background` request priority. Neither is
    /// used until they do.
    pub fn knows_prefetch(&self) -> bool {
        self.level >= 6
    }

    /// Whether the state may store an upstream's list of referrers, the artifacts (such as signatures) that refer to an
    /// image. Releases before level 6 cannot store these lists.
    pub fn stores_referrer_lists(&self) -> bool {
        self.level >= 6
    }

    /// Whether these two replication rules are in effect:
    /// - Adding a tag to a stored image starts replicating the image.
    /// - A replication event names the image's newest tag, rather than its first.
    pub(crate) fn replicates_new_tags(&self) -> bool {
        self.level >= 6
    }

    /// Whether a push event is emitted when a client pushes an image that is currently archived.
    pub(crate) fn counts_restoring_pushes(&self) -> bool {
        self.level >= 6
    }

    /// Whether [`crate::Op::DeleteTag`] may be proposed.
    pub fn knows_delete_tag(&self) -> bool {
        self.level >= 6
    }

    /// Whether new upload ids become invalid when their repository is deleted and created again. Such ids have a format
    /// that nodes below level 6 cannot read.
    pub fn binds_uploads(&self) -> bool {
        self.level >= 6
    }

    /// Whether images are scanned for vulnerabilities. Older programs do not keep the records of scans.
    pub fn scans_images(&self) -> bool {
        self.level >= 8
    }

    /// Whether keys exist, so that repositories can be encrypted.
    pub fn encrypts(&self) -> bool {
        self.level >= 9
    }

    /// Whether the state counts pulls by repository and hour.
    pub fn counts_pulls(&self) -> bool {
        self.level >= 9
    }

    /// Whether the state keeps the cluster's traffic over time.
    pub fn counts_traffic(&self) -> bool {
        self.level >= 10
    }

    /// Whether [`crate::Op::UseToken`] may be proposed.
    pub fn records_used_tokens(&self) -> bool {
        self.level >= 10
    }

    /// Whether an image counts as a reference to each of its linked foreign layers.
    pub fn counts_foreign_layers(&self) -> bool {
        self.level >= 11
    }

    /// Whether the state keeps [`crate::ScanDetails`], gates with all their settings, and VEX documents.
    pub fn has_scan_details(&self) -> bool {
        self.level >= 12
    }

    /// Whether the state keeps the bucket's objects, the history of backups, and the next authority for clients.
    pub fn knows_buckets(&self) -> bool {
        self.level >= 13
    }

    /// Whether the state keeps usage and its limits, robots that push, and the images that are in use.
    pub fn knows_teams(&self) -> bool {
        self.level >= 14
    }

    /// Whether the state keeps migrations, remotes with their queues, and the origin of received images.
    pub fn knows_remotes(&self) -> bool {
        self.level >= 15
    }

    /// Whether the state keeps signing profiles, the images that they sign, and gates that demand signatures.
    pub fn signs_images(&self) -> bool {
        self.level >= 16
    }

    /// Whether a node that is lost for its silence may [resume](crate::Cluster::may_resume) under its id.
    pub fn resumes_lost_nodes(&self) -> bool {
        self.level >= 17
    }

    /// Whether each region's ring settles by itself, and unsettled rings never hold up a change.
    pub fn settles_by_region(&self) -> bool {
        self.level >= 17
    }

    /// Whether grants end with their principal, and the corrections of policies hold that can stop pulls or backups.
    pub fn has_strict_policies(&self) -> bool {
        self.level >= crate::policies::STRICT_LEVEL
    }

    /// Whether the scan of an index covers as many images as a push accepts.
    pub(crate) fn scans_large_indexes(&self) -> bool {
        self.level >= 19
    }

    /// Whether only a repository's own images keep its link to a blob.
    pub(crate) fn unlinks_shared_blobs(&self) -> bool {
        self.level >= 19
    }

    /// Whether the state keeps the origins of tags, the unsent ones, refused deletions and comparisons with remotes.
    pub fn compares_remotes(&self) -> bool {
        self.level >= 20
    }

    /// Whether snapshots and exported states are compressed.
    pub fn compresses_snapshots(&self) -> bool {
        self.level >= 21
    }

    /// Whether [`crate::Op::ShrinkRepository`] may be proposed.
    pub fn shrinks_repositories(&self) -> bool {
        self.level >= 21
    }

    /// Whether [`crate::Op::SwapLifecyclePolicy`] may be proposed.
    pub fn swaps_lifecycle_policies(&self) -> bool {
        self.level >= 22
    }

    /// Whether [`crate::Op::DeleteIncarnation`] and [`crate::Op::DeleteImagesOfIncarnation`] may be proposed.
    pub fn deletes_incarnations(&self) -> bool {
        self.level >= 23
    }

    /// Whether [`crate::Op::PutReplication`] may be proposed.
    pub fn puts_replication_with_author(&self) -> bool {
        self.level >= 23
    }

    /// Whether [`crate::DeletionCause::LastTag`] is recorded, and [`crate::Op::FollowImageDeletion`] and
    /// [`crate::Op::FollowTagDeletion`] may be proposed.
    pub fn guards_following_deletions(&self) -> bool {
        self.level >= 24
    }

    /// Whether the state remembers when a node left, and which migrated repositories were deleted.
    pub(crate) fn remembers_removals(&self) -> bool {
        self.level >= 25
    }

    /// Whether the state records which image of a repository was the last to name a blob.
    pub(crate) fn knows_latest_images(&self) -> bool {
        self.level >= 26
    }

    /// Whether a draining node goes on draining after it was lost, or has rejoined.
    pub(crate) fn remembers_drains(&self) -> bool {
        self.level >= 26
    }

    /// Whether a new event's id depends on its time.
    pub(crate) fn stamps_events(&self) -> bool {
        self.level >= 27
    }

    /// Whether an image leaves the archive with all its parts.
    pub fn restores_whole_images(&self) -> bool {
        self.level >= 28
    }

    /// Whether all nodes can read a token that has a session's id.
    pub fn reads_session_ids(&self) -> bool {
        self.level >= 28
    }

    /// Whether lifecycle runs and expiries spare an image that was restored or pushed after its selection.
    pub(crate) fn spares_changed_images(&self) -> bool {
        self.level >= 29
    }

    /// Whether the state records which upstream has last supplied each repository.
    pub(crate) fn knows_suppliers(&self) -> bool {
        self.level >= 30
    }

    /// Whether every node can read the token of a session that names the first session of its chain.
    pub fn reads_session_chains(&self) -> bool {
        self.level >= 31
    }

    /// Whether a block of a digest keeps the manifests that it covers.
    pub(crate) fn keeps_blocked_manifests(&self) -> bool {
        self.level >= 31
    }

    /// Whether a tag keeps its origin when it is restored or returned, and a cancelled backfill keeps earlier records.
    pub fn remembers_origins(&self) -> bool {
        self.level >= 31
    }

    /// Whether every repository below a rule gets a supplier before that rule changes.
    pub(crate) fn keeps_upstream_names(&self) -> bool {
        self.level >= 32
    }

    /// Whether the state itself refuses to drain the last node that uses the bucket.
    pub(crate) fn keeps_bucket_node(&self) -> bool {
        self.level >= 32
    }

    /// Whether a migration takes over the tags that pulls have cached.
    pub(crate) fn migrates_cached_tags(&self) -> bool {
        self.level >= 32
    }

    /// Whether the deletion of a repository emits events for its images.
    pub(crate) fn reports_deleted_repositories(&self) -> bool {
        self.level >= 32
    }

    /// Whether a scan can record that the image's layers were searched for an operating system.
    pub fn records_system_searches(&self) -> bool {
        self.level >= 33
    }

    /// Whether the event of a scan with a gap reports a failure.
    pub(crate) fn reports_scan_gaps(&self) -> bool {
        self.level >= 33
    }

    /// Whether a rule's target keeps its waiting events when it gets another destination.
    pub(crate) fn keeps_events_of_moved_targets(&self) -> bool {
        self.level >= 33
    }

    /// Whether a disaster recovery node counts as one while it rejoins.
    pub(crate) fn keeps_rejoining_recovery_nodes(&self) -> bool {
        self.level >= 34
    }

    /// Whether a node may report its share of the ring while it lacks spare copies.
    pub fn settles_without_spare_copies(&self) -> bool {
        self.level >= 35
    }

    /// Whether images are queued for a recovery region whose nodes are all lost.
    pub(crate) fn queues_for_lost_regions(&self) -> bool {
        self.level >= 36
    }

    /// Whether a rotation of the cluster key leaves a proof of the former key.
    pub fn remembers_retired_keys(&self) -> bool {
        self.level >= 37
    }

    /// Whether all regions keep the blobs of a new signature.
    pub(crate) fn spreads_signatures(&self) -> bool {
        self.level >= 37
    }

    /// Whether a push can have an image signed again because its signatures cannot be read.
    pub fn renews_signatures(&self) -> bool {
        self.level >= 37
    }

    /// Returns the image that an attachment's tag names. Below level 19, a tag for a SHA-512 digest is an ordinary one.
    pub(crate) fn subject_in(&self, tag: &Tag) -> Option<ShortDigest> {
        tag.subject().filter(|subject| self.level >= 19 || subject.whole().is_some())
    }
}

/// The number of rows in some tables. They are counted because limits or API replies need these numbers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Counters {
    pub(crate) rules: u64,
    pub(crate) templates: u64,
    pub(crate) repositories: u64,
    pub(crate) idempotency: u64,
}
