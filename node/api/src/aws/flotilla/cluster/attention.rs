//! Judges whether all is well. The console and the command line both show this one list, so they cannot disagree.

use flotilla_aws::flotilla::{
    BackupStatus, ClusterNode, Concern, ConcernTopic, DescribeReplicationInput, GetStatusOutput, NodeRole, NodeState,
    ReplicatedRegion, UpstreamContact, UpstreamStatus,
};
use flotilla_base::{ByteLen, count};
use flotilla_registry::{Prefix, scan::Severity};
use flotilla_service::{ListedRepository, RepositoryQuery, RepositorySort};
use flotilla_state::WorstFinding;

use crate::aws::{Call, Failure, flotilla::replication::describe_replication};

/// An upstream needs attention if its rate limit allows fewer pulls than this.
const FEW_PULLS: u64 = 20;
/// The age above which a backup that a command has made is too old. A weekly one stays below it.
const MAX_BACKUP_DAYS: u64 = 8;
/// The use above which a disk is nearly full. By default, eviction keeps it below 90 percent.
const FULL_PERCENT: u64 = 95;
/// The limit of the alert `FlotillaReplicationLagging`.
const MAX_LAG_MINUTES: f64 = 15.0;
/// Maximum number of repositories that the warning about findings names.
const NAMED_REPOSITORIES: usize = 3;
/// The first level that knows each repository's worst finding.
const FINDINGS_LEVEL: u64 = 14;

/// Returns all that needs attention. `is_fresh` forbids reusing the last look at the backups.
pub(super) async fn concerns(
    call: Call<'_>,
    status: &GetStatusOutput,
    is_fresh: bool,
) -> Result<Vec<Concern>, Failure> {
    let now = call.app.host.clock.now().seconds();
    let regions = describe_replication(call, DescribeReplicationInput {}).await?.regions;
    let findings = if status.cluster.level >= FINDINGS_LEVEL { critical_findings(call).await? } else { None };
    let mut concerns = of_status(status, now);
    concerns.extend(about(ConcernTopic::Cluster, call.admin().reports.overdue_job_warnings(call.permit).await));
    concerns.extend(about(ConcernTopic::Backups, call.admin().backups.missing(call.permit, is_fresh).await));
    let reachable =
        Vec::from_iter(status.nodes.iter().filter(|it| it.report.is_some()).map(|it| it.node_name.as_str()));
    concerns.extend(about(ConcernTopic::Backups, call.admin().backups.disagreements(call.permit, &reachable).await));
    concerns.extend(about(ConcernTopic::Upstreams, status.upstreams.iter().flat_map(upstream)));
    concerns.extend(about(ConcernTopic::Replication, regions.iter().flat_map(|region| replication(region, now))));
    let failing = call.services().migrations.failing(call.permit)?.into_iter();
    let failing = failing.map(|it| format!("the repeating migration {} cannot copy all of its source", it.id));
    concerns.extend(about(ConcernTopic::Replication, failing));
    concerns.extend(about(ConcernTopic::Findings, findings));
    Ok(concerns)
}

fn about(topic: ConcernTopic, messages: impl IntoIterator<Item = String>) -> Vec<Concern> {
    messages.into_iter().map(|message| Concern { topic, message }).collect()
}

fn of_status(status: &GetStatusOutput, now: f64) -> Vec<Concern> {
    let short = status.cluster.under_replicated_blobs.filter(|blobs| *blobs > 0);
    let short =
        short.map(|blobs| format!("the cluster has too few copies of its blobs: it lacks {}", count(blobs, "copy")));
    // A registry without repositories has little to lose.
    let backups = status.backups.as_ref().filter(|_| status.counts.repositories > 0);
    [
        about(ConcernTopic::Cluster, status.warnings.clone()),
        about(ConcernTopic::Cluster, status.nodes.iter().filter_map(|node| readiness(node, now)).chain(short)),
        about(ConcernTopic::Disks, status.nodes.iter().filter_map(disk)),
        about(ConcernTopic::Zones, shared_zone(&status.nodes)),
        about(ConcernTopic::Backups, backups.and_then(|backups| missing_backup(backups, now))),
    ]
    .concat()
}

fn readiness(node: &ClusterNode, now: f64) -> Option<String> {
    let name = &node.node_name;
    match &node.report {
        // The warnings name an unreachable node already.
        _ if node.suspect => None,
        // A maintenance excuses a stop, but not a node that runs without its blobs.
        None if node.maintenance_until.is_some_and(|until| until > now) => None,
        None => Some(format!("node '{name}' did not answer in time, so it was not checked")),
        Some(report) => {
            (!report.ready && node.state != NodeState::Draining).then(|| format!("node '{name}' is not ready to serve"))
        }
    }
}

fn disk(node: &ClusterNode) -> Option<String> {
    let storage = &node.report.as_ref().filter(|_| !node.disk_full)?.storage;
    let (name, used, max) = (&node.node_name, ByteLen(storage.used_bytes), ByteLen(storage.max_bytes));
    (used.0 >= max.0 / 100 * FULL_PERCENT)
        .then(|| format!("node '{name}' has little or no room left: its blobs take {used} of a possible {max}"))
}

/// Leaves out the regions without a voter, such as a recovery region, because they cannot continue by themselves.
fn shared_zone(all: &[ClusterNode]) -> Option<String> {
    let voters = || all.iter().filter(|node| matches!(node.role, NodeRole::Leader | NodeRole::Voter));
    let has_voter = |region: &str| voters().any(|voter| voter.region == region);
    let nodes = Vec::from_iter(all.iter().filter(|node| has_voter(&node.region)));
    let [first, _, ..] = nodes[..] else { return None };
    let is_shared = nodes.iter().all(|node| (&node.region, &node.zone) == (&first.region, &first.zone));
    is_shared.then(|| {
        let place = if nodes.len() < all.len() { format!(" of {}", first.region) } else { String::new() };
        let (nodes, zone) = (nodes.len(), &first.zone);
        format!(
            "all {nodes} nodes{place} are in zone '{zone}', and may fail together: add nodes with another `node.zone`"
        )
    })
}

fn missing_backup(backups: &BackupStatus, now: f64) -> Option<String> {
    let days = backups.last_good_at.map(|at| ((now - at) / 86_400.0) as u64);
    match (backups.every_seconds, days) {
        (None, None) => Some("no backup is recorded, and none is scheduled: set `backup.to`".to_owned()),
        (None, Some(_)) if backups.last_good_to.as_deref().is_some_and(is_of_a_schedule) => Some(
            "the scheduled backups have ended, and no node checks that they still exist: set `backup.to`".to_owned(),
        ),
        (None, Some(days)) if days >= MAX_BACKUP_DAYS => {
            Some(format!("the last backup is {days} days old, and none is scheduled: set `backup.to`"))
        }
        (Some(_), None) if !backups.overdue => Some("no scheduled backup has succeeded yet".to_owned()),
        _ => None,
    }
}

/// Returns whether a backup went into the subfolder `cluster-ID`, as those of a schedule do.
fn is_of_a_schedule(destination: &str) -> bool {
    destination.rsplit_once("/cluster-").is_some_and(|(_, id)| id.len() == 16 && u64::from_str_radix(id, 16).is_ok())
}

fn upstream(upstream: &UpstreamStatus) -> Vec<String> {
    let UpstreamStatus { host, circuit_open, last_request, credential_failure, rate_limit_remaining } = upstream;
    let is_failing = *circuit_open || *last_request == UpstreamContact::Failed;
    let few_pulls = rate_limit_remaining.filter(|left| *left < FEW_PULLS);
    let messages = [
        is_failing.then(|| format!("a node's last request to {host} failed: cached images are still served")),
        credential_failure.as_ref().map(|why| format!("the credential for {host} does not work: {why}")),
        few_pulls.map(|left| format!("the rate limit of {host} allows only {} more", count(left, "pull"))),
    ];
    messages.into_iter().flatten().collect()
}

fn replication(ReplicatedRegion { region, failures, oldest_at, .. }: &ReplicatedRegion, now: f64) -> Vec<String> {
    let failed = failures
        .iter()
        .map(|it| format!("{} could not be copied to {region}: {}", count(it.images, "image"), it.failure_reason));
    let is_late = oldest_at.is_some_and(|oldest| now - oldest > MAX_LAG_MINUTES * 60.0);
    failed.chain(is_late.then(|| format!("region {region} is more than {MAX_LAG_MINUTES} minutes behind"))).collect()
}

/// Names the repositories with critical findings, among those whose findings the caller may read.
async fn critical_findings(call: Call<'_>) -> Result<Option<String>, Failure> {
    let query = RepositoryQuery {
        text: String::new(),
        prefix: Prefix::Root,
        sort: RepositorySort::WorstFinding,
        after: None,
        limit: NAMED_REPOSITORIES + 1,
        reads_metrics: false,
    };
    let (worst, _) = call.services().repositories.summaries(call.permit, query).await?;
    let is_critical =
        |it: &&ListedRepository| matches!(it.worst_finding, Some((WorstFinding::Found(Severity::Critical), _)));
    let mut names: Vec<&str> = worst.iter().filter(is_critical).map(|it| it.repository.name.as_str()).collect();
    let more = if names.len() > NAMED_REPOSITORIES { " and further repositories" } else { "" };
    names.truncate(NAMED_REPOSITORIES);
    Ok((!names.is_empty()).then(|| format!("images have critical findings in {}{more}", names.join(", "))))
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::{ConcernTopic::*, *};

    const DAY: f64 = 86_400.0;

    #[test]
    fn each_risk_of_a_healthy_looking_cluster_is_named_once() {
        let node = |zone: &str| {
            let report = json!({"ready": true, "storage": {"usedBytes": 900, "maxBytes": 1_000}});
            json!({"region": "eu", "zone": zone, "state": "ACTIVE", "role": "VOTER", "report": report})
        };
        let far = |role: &str| json!({"region": "far", "role": role, "maintenanceUntil": 11.0 * DAY});
        let well = json!({
            "nodes": [node("a"), node("b")], "counts": {"repositories": 1}, "backups": {"lastGoodAt": 3.0 * DAY},
            "cluster": {}, "warnings": [],
        });
        let mut unready_in_maintenance = node("b");
        unready_in_maintenance["report"]["ready"] = json!(false);
        unready_in_maintenance["maintenanceUntil"] = json!(11.0 * DAY);
        for (member, value, expected) in [
            ("/warnings", json!([]), None),
            ("/warnings", json!(["a fault"]), Some(Cluster)),
            ("/cluster", json!({"underReplicatedBlobs": 1}), Some(Cluster)),
            ("/nodes/1/report", Value::Null, Some(Cluster)),
            ("/nodes/1/report/ready", json!(false), Some(Cluster)),
            ("/nodes/1", json!({"maintenanceUntil": 11.0 * DAY}), None),
            ("/nodes/1", unready_in_maintenance, Some(Cluster)),
            ("/nodes/1/report/storage/usedBytes", json!(960), Some(Disks)),
            ("/nodes/1/report/storage", json!({"usedBytes": 0, "maxBytes": 0}), Some(Disks)),
            ("/nodes/1/zone", json!("a"), Some(Zones)),
            ("/nodes", json!([node("a")]), None),
            ("/nodes", json!([node("a"), node("a"), far("LEARNER")]), Some(Zones)),
            ("/nodes", json!([node("a"), node("a"), far("VOTER")]), None),
            ("/backups", json!({}), Some(Backups)),
            ("/backups", json!({"everySeconds": 60}), Some(Backups)),
            ("/backups/lastGoodAt", json!(DAY), Some(Backups)),
            ("/backups", json!({"lastGoodAt": 9.0 * DAY, "lastGoodTo": "/b/cluster-f64b9d39aa497771"}), Some(Backups)),
            ("/backups", json!({"lastGoodAt": 9.0 * DAY, "lastGoodTo": "/b/cluster-1"}), None),
        ] {
            let mut status = well.clone();
            *status.pointer_mut(member).unwrap() = value.clone();
            let concerns = of_status(&serde_json::from_value(status).unwrap(), 10.0 * DAY);
            let topics = Vec::from_iter(concerns.iter().map(|concern| concern.topic));
            assert_eq!(topics, Vec::from_iter(expected), "{member} = {value}");
        }
    }
}
