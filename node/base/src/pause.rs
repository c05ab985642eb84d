use serde::{Deserialize, Serialize};

/// An upstream's request to back off (429 with `Retry-After`) for one account, in the form that nodes pass on to each
/// other.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct UpstreamPause {
    /// An id of the upstream account. It is the same on every node, and does not reveal the credential.
    pub account: u64,
    /// The kind of request that the rate limit applies to. The `upstream` crate defines the values.
    pub kind: u8,
    pub left_ms: u64,
}
