//! The bucket that holds the cluster's durable blobs. See `docs/design/bucket.md`.

use std::collections::BTreeSet;

use flotilla_base::{NodeId, Timestamp};
use serde::{Deserialize, Serialize};

/// The cluster's use of a bucket. The document exists until no node asks for the bucket, and no blob depends on it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BucketUse {
    pub url: String,
    /// The nodes whose configuration names the bucket. The disks of their regions are a cache of it.
    pub nodes: BTreeSet<NodeId>,
    /// An object whose upload began before this state time can no longer be recorded. If it has no record, it is an
    /// orphan.
    pub cutoff: Timestamp,
}
