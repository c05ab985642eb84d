use serde::{Deserialize, Serialize};

/// A notice that an upstream registry has rate-limited one account (429 with `Retry-After`). Nodes pass it on to each
/// other, so that they all back off.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct UpstreamPause {
    /// An id of the upstream account. It is the same on every node, and does not reveal the credential.
    pub account: u64,
    /// The kind of request that the rate limit applies to. The `upstream` crate defines the values.
    pub kind: u8,
    pub left_ms: u64,
}
