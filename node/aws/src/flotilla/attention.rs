//! The concerns that need an operator's attention, which `GetStatus` returns.

use serde::{Deserialize, Serialize};

use crate::shape::shapes;

shapes! {
    Concern {
        topic: ConcernTopic,
        /// One sentence.
        message: String,
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
pub enum ConcernTopic {
    /// The cluster has no recent backup. A failing schedule is a fault of the cluster instead.
    Backups,
    /// A node has little or no room left.
    Disks,
    /// Images have critical findings.
    Findings,
    /// Copies to a region fail or lag, or a repeating migration fails.
    Replication,
    /// An upstream fails or is near its rate limit, or its credential does not work.
    Upstreams,
    /// All nodes are in one zone.
    Zones,
    /// A fault of the cluster, or a topic of a later release.
    #[default]
    #[serde(other)]
    Cluster,
}

crate::shape::leaves!(ConcernTopic);
