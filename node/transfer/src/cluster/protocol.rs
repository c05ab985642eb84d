//! The node-to-node messages about blobs and leases (kinds 0x02xx). The messages are small. A blob's bytes follow in
//! the response body, framed as described in the `frames` module.

use std::{fmt, time::Duration};

use flotilla_base::{ByteLen, LogIndex, NodeId};
use flotilla_oci::Digest;
use flotilla_peer::{Class, Kind, Protocol};
use flotilla_registry::cache_rule::Origin;
use flotilla_upstream as upstream;
use serde::{Deserialize, Serialize};

use crate::LeaseKey;

/// The unique id of one attempt to hold a lease. An id is never used again after its lease was released or has expired.
/// In a split vote the lower id wins.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub(crate) struct ClaimId {
    /// A random number that is compared first, so that the same node does not always win.
    pub priority: u64,
    pub node: NodeId,
    /// A random number chosen when the node's process starts.
    pub boot: u64,
    pub counter: u64,
}

impl fmt::Display for ClaimId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}-{}-{:x}-{}", self.priority, self.node, self.boot, self.counter)
    }
}

/// Request to acquire or renew a lease. It is sent to each member of the lease.
pub(crate) struct Claim;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ClaimRequest {
    pub key: LeaseKey,
    /// The epoch of the ring from which the requester chose the members.
    pub epoch: u64,
    pub fill_id: ClaimId,
    /// Whether the requester already holds the lease and is renewing it.
    pub renew: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum ClaimAnswer {
    Ok {
        /// The node that recently finished the work for this key, if any.
        last_holder: Option<NodeId>,
    },
    HeldBy {
        fill_id: ClaimId,
    },
    /// The requester's ring is older than the member's.
    Stale {
        epoch: u64,
    },
    /// The member's ring is older than the requester's.
    Behind,
    NotMember,
    /// The member is warming up: an earlier grant by it, or by the previous member, may still be valid.
    WarmingUp,
    /// The claim id was released or has expired.
    IdExpired,
    /// The member's lease table has no room for another key.
    Full,
}

impl Protocol for Claim {
    const KIND: Kind = Kind(0x0201);
    const CLASS: Class = Class::Control;
    const DEADLINE: Duration = Duration::from_secs(3);
    const AFTER_SEEN: bool = false;
    type Request = ClaimRequest;
    type Response = ClaimAnswer;
}

/// Request to release a lease. Correctness does not depend on its delivery, because an unreleased lease expires.
pub(crate) struct Release;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ReleaseRequest {
    pub key: LeaseKey,
    pub fill_id: ClaimId,
    /// Whether the releasing node finished the work for the key and has the result.
    pub done: bool,
}

impl Protocol for Release {
    const KIND: Kind = Kind(0x0202);
    const CLASS: Class = Class::Control;
    const DEADLINE: Duration = Duration::from_secs(3);
    const AFTER_SEEN: bool = false;
    type Request = ReleaseRequest;
    type Response = ();
}

/// Asks how much of each listed blob the other node stores. The answers are in the order of the request.
pub(crate) struct Have;

/// Maximum number of digests in one `Have` request.
pub(crate) const MAX_HAVE_DIGESTS: usize = 256;

/// How much of a blob a node stores.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Holding {
    None,
    /// The node has the first `prefix` bytes. `has_lease` says whether its fill holds the lease to fetch from an
    /// upstream.
    Partial {
        prefix: u64,
        has_lease: bool,
    },
    Complete {
        len: ByteLen,
        root: [u8; 32],
    },
}

impl Protocol for Have {
    const KIND: Kind = Kind(0x0203);
    const CLASS: Class = Class::Control;
    const DEADLINE: Duration = Duration::from_secs(3);
    const AFTER_SEEN: bool = false;
    type Request = Vec<Digest>;
    type Response = Vec<Holding>;
}

/// Request for the bytes of a blob, starting at offset `from`. The response is sent immediately, and the frames in its
/// body report the progress and outcome.
pub(crate) struct Want;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct WantRequest {
    pub digest: Digest,
    pub len: Option<ByteLen>,
    /// The origins that the requester's clients are allowed to fetch the blob from.
    pub origins: Vec<Origin>,
    pub class: upstream::Priority,
    pub from: u64,
    pub mode: WantMode,
    /// The requester's applied log index. A node that has applied this index knows the rules that `origins` refer to.
    pub seen: LogIndex,
}

/// Maximum number of origins in one `Want` request. A request combines the origins of all followers of the blob on one
/// node.
pub(crate) const MAX_ORIGINS: usize = 64;

/// How the receiving node should serve a `Want` request. A node only follows a partial blob on a node that is closer to
/// an upstream, so two nodes never wait for each other.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum WantMode {
    /// Fetch the blob from any source. The receiver is the head for this digest in the requester's region.
    Lead,
    /// Send the complete blob, or follow a fill that holds the lease, or else send the bytes stored so far.
    Copy,
    /// Send the complete blob, or follow any running fill. Used by an owner that was notified of the fill.
    Follow,
    /// Like `Copy`, but rate-limited, for a copy that no client is waiting for. Nodes below level 5 do not know this
    /// mode.
    CopySlowly { bytes_per_second: ByteLen },
    /// Send only bytes that the receiver got from the request's single origin. The requester's repository has no link
    /// to the blob yet, so it must not get a copy from another source. Nodes below level 6 do not know this mode.
    FromOrigin,
    /// Like `FromOrigin`, but the receiver fetches the blob from that origin if necessary. Nodes below level 6 do not
    /// know this mode.
    LeadFromOrigin,
}

impl WantMode {
    /// Returns whether the receiver contacts upstreams on the requester's behalf.
    pub(crate) fn is_lead(self) -> bool {
        matches!(self, Self::Lead | Self::LeadFromOrigin)
    }

    pub(crate) fn is_bound_to_origin(self) -> bool {
        matches!(self, Self::FromOrigin | Self::LeadFromOrigin)
    }
}

impl Protocol for Want {
    const KIND: Kind = Kind(0x0204);
    const CLASS: Class = Class::Bulk;
    const DEADLINE: Duration = Duration::from_secs(5);
    // Serving a stored blob needs no cache rule. A node that has to fetch the blob catches up later, while it sends
    // keep-alives.
    const AFTER_SEEN: bool = false;
    type Request = WantRequest;
    type Response = ();
}

/// Notifies an owner of a blob that the sender has the blob or is fetching it. The owner should copy it from the
/// sender.
pub(crate) struct Attach;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct AttachRequest {
    pub digest: Digest,
    pub len: ByteLen,
}

impl Protocol for Attach {
    const KIND: Kind = Kind(0x0205);
    const CLASS: Class = Class::Control;
    const DEADLINE: Duration = Duration::from_secs(3);
    const AFTER_SEEN: bool = false;
    type Request = AttachRequest;
    /// Whether the owner has the blob or is copying it.
    type Response = bool;
}
