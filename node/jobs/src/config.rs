use std::path::PathBuf;

use flotilla_base::ByteLen;
use serde::{Deserialize, Serialize};

/// `[repair]` of the configuration: how this node takes the copies that it owes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct RepairConfig {
    /// Most bytes a second that this node copies from others for repair and rebalance; pulls are not counted. Default:
    /// 64 MiB.
    pub bytes_per_second: ByteLen,
    /// Blobs that are copied at once. Default: 2.
    pub concurrent: usize,
    /// Seconds between two looks at everything, when nothing asked for one earlier. Default: 600.
    pub every_seconds: u64,
    /// Seconds between the starts of two scrubs. Default: 604800, a week.
    pub scrub_every_seconds: u64,
    /// Most bytes a second that this node reads for a scrub, or to verify its copies while another node is drained. Default:
    /// 128 MiB.
    pub scrub_bytes_per_second: ByteLen,
}

impl Default for RepairConfig {
    fn default() -> Self {
        Self {
            bytes_per_second: ByteLen::mib(64),
            concurrent: 2,
            every_seconds: 600,
            scrub_every_seconds: 7 * 24 * 3_600,
            scrub_bytes_per_second: ByteLen::mib(128),
        }
    }
}

/// `[replication]` of the configuration: how images come to this node's region where a replication rule names it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct ReplicationConfig {
    /// Most bytes a second that the nodes of this region together copy from other regions, for it and as repair; each node
    /// takes an equal share, and pulls are not counted. Absent: no limit.
    pub bandwidth: Option<ByteLen>,
    /// Blobs that are copied at once. Default: 4.
    pub concurrent: usize,
}

impl Default for ReplicationConfig {
    fn default() -> Self {
        Self { bandwidth: None, concurrent: 4 }
    }
}

/// `[collection]` of the configuration: when blobs go that nothing needs any more.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct CollectionConfig {
    /// Seconds for which a blob stays after the last reference to it, and after it was put or used; at least
    /// [`flotilla_state::BLOB_GRACE_MIN`]. Default: 3600.
    pub grace_seconds: u64,
    /// Seconds between two looks at everything. Default: 600.
    pub every_seconds: u64,
    /// Seconds after its last pull for which a cached image without a tag is remembered, and a cached repository in which
    /// nothing is left. Default: 2592000, 30 days.
    pub metadata_retention_seconds: u64,
}

impl Default for CollectionConfig {
    fn default() -> Self {
        Self { grace_seconds: 3_600, every_seconds: 600, metadata_retention_seconds: 30 * 24 * 3_600 }
    }
}

/// `[events]` of the configuration: who is told what happened to images, beside the receivers of event rules.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct EventsConfig {
    /// File to which this node writes every event, a line of JSON each; below the data folder, unless it is an absolute path.
    /// Default: none.
    pub file: Option<PathBuf>,
    /// Length at which another file is begun. Default: 16 MiB.
    pub file_bytes: ByteLen,
    /// What all these files may take together; the oldest go. Default: 128 MiB.
    pub all_files_bytes: ByteLen,
    /// Seconds after an event for which it is brought to a receiver that does not take it; then it is a dead letter.
    /// Default: 3600.
    pub retry_seconds: u64,
}

impl Default for EventsConfig {
    fn default() -> Self {
        Self { file: None, file_bytes: ByteLen::mib(16), all_files_bytes: ByteLen::mib(128), retry_seconds: 3_600 }
    }
}
