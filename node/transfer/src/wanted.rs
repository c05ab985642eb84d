//! The description of a requested blob.

use flotilla_base::ByteLen;
use flotilla_oci::Digest;
use flotilla_registry::cache_rule::Origin;
use flotilla_upstream::Priority;
use serde::{Deserialize, Serialize};

/// A request for a blob, with the origin to fetch it from if no node has it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BlobRequest {
    pub digest: Digest,
    pub len: Option<ByteLen>,
    pub origin: Option<Origin>,
    /// The priority of the upstream request, if one is needed.
    #[serde(default)]
    pub priority: Priority,
}
