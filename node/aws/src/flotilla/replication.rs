//! The operation that summarizes pending replication to other regions.

use crate::{operation::operation, shape::shapes};

operation!(
    /// Reports the pending images of each destination region, as far as the answering node knows them.
    Flotilla::DescribeReplication(DescribeReplicationInput) -> DescribeReplicationOutput
);

shapes! {
    DescribeReplicationInput {}

    DescribeReplicationOutput {
        regions: Vec<ReplicatedRegion>,
    }

    ReplicatedRegion {
        region: String,
        /// The number of pending images, including failed ones that will be retried.
        waiting_images: u64,
        waiting_bytes: u64,
        failures: Vec<ReplicationFailures>,
        /// Whether there are more pending images than were counted.
        has_more: bool,
        +
        /// Since when the oldest pending image has been waiting, in seconds since the Unix epoch.
        oldest_at: f64,
    }

    ReplicationFailures {
        /// The failure code, as in `DescribeImageReplicationStatus`.
        failure_code: String,
        failure_reason: String,
        images: u64,
    }
}
