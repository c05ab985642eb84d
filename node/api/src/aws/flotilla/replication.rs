//! Reporting the replication backlog of each region.

use flotilla_aws::flotilla::{
    DescribeReplication, DescribeReplicationInput, DescribeReplicationOutput, ReplicatedRegion, ReplicationFailures,
};
use flotilla_service::RegionBacklog;

use super::super::{Call, Failure, calls};

calls! {
    "flotilla" registry {
        DescribeReplication: describe_replication,
    } repository {}
}

async fn describe_replication(
    call: Call<'_>,
    _: DescribeReplicationInput,
) -> Result<DescribeReplicationOutput, Failure> {
    let backlogs = call.services().replications.backlogs(call.permit).await?;
    Ok(DescribeReplicationOutput { regions: backlogs.into_iter().map(shape).collect() })
}

fn shape(backlog: RegionBacklog) -> ReplicatedRegion {
    let failures = backlog.failures.into_iter().map(|(why, images)| ReplicationFailures {
        failure_code: why.code().to_owned(),
        failure_reason: why.reason().to_owned(),
        images,
    });
    ReplicatedRegion {
        region: backlog.region,
        waiting_images: backlog.images,
        waiting_bytes: backlog.bytes,
        failures: failures.collect(),
        has_more: backlog.has_more,
        oldest_at: backlog.oldest.map(|oldest| oldest.seconds()),
    }
}
