//! The status summary of this node and of the cluster.

use flotilla_admin::{ConversionReport, CopyProgress, NodeRole, NodeView, UpstreamHealth};
use flotilla_aws::{
    ecr::NoInput,
    flotilla::{
        ClusterStatus, ContentSize, Conversion, Counts, DescribeUpstreams, DescribeUpstreamsOutput, EncryptionStatus,
        GetStatus, GetStatusInput, GetStatusOutput, MoveProgress, RaftStatus, StateHash, StorageStatus,
        UpstreamContact, UpstreamStatus,
    },
    validate::InvalidParameter,
};
use flotilla_base::{ByteLen, NodeId};
use flotilla_registry::access::{Action, Resource};
use flotilla_service::Largest;
use flotilla_upstream::Reachability;

use super::{
    agents::agents_shape,
    attention,
    durability::{backups_shape, bucket_shape},
    nodes::node_shape,
    scrub::integrity_shapes,
};
use crate::aws::{
    Call, Failure, Handle,
    flotilla::{replication, scans, traffic},
};

impl Handle for GetStatus {
    const ACTION: Action = Action("flotilla:GetStatus");

    fn resource(_: &GetStatusInput) -> Result<Resource, InvalidParameter> {
        Ok(Resource::Cluster)
    }

    async fn handle(call: Call<'_>, input: GetStatusInput) -> Result<GetStatusOutput, Failure> {
        let admin = call.admin();
        let status = admin.reports.status(call.permit)?;
        let (overview, (conversions, silent_nodes), agents) = tokio::join!(
            admin.reports.overview(call.permit),
            admin.reports.conversions(call.permit),
            call.services().agents.overview(call.permit)
        );
        let is_this_node = |node: &&NodeView| node.record.id == status.node.node;
        let role = overview.nodes.iter().find(is_this_node).map(|node| node.role);
        let state = match (status.raft.is_leader, status.raft.leader, role) {
            (true, ..) => "Leader",
            (false, _, Some(NodeRole::Learner | NodeRole::None)) => "Learner",
            (false, Some(_), _) => "Follower",
            (false, None, _) => "Candidate",
        };
        let largest = match input.largest {
            true => call.services().repositories.largest(call.permit).await?,
            false => Largest::default(),
        };
        let mut scanning = call.services().scans.overview(call.permit)?;
        let keys = call.services().keys.overview(call.permit, input.largest).await?;
        let mut warnings =
            [overview.warnings, std::mem::take(&mut scanning.warnings), keys.warnings, silent_nodes].concat();
        warnings
            .extend(call.services().image_uses.reporters(call.permit)?.into_iter().filter_map(|(problem, _)| problem));
        let (remotes, problems) = replication::remote_status(call).await?;
        warnings.extend(problems);
        let conversions = conversions.into_iter().map(conversion_shape).collect();
        let mut output = GetStatusOutput {
            version: status.node.version.to_owned(),
            node_id: status.node.node.to_string(),
            node_name: status.node.name,
            cluster_id: status.node.cluster.to_string(),
            region: status.node.region,
            endpoint: call.context.public_url.to_string(),
            uptime_seconds: call.app.host.clock.now().since(status.started_at).as_secs(),
            ready: admin.local.ready().is_ok(),
            raft: RaftStatus {
                leader: status.raft.leader.map(|leader| leader.to_string()),
                term: status.raft.term,
                last_applied: status.raft.applied.unwrap_or_default().0,
                state_hash: status
                    .raft
                    .state_hash
                    .map(|(index, hash)| StateHash { index: index.0, hash: hex::encode(hash) }),
                state: state.to_owned(),
            },
            storage: StorageStatus {
                used_bytes: status.storage.used.0,
                max_bytes: status.storage.capacity.0,
                free_bytes: status.storage.free.0,
                blobs: status.storage.blobs,
                quarantined: status.storage.quarantined,
            },
            counts: Counts {
                rules: status.counts.rules,
                templates: status.counts.templates,
                repositories: status.counts.repositories,
            },
            upstreams: status.upstreams.into_iter().map(upstream_shape).collect(),
            fills_in_flight: status.fills_in_flight,
            cluster: ClusterStatus {
                voters: ids(overview.voters),
                learners: ids(overview.learners),
                isolated: overview.isolated,
                cluster_epoch: overview.cluster_epoch,
                level: overview.level.into(),
                ring_epoch: overview.ring_epoch,
                unsettled_epochs: overview.unsettled_epochs,
                ring_waits_for: overview.ring_waits_for,
                fills_in_flight: overview.fills_in_flight,
                under_replicated_blobs: overview.work.map(|work| work.repair.blobs_left),
                repair: overview.work.map(|work| progress_shape(work.repair)),
                rebalance: overview.work.map(|work| progress_shape(work.rebalance)),
            },
            nodes: overview.nodes.into_iter().map(node_shape).collect(),
            integrity: integrity_shapes(call, overview.integrity)?,
            scanning: Some(scans::status_shape(scanning)),
            encryption: Some(EncryptionStatus { aes256: keys.aes256, keys: keys.keys, conversions }),
            agents: Some(agents_shape(agents)),
            backups: overview.backups.map(backups_shape),
            bucket: overview.bucket.map(bucket_shape),
            remotes,
            warnings,
            largest_repositories: sizes(largest.repositories),
            largest_rules: sizes(largest.rules),
            attention: None,
            last_day: None,
        };
        if input.attention {
            output.upstreams = admin.reports.upstreams(call.permit).await.into_iter().map(upstream_shape).collect();
            output.attention = Some(attention::concerns(call, &output, input.largest).await?);
            output.last_day = traffic::last_day(call)?;
        }
        Ok(output)
    }
}

impl Handle for DescribeUpstreams {
    const ACTION: Action = Action("flotilla:DescribeUpstreams");

    fn resource(_: &NoInput) -> Result<Resource, InvalidParameter> {
        Ok(Resource::Cluster)
    }

    async fn handle(call: Call<'_>, _: NoInput) -> Result<DescribeUpstreamsOutput, Failure> {
        let upstreams = call.admin().reports.upstreams(call.permit).await;
        Ok(DescribeUpstreamsOutput { upstreams: upstreams.into_iter().map(upstream_shape).collect() })
    }
}

fn upstream_shape(health: UpstreamHealth) -> UpstreamStatus {
    UpstreamStatus {
        host: health.host,
        circuit_open: health.circuit_open,
        last_request: match health.reachability {
            Reachability::Unknown => UpstreamContact::None,
            Reachability::Answered => UpstreamContact::Answered,
            Reachability::Failed => UpstreamContact::Failed,
        },
        credential_failure: health.credential_failure,
        rate_limit_remaining: health.rate_limit_remaining,
    }
}

fn conversion_shape((node_name, report): (String, ConversionReport)) -> Conversion {
    let ConversionReport { bytes_done, bytes_total, blobs_waiting } = report;
    Conversion { node_name, bytes_done, bytes_total, blobs_waiting }
}

fn progress_shape(moving: CopyProgress) -> MoveProgress {
    MoveProgress {
        blobs_left: moving.blobs_left,
        bytes_left: moving.bytes_left,
        bytes_moved: moving.bytes_moved,
        seconds_left: moving.time_left.map(|left| left.as_secs()),
    }
}

fn sizes<T: ToString>(largest: Vec<(T, ByteLen)>) -> Vec<ContentSize> {
    largest.into_iter().map(|(name, size)| ContentSize { name: name.to_string(), bytes: size.0 }).collect()
}

fn ids(nodes: Vec<NodeId>) -> Vec<String> {
    nodes.iter().map(NodeId::to_string).collect()
}
