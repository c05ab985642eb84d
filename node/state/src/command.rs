//! What can be changed. Everything here crosses the log and outlives programs: variants and fields are only appended,
//! and a new one raises [`crate::CLUSTER_VERSION`] (`protocols.md` §2.2).

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use bytes::Bytes;
use flotilla_base::{
    ByteLen, ClusterId, NodeId, OpId, Timestamp,
    codec::{self, CodecError},
};
use flotilla_oci::{Digest, Name, Tag};
use flotilla_registry::{
    Member, NodeRecord, NodeState, Prefix, Refusal, Repository,
    access::{AccessKey, PrincipalArn, Robot},
    cache_rule::{CacheRule, CacheRuleOptions},
    document::{Document, DocumentId, DocumentRecord},
    event::Happening,
    image::ImageId,
    repository::{Mutability, RepositorySettings},
    secret::Secret,
    template::{Scenario, Template},
};
use serde::{Deserialize, Serialize};

use crate::{
    Authority, Backfill, BackfillPage, ClusterNode, ImageDeletion, ImportImage, Join, JoinRequest, JoinToken, KeyUse,
    LifecycleRun, LinkBlob, ListedImages, Promotion, PushBlob, PushImage, RecordReferrers, ReplicationReport, Use,
};

/// Largest encoded log entry: a larger append would queue heartbeats behind it and depose the leader on a slow link
/// (`protocols.md` §0, §2.1).
pub const COMMAND_LIMIT: ByteLen = ByteLen::kib(64);

/// Largest part of a staged manifest: with its head it fits into one entry.
pub const PART_LIMIT: ByteLen = ByteLen::kib(48);

/// Most roots that one operation records.
pub const ROOTS_MAX: usize = 256;

/// Most blobs that one operation judges.
pub const BLOBS_MAX: usize = 1_000;

/// Most events that one operation records.
pub const EVENTS_MAX: usize = 100;

/// Most keys whose use one operation records.
pub const KEY_USES_MAX: usize = 1_000;

/// The one format of entries that there is so far.
pub(crate) const COMMAND_VERSION: u8 = 1;

/// One log entry: operations that the leader took together and stamped with one time.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CommandBatch {
    /// The leader's clock, never below the state's time (`protocols.md` §2.3).
    pub at: Timestamp,
    /// They succeed or fail one by one.
    pub commands: Vec<Command>,
}

/// One change, and by whom.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Command {
    /// Makes a retry harmless: an operation that was applied is answered from its kept result.
    pub id: OpId,
    /// Every operation of this node and boot below it has been answered; their results may go.
    pub acked_below: u64,
    pub by: PrincipalArn,
    pub idempotency: Option<IdempotencyKey>,
    pub op: Op,
}

/// A client's own mark of one call over all its attempts; within 15 minutes of state time the same one gets the same
/// success (`protocols.md` §3.2).
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct IdempotencyKey {
    /// `amz-sdk-invocation-id`, at most 64 bytes.
    pub invocation: String,
    pub operation: String,
    /// BLAKE3 of the request's body.
    pub body: [u8; 32],
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, strum::IntoStaticStr)]
pub enum Op {
    /// The first command of a cluster, once.
    Found(Box<Founding>),
    /// Moves state time and drops what has expired; proposed each minute.
    Tick,
    /// A step in time of more than an hour, with the clocks of a majority of the nodes: none may be below `to`.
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

    /// At most [`PART_LIMIT`] of a manifest that is too long for one entry; dropped after 10 minutes of state time.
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
    /// Validations and pulls since the last one; at most one proposal per node and minute.
    RecordUse(Use),

    // From here on: cluster version 2.
    /// All options, from the version of the rule that was read; `revalidate_after` stays when it is `None`.
    PutCacheRuleOptions {
        prefix: Prefix,
        expect_version: u64,
        options: Box<CacheRuleOptions>,
        revalidate_after: Option<Duration>,
    },
    /// From the revision that was read; 0: there was none of this name.
    PutSecret {
        expect_revision: u64,
        secret: Box<Secret>,
    },
    /// At once and for good.
    DeleteSecret {
        name: String,
        expect_revision: u64,
    },
    /// A robot and its first key.
    CreateRobot {
        robot: Box<Robot>,
        key: Box<AccessKey>,
    },
    /// With all its keys.
    DeleteRobot {
        name: String,
    },
    DeleteAccessKey {
        id: String,
    },
    /// A rule that is never without its options.
    CreateCacheRuleWithOptions {
        rule: Box<CacheRule>,
        options: Box<CacheRuleOptions>,
    },

    // From here on: cluster version 3.
    PutAuthority(Box<Authority>),
    /// It issues no more; nodes with certificates of its making have to renew them.
    RetireAuthority {
        id: u64,
    },
    PutJoinToken(Box<JoinToken>),
    RevokeJoinToken {
        id: String,
    },
    /// Uses a token up that needs an operator's approval, and waits for it.
    RequestJoin(Box<JoinRequest>),
    RefuseJoin {
        spki: [u8; 32],
    },
    Join(Box<Join>),
    /// A node that lost its part of the log comes back under a new id, with the key pair of the old one, which is dead
    /// from then on (`protocols.md` §2.5).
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
    /// What a node says of itself at its start.
    Announce {
        node: NodeId,
        peer_addresses: Vec<String>,
        http_addresses: Vec<String>,
        speaks: u16,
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
    /// A node holds everything that it owns at this ring epoch.
    Placed {
        node: NodeId,
        epoch: u64,
    },
    /// From the version of the set that was read (`protocols.md` §3.3).
    DesiredVoters {
        set: BTreeSet<NodeId>,
        base_version: u64,
    },
    /// BLAKE3 roots of sealed blobs, at most [`ROOTS_MAX`]. The first one of a blob stays; blobs that nothing is known of
    /// get none.
    RecordRoots(Vec<(Digest, [u8; 32])>),
    /// At most [`BLOBS_MAX`]: all their owners have them, their copies are needed no more.
    PlaceBlobs(Vec<Digest>),
    /// At most [`BLOBS_MAX`]: what nothing needs any more may go from every disk. Judged one by one.
    Condemn(Vec<Digest>),
    /// At most [`BLOBS_MAX`]: records go of condemned blobs and of cached ones that nothing needs. Judged one by one.
    ForgetCached(Vec<Digest>),

    // From here on: cluster version 4.
    /// An import that sets a tag which was not there, if [`crate::Tables::deletions`] still says what it said then.
    ImportNewTag {
        import: Box<ImportImage>,
        expect_deletions: u64,
    },

    // From here on: cluster version 5.
    /// From the revision that was read; 0: there was none of this id.
    PutDocument {
        expect_revision: u64,
        document: Box<Document>,
    },
    /// From the revision that was read.
    DeleteDocument {
        id: DocumentId,
        expect_revision: u64,
    },
    /// `None` takes it away; the outcome then shows the repository as it was.
    PutRepositoryPolicy {
        name: Name,
        policy: Option<String>,
    },
    /// As [`Op::PutRepositoryPolicy`].
    PutLifecyclePolicy {
        name: Name,
        policy: Option<String>,
    },
    /// What the lifecycle policy of a repository was found to say; each image is judged by whether it is as it was.
    RunLifecycle(Box<LifecycleRun>),
    /// Into the archive, where nobody pulls it, or back.
    ArchiveImage {
        repository: Name,
        digest: Digest,
        archived: bool,
    },
    /// A repository that somebody pushes to, from its template. One that is there already is the outcome, too.
    CreateRepositoryOnPush {
        name: Name,
    },
    PushBlob(Box<PushBlob>),
    PushImage(Box<PushImage>),
    /// What no other operation tells of, as a failure of an upstream; at most [`EVENTS_MAX`].
    RecordEvents(Vec<Happening>),
    /// An event rule's receiver has, or will never have, every event below this one.
    DeliverEvents {
        rule: String,
        below: u64,
    },
    /// At most [`KEY_USES_MAX`], and one proposal per node and minute.
    RecordKeyUses(Vec<(String, KeyUse)>),
    /// Takes blobs out of repositories where no image names them; at most [`BLOBS_MAX`].
    UnlinkBlobs {
        links: Vec<(Name, Digest)>,
        /// What was put there within this time stays: its manifest may be on its way.
        older_than: Duration,
    },
    /// What the nodes of a region have done about images that wait for it; at most [`crate::REPLICATIONS_MAX`]. Judged one by
    /// one.
    RecordReplication(Vec<ReplicationReport>),
    StartBackfill {
        region: String,
    },
    StopBackfill {
        number: u64,
    },
    ExtendBackfill(Box<BackfillPage>),
    /// Nobody proposes it: a node that goes on alone writes it into its own log.
    Promote(Box<Promotion>),
    /// A deleted image, while it can be restored. The outcome has it and what came back with it.
    RestoreImage {
        repository: Name,
        digest: Digest,
        /// Instead of those that it had.
        tag: Option<Tag>,
    },
    /// Of a list that waits for a region.
    ReplicateListed(Box<ListedImages>),

    // From here on: cluster version 6.
    /// Deletes a tag as [`Op::DeleteImages`] does, except that an image which an index names loses its last tag and stays.
    DeleteTag {
        repository: Name,
        tag: Tag,
    },
    RecordReferrers(Box<RecordReferrers>),
}

/// What a cluster is founded with.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Founding {
    pub cluster: ClusterId,
    pub account_id: String,
    pub home_region: String,
    pub node: NodeRecord,
    pub root_key: AccessKey,
}

/// The two fields that AWS lets change, and ours.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CacheRuleUpdate {
    pub prefix: Prefix,
    pub credential_arn: Option<String>,
    pub custom_role_arn: Option<String>,
    pub revalidate_after: Option<Duration>,
}

/// `None` leaves a field as it is.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TemplateUpdate {
    pub prefix: Prefix,
    pub description: Option<Option<String>>,
    pub settings: TemplateSettingsUpdate,
    pub applied_for: Option<Vec<Scenario>>,
    pub custom_role_arn: Option<Option<String>>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TemplateSettingsUpdate {
    pub mutability: Option<Mutability>,
    pub encryption: Option<flotilla_registry::repository::Encryption>,
    pub resource_tags: Option<BTreeMap<String, String>>,
    pub policy: Option<Option<String>>,
    pub lifecycle: Option<Option<String>>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Outcome {
    Done,
    Rule(Box<CacheRule>),
    Template(Box<Template>),
    Repository(Box<Repository>),
    Imported {
        created_repository: bool,
        incarnation: u64,
        /// Version of the tag after the import; 0 without a tag.
        tag_version: u64,
        /// The tag names `digest` now. `false`: it is frozen on another one, and only its validation time moved.
        moved: bool,
    },
    Linked {
        incarnation: u64,
    },
    /// In the order of the request: what was removed, or why not.
    ImagesDeleted(Vec<ImageDeletion>),
    Secret(Box<Secret>),
    Robot(Box<Robot>),
    /// The node as it is recorded, which may be under another id than was proposed: its key pair was here before.
    Joined(Box<ClusterNode>),
    /// Of the blobs or images of the request, in its order: those that it was done to.
    Blobs(Vec<Digest>),
    Document(Box<DocumentRecord>),
    Pushed {
        /// Of the tag after the push; 0 without one.
        tag_version: u64,
        /// The image was here already, and so was the tag on it, if one was sent.
        known: bool,
    },
    Backfill(Box<Backfill>),
}

pub type Reply = Result<Outcome, Refusal>;

impl CommandBatch {
    /// One log entry, as [`CommandBatch::encode`] made it.
    ///
    /// # Errors
    /// [`CodecError`], `Version` for one of a newer program.
    pub fn decode(entry: &[u8]) -> Result<Self, CodecError> {
        codec::decode_version(COMMAND_VERSION, COMMAND_LIMIT, entry)
    }

    /// One log entry.
    ///
    /// # Errors
    /// [`CodecError`], `TooLong` above [`COMMAND_LIMIT`].
    pub fn encode(&self) -> Result<Bytes, CodecError> {
        let bytes = codec::encode(COMMAND_VERSION, self)?;
        let len = ByteLen(bytes.len() as u64);
        if len > COMMAND_LIMIT {
            return Err(CodecError::TooLong { len, limit: COMMAND_LIMIT });
        }
        Ok(bytes.into())
    }
}
