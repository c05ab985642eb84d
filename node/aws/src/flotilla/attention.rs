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
    Disks,
    Findings,
    Replication,
    Upstreams,
    Zones,
    /// A fault of the cluster, or a topic of a later release.
    #[default]
    #[serde(other)]
    Cluster,
}

crate::shape::leaves!(ConcernTopic);
