//! The operation that summarizes the status of a node and its cluster.

use serde::{Deserialize, Serialize};

use super::{ClusterNode, EncryptionStatus, NodeIntegrity, ScanningStatus};
use crate::operation::operation;

operation!(
    /// Returns the status of the cluster and of the node that answers. That node waits only briefly for reports from
    /// the other nodes. The output shows which ones did not answer.
    Flotilla::GetStatus(GetStatusInput) -> GetStatusOutput
);

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct GetStatusInput {
    /// Whether to also report the largest repositories and rules, and the repositories whose KMS key does not exist.
    /// This takes a second or two with a million layers.
    pub largest: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct GetStatusOutput {
    pub version: String,
    pub node_id: String,
    pub node_name: String,
    pub cluster_id: String,
    pub region: String,
    /// The URL at which clients reach this node.
    pub endpoint: String,
    pub uptime_seconds: u64,
    pub ready: bool,
    pub raft: RaftStatus,
    pub storage: StorageStatus,
    pub counts: Counts,
    /// The upstreams that this node has contacted since it started.
    pub upstreams: Vec<UpstreamStatus>,
    /// The number of blobs that this node is downloading.
    pub fills_in_flight: u64,
    pub cluster: ClusterStatus,
    /// All current members, including this node, sorted by name.
    pub nodes: Vec<ClusterNode>,
    /// The scrub progress and the detected damage of each node.
    pub integrity: Vec<NodeIntegrity>,
    /// Absent if the node runs a release that does not scan.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub scanning: Option<ScanningStatus>,
    /// Absent if the node runs a release that does not encrypt.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub encryption: Option<EncryptionStatus>,
    /// Warnings for the operator, one sentence each.
    pub warnings: Vec<String>,
    /// The repositories with the most content, largest first; empty unless `largest` was set.
    pub largest_repositories: Vec<ContentSize>,
    /// The cache rules with the most content, named by prefix; empty unless `largest` was set.
    pub largest_rules: Vec<ContentSize>,
}

/// The total size of the layers of a repository or rule. A layer that several of them share is counted in each.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct ContentSize {
    pub name: String,
    pub bytes: u64,
}

/// The status of the cluster as a whole.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct ClusterStatus {
    /// The ids of the nodes that vote in Raft.
    pub voters: Vec<String>,
    /// The ids of the nodes that replicate the state but do not vote.
    pub learners: Vec<String>,
    /// Whether the answering node has not heard from a leader for so long that this status may be stale.
    pub isolated: bool,
    /// The cluster's epoch, which increases each time a surviving node takes over the cluster with `PromoteNode`.
    pub cluster_epoch: u64,
    /// The version of the replicated state's format that is in use. All nodes support it.
    pub level: u64,
    pub ring_epoch: u64,
    /// The versions (epochs) of the hash ring that are not settled yet, newest first. A version is settled once every
    /// node has fetched its share of the blobs.
    pub unsettled_epochs: Vec<u64>,
    /// One sentence for each node that is holding up a change of the hash ring. Such a node has not yet fetched all
    /// blobs that are assigned to it, and the sentence says why.
    pub ring_waits_for: Vec<String>,
    /// The number of blob downloads running on all nodes that answered.
    pub fills_in_flight: u64,
    /// The number of blobs with too few replicas; absent until they have been counted.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub under_replicated_blobs: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub repair: Option<MoveProgress>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub rebalance: Option<MoveProgress>,
}

/// The progress of moving blobs between nodes.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct MoveProgress {
    pub blobs_left: u64,
    pub bytes_left: u64,
    pub bytes_moved: u64,
    /// The estimated seconds until all blobs are moved, based on the speed of the last few minutes. Absent if there is
    /// no estimate.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub seconds_left: Option<u64>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct RaftStatus {
    /// The leader's node id; absent if there is no leader.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub leader: Option<String>,
    pub term: u64,
    /// The index of the last applied log entry.
    pub last_applied: u64,
    /// The latest state hash; absent until the node has applied an entry since it started.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub state_hash: Option<StateHash>,
    /// `Leader`, `Follower`, `Candidate` or `Learner`.
    pub state: String,
}

/// A hash of the replicated state. It is equal on all nodes at the same log index.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct StateHash {
    /// The log index at which the hash was taken.
    pub index: u64,
    /// The hash in hexadecimal.
    pub hash: String,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct StorageStatus {
    pub used_bytes: u64,
    /// The space that blobs may use.
    pub max_bytes: u64,
    /// The free space on the file system.
    pub free_bytes: u64,
    pub blobs: u64,
    /// The number of corrupt blobs that have been moved to quarantine.
    pub quarantined: u64,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Counts {
    pub rules: u64,
    pub templates: u64,
    pub repositories: u64,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct UpstreamStatus {
    pub host: String,
    /// Whether the circuit breaker is pausing requests to this upstream after failures.
    pub circuit_open: bool,
    pub last_request: UpstreamContact,
    /// Why the upstream's credential cannot be used: the secret is missing or unreadable, or the upstream rejects it.
    /// Cached images are still served.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub credential_failure: Option<String>,
    /// The number of pulls left in the upstream's rate limit, as it last reported.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub rate_limit_remaining: Option<u64>,
}

/// How the answering node's latest request to an upstream ended.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
pub enum UpstreamContact {
    /// The node has sent no request to this upstream since it started.
    None,
    Answered,
    /// There was no response, or a 5xx one.
    Failed,
    /// The node runs a release that does not report this.
    #[default]
    #[serde(other)]
    Unknown,
}
