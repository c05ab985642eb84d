//! The verdict of `flotilla status --check`.

use clap::ValueEnum;
use flotilla_aws::flotilla::{Concern, ConcernTopic, GetStatusOutput};
use flotilla_base::count;

use crate::error::CliError;

/// The topics that an operator can accept. The cluster's own faults are not among them.
#[derive(ValueEnum, Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Topic {
    /// Backups are missing, their schedule has ended, or the nodes' settings for them differ; a backup made with
    /// `backup --to` counts for eight days
    Backups,
    /// A node's blobs take 95 % of its limit, or of what its disk can hold
    Disks,
    /// A scanned image has a critical finding that you may read
    Findings,
    /// An image cannot be copied to a region or has waited for 15 minutes, or a repeating migration fails
    Replication,
    /// A node's last request failed, a credential is unusable, or fewer than 20 pulls are left
    Upstreams,
    /// The cluster has several nodes, all in one zone
    Zones,
}

impl From<Topic> for ConcernTopic {
    fn from(topic: Topic) -> Self {
        match topic {
            Topic::Backups => Self::Backups,
            Topic::Disks => Self::Disks,
            Topic::Findings => Self::Findings,
            Topic::Replication => Self::Replication,
            Topic::Upstreams => Self::Upstreams,
            Topic::Zones => Self::Zones,
        }
    }
}

/// Returns all that needs attention. A node of an older release reports only its warnings.
pub(crate) fn concerns(status: &GetStatusOutput) -> Vec<Concern> {
    let fault = |message: &String| Concern { topic: ConcernTopic::Cluster, message: message.clone() };
    status.attention.clone().unwrap_or_else(|| status.warnings.iter().map(fault).collect())
}

pub(super) fn verdict(status: &GetStatusOutput, ignored: &[Topic]) -> Result<(), CliError> {
    let counts = |concern: &&Concern| !ignored.iter().any(|topic| concern.topic == ConcernTopic::from(*topic));
    match concerns(status).iter().filter(counts).count() {
        0 => Ok(()),
        warnings => Err(CliError::Outcome(format!("the check failed on {}", count(warnings as u64, "warning")))),
    }
}
