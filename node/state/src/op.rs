//! The operations that change the replicated state.
//!
//! Operations are stored in the Raft log, and other releases must be able to read them. So add new variants only at the
//! end, and raise [`crate::MAX_LEVEL`] for each addition.

pub(crate) mod properties;

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use bytes::Bytes;
use flotilla_base::{ByteLen, NodeId, Timestamp};
use flotilla_oci::{Digest, Name, Tag};
use flotilla_registry::{
    Glob, Member, NodeRecord, NodeState, Prefix,
    access::{AccessKey, Robot},
    cache_rule::{CacheRule, CacheRuleOptions},
    document::{Document, DocumentId, Replication, ReplicationAuthor},
    event::EventKind,
    image::ImageId,
    replica::Removal,
    repository::{Mutability, RepositorySettings},
    secret::Secret,
    template::Template,
};
use serde::{Deserialize, Serialize};

use crate::{
    Authority, BackfillPage, CacheRuleUpdate, FinishScan, Founding, ImportImage, Join, JoinRequest, JoinToken, KeyUse,
    LifecycleRun, LinkBlob, ListedImages, MarkChanges, ObjectChange, Promotion, PushBlob, PushImage, RecordReferrers,
    ReplicationReport, ScanDetails, ScanFiles, ScannerRecord, TemplateUpdate, Traffic, UsageReport,
};

/// Maximum size of one part of a manifest that is split over several log entries. The part and its header must fit into
/// one entry.
pub const PART_LIMIT: ByteLen = ByteLen::kib(48);

/// Maximum number of BLAKE3 roots in one operation.
pub const MAX_ROOTS: usize = 256;

/// Maximum number of blobs in one operation.
pub const MAX_BLOBS: usize = 1_000;

/// Maximum number of events in one operation.
pub const MAX_EVENTS: usize = 100;

/// Maximum number of access key uses in one operation.
pub const MAX_KEY_USES: usize = 1_000;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, strum::IntoStaticStr)]
pub enum Op {
    /// Creates the cluster. This is the first command in a cluster's log, and succeeds only once.
    Found(Box<Founding>),
    /// Advances the state's clock and deletes expired data. Proposed every minute.
    Tick,
    /// Advances the clock of the replicated state to the time `to`. Only this operation can advance it by more than an
    /// hour at once.
    ///
    /// To guard against one wrong clock, `clocks` must hold the current times of a majority of the nodes. None of these
    /// times may be more than a few seconds before `to`.
    AdvanceTime {
        to: Timestamp,
        clocks: Vec<(NodeId, Timestamp)>,
    },
    RaiseClusterVersion {
        to: u16,
    },
    PutNode(Box<NodeRecord>),
    PutAccessKey(Box<AccessKey>),
    PutAccountSetting {
        name: String,
        value: String,
    },

    CreateCacheRule(Box<CacheRule>),
    UpdateCacheRule(CacheRuleUpdate),
    DeleteCacheRule {
        prefix: Prefix,
    },
    CreateTemplate(Box<Template>),
    UpdateTemplate(Box<TemplateUpdate>),
    DeleteTemplate {
        prefix: Prefix,
    },

    CreateRepository {
        name: Name,
        settings: Box<RepositorySettings>,
    },
    DeleteRepository {
        name: Name,
        force: bool,
    },
    PutMutability {
        name: Name,
        mutability: Mutability,
    },
    PutScanOnPush {
        name: Name,
        scan_on_push: bool,
    },
    TagRepository {
        name: Name,
        put: BTreeMap<String, String>,
        remove: Vec<String>,
    },

    /// Stores one part of a manifest that is too large for one log entry, for a later operation to assemble. A part has
    /// at most [`PART_LIMIT`] bytes, and expires after 10 minutes.
    PutManifestPart {
        digest: Digest,
        index: u16,
        bytes: Bytes,
    },
    ImportImage(Box<ImportImage>),
    LinkBlob(LinkBlob),
    DeleteImages {
        repository: Name,
        images: Vec<ImageId>,
    },
    /// Records when images were pulled, and when tags were checked against their upstream. Each node proposes this at
    /// most once a minute.
    RecordUse(UsageReport),

    /// Replaces all options of a cache rule, provided that the rule's version is still `expect_version`. If
    /// `revalidate_after` is `None`, that one setting is left unchanged.
    PutCacheRuleOptions {
        prefix: Prefix,
        expect_version: u64,
        options: Box<CacheRuleOptions>,
        revalidate_after: Option<Duration>,
    },
    /// Stores a secret. Refused if the stored secret's revision is not `expect_revision`. To create a new secret, pass
    /// revision 0.
    PutSecret {
        expect_revision: u64,
        secret: Box<Secret>,
    },
    /// Deletes a secret immediately and permanently.
    DeleteSecret {
        name: String,
        expect_revision: u64,
    },
    /// Creates a robot and its first access key.
    CreateRobot {
        robot: Box<Robot>,
        key: Box<AccessKey>,
    },
    /// Deletes a robot and all its access keys.
    DeleteRobot {
        name: String,
    },
    DeleteAccessKey {
        id: String,
    },
    /// Creates a rule and its options atomically.
    CreateCacheRuleWithOptions {
        rule: Box<CacheRule>,
        options: Box<CacheRuleOptions>,
    },

    PutAuthority(Box<Authority>),
    /// Stops an authority from issuing certificates. Nodes must renew the certificates that it issued.
    RetireAuthority {
        id: u64,
    },
    PutJoinToken(Box<JoinToken>),
    RevokeJoinToken {
        id: String,
    },
    /// Records a node's request to join, for an operator to approve. This consumes one use of the node's join token.
    RequestJoin(Box<JoinRequest>),
    RefuseJoin {
        spki: [u8; 32],
    },
    Join(Box<Join>),
    /// Admits a former member again after it lost its Raft log. The node keeps its key pair but gets a new id. The id
    /// `old` is never used again.
    Rejoin {
        old: NodeId,
        record: Box<NodeRecord>,
        member: Box<Member>,
    },
    PutCertificate {
        node: NodeId,
        spki: [u8; 32],
        authority: u64,
        serial: u64,
        not_after: Timestamp,
    },
    /// Updates a node's addresses and the highest level that it supports. Sent when the node starts.
    Announce {
        node: NodeId,
        peer_addresses: Vec<String>,
        http_addresses: Vec<String>,
        max_level: u16,
    },
    SetNodeState {
        node: NodeId,
        state: NodeState,
    },
    SetMaintenance {
        node: NodeId,
        until: Option<Timestamp>,
    },
    SetWeight {
        node: NodeId,
        weight: u32,
    },
    /// Reports that a node has all the blobs that version `epoch` of the hash ring assigns to it.
    Placed {
        node: NodeId,
        epoch: u64,
    },
    /// Records which nodes should be the Raft voters. `base_version` is the version of the set that the proposer read.
    /// The change is refused if the set has changed since.
    DesiredVoters {
        set: BTreeSet<NodeId>,
        base_version: u64,
    },
    /// Records the BLAKE3 hashes of up to [`MAX_ROOTS`] complete blobs. A blob's recorded hash never changes: a
    /// different one is refused.
    RecordRoots(Vec<(Digest, [u8; 32])>),
    /// Records that these blobs have reached all the nodes that must keep them permanently. The copies that other nodes
    /// held in the meantime are then no longer needed, and neither is the object in a bucket that is off. Takes at most
    /// [`MAX_BLOBS`] blobs.
    PlaceBlobs(Vec<Digest>),
    /// Marks blobs for deletion from every disk. Skips any blob that is still referenced or whose grace period is not
    /// over. Takes at most [`MAX_BLOBS`] blobs.
    Condemn(Vec<Digest>),
    /// Deletes the records of unused blobs. Takes at most [`MAX_BLOBS`] blobs, and skips any that are still in use.
    ///
    /// A blob that is kept permanently, such as a pushed one, must first be marked for deletion with `Condemn`.
    /// Otherwise it is skipped too.
    ForgetCached(Vec<Digest>),

    /// Imports an image under a tag that does not exist yet.
    ///
    /// A slow import must not bring back a tag that was deleted in the meantime. So the proposer reads a counter of
    /// deletions ([`crate::Tables::deletions`]) beforehand, and passes it as `expect_deletions`. The operation is
    /// refused if the counter has changed.
    ImportNewTag {
        import: Box<ImportImage>,
        expect_deletions: u64,
    },

    /// Stores a document, which is a small record such as a user or a policy. Refused if the stored document's revision
    /// is not `expect_revision`. To create a new document, pass revision 0.
    PutDocument {
        expect_revision: u64,
        document: Box<Document>,
    },
    /// Deletes a document, if it still has `expect_revision`.
    DeleteDocument {
        id: DocumentId,
        expect_revision: u64,
    },
    /// Sets a repository's policy, or removes it if `policy` is `None`.
    ///
    /// Returns the repository's record. After a removal, it returns the old record, so that the caller can see which
    /// policy was removed.
    PutRepositoryPolicy {
        name: Name,
        policy: Option<String>,
    },
    /// Sets or removes a repository's lifecycle policy, like [`Op::PutRepositoryPolicy`].
    PutLifecyclePolicy {
        name: Name,
        policy: Option<String>,
    },
    /// Deletes or archives the images that a lifecycle policy selected. Skips any image that has changed since it was
    /// selected.
    RunLifecycle(Box<LifecycleRun>),
    /// Archives an image, or restores it from the archive. An archived image cannot be pulled.
    ArchiveImage {
        repository: Name,
        digest: Digest,
        archived: bool,
    },
    /// Creates a repository because a client is pushing to it. A creation template supplies the settings. If the
    /// repository already exists, returns it unchanged.
    CreateRepositoryOnPush {
        name: Name,
    },
    PushBlob(Box<PushBlob>),
    PushImage(Box<PushImage>),
    /// Adds up to [`MAX_EVENTS`] events to the event log. This is for events that do not result from any other
    /// operation, such as a failed upstream request.
    RecordEvents(Vec<EventKind>),
    /// Advances an event rule's delivery position. Every event with a number less than `below` has been delivered or
    /// abandoned.
    DeliverEvents {
        rule: String,
        below: u64,
    },
    /// Records the last use of up to [`MAX_KEY_USES`] access keys. Each node proposes this at most once a minute.
    RecordKeyUses(Vec<(String, KeyUse)>),
    /// Removes up to [`MAX_BLOBS`] links, except those of blobs that an image refers to.
    UnlinkBlobs {
        links: Vec<(Name, Digest)>,
        /// Remove only links that are at least this old. A newer one may belong to a push whose manifest has not
        /// arrived yet.
        older_than: Duration,
    },
    /// Records the results of replicating queued images to a region. Takes at most [`crate::MAX_REPLICATIONS`] reports.
    /// An outdated report is skipped without affecting the others.
    RecordReplication(Vec<ReplicationReport>),
    StartBackfill {
        region: String,
    },
    StopBackfill {
        number: u64,
    },
    ExtendBackfill(Box<BackfillPage>),
    /// Lets one surviving node continue the cluster alone after a disaster, and raises the cluster epoch. This
    /// operation is never proposed through Raft. The surviving node writes it directly into its own log.
    Promote(Box<Promotion>),
    /// Restores a deleted image. If it is an index, its deleted child images are restored too. The outcome lists all
    /// restored images.
    RestoreImage {
        repository: Name,
        digest: Digest,
        /// The tag to set instead of the image's old tags.
        tag: Option<Tag>,
    },
    /// Adds more child images of a manifest list to a region's replication queue. The list itself is already queued.
    ReplicateListed(Box<ListedImages>),

    // The following operations need level 6.
    /// Deletes a tag. If it was the image's last tag, the image is deleted too.
    ///
    /// An image that an index lists is not deleted, and stays without tags. [`Op::DeleteImages`] would refuse to delete
    /// the tag in that case.
    DeleteTag {
        repository: Name,
        tag: Tag,
    },
    RecordReferrers(Box<RecordReferrers>),

    // The following operations need level 8.
    /// Requests the scan of an image, or of the children of an index.
    StartScan {
        repository: Name,
        digest: Digest,
    },
    /// Queues up to [`crate::MAX_SCANNED_IMAGES`] images because the vulnerability database or the rules have changed.
    RescanImages(Vec<(Name, Digest)>),
    /// Gives a queued scan to `node`, provided that it has been claimed exactly `attempts` times.
    ClaimScan {
        digest: Digest,
        node: NodeId,
        attempts: u32,
    },
    FinishScan(Box<FinishScan>),
    /// Records the state of a node's scanner, or with `None` that it has none.
    PutScanner {
        node: NodeId,
        scanner: Option<ScannerRecord>,
    },
    PutTemplateScanOnPush {
        prefix: Prefix,
        scan_on_push: bool,
    },

    // The following operations need level 9.
    /// Adds up to [`crate::MAX_PULL_COUNTS`] counts, each a repository, an hour since 1970 and a number of pulls.
    CountPulls(Vec<(Name, u64, u64)>),

    // The following operations need level 10.
    /// Records a token as used up until it expires. Refused with `Moved` if it is recorded already, or
    /// expired so long ago that its record may be gone.
    UseToken {
        id: u128,
        expires_at: Timestamp,
        /// The user or role against whose limit the record counts.
        owner: String,
    },
    /// Adds to up to [`crate::MAX_TRAFFIC_BUCKETS`] buckets, each given by its number.
    CountTraffic(Vec<(u64, Traffic)>),

    // The following operations need level 12.
    FinishScanWithDetails(Box<FinishScan>, Box<ScanDetails>),
    AddScanFiles(Box<ScanFiles>),
    /// Queues an image for which a pull is waiting, ahead of those of [`Op::RescanImages`].
    ExpediteScan {
        repository: Name,
        digest: Digest,
    },

    // The following operations need level 13.
    /// Records, replaces or forgets a blob's object in the bucket.
    ChangeObject(Box<ObjectChange>),

    // The following operations need level 14.
    /// Creates a robot that may push to the repositories that `pushes` match, and its first access key.
    CreatePushingRobot {
        robot: Box<Robot>,
        key: Box<AccessKey>,
        pushes: Vec<Glob>,
    },
    /// Gives a robot another access key and a new expiry time.
    RenewRobot {
        name: String,
        key: Box<AccessKey>,
        expires_at: Timestamp,
    },
    /// Records a report of the images that a Kubernetes cluster uses.
    ChangeMarks(Box<MarkChanges>),
    /// Removes a bounded number of a cluster's marks, and its reporter with the last of them.
    ForgetReporter {
        cluster: String,
    },
    /// Deletes up to [`crate::MAX_LIFECYCLE_IMAGES`] idle images, except those that are in use.
    ExpireImages {
        repository: Name,
        images: Vec<Digest>,
    },

    // The following operations need level 15.
    /// Stores an image that another account's replication sent, or that a migration fetched.
    ReceiveImage {
        push: Box<PushImage>,
        arrival: Box<crate::Arrival>,
    },
    SaveMigration(Box<crate::SaveMigration>),
    /// Closes a repository to anonymous callers, because it is about to get content that was fetched with a credential.
    MakePrivate {
        repository: Name,
    },
    /// Removes up to [`crate::MAX_REPLICATIONS`] deletions from a remote's queue, by their numbers.
    FinishRemoteDeletions {
        destination: flotilla_registry::document::Destination,
        done: Vec<u64>,
        /// The deletions that the remote cannot or will not make. They count as dropped.
        given_up: Vec<u64>,
    },

    // The following operations need level 16.
    /// Stores a pushed image, and queues it for the profiles of the signing rules that match its repository. Such a
    /// repository refuses [`Op::PushImage`].
    PushImageToSign {
        push: Box<PushImage>,
        request: crate::SigningRequest,
    },
    /// Stores an image's signatures by one profile, or their failure. Refused unless the image still waits for them.
    FinishSigning(Box<crate::FinishSigning>),
    KeepSignatures(Box<crate::KeepSignatures>),

    // The following operations need level 20.
    /// Like [`Op::ReceiveImage`], with what the other registry knows of the image.
    ReceiveImageWithHistory {
        push: Box<PushImage>,
        arrival: Box<crate::Arrival>,
        history: Box<flotilla_registry::replica::History>,
    },
    CompareRemote {
        destination: flotilla_registry::document::Destination,
        step: crate::ComparisonStep,
    },
    /// Removes some of the restorable images and links of a repository that has no images and is about to be deleted.
    ShrinkRepository {
        name: Name,
        incarnation: u64,
    },

    // The following operations need level 22.
    /// Sets or removes a lifecycle policy. Refused with `Moved` unless the stored one is the `expected` one.
    SwapLifecyclePolicy {
        /// A repository, or the prefix of a template.
        name: Name,
        is_template: bool,
        /// The [`crate::policy_hash`] of the stored policy, or `None` if there must be none.
        expected: Option<[u8; 32]>,
        policy: Option<String>,
    },

    // The following operations need level 23. Lists of void changes show them under the names of those they replace.
    /// Like [`Op::DeleteImages`], but refused with `NoRepository` if the name belongs to another incarnation.
    #[strum(serialize = "DeleteImages")]
    DeleteImagesOfIncarnation {
        name: Name,
        incarnation: u64,
        images: Vec<ImageId>,
    },
    /// Like a forced [`Op::DeleteRepository`], with the same condition as [`Op::DeleteImagesOfIncarnation`].
    #[strum(serialize = "DeleteRepository")]
    DeleteIncarnation {
        name: Name,
        incarnation: u64,
    },
    /// Replaces the replication rules and their author atomically.
    #[strum(serialize = "PutDocument")]
    PutReplication {
        rules: Replication,
        author: Box<ReplicationAuthor>,
    },

    // The following operations need level 24, and likewise keep the earlier names.
    /// Deletes an image for the cluster of `account`. Refused with `Moved` if [`crate::Tables::spares`] the image.
    #[strum(serialize = "DeleteImages")]
    FollowImageDeletion {
        repository: Name,
        digest: Digest,
        account: String,
        removal: Removal,
    },
    /// Like [`Op::FollowImageDeletion`], for a tag.
    #[strum(serialize = "DeleteTag")]
    FollowTagDeletion {
        repository: Name,
        tag: Tag,
        account: String,
        removal: Removal,
    },

    // The following operation needs level 31.
    /// Like [`Op::ReceiveImageWithHistory`], for a tag whose value was first migrated from the host `tag_source`.
    ReceiveImageWithSource {
        push: Box<PushImage>,
        arrival: Box<crate::Arrival>,
        history: Box<flotilla_registry::replica::History>,
        tag_source: String,
    },

    // The following operation needs level 35.
    /// Like [`Op::Placed`], for a node that lacks copies which a leaving node may have. Its region keeps them only in
    /// place of another one, or cannot get them from there.
    PlacedWithoutSpareCopies {
        node: NodeId,
        epoch: u64,
    },

    // The following operation needs level 37.
    /// Like [`Op::FinishSigning`]. If signatures are stored, they replace the record's `unreadable` ones.
    #[strum(serialize = "FinishSigning")]
    ReplaceSignatures {
        finish: Box<crate::FinishSigning>,
        unreadable: Vec<Digest>,
    },
}
