use std::{path::PathBuf, time::Duration};

use flotilla_base::ByteLen;
use flotilla_runtime::Period;
use serde::{Deserialize, Serialize};

/// The `[repair]` section of the configuration: how this node fetches and verifies the blob copies that it must keep.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct RepairConfig {
    /// Maximum bytes per second that this node copies from other nodes for repair and rebalancing. Pulls are not
    /// counted. Default: 64 MiB.
    #[serde(deserialize_with = "flotilla_base::readable_size")]
    pub bytes_per_second: ByteLen,
    /// Number of blobs that are copied at once. Default: 2.
    pub concurrent: usize,
    /// Seconds between two full repair runs, unless an event triggers one earlier. Default: 600.
    pub every_seconds: u64,
    /// Seconds between the starts of two scrubs, which read and verify all blobs on this node. Default: 604800, a week.
    pub scrub_every_seconds: u64,
    /// Maximum bytes per second that this node reads to check its blobs for damage. It checks them during a scrub, and
    /// when another node is about to leave the cluster. Default: 128 MiB.
    #[serde(deserialize_with = "flotilla_base::readable_size")]
    pub scrub_bytes_per_second: ByteLen,
}

impl RepairConfig {
    /// Returns the timing of the repair runs. One run can take hours, when it fills a new node.
    pub(crate) fn period(&self) -> Period {
        let period = Period::of(Duration::from_secs(self.every_seconds.max(1)));
        Period { patience: period.length.saturating_add(Duration::from_secs(6 * 3_600)), ..period }
    }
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

/// The `[replication]` section of the configuration: how images are copied to this node's region when a replication
/// rule names it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct ReplicationConfig {
    /// Maximum bytes per second that this region copies from other regions for replication and repair. The limit is
    /// split equally among the region's nodes. Client pulls do not count towards it. Default: no limit.
    #[serde(deserialize_with = "optional_size")]
    pub bandwidth: Option<ByteLen>,
    /// Number of blobs that are copied at once. Default: 4.
    pub concurrent: usize,
}

impl Default for ReplicationConfig {
    fn default() -> Self {
        Self { bandwidth: None, concurrent: 4 }
    }
}

/// The `[collection]` section of the configuration: when unreferenced blobs are deleted.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct CollectionConfig {
    /// Seconds to wait before an unreferenced blob is deleted. The wait begins when the blob loses its last reference,
    /// and restarts whenever the blob is written or used. At least [`flotilla_state::MIN_BLOB_GRACE`]. Default: 3600.
    pub grace_seconds: u64,
    /// Seconds for which an object stays in the bucket once nothing needs it. Default: 604800, 7 days.
    pub object_grace_seconds: u64,
    /// Seconds between two collection runs. Default: 600.
    pub every_seconds: u64,
    /// Seconds for which an untagged cached image is kept after its last pull. An empty repository that a cache rule
    /// created is also kept until it is this old. Default: 2592000, 30 days.
    pub metadata_retention_seconds: u64,
}

impl Default for CollectionConfig {
    fn default() -> Self {
        Self {
            grace_seconds: 3_600,
            object_grace_seconds: 7 * 24 * 3_600,
            every_seconds: 600,
            metadata_retention_seconds: 30 * 24 * 3_600,
        }
    }
}

/// The `[events]` section of the configuration: the local event file, and how long webhook deliveries are retried.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct EventsConfig {
    /// The file to which this node writes every event as a line of JSON. A relative path is resolved against the data
    /// folder. Default: none.
    pub file: Option<PathBuf>,
    /// The size at which the event file is rotated. Default: 16 MiB.
    #[serde(deserialize_with = "flotilla_base::readable_size")]
    pub file_bytes: ByteLen,
    /// Maximum total size of the event files. The oldest are deleted first. Default: 128 MiB.
    #[serde(deserialize_with = "flotilla_base::readable_size")]
    pub all_files_bytes: ByteLen,
    /// For how many seconds after an event its delivery is retried. After that, the event is written to the dead letter
    /// file. Default: 3600.
    pub retry_seconds: u64,
}

impl Default for EventsConfig {
    fn default() -> Self {
        Self { file: None, file_bytes: ByteLen::mib(16), all_files_bytes: ByteLen::mib(128), retry_seconds: 3_600 }
    }
}

fn optional_size<'de, D: serde::Deserializer<'de>>(deserializer: D) -> Result<Option<ByteLen>, D::Error> {
    flotilla_base::readable_size(deserializer).map(Some)
}
