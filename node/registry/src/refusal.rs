use flotilla_base::NodeId;
use flotilla_oci::{Digest, Name, Tag};
use serde::{Deserialize, Serialize};

use crate::{NodeState, OverLimit, Prefix, document::DocumentId};

/// The reason why the registry refuses a request. Both the state machine and the `service` crate return it, and each
/// API maps it to its own error codes. Variants may only be appended, because refusals are stored and sent between
/// nodes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum Refusal {
    #[error("repository '{0}' does not exist")]
    NoRepository(Name),
    #[error("repository '{0}' already exists")]
    RepositoryExists(Name),
    #[error("repository '{0}' still contains images")]
    RepositoryNotEmpty(Name),
    #[error("no template covers repository '{0}'")]
    NoTemplate(Name),
    #[error("no image in repository '{repository}' has digest {digest:?} and tag {tag:?}")]
    NoImage { repository: Name, digest: Option<Digest>, tag: Option<Tag> },
    #[error("tag '{1}' in repository '{0}' is immutable")]
    FrozenTag(Name, Tag),
    #[error("cache rule '{0}' already exists")]
    RuleExists(Prefix),
    #[error("cache rule '{0}' does not exist")]
    NoRule(Prefix),
    #[error("template '{0}' already exists")]
    TemplateExists(Prefix),
    #[error("template '{0}' does not exist")]
    TemplateMissing(Prefix),
    #[error("{}", limit_text(what, *limit))]
    Limit { what: String, limit: u64 },
    #[error("a resource may have at most {0} tags")]
    TooManyTags(u64),
    /// A conflicting change: the tag, rule, repository or other record is no longer as the proposer read it.
    #[error("the record changed concurrently")]
    Moved,
    /// A large manifest is sent through the Raft log in several parts, and some have expired or never arrived. They
    /// must be sent again.
    #[error("parts of manifest {0} are missing")]
    PartsMissing(Digest),
    #[error("manifest {0} does not match its digest, or is not a valid manifest")]
    BadManifest(Digest),
    /// The blob is being garbage collected. It must be uploaded again before a repository can use it.
    #[error("blob {0} is being collected")]
    Condemned(Digest),
    #[error("a cluster is already founded here")]
    AlreadyFounded,
    #[error("the time step is too large")]
    TimeStep,
    #[error("setting '{0}' is unknown, or its value is invalid")]
    BadSetting(String),
    /// The operation is too old to tell whether it was already applied, so applying it could repeat it. The state
    /// remembers only the recent operations of each node, and forgets them when that node restarts.
    #[error("the operation comes from an earlier run of its node, or is too old")]
    StaleOperation,
    #[error("secret '{0}' does not exist")]
    NoSecret(String),
    #[error("secret '{0}' already exists")]
    SecretExists(String),
    #[error("secret '{0}' is scheduled for deletion")]
    SecretDeleted(String),
    /// The secret is already used for another upstream. Its value is only ever sent to that one.
    #[error("secret '{secret}' belongs to {}", crate::secret::describe_pin(host))]
    SecretPinned { secret: String, host: String },
    #[error("robot '{0}' does not exist")]
    NoRobot(String),
    #[error("robot '{0}' already exists")]
    RobotExists(String),
    #[error("access key '{0}' does not exist")]
    NoAccessKey(String),
    #[error("access key '{0}' is root's last key")]
    LastRootKey(String),
    #[error("node {0} is not in the cluster")]
    NoNode(NodeId),
    #[error("node {0} is in the cluster already, with another key pair")]
    NodeExists(NodeId),
    /// The node was removed or lost, and can only join under a new id.
    #[error("node {0} has left the cluster and cannot return under this id")]
    NodeGone(NodeId),
    #[error("a node named '{0}' is in the cluster already")]
    NodeNameTaken(String),
    #[error("the key pair does not belong to node {0}")]
    OtherKeyPair(NodeId),
    #[error("node {node} is {from} and cannot become {to}")]
    NodeTransition { node: NodeId, from: NodeState, to: NodeState },
    #[error("node {0} is the last one with a share of the data")]
    LastNode(NodeId),
    /// Nodes are still moving blobs for too many earlier changes of the hash ring.
    #[error("{0} changes of the ring are not settled yet, try again later")]
    RingBusy(u64),
    /// The token never existed, or was revoked.
    #[error("the join token is not known")]
    NoJoinToken,
    #[error("the join token has expired")]
    JoinTokenExpired,
    #[error("the join token has been used up")]
    JoinTokenUsedUp,
    #[error("the join token is for a node with a different name")]
    JoinTokenOfAnother,
    #[error("joining with this token needs an operator's approval")]
    ApprovalNeeded,
    #[error("there is no join request for this key pair")]
    NoJoinRequest,
    #[error("authority {0} does not exist or is retired")]
    NoAuthority(u64),
    #[error("authority {0} exists already")]
    AuthorityExists(u64),
    /// Two different BLAKE3 hashes were reported for one SHA-256 digest, so some node's data is corrupt.
    #[error("blob {0} already has a different BLAKE3 root")]
    RootDiffers(Digest),
    #[error("{0} does not exist")]
    NoDocument(DocumentId),
    #[error("{0} already exists")]
    DocumentExists(DocumentId),
    /// Another record depends on the document.
    #[error("{what} is in use: {by}")]
    InUse { what: DocumentId, by: String },
    #[error("repository '{0}' has no policy")]
    NoRepositoryPolicy(Name),
    #[error("repository '{0}' has no lifecycle policy")]
    NoLifecyclePolicy(Name),
    /// A manifest refers to these digests, which are not in its repository. At most 100 are listed.
    #[error("repository '{repository}' lacks content that the manifest refers to: {}", listed(digests))]
    Unlinked { repository: Name, digests: Vec<Digest> },
    #[error("the cluster cannot do this before all its nodes are upgraded")]
    TooEarly,
    #[error("a replication backfill to region '{0}' is under way")]
    BackfillRuns(String),
    #[error("there is no such replication backfill")]
    NoBackfill,
    #[error("the replication backfill has already finished")]
    BackfillOver,
    #[error("the image was already scanned within the last 24 hours")]
    ScanQuota,
    #[error("{0}")]
    OverLimit(Box<OverLimit>),
}

/// Words a limit. `what` is a plural, which cannot follow the number 1.
fn limit_text(what: &str, limit: u64) -> String {
    if limit == 1 { format!("the limit for {what} is 1") } else { format!("at most {limit} {what} are allowed") }
}

fn listed(digests: &[Digest]) -> String {
    digests.iter().map(Digest::to_string).collect::<Vec<_>>().join(", ")
}
