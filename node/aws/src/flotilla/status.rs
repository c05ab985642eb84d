//! The operation that summarizes the status of a node and its cluster.

use serde::{Deserialize, Serialize};

use super::{
    AgentsStatus, BlobAmount, ClusterNode, Concern, EncryptionStatus, NodeIntegrity, ReplicatedRemote, ScanningStatus,
    TrafficPeriod,
};
use crate::{operation::operation, shape::shapes};

operation!(
    /// Returns the status of the cluster and of the node that answers. That node waits only briefly for reports from
    /// the other nodes. The output shows which ones did not answer.
    Flotilla::GetStatus(GetStatusInput) -> GetStatusOutput
);

shapes! {
    GetStatusInput {
        /// Whether to also report the largest repositories and rules, and the repositories whose KMS key does not
        /// exist. This takes a second or two with a million layers.
        largest: bool,
        /// Whether to also report `attention` and `last_day`. That counts the queues of replication.
        attention: bool,
    }

    GetStatusOutput {
        /// The release of Flotilla that the node runs.
        version: String,
        node_id: String,
        /// The node that answers.
        node_name: String,
        cluster_id: String,
        region: String,
        /// The URL at which clients reach this node.
        endpoint: String,
        uptime_seconds: u64,
        /// Whether the node is ready to serve clients.
        ready: bool,
        raft: RaftStatus,
        /// The answering node's disk.
        storage: StorageStatus,
        counts: Counts,
        /// What this node has seen of each rule's upstream. With `attention`, the worst that any node has seen.
        upstreams: Vec<UpstreamStatus>,
        /// The number of fills running on this node.
        fills_in_flight: u64,
        cluster: ClusterStatus,
        /// All current members, including this node, sorted by name.
        nodes: Vec<ClusterNode>,
        /// The scrub progress and the detected damage of each node.
        integrity: Vec<NodeIntegrity>,
        + /// Absent if the node runs a release that does not scan.
        scanning: ScanningStatus,
        + /// Absent if the node runs a release that does not encrypt.
        encryption: EncryptionStatus,
        + /// Absent if the node runs a release that has no agents.
        agents: AgentsStatus,
        + /// Absent if the cluster's level is too low to record backups.
        backups: BackupStatus,
        + /// Absent if the cluster has no bucket.
        bucket: BucketStatus,
        /// The lag of each remote to which images are replicated.
        remotes: Vec<ReplicatedRemote>,
        /// The faults of the cluster, one sentence each. Scripts wait for them to end, so lasting risks are left out.
        warnings: Vec<String>,
        + /// The warnings, and all else that needs attention; absent unless the input asks for it.
        attention: Vec<Concern>,
        + /// The traffic of the last 24 hours; absent without `attention`, or if the caller may not read the traffic.
        last_day: TrafficPeriod,
        /// The repositories with the most content, largest first; empty unless `largest` was set.
        largest_repositories: Vec<ContentSize>,
        /// The cache rules with the most content, named by prefix; empty unless `largest` was set.
        largest_rules: Vec<ContentSize>,
    }

    /// The cluster's record of its backups. Times are in seconds since the Unix epoch.
    BackupStatus {
        /// Whether the schedule should have produced a newer backup by now.
        overdue: bool,
        + /// The time of the state in the newest backup that lacks nothing; absent if there has been none.
        last_good_at: f64,
        + /// The bucket URL or the folder of that backup.
        last_good_to: String,
        + /// The interval of the scheduled backups; absent without a schedule.
        every_seconds: u64,
        + /// The bucket URL or the folder of the scheduled backups.
        scheduled_to: String,
        + /// The name of the node that is making a scheduled backup.
        running_on: String,
        + /// When a scheduled backup last failed; absent if a good backup has followed.
        failed_at: f64,
        + /// Why that backup failed.
        failure: String,
    }

    /// The bucket that holds the cluster's durable blobs.
    BucketStatus {
        url: String,
        /// Whether a node's configuration names the bucket. If none does, the blobs are returning to the disks.
        on: bool,
        /// Whether the blobs have been counted. Until then `stored`, `waiting` and `damaged_blobs` mean nothing.
        counted: bool,
        /// The blobs that have an intact object.
        stored: BlobAmount,
        /// The durable blobs that are still to be uploaded.
        waiting: BlobAmount,
        /// The number of blobs whose object was found damaged or missing.
        damaged_blobs: u64,
        /// The nodes whose last request to the bucket failed, sorted by name.
        failures: Vec<BucketFailure>,
        /// The keep lists of other clusters and epochs. The objects that those need are not deleted.
        other_keep_lists: Vec<String>,
        + /// What the last sweep has not deleted; absent if no reachable node has swept since its start.
        held_back: HeldObjects,
    }

    /// The objects that stay in the bucket, although the cluster no longer names them.
    HeldObjects {
        swept_at: f64,
        /// All such objects, each counted once.
        total: BlobAmount,
        /// Sorted by name. An object counts for each of its holders.
        holders: Vec<ObjectHolder>,
    }

    ObjectHolder {
        /// `node 'NAME'`, `backups`, `the grace period`, or the name of a file in the bucket.
        name: String,
        /// The objects that this holder may need.
        held: BlobAmount,
    }

    BucketFailure {
        node_name: String,
        message: String,
    }

    /// The total size of the layers of a repository or rule. A layer that several of them share is counted in each.
    ContentSize {
        /// The repository's name, or the rule's prefix.
        name: String,
        bytes: u64,
    }

    /// The status of the cluster as a whole.
    ClusterStatus {
        /// The ids of the nodes that vote in Raft.
        voters: Vec<String>,
        /// The ids of the nodes that replicate the state but do not vote.
        learners: Vec<String>,
        /// Whether the answering node has not heard from a leader for so long that this status may be stale.
        isolated: bool,
        /// The cluster's epoch, which increases each time a surviving node takes over the cluster with `PromoteNode`.
        cluster_epoch: u64,
        /// The cluster's level. All nodes support it.
        level: u64,
        /// The version of the hash ring, which rises with each change of it.
        ring_epoch: u64,
        /// The versions (epochs) of the hash ring that are not settled yet, newest first. A version is settled once
        /// every node has fetched its share of the blobs.
        unsettled_epochs: Vec<u64>,
        /// One sentence for each node that is holding up a change of the hash ring. Such a node has not yet fetched all
        /// blobs that are assigned to it, and the sentence says why.
        ring_waits_for: Vec<String>,
        /// The number of fills running on all nodes that answered.
        fills_in_flight: u64,
        + /// The number of blobs with too few replicas; absent until they have been counted.
        under_replicated_blobs: u64,
        + /// The copying of blobs that have too few replicas.
        repair: MoveProgress,
        + /// The copying of blobs to their new owners after a change of the ring.
        rebalance: MoveProgress,
    }

    /// The progress of moving blobs between nodes.
    MoveProgress {
        blobs_left: u64,
        bytes_left: u64,
        bytes_moved: u64,
        + /// The estimated seconds until all blobs are moved, based on the speed of the last few minutes. Absent if
        /// there is no estimate.
        seconds_left: u64,
    }

    RaftStatus {
        + /// The leader's node id; absent if there is no leader.
        leader: String,
        /// Raft's term, which rises with each election.
        term: u64,
        /// The index of the last applied log entry.
        last_applied: u64,
        + /// The latest state hash; absent until the node has applied an entry since it started.
        state_hash: StateHash,
        /// `Leader`, `Follower`, `Candidate` or `Learner`.
        state: String,
    }

    /// A hash of the replicated state. It is equal on all nodes at the same log index.
    StateHash {
        /// The log index at which the hash was taken.
        index: u64,
        /// The hash in hexadecimal.
        hash: String,
    }

    StorageStatus {
        /// The space that blobs use.
        used_bytes: u64,
        /// The space that blobs may use: the configured limit, or less if the disk is too small for it.
        max_bytes: u64,
        /// The free space on the file system.
        free_bytes: u64,
        /// The number of stored blobs.
        blobs: u64,
        /// The number of corrupt blobs that have been moved to quarantine.
        quarantined: u64,
    }

    Counts {
        /// The number of cache rules.
        rules: u64,
        /// The number of repository creation templates.
        templates: u64,
        repositories: u64,
    }

    UpstreamStatus {
        host: String,
        /// Whether the circuit breaker is pausing requests to this upstream after failures.
        circuit_open: bool,
        last_request: UpstreamContact,
        + /// Why the upstream's credential cannot be used: the secret is missing or unreadable, or the upstream rejects
        /// it. Cached images are still served.
        credential_failure: String,
        + /// The number of pulls left in the upstream's rate limit, as it last reported.
        rate_limit_remaining: u64,
    }
}

/// How the answering node's latest request to an upstream ended.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
pub enum UpstreamContact {
    /// The node has sent no request to this upstream since it started.
    None,
    /// The upstream responded with a status below 500.
    Answered,
    /// There was no response, or a 5xx one.
    Failed,
    /// The node runs a release that does not report this.
    #[default]
    #[serde(other)]
    Unknown,
}

crate::shape::leaves!(UpstreamContact);
