//! The description of a requested blob.

use flotilla_base::ByteLen;
use flotilla_oci::Digest;
use flotilla_registry::cache_rule::Origin;
use flotilla_upstream::Priority;

/// A request for a blob, with the origin to fetch it from if no node has it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BlobRequest {
    pub digest: Digest,
    pub len: Option<ByteLen>,
    pub origin: Option<Origin>,
    /// The priority of the upstream request, if one is needed.
    pub priority: Priority,
    /// Whether the request is an agent's ask. That needs only some node to have the blob, so unless this node is the
    /// region head, its own copy is a background copy.
    pub is_for_agent: bool,
}
