//! The operation that summarizes pending replication to other regions and to remotes.

use super::RemoteComparison;
use crate::{operation::operation, shape::shapes};

operation!(
    /// Reports the pending images of each destination, as far as the answering node knows them.
    Flotilla::DescribeReplication(DescribeReplicationInput) -> DescribeReplicationOutput
);

shapes! {
    DescribeReplicationInput {}

    DescribeReplicationOutput {
        /// The destinations that are regions of this cluster.
        regions: Vec<ReplicatedRegion>,
        remotes: Vec<ReplicatedRemote>,
        /// The destinations of other accounts that have no remote. Nothing is queued for them.
        unserved: Vec<UnservedDestination>,
    }

    /// The lag of one remote. Members mean the same as in [`ReplicatedRegion`].
    ReplicatedRemote {
        name: String,
        host: String,
        registry_id: String,
        /// The region by which replication rules name the registry.
        region: String,
        /// The number of pending images, including failed ones that will be retried.
        waiting_images: u64,
        /// The size of the pending images.
        waiting_bytes: u64,
        /// The failed images, counted by cause.
        failures: Vec<ReplicationFailures>,
        /// Whether there are more pending images than were counted.
        has_more: bool,
        /// The number of deletions that the remote has not followed yet.
        waiting_deletions: u64,
        /// The number of deletions that were given up. The remote may still have those images or tags.
        dropped_deletions: u64,
        + last_comparison: RemoteComparison,
        + /// Since when the oldest pending change has been waiting.
        oldest_at: f64,
    }

    UnservedDestination {
        registry_id: String,
        /// The region by which replication rules name the registry.
        region: String,
        /// One sentence that names the problem and its remedy.
        advice: String,
    }

    ReplicatedRegion {
        region: String,
        /// The number of pending images, including failed ones that will be retried.
        waiting_images: u64,
        /// The size of the pending images.
        waiting_bytes: u64,
        /// The failed images, counted by cause.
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
        /// The code in words.
        failure_reason: String,
        /// The number of images that have failed in this way.
        images: u64,
    }
}

impl ReplicatedRemote {
    /// Returns one sentence for each problem that the last comparison has found.
    pub fn differences(&self) -> Vec<String> {
        let (name, Some(last)) = (&self.name, &self.last_comparison) else { return Vec::new() };
        let found = last.differences.iter().filter(|it| it.needs_attention);
        let found = found.map(|it| {
            format!(
                "remote '{name}' differs in {} ({}): see `flotilla remote compare {name}`",
                it.description, it.count
            )
        });
        found.chain(last.failure.iter().map(|why| format!("remote '{name}' could not be compared: {why}"))).collect()
    }
}
