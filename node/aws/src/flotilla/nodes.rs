//! Operations that list and administer the nodes of the cluster. A node is identified by its name or its id.

use serde::{Deserialize, Serialize};

use super::StorageStatus;
use crate::{
    operation::operation,
    shape::shapes,
    validate::{self, Checked, InvalidParameter},
};

const NODE_NAME_PATTERN: &str = "[A-Za-z0-9._-]{1,64}";
/// Maximum maintenance period, one day. If a node is away for longer, its blobs are copied to other nodes.
const MAINTENANCE_SECONDS_MAX: u64 = 24 * 60 * 60;
const WEIGHT_MAX: u32 = 16;

operation!(
    /// Lists the nodes with their records and with their current health as the answering node sees it.
    Flotilla::ListNodes(ListNodesInput) -> ListNodesOutput
);
operation!(
    /// Starts or ends a node's maintenance period, during which it may be down. The cluster does not replace the node's
    /// blob copies or take away its vote, and other nodes skip it without waiting.
    Flotilla::SetMaintenance(SetMaintenanceInput) -> SetMaintenanceOutput, check = check_maintenance
);
operation!(
    /// Starts moving everything off a node so that it can be removed. This cannot be undone: a drained node has to
    /// leave and join again.
    Flotilla::DrainNode(DrainNodeInput) -> DrainNodeOutput, check = |input| check_node(&input.node)
);
operation!(
    /// Removes a node from the cluster permanently. Its certificate is no longer accepted.
    Flotilla::RemoveNode(RemoveNodeInput) -> RemoveNodeOutput, check = |input| check_node(&input.node)
);
operation!(
    /// Changes a node's weight, which determines its share of its region's blobs.
    Flotilla::ReweightNode(ReweightNodeInput) -> ReweightNodeOutput, check = check_reweight
);

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
pub enum NodeState {
    /// The node is catching up with the log, and no blobs are assigned to it yet.
    #[default]
    Joining,
    /// The node is a full member, with a share of the blobs.
    Active,
    /// The node is handing its blobs over to other nodes, and still serves requests.
    Draining,
    /// The node has left the cluster for good.
    Removed,
    /// The node has been unreachable for so long that the cluster no longer counts on it.
    Lost,
}

crate::shape::leaves!(NodeState);

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
pub enum NodeRole {
    /// The voter that orders all changes.
    Leader,
    /// The node elects the leader and confirms changes.
    Voter,
    /// The node replicates the state but does not vote.
    Learner,
    /// The node does not replicate the state yet, or no longer does.
    #[default]
    None,
}

crate::shape::leaves!(NodeRole);

shapes! {
    ClusterNode {
        node_id: String,
        node_name: String,
        region: String,
        zone: String,
        state: NodeState,
        role: NodeRole,
        /// The `host:port` addresses at which other nodes reach this node.
        peer_addresses: Vec<String>,
        /// The URLs at which clients reach this node.
        http_addresses: Vec<String>,
        /// The highest level that the node's binary supports.
        speaks: u64,
        /// The fraction of its region's blobs that the hash ring assigns to the node, from 0 to 1.
        ring_share: f64,
        /// The node's relative share of its region's blobs, from 1 to 16.
        weight: u32,
        /// The newest version (epoch) of the hash ring for which the node has fetched all blobs that are assigned to
        /// it.
        placed_epoch: u64,
        /// When the node joined. This and the following times are in seconds since the Unix epoch.
        joined_at: f64,
        + /// When the certificate that it shows to other nodes expires.
        certificate_expires_at: f64,
        + /// The end of the period that `SetMaintenance` began.
        maintenance_until: f64,
        /// Whether other nodes have taken over the node's blobs and it no longer votes, so that it can be removed
        /// without any repair.
        drained: bool,
        /// Whether the node has stopped responding to the answering node.
        suspect: bool,
        + /// The round-trip time from the answering node.
        rtt_milliseconds: f64,
        + /// The number of log entries by which this node is behind the answering node, as of its last ping.
        applied_lag: u64,
        + /// How far the node has come with getting the cluster's state, in words. Absent unless it is catching up.
        catching_up: String,
        + /// How far this node's clock is ahead of the answering node's, as of its last ping; negative if it is behind.
        clock_offset_milliseconds: f64,
        /// Whether the node's disk is full, so that it cannot store more blobs.
        disk_full: bool,
        /// Whether the node is shutting down.
        stopping: bool,
        + /// The status that the node reported when it was queried for this call.
        report: NodeReport,
        + /// The reason why `report` is absent.
        report_failure: String,
    }

    NodeReport {
        /// The release of Flotilla that the node runs.
        version: String,
        uptime_seconds: u64,
        /// Whether the node is ready to serve clients.
        ready: bool,
        /// The index of the last applied log entry.
        last_applied: u64,
        storage: StorageStatus,
        /// The number of blobs that the node is downloading.
        fills_in_flight: u64,
    }

    ListNodesInput {
        /// Whether to include removed and lost nodes.
        include_gone: bool,
    }

    ListNodesOutput {
        /// The nodes, sorted by name.
        nodes: Vec<ClusterNode>,
    }

    SetMaintenanceInput {
        /// The node's name or id.
        node: String,
        + /// The length of the maintenance period from now, at most a day. If absent, the maintenance ends immediately.
        for_seconds: u64,
    }

    SetMaintenanceOutput {
        node: ClusterNode,
    }

    DrainNodeInput {
        /// The node's name or id.
        node: String,
    }

    DrainNodeOutput {
        node: ClusterNode,
        /// Warnings for the operator, one sentence each.
        warnings: Vec<String>,
    }

    RemoveNodeInput {
        /// The node's name or id.
        node: String,
        /// Whether an attacker may have the node's data. If so:
        /// - The cluster replaces its keys and its certificate authority.
        /// - User tokens are revoked.
        /// - The output lists the upstream secrets that the operator must replace.
        compromised: bool,
    }

    RemoveNodeOutput {
        node: ClusterNode,
        warnings: Vec<String>,
        /// The names of the upstream credentials that the removed node could decrypt. The operator must replace them at
        /// the upstream registries. Only set if the node was removed as `compromised`.
        #[serde(skip_serializing_if = "Vec::is_empty")]
        secrets_to_replace: Vec<String>,
        /// The ids of the access keys whose secrets the node could decrypt. Only set with `compromised`.
        #[serde(skip_serializing_if = "Vec::is_empty")]
        access_keys_to_replace: Vec<String>,
    }

    ReweightNodeInput {
        /// The node's name or id.
        node: String,
        + /// The node's relative share, from 1 to 16. This member is required.
        weight: u32,
    }

    ReweightNodeOutput {
        node: ClusterNode,
    }
}

pub(super) fn check_node_name(member: &str, name: &str) -> Checked {
    let in_alphabet = name.bytes().all(|c| c.is_ascii_alphanumeric() || b"._-".contains(&c));
    if (1..=64).contains(&name.len()) && in_alphabet {
        return Ok(());
    }
    Err(InvalidParameter::new(member, format!("must satisfy regular expression '{NODE_NAME_PATTERN}'")))
}

fn check_node(node: &str) -> Checked {
    validate::required("node", node)?;
    check_node_name("node", node)
}

fn check_maintenance(input: &SetMaintenanceInput) -> Checked {
    check_node(&input.node)?;
    match input.for_seconds {
        None | Some(1..=MAINTENANCE_SECONDS_MAX) => Ok(()),
        _ => Err(InvalidParameter::new("forSeconds", format!("must be between 1 and {MAINTENANCE_SECONDS_MAX}"))),
    }
}

fn check_reweight(input: &ReweightNodeInput) -> Checked {
    check_node(&input.node)?;
    match input.weight {
        Some(1..=WEIGHT_MAX) => Ok(()),
        None => Err(InvalidParameter::new("weight", "must not be null")),
        _ => Err(InvalidParameter::new("weight", format!("must be between 1 and {WEIGHT_MAX}"))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Operation;

    #[test]
    fn node_names_durations_and_weights_are_validated() {
        let maintenance = |node: &str, for_seconds| {
            let input = SetMaintenanceInput { node: node.into(), for_seconds };
            SetMaintenance::check(&input).map_err(|error| error.member)
        };
        assert_eq!(maintenance("n1", None), Ok(()));
        assert_eq!(maintenance("00000000000000ff", Some(1800)), Ok(()));
        for bad in ["", "a b", "é", "a/b", &"x".repeat(65)] {
            assert_eq!(maintenance(bad, None), Err("node".into()), "{bad}");
        }
        for bad in [0, MAINTENANCE_SECONDS_MAX + 1] {
            assert_eq!(maintenance("n1", Some(bad)), Err("forSeconds".into()));
        }
        for bad in [None, Some(0), Some(17)] {
            let input = ReweightNodeInput { node: "n1".into(), weight: bad };
            assert_eq!(ReweightNode::check(&input).map_err(|error| error.member), Err("weight".into()));
        }
    }
}
