//! Listing, draining, reweighting and removing nodes, and putting them into maintenance.

use std::time::Duration;

use flotilla_admin::{self as admin, CompromisedRemoval, NodeView};
use flotilla_aws::{
    flotilla::{
        ClusterNode, DrainNode, DrainNodeInput, DrainNodeOutput, ListNodes, ListNodesInput, ListNodesOutput,
        NodeReport, NodeRole, NodeState, RemoveNode, RemoveNodeInput, RemoveNodeOutput, ReweightNode,
        ReweightNodeInput, ReweightNodeOutput, SetMaintenance, SetMaintenanceInput, SetMaintenanceOutput,
        StorageStatus,
    },
    validate::InvalidParameter,
};
use flotilla_base::Timestamp;
use flotilla_registry::{
    self as registry,
    access::{Action, Resource},
};

use crate::aws::{Call, Failure, Handle};

impl Handle for ListNodes {
    const ACTION: Action = Action("flotilla:ListNodes");

    fn resource(_: &ListNodesInput) -> Result<Resource, InvalidParameter> {
        Ok(Resource::Cluster)
    }

    async fn handle(call: Call<'_>, input: ListNodesInput) -> Result<ListNodesOutput, Failure> {
        let nodes = call.admin().reports.list_nodes(call.permit, input.include_gone).await;
        Ok(ListNodesOutput { nodes: nodes.into_iter().map(node_shape).collect() })
    }
}

impl Handle for SetMaintenance {
    const ACTION: Action = Action("flotilla:SetMaintenance");

    fn resource(_: &SetMaintenanceInput) -> Result<Resource, InvalidParameter> {
        Ok(Resource::Cluster)
    }

    async fn handle(call: Call<'_>, input: SetMaintenanceInput) -> Result<SetMaintenanceOutput, Failure> {
        let span = input.for_seconds.map(Duration::from_secs);
        let node = call.admin().nodes.set_maintenance(call.permit, &input.node, span).await?;
        Ok(SetMaintenanceOutput { node: node_shape(node) })
    }
}

impl Handle for DrainNode {
    const ACTION: Action = Action("flotilla:DrainNode");

    fn resource(_: &DrainNodeInput) -> Result<Resource, InvalidParameter> {
        Ok(Resource::Cluster)
    }

    async fn handle(call: Call<'_>, input: DrainNodeInput) -> Result<DrainNodeOutput, Failure> {
        let (node, warnings) = call.admin().nodes.drain(call.permit, &input.node).await?;
        Ok(DrainNodeOutput { node: node_shape(node), warnings })
    }
}

impl Handle for RemoveNode {
    const ACTION: Action = Action("flotilla:RemoveNode");

    fn resource(_: &RemoveNodeInput) -> Result<Resource, InvalidParameter> {
        Ok(Resource::Cluster)
    }

    async fn handle(call: Call<'_>, input: RemoveNodeInput) -> Result<RemoveNodeOutput, Failure> {
        let admin = call.admin();
        if !input.compromised {
            let about_blobs = admin.recovery.check_removal(call.permit, &input.node).await?;
            let (node, mut warnings) = admin.nodes.remove(call.permit, &input.node, false).await?;
            warnings.extend(about_blobs);
            return Ok(RemoveNodeOutput { node: node_shape(node), warnings, ..RemoveNodeOutput::default() });
        }
        let CompromisedRemoval { node, mut warnings, renewed } =
            admin.rotation.remove_compromised(call.permit, &input.node).await?;
        warnings.extend(admin.recovery.check_after_compromise(call.permit, node.record.id, &node.record.name).await);
        let mut output = RemoveNodeOutput { node: node_shape(node), warnings, ..RemoveNodeOutput::default() };
        match renewed {
            Ok((rotation, exposed)) => {
                let without = rotation.nodes_without.iter();
                output.warnings.extend(without.map(|node| format!("node '{node}' has not rotated its keys yet")));
                let tokens = exposed.join_tokens.iter();
                output.warnings.extend(tokens.map(|id| format!("join token {id} was revoked: create a new one")));
                let waiting = exposed.join_requests.iter();
                output
                    .warnings
                    .extend(waiting.map(|name| format!("the pending join request of '{name}' was rejected")));
                output.secrets_to_replace = exposed.secrets;
                output.access_keys_to_replace = exposed.access_keys;
            }
            // The node has been removed, so report the failed key rotation as a warning instead of failing the call.
            Err(_) => output.warnings.push(format!(
                "the node is removed, but the keys are not all renewed: run `flotilla node delete \
                {} --compromised` again",
                input.node
            )),
        }
        Ok(output)
    }
}

impl Handle for ReweightNode {
    const ACTION: Action = Action("flotilla:ReweightNode");

    fn resource(_: &ReweightNodeInput) -> Result<Resource, InvalidParameter> {
        Ok(Resource::Cluster)
    }

    async fn handle(call: Call<'_>, input: ReweightNodeInput) -> Result<ReweightNodeOutput, Failure> {
        let weight = input.weight.ok_or_else(|| InvalidParameter::new("weight", "must not be null"))?;
        let node = call.admin().nodes.reweight(call.permit, &input.node, weight).await?;
        Ok(ReweightNodeOutput { node: node_shape(node) })
    }
}

pub(in crate::aws::flotilla) fn node_shape(node: NodeView) -> ClusterNode {
    let disk_full = node.is_disk_full();
    let NodeView { record, member, health_seen, .. } = node;
    let (report, report_failure) = match node.report {
        Some(Ok(report)) => (Some(report_shape(report)), None),
        Some(Err(why)) => (None, Some(why)),
        None => (None, None),
    };
    let sample = health_seen.as_ref().map(|peer| &peer.sample);
    let clock_offset = health_seen.as_ref().filter(|peer| peer.last_heard.0 > 0).map(|peer| {
        // Millisecond Unix timestamps fit exactly in an `f64`, so the difference is exact.
        peer.sample.clock.0 as f64 - peer.last_heard.0 as f64
    });
    let certificate = member.as_ref().filter(|member| member.authority > 0);
    ClusterNode {
        node_id: record.id.to_string(),
        node_name: record.name,
        region: record.region,
        zone: record.zone,
        state: match record.state {
            registry::NodeState::Joining => NodeState::Joining,
            registry::NodeState::Active => NodeState::Active,
            registry::NodeState::Draining => NodeState::Draining,
            registry::NodeState::Removed => NodeState::Removed,
            registry::NodeState::Lost => NodeState::Lost,
        },
        role: match node.role {
            admin::NodeRole::Leader => NodeRole::Leader,
            admin::NodeRole::Voter => NodeRole::Voter,
            admin::NodeRole::Learner => NodeRole::Learner,
            admin::NodeRole::None => NodeRole::None,
        },
        certificate_expires_at: certificate.map(|member| member.certificate_not_after.seconds()),
        maintenance_until: member.as_ref().and_then(|member| member.maintenance_until).map(Timestamp::seconds),
        weight: member.as_ref().map_or(1, |member| member.weight),
        placed_epoch: member.as_ref().map_or(0, |member| member.placed),
        peer_addresses: member.as_ref().map(|member| member.peer_addresses.clone()).unwrap_or_default(),
        http_addresses: member.map(|member| member.http_addresses).unwrap_or_default(),
        speaks: record.max_level.into(),
        ring_share: node.share,
        joined_at: record.joined_at.seconds(),
        drained: node.drained,
        suspect: node.suspect,
        rtt_milliseconds: health_seen.as_ref().and_then(|peer| peer.rtt).map(|rtt| rtt.as_secs_f64() * 1000.0),
        applied_lag: node.applied_lag,
        catching_up: node.catching_up.map(|progress| progress.to_string()),
        clock_offset_milliseconds: clock_offset,
        disk_full,
        stopping: sample.is_some_and(|sample| sample.draining),
        report,
        report_failure,
    }
}

fn report_shape(report: admin::NodeReport) -> NodeReport {
    NodeReport {
        version: report.version,
        uptime_seconds: report.now.since(report.started_at).as_secs(),
        ready: report.ready,
        last_applied: report.applied.0,
        storage: StorageStatus {
            used_bytes: report.used_bytes,
            max_bytes: report.max_bytes,
            free_bytes: report.free_bytes,
            blobs: report.blobs,
            quarantined: report.quarantined,
        },
        fills_in_flight: report.fills_in_flight,
    }
}
