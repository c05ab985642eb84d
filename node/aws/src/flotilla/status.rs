//! The node and the cluster at a glance.

use serde::{Deserialize, Serialize};

use super::{ClusterNode, NodeIntegrity};
use crate::operation::operation;

operation!(
    /// What the answering node sees of itself and the cluster. It asks the other nodes, with a short deadline; the ones that
    /// do not answer are shown as such.
    Flotilla::GetStatus(GetStatusInput) -> GetStatusOutput
);

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct GetStatusInput {
    /// Also what has the most content, which takes a second or two with a million layers.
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
    /// As clients reach this node.
    pub endpoint: String,
    pub uptime_seconds: u64,
    pub ready: bool,
    pub raft: RaftStatus,
    pub storage: StorageStatus,
    pub counts: Counts,
    /// Those that were contacted since the start.
    pub upstreams: Vec<UpstreamStatus>,
    /// On this node.
    pub fills_in_flight: u64,
    pub cluster: ClusterStatus,
    /// All that take part, this one among them, in the order of their names.
    pub nodes: Vec<ClusterNode>,
    /// The scrub of each of them, and the damage that it has found.
    pub integrity: Vec<NodeIntegrity>,
    /// What an operator should look at, a sentence each.
    pub warnings: Vec<String>,
    /// Those with the most content, largest first; empty when they were not asked for.
    pub largest_repositories: Vec<ContentSize>,
    /// The same of cache rules, by their prefixes.
    pub largest_rules: Vec<ContentSize>,
}

/// What layers come to together. One that several have counts for each.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct ContentSize {
    pub name: String,
    pub bytes: u64,
}

/// What concerns all nodes.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct ClusterStatus {
    /// Node ids.
    pub voters: Vec<String>,
    /// Node ids: they hold the state and have no vote.
    pub learners: Vec<String>,
    /// The answering node has not heard from a leader for so long that what it shows may be old.
    pub isolated: bool,
    /// Rises with each take-over by another region.
    pub cluster_epoch: u64,
    /// Of the state's format, which all nodes speak.
    pub level: u64,
    pub ring_epoch: u64,
    /// Rings whose owners have not fetched everything yet, newest first.
    pub unsettled_epochs: Vec<u64>,
    /// Why the newest ring is not settled, one sentence per node.
    pub ring_waits_for: Vec<String>,
    /// Over all nodes that answered.
    pub fills_in_flight: u64,
    /// Blobs with fewer copies than they should have; absent while nobody has counted.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub under_replicated_blobs: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub repair: Option<MoveProgress>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub rebalance: Option<MoveProgress>,
}

/// Blobs on their way between nodes.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct MoveProgress {
    pub blobs_left: u64,
    pub bytes_left: u64,
    pub bytes_moved: u64,
    /// At the speed of the last minutes; absent while there is none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub seconds_left: Option<u64>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct RaftStatus {
    /// Node id; absent while there is none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub leader: Option<String>,
    pub term: u64,
    /// Log index.
    pub last_applied: u64,
    /// Absent until something was applied since the node's start.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub state_hash: Option<StateHash>,
    /// `Leader`, `Follower`, `Candidate` or `Learner`.
    pub state: String,
}

/// What the replicated state came to: the same on every node at the same index.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct StateHash {
    /// Log index.
    pub index: u64,
    /// Hexadecimal.
    pub hash: String,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct StorageStatus {
    pub used_bytes: u64,
    /// What blobs may take.
    pub max_bytes: u64,
    /// Of the file system.
    pub free_bytes: u64,
    pub blobs: u64,
    /// Blobs with a bad piece, kept apart.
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
    /// True while requests to it are held back after failures.
    pub circuit_open: bool,
    pub last_request: UpstreamContact,
    /// Why its credential is of no use: the secret is not there or unreadable, or the upstream refuses it. What is held
    /// goes on serving.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub credential_failure: Option<String>,
    /// What the upstream last said is left, in pulls.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub rate_limit_remaining: Option<u64>,
}

/// How the answering node's latest request to an upstream ended.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
pub enum UpstreamContact {
    /// The node has sent none since it started.
    None,
    Answered,
    /// There was no response, or a 5xx one.
    Failed,
    /// The node runs a release that does not tell.
    #[default]
    #[serde(other)]
    Unknown,
}
