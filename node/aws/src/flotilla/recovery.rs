//! Disaster recovery operations. They report what each region would have if the others were lost, and *promote* a
//! surviving node, which then takes over the cluster without a majority. See `docs/protocols.md#losing-the-majority`.

use serde::{Deserialize, Serialize};

use super::{BackupStatus, BucketStatus, nodes::check_node_name};
use crate::{
    operation::operation,
    shape::shapes,
    validate::{Checked, InvalidParameter},
};

operation!(
    /// Reports how much of the cluster's data each region would still have if all other regions were lost now. This can
    /// take seconds, because it asks the nodes which blobs they have.
    Flotilla::GetRecoveryStatus(GetRecoveryStatusInput) -> GetRecoveryStatusOutput
);
operation!(
    /// Makes the answering node take over a cluster that has lost its majority. The node restarts immediately with its
    /// current state, as the only member. The other nodes then join it as new nodes. Available only through the node's
    /// admin socket.
    Flotilla::PromoteNode(PromoteNodeInput) -> PromoteNodeOutput, check = check_promotion
);
operation!(
    /// Cancels this node's part in an unfinished `PromoteNode`, so that it takes part in Raft again. It works on the
    /// node that was to be promoted, and on any node that agreed to the promotion. Available only through the node's
    /// admin socket.
    Flotilla::AbortPromotion(AbortPromotionInput) -> AbortPromotionOutput
);

operation!(
    /// Sets whether nodes wait for the disaster recovery regions before they acknowledge a change. Settings that the
    /// input omits are left unchanged.
    Flotilla::PutRecoverySettings(PutRecoverySettingsInput) -> PutRecoverySettingsOutput, check = check_settings
);

shapes! {
    GetRecoveryStatusInput {
        + next_token: String,
    }

    GetRecoveryStatusOutput {
        /// The node that answers.
        node_name: String,
        /// The cluster's epoch, which increases each time a node takes over the cluster with `PromoteNode`.
        cluster_epoch: u64,
        /// Whether there is a leader with a majority, in which case `PromoteNode` is not needed.
        has_leader: bool,
        /// The time since the answering node last heard from a leader.
        leader_heard_seconds_ago: u64,
        /// Log index that the answering node has applied.
        last_applied: u64,
        /// How many changes the answering node is behind the unreachable nodes. This is based on their last reports, so
        /// the true number may be higher.
        missing_changes: u64,
        /// The number of blobs that were checked. Only blobs that must be kept permanently, such as pushed ones, are
        /// checked.
        blobs: u64,
        /// The number of checked blobs that neither a reachable node nor the bucket has.
        missing_blobs: u64,
        /// The number of checked blobs that only the bucket has.
        bucket_only_blobs: u64,
        /// Some of the repositories that contain the missing blobs.
        missing_in: Vec<String>,
        /// Whether the check covered all blobs that must be kept permanently.
        complete: bool,
        + /// Continues an incomplete check, at any node; absent without a leader. The next answer includes the counts
        /// of this one, but not its `missingIn`.
        next_token: String,
        /// One entry per region, sorted by name.
        regions: Vec<RegionRecovery>,
        + /// The node that is trying to take over the cluster with `PromoteNode`. Present only if the answering node
        /// has promised to support that attempt. While the promise stands, the answering node takes no part in Raft.
        promised_to: String,
        + /// The most recent takeover of the cluster by `PromoteNode`; absent if there was none.
        promotion: PromotionRecord,
        settings: RecoverySettings,
        + /// The seconds until the answering node stops acknowledging changes, unless it hears from the disaster
        /// recovery regions first. 0 means that it has stopped. Present only if `settings.fence` is `LEASE`.
        lease_left_seconds: u64,
        + /// Absent if the cluster's level is too low to record backups.
        backups: BackupStatus,
        + /// Absent if the cluster has no bucket.
        bucket: BucketStatus,
    }

    #[derive(Copy, Eq)]
    RecoverySettings {
        fence: RecoveryFence,
        + /// How long a node may acknowledge changes without hearing from the disaster recovery regions; present if
        /// `fence` is `LEASE`.
        lease_seconds: u64,
        /// Whether a change is acknowledged only once every disaster recovery region has both the change and its blobs.
        sync: bool,
    }

    PutRecoverySettingsInput {
        + fence: RecoveryFence,
        + /// How many seconds (10 to 600) a node may keep acknowledging changes after it loses contact with the
        /// disaster recovery regions. Required if `fence` is `LEASE`, and forbidden otherwise.
        lease_seconds: u64,
        + /// Whether a change is acknowledged only once every disaster recovery region has it and its blobs.
        sync: bool,
        /// Whether to apply the settings even if too few disaster recovery nodes answer. A node that misses the change
        /// keeps the old settings. So this is safe only if such nodes are off, or will never take over the cluster.
        force: bool,
    }

    PutRecoverySettingsOutput {
        settings: RecoverySettings,
    }

    /// How up to date one region's data is. This shows what would survive if all other regions were lost.
    RegionRecovery {
        region: String,
        /// Whether this is a disaster recovery region.
        dr: bool,
        /// The number of the region's nodes.
        nodes: u64,
        /// The number of the region's nodes that answered.
        answering: u64,
        + /// The number of changes that the region does not have safely yet. A change is safe once two of the region's
        /// nodes have it, or its only node. Absent if too few nodes answered.
        changes_behind: u64,
        /// The number of permanently kept blobs, such as pushed ones, of which the region has fewer than two copies.
        /// The blobs that `bucket_blobs` counts are left out.
        blobs_behind: u64,
        /// The total size of the blobs counted in `blobs_behind`.
        bytes_behind: u64,
        /// The number of blobs for which the region relies on the bucket, because it has fewer than two copies.
        bucket_blobs: u64,
        + /// When the oldest image in this region's replication queue began to wait, in seconds since the Unix epoch;
        /// absent if the queue is empty.
        oldest_at: f64,
        + /// When the answering node last heard from this region, in seconds since the Unix epoch; absent for its own
        /// region.
        last_heard_at: f64,
        + /// How recently the region's blobs are known to have been intact, in seconds since the Unix epoch. Every blob
        /// on its reachable nodes was verified or written after this time. Absent if one of those nodes has never
        /// finished verifying its blobs.
        verified_at: f64,
        /// Whether the region has everything that was acknowledged, so that losing all other regions would lose
        /// nothing. If `bucket_blobs` is not 0, that holds only if the bucket survives too.
        safe: bool,
    }

    PromotionRecord {
        /// The epoch that the promotion began.
        cluster_epoch: u64,
        /// The promoted node.
        node_id: String,
        /// The index of the last log entry that survived the promotion. Any later entries that the lost nodes had are
        /// discarded.
        last_index: u64,
        /// The time of the promotion, in seconds since the Unix epoch.
        promoted_at: f64,
    }

    PromoteNodeInput {
        /// The names or ids of the nodes that survived the disaster, including the node that receives this call. More
        /// than half of them must agree to the promotion.
        #[serde(skip_serializing_if = "Vec::is_empty")]
        nodes: Vec<String>,
        + /// The region whose nodes have survived, as an alternative to listing them in `nodes`. If neither is given,
        /// the region of the node that receives this call is used.
        region: String,
        /// Whether to promote this node even if too few other nodes support it, or if some already support another
        /// node. This is dangerous: if two nodes are promoted, the cluster splits in two.
        force: bool,
        /// Whether to wait until the lost nodes have stopped accepting changes by themselves. They stop when their
        /// recovery lease expires, which may take more than a minute. Without this, an operator must confirm that the
        /// lost nodes are switched off.
        #[serde(skip_serializing_if = "std::ops::Not::not")]
        by_lease: bool,
    }

    PromoteNodeOutput {
        promotion: PromotionRecord,
        /// Names of the nodes that agreed.
        agreed: Vec<String>,
    }

    AbortPromotionInput {}

    AbortPromotionOutput {
        /// The name of the node that was to be promoted.
        node_name: String,
    }
}

/// How the cluster makes sure that the lost nodes accept no more changes when a surviving node takes over.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
pub enum RecoveryFence {
    /// An operator confirms that the lost nodes are off.
    #[default]
    Operator,
    /// A node stops acknowledging changes when it has not heard from the disaster recovery regions for `lease_seconds`.
    Lease,
}

crate::shape::leaves!(RecoveryFence);

fn check_promotion(input: &PromoteNodeInput) -> Checked {
    input.nodes.iter().try_for_each(|node| check_node_name("nodes", node))
}

fn check_settings(input: &PutRecoverySettingsInput) -> Checked {
    match (input.fence, input.lease_seconds) {
        (Some(RecoveryFence::Lease), None) => Err(InvalidParameter::new("leaseSeconds", "must be given with LEASE")),
        (None | Some(RecoveryFence::Operator), Some(_)) => {
            Err(InvalidParameter::new("leaseSeconds", "must only be given with the fence LEASE"))
        }
        _ => Ok(()),
    }
}
