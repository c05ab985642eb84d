//! Operations that show and raise the cluster's level.

use crate::{operation::operation, shape::shapes};

operation!(
    /// Returns the cluster's level, and the highest level that each node supports.
    Flotilla::GetUpgradeStatus(GetUpgradeStatusInput) -> GetUpgradeStatusOutput
);
operation!(
    /// Raises the cluster's level to the highest that all its nodes support. This cannot be undone: older binaries no
    /// longer start afterwards.
    Flotilla::FinalizeUpgrade(FinalizeUpgradeInput) -> FinalizeUpgradeOutput
);

shapes! {
    GetUpgradeStatusInput {}

    GetUpgradeStatusOutput {
        /// The cluster's current level.
        level: u64,
        /// The highest level that all members support. `FinalizeUpgrade` raises the cluster to it.
        possible: u64,
        /// The highest level that any node supports.
        highest: u64,
        /// One entry per node, sorted by name.
        nodes: Vec<NodeLevel>,
        /// The stored policies whose effect the upgrade changes.
        policy_changes: Vec<PolicyChange>,
        /// Number of changes for which the list has no room.
        more_policy_changes: u64,
    }

    PolicyChange {
        /// Names the policy, such as `policy of repository team/app`.
        policy: String,
        /// The change of its effect, in words.
        change: String,
    }

    NodeLevel {
        node_id: String,
        node_name: String,
        /// The highest level that the node supports, as recorded when it last started.
        speaks: u64,
        /// Whether the node is unreachable from the answering node, so that `speaks` may be out of date.
        suspect: bool,
    }

    FinalizeUpgradeInput {}

    FinalizeUpgradeOutput {
        /// The level before the call.
        previous: u64,
        /// The level now.
        level: u64,
    }
}
