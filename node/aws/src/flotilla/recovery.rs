//! What is left when most of the cluster is lost, and going on with it.

use serde::{Deserialize, Serialize};

use super::nodes::check_node_name;
use crate::{
    operation::operation,
    validate::{Checked, InvalidParameter},
};

operation!(
    /// What each region would have if all others were lost now. Asks the nodes for their blobs: seconds with many.
    Flotilla::GetRecoveryStatus(GetRecoveryStatusInput) -> GetRecoveryStatusOutput
);
operation!(
    /// The answering node goes on without the nodes that are lost: it begins anew at once, with all that it has, as the only
    /// member of the cluster. The others join it as new nodes. Only by the node's own socket.
    Flotilla::PromoteNode(PromoteNodeInput) -> PromoteNodeOutput, check = check_promotion
);
operation!(
    /// Takes back the answering node's word that it, or another one, may go on alone. Only by the node's own socket.
    Flotilla::AbortPromotion(AbortPromotionInput) -> AbortPromotionOutput
);

operation!(
    /// What every node waits for before it acknowledges a change. Members that are absent stay as they are.
    Flotilla::PutRecoverySettings(PutRecoverySettingsInput) -> PutRecoverySettingsOutput, check = check_settings
);

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct GetRecoveryStatusInput {}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct GetRecoveryStatusOutput {
    pub node_name: String,
    /// Rises with each promotion.
    pub cluster_epoch: u64,
    /// A majority agrees: nothing has to be promoted.
    pub has_leader: bool,
    /// Since the answering node heard a leader.
    pub leader_heard_seconds_ago: u64,
    /// Log index that the answering node has applied.
    pub last_applied: u64,
    /// Changes that a node which is not heard any more had, and the answering one lacks. Others may have been made since.
    pub missing_changes: u64,
    /// Pushed or promised blobs that were looked for.
    pub blobs: u64,
    /// Of them, those that no node has which answers.
    pub missing_blobs: u64,
    /// Some of the repositories that those belong to.
    pub missing_in: Vec<String>,
    /// False: there are more blobs than were looked for.
    pub complete: bool,
    /// In the order of their names.
    pub regions: Vec<RegionRecovery>,
    /// The node that has the word of the answering one to go on alone; the answering one takes no part meanwhile.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub promised_to: Option<String>,
    /// How this epoch began; absent in the first one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub promotion: Option<PromotionRecord>,
    pub settings: RecoverySettings,
    /// For how long the answering node acknowledges changes without hearing the regions for disaster recovery, with a lease; 0: it
    /// does not.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub lease_left_seconds: Option<u64>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct RecoverySettings {
    pub fence: RecoveryFence,
    /// With `LEASE`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub lease_seconds: Option<u64>,
    /// A change is acknowledged when every region for disaster recovery has it, with all that it names.
    pub sync: bool,
}

/// Why nodes that are lost acknowledge nothing any more when others go on without them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
pub enum RecoveryFence {
    /// Somebody says that they are off.
    #[default]
    Operator,
    /// Nodes that do not hear the regions for disaster recovery acknowledge nothing after a while.
    Lease,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct PutRecoverySettingsInput {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub fence: Option<RecoveryFence>,
    /// With `LEASE`, and only then: 10 to 600.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub lease_seconds: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub sync: Option<bool>,
    /// Also when too few nodes for disaster recovery answer: they are off, or nobody promotes one of them.
    pub force: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct PutRecoverySettingsOutput {
    pub settings: RecoverySettings,
}

/// What would be left of the cluster in one region.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct RegionRecovery {
    pub region: String,
    /// For disaster recovery.
    pub dr: bool,
    pub nodes: u64,
    /// Those that answer.
    pub answering: u64,
    /// Changes that fewer than two of its nodes have; absent when too few answer.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub changes_behind: Option<u64>,
    /// Pushed or promised blobs of which it has fewer than two copies.
    pub blobs_behind: u64,
    /// Their lengths.
    pub bytes_behind: u64,
    /// Since when the oldest image waits that is on its way there, in seconds since the Unix epoch; absent when none is.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub oldest_at: Option<f64>,
    /// Seconds since the Unix epoch; absent for the answering node's own region.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub last_heard_at: Option<f64>,
    /// Every copy on its answering nodes has been read or written since then, in seconds since the Unix epoch; absent if one of
    /// them has not finished a scrub.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub verified_at: Option<f64>,
    /// Nothing that was acknowledged would be lost with all other regions.
    pub safe: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct PromotionRecord {
    pub cluster_epoch: u64,
    pub node_id: String,
    /// The last change of the epoch before that counts.
    pub last_index: u64,
    /// Seconds since the Unix epoch.
    pub promoted_at: f64,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct PromoteNodeInput {
    /// Names or ids of the nodes that are left, the answering one among them: more than half must agree.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub nodes: Vec<String>,
    /// All nodes of a region instead. Without both: of the answering node's.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub region: Option<String>,
    /// Fewer may agree, and a word that another node has does not count: two that go on make two clusters.
    pub force: bool,
    /// Nobody says that the lost nodes are off: their lease has to end first, which may take more than a minute.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub by_lease: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct PromoteNodeOutput {
    pub promotion: PromotionRecord,
    /// Names of the nodes that agreed.
    pub agreed: Vec<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct AbortPromotionInput {}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct AbortPromotionOutput {
    /// The node that had the word.
    pub node_name: String,
}

fn check_promotion(input: &PromoteNodeInput) -> Checked {
    input.nodes.iter().try_for_each(|node| check_node_name("nodes", node))
}

fn check_settings(input: &PutRecoverySettingsInput) -> Checked {
    match (input.fence, input.lease_seconds) {
        (Some(RecoveryFence::Lease), None) => Err(InvalidParameter::new("leaseSeconds", "must be given with LEASE")),
        (None | Some(RecoveryFence::Operator), Some(_)) => {
            Err(InvalidParameter::new("leaseSeconds", "is for the fence LEASE"))
        }
        _ => Ok(()),
    }
}
