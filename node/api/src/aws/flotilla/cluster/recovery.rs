//! Disaster recovery: status, settings, and promoting a node after the majority is lost.

use std::time::Duration;

use flotilla_admin::{Fence, PromotionOptions, RecoveryUpdate, RegionStatus};
use flotilla_aws::{
    ErrorCode,
    flotilla::{
        AbortPromotion, AbortPromotionInput, AbortPromotionOutput, GetRecoveryStatus, GetRecoveryStatusInput,
        GetRecoveryStatusOutput, PromoteNode, PromoteNodeInput, PromoteNodeOutput, PromotionRecord,
        PutRecoverySettings, PutRecoverySettingsInput, PutRecoverySettingsOutput, RecoveryFence, RecoverySettings,
        RegionRecovery,
    },
    validate::InvalidParameter,
};
use flotilla_base::Timestamp;
use flotilla_registry::{
    access::{Action, Resource},
    document::Recovery,
};
use flotilla_server::ListenerKind;
use flotilla_state::Promotion;

use super::durability::{backups_shape, bucket_shape};
use crate::aws::{
    AwsError, Call, Failure, Handle,
    page::{Page, token},
};

impl Handle for GetRecoveryStatus {
    const ACTION: Action = Action("flotilla:GetRecoveryStatus");

    fn resource(_: &GetRecoveryStatusInput) -> Result<Resource, InvalidParameter> {
        Ok(Resource::Cluster)
    }

    async fn handle(call: Call<'_>, input: GetRecoveryStatusInput) -> Result<GetRecoveryStatusOutput, Failure> {
        let admin = call.admin();
        let from = Page::read::<Self>(call, input.next_token.as_deref(), None)?.after;
        let status = admin.recovery.recovery_status(call.permit, from.as_deref()).await?;
        let visibility = call.services().access.visibility(call.permit)?;
        Ok(GetRecoveryStatusOutput {
            node_name: admin.local.node().name.clone(),
            cluster_epoch: status.cluster_epoch,
            has_leader: status.has_leader,
            leader_heard_seconds_ago: status.leader_heard.as_secs(),
            last_applied: status.applied,
            missing_changes: status.missing_entries,
            blobs: status.blobs,
            missing_blobs: status.missing_blobs,
            bucket_only_blobs: status.bucket_only_blobs,
            missing_in: status.repositories.into_iter().filter(|name| visibility.shows_image(name)).collect(),
            complete: status.is_complete,
            next_token: status.next.map(|next| token::<Self>(call, &next)).transpose()?,
            regions: status.regions.into_iter().map(region_shape).collect(),
            promised_to: status.promised_to,
            promotion: status.promotion.as_ref().map(promotion_shape),
            settings: settings_shape(status.recovery),
            lease_left_seconds: status.lease_left.map(|left| left.as_secs()),
            backups: status.backups.map(backups_shape),
            bucket: status.bucket.map(bucket_shape),
        })
    }
}

impl Handle for PromoteNode {
    const ACTION: Action = Action("flotilla:PromoteNode");

    fn resource(_: &PromoteNodeInput) -> Result<Resource, InvalidParameter> {
        Ok(Resource::Cluster)
    }

    async fn handle(call: Call<'_>, input: PromoteNodeInput) -> Result<PromoteNodeOutput, Failure> {
        require_socket(call)?;
        let PromoteNodeInput { nodes, region, force, by_lease } = input;
        let options = PromotionOptions { nodes, region, by_force: force, by_lease };
        let promoted = call.admin().recovery.promote(call.permit, options).await?;
        Ok(PromoteNodeOutput { promotion: promotion_shape(&promoted.promotion), agreed: promoted.agreed })
    }
}

impl Handle for AbortPromotion {
    const ACTION: Action = Action("flotilla:AbortPromotion");

    fn resource(_: &AbortPromotionInput) -> Result<Resource, InvalidParameter> {
        Ok(Resource::Cluster)
    }

    async fn handle(call: Call<'_>, _: AbortPromotionInput) -> Result<AbortPromotionOutput, Failure> {
        require_socket(call)?;
        let node_name = call.admin().recovery.abort_promotion(call.permit).await?;
        Ok(AbortPromotionOutput { node_name })
    }
}

impl Handle for PutRecoverySettings {
    const ACTION: Action = Action("flotilla:PutRecoverySettings");

    fn resource(_: &PutRecoverySettingsInput) -> Result<Resource, InvalidParameter> {
        Ok(Resource::Cluster)
    }

    async fn handle(call: Call<'_>, input: PutRecoverySettingsInput) -> Result<PutRecoverySettingsOutput, Failure> {
        let fence = input.fence.map(|fence| match fence {
            RecoveryFence::Operator => Fence::Operator,
            RecoveryFence::Lease => Fence::Lease(Duration::from_secs(input.lease_seconds.unwrap_or_default())),
        });
        let options = RecoveryUpdate { fence, sync: input.sync, by_force: input.force };
        let settings = call.admin().recovery.put_recovery(call.permit, options).await?;
        Ok(PutRecoverySettingsOutput { settings: settings_shape(settings) })
    }
}

/// Rejects the call unless it arrived on the node's Unix socket, which proves that the caller has access to the
/// machine.
///
/// Disaster recovery operations need this proof because access policies are not enough for them. During a network
/// partition, this node's copy of the policies may be outdated.
pub(in crate::aws::flotilla) fn require_socket(call: Call<'_>) -> Result<(), Failure> {
    if call.context.listener_kind == ListenerKind::Socket {
        return Ok(());
    }
    let text = "This operation is only available through the socket in the node's folder: run `flotilla dr` on the \
         node's machine.";
    Err(AwsError::new(ErrorCode::ACCESS_DENIED, text).into())
}

fn region_shape(region: RegionStatus) -> RegionRecovery {
    RegionRecovery {
        region: region.name,
        dr: region.dr,
        nodes: region.nodes,
        answering: region.answering,
        changes_behind: region.entries_behind,
        blobs_behind: region.blobs_behind,
        bytes_behind: region.bytes_behind.0,
        bucket_blobs: region.bucket_blobs,
        oldest_at: region.oldest_waiting.map(Timestamp::seconds),
        last_heard_at: region.last_heard.map(Timestamp::seconds),
        verified_at: region.verified_at.map(Timestamp::seconds),
        safe: region.is_safe,
    }
}

fn settings_shape(Recovery { lease, sync, .. }: Recovery) -> RecoverySettings {
    let fence = if lease.is_some() { RecoveryFence::Lease } else { RecoveryFence::Operator };
    RecoverySettings { fence, lease_seconds: lease.map(|lease| lease.as_secs()), sync }
}

fn promotion_shape(promotion: &Promotion) -> PromotionRecord {
    PromotionRecord {
        cluster_epoch: promotion.epoch.0,
        node_id: promotion.node.to_string(),
        last_index: promotion.last.0,
        promoted_at: promotion.at.seconds(),
    }
}
