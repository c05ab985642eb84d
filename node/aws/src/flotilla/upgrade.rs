//! Operations that show and raise the cluster's level, which is the version of the replicated state's format.

use serde::{Deserialize, Serialize};

use crate::operation::operation;

operation!(
    /// Returns the cluster's level (the version of its state format), and the highest level that each node supports.
    Flotilla::GetUpgradeStatus(GetUpgradeStatusInput) -> GetUpgradeStatusOutput
);
operation!(
    /// Raises the cluster's level (the version of its state format) to the highest that all its nodes support. This
    /// cannot be undone: older binaries no longer start afterwards.
    Flotilla::FinalizeUpgrade(FinalizeUpgradeInput) -> FinalizeUpgradeOutput
);

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct GetUpgradeStatusInput {}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct GetUpgradeStatusOutput {
    /// The version of the state format that the cluster currently uses.
    pub level: u64,
    /// The highest level that all members support. `FinalizeUpgrade` raises the cluster to it.
    pub possible: u64,
    /// The highest level that any node supports.
    pub highest: u64,
    /// One entry per node, sorted by name.
    pub nodes: Vec<NodeLevel>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct NodeLevel {
    pub node_id: String,
    pub node_name: String,
    /// The highest version of the state format that the node supports, as recorded when it last started.
    pub speaks: u64,
    /// Whether the node is unreachable from the answering node, so that `speaks` may be out of date.
    pub suspect: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct FinalizeUpgradeInput {}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct FinalizeUpgradeOutput {
    pub previous: u64,
    pub level: u64,
}
