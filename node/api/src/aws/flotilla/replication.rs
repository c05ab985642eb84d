//! Reports the replication backlog of each region and each remote.

use std::collections::BTreeMap;

use flotilla_aws::flotilla::{
    DescribeReplication, DescribeReplicationInput, DescribeReplicationOutput, ReplicatedRegion, ReplicatedRemote,
    ReplicationFailures, UnservedDestination,
};
use flotilla_base::count;
use flotilla_registry::{
    ReplicationFailure,
    document::{Destination, Remote},
};
use flotilla_service::RegionBacklog;

use super::{
    super::{Call, Failure, calls},
    remotes::comparison_shape,
};

/// The lag above which the status warns. The alert `FlotillaRemoteBehind` has the same limit.
const MAX_LAG_SECONDS: f64 = 3600.0;

calls! {
    "flotilla" registry {
        DescribeReplication: describe_replication,
    } repository {}
}

pub(super) async fn describe_replication(
    call: Call<'_>,
    _: DescribeReplicationInput,
) -> Result<DescribeReplicationOutput, Failure> {
    let mut output = DescribeReplicationOutput::default();
    let backlogs = call.services().replications.backlogs(call.permit).await?;
    let remotes = call.services().remotes.list(call.permit);
    for backlog in backlogs {
        let Some(to) = Destination::from_queue_name(&backlog.region) else {
            output.regions.push(region_shape(backlog));
            continue;
        };
        let remote = remotes.iter().find(|view| view.remote.destination == to);
        output.remotes.extend(remote.map(|view| remote_shape(&view.remote, backlog)));
    }
    output.remotes.sort_by(|a, b| a.name.cmp(&b.name));
    for (to, advice) in call.services().remotes.unserved(call.permit) {
        output.unserved.push(UnservedDestination { registry_id: to.account_id, region: to.region, advice });
    }
    Ok(output)
}

/// Returns the remotes' lag and the warnings about replication to other registries, for the cluster's status.
pub(super) async fn remote_status(call: Call<'_>) -> Result<(Vec<ReplicatedRemote>, Vec<String>), Failure> {
    let services = call.services();
    // Counting the queues can take a second, which a cluster without remotes is spared.
    let remotes = match services.remotes.list(call.permit).is_empty() {
        true => Vec::new(),
        false => describe_replication(call, DescribeReplicationInput {}).await?.remotes,
    };
    let now = call.app.host.clock.now().seconds();
    let unserved = services.remotes.unserved(call.permit).into_iter().map(|(_, advice)| advice);
    let warnings = remotes.iter().flat_map(|remote| warnings(remote, now)).chain(unserved).collect();
    Ok((remotes, warnings))
}

fn warnings(remote: &ReplicatedRemote, now: f64) -> Vec<String> {
    let ReplicatedRemote { name, dropped_deletions, .. } = remote;
    let failed = |it: &ReplicationFailures| {
        let images = count(it.images, "image");
        format!("{images} could not be sent to remote '{name}': {}", it.failure_reason)
    };
    let mut warnings: Vec<String> = remote.failures.iter().map(failed).chain(remote.differences()).collect();
    if remote.oldest_at.is_some_and(|oldest| now - oldest > MAX_LAG_SECONDS) {
        // Only images record the cause of an outage, so there is none to show while only deletions wait.
        warnings.push(format!("remote '{name}' is more than an hour behind: see `flotilla remote check {name}`"));
    }
    if *dropped_deletions > 0 {
        let deletions = count(*dropped_deletions, "deletion");
        warnings.push(format!("remote '{name}' has missed {deletions}: it may still have those images"));
    }
    warnings
}

fn failures_shape(
    failures: BTreeMap<ReplicationFailure, u64>,
    reason: fn(ReplicationFailure) -> &'static str,
) -> Vec<ReplicationFailures> {
    let shape = |(why, images): (ReplicationFailure, u64)| ReplicationFailures {
        failure_code: why.code().to_owned(),
        failure_reason: reason(why).to_owned(),
        images,
    };
    failures.into_iter().map(shape).collect()
}

fn region_shape(backlog: RegionBacklog) -> ReplicatedRegion {
    ReplicatedRegion {
        region: backlog.region,
        waiting_images: backlog.images,
        waiting_bytes: backlog.bytes,
        failures: failures_shape(backlog.failures, ReplicationFailure::reason),
        has_more: backlog.has_more,
        oldest_at: backlog.oldest.map(|oldest| oldest.seconds()),
    }
}

fn remote_shape(remote: &Remote, backlog: RegionBacklog) -> ReplicatedRemote {
    ReplicatedRemote {
        name: remote.name.clone(),
        host: remote.host.clone(),
        registry_id: remote.destination.account_id.clone(),
        region: remote.destination.region.clone(),
        waiting_images: backlog.images,
        waiting_bytes: backlog.bytes,
        failures: failures_shape(backlog.failures, ReplicationFailure::reason_at_remote),
        has_more: backlog.has_more,
        waiting_deletions: backlog.waiting_deletions,
        dropped_deletions: backlog.dropped_deletions,
        last_comparison: backlog.comparison.map(|last| comparison_shape(last, |_| false)),
        oldest_at: backlog.oldest.map(|oldest| oldest.seconds()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lag_without_a_recorded_cause_names_the_command_that_finds_it() {
        let remote =
            ReplicatedRemote { name: "dr".into(), waiting_deletions: 1, oldest_at: Some(0.0), ..Default::default() };
        assert!(warnings(&remote, MAX_LAG_SECONDS).is_empty());
        let expected = "remote 'dr' is more than an hour behind: see `flotilla remote check dr`";
        assert_eq!(warnings(&remote, MAX_LAG_SECONDS + 1.0), [expected]);
    }
}
