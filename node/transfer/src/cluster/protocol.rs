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

/// Identifies one claim, and is never reused. If two claims split the votes, the lower id wins.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub(crate) struct ClaimId {
    /// A random number that decides between competing claims: the lower one wins. It is compared before `node`, so that
    /// the same node does not always win.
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

/// Asks a member to grant or renew a lease.
pub(crate) struct Claim;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ClaimRequest {
    pub key: LeaseKey,
    /// The requester's ring epoch, which determines the members.
    pub epoch: u64,
    pub fill_id: ClaimId,
    /// Whether the requester already holds the lease and is renewing it.
    pub renew: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum ClaimAnswer {
    Ok {
        /// See [`crate::LeaseGuard::last_holder`].
        last_holder: Option<NodeId>,
    },
    HeldBy {
        fill_id: ClaimId,
    },
    /// The requester's hash ring is older than the answering node's.
    Stale {
        epoch: u64,
    },
    /// The answering node's hash ring is older than the requester's.
    Behind,
    NotMember,
    /// The member has only just started or become a member, so a holder that it does not know may still have the lease.
    WarmingUp,
    /// The claim id was released or has expired.
    IdExpired,
    /// The answering node's lease table has no room for another key.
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
    /// See [`crate::LeaseGuard::mark_done`].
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
    /// The node has the first `prefix` bytes. `has_lease` says whether its fill holds the lease.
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

/// Asks another node for the bytes of a blob, starting at offset `from`.
///
/// The response begins at once, even if that node must first fetch the blob. Progress, success and failure are
/// therefore reported in the response body.
pub(crate) struct Want;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct WantRequest {
    pub digest: Digest,
    pub len: Option<ByteLen>,
    /// The origins that the requester's clients may fetch the blob from.
    pub origins: Vec<Origin>,
    pub priority: upstream::Priority,
    pub from: u64,
    pub mode: WantMode,
    /// The requester's applied log index, from which on the receiver knows the cache rules of `origins`.
    pub seen: LogIndex,
}

/// Maximum number of origins in one `Want` request, which lists those of all followers of the requester's fill.
pub(crate) const MAX_ORIGINS: usize = 64;

/// Says where the receiver of a `Want` request may get the blob that it is asked to send.
///
/// The modes prevent two nodes from waiting for each other. A blob travels from the upstream along a chain of nodes,
/// and each node may wait only for nodes that come earlier in that chain.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum WantMode {
    /// Send the blob, and fetch it from any source if necessary. The requester has chosen the receiver as region head.
    Lead,
    /// Send what is available, without starting a fill. In order of preference:
    /// 1. The complete blob.
    /// 2. The bytes of a running fill, as they arrive. This applies only if that fill holds the lease.
    /// 3. The bytes stored so far.
    Copy,
    /// Send the complete blob, or the bytes of its running fill as they arrive. Owners answer [`Attach`] with this
    /// mode.
    Follow,
    /// Like `Copy`, but rate-limited. Used when no client is waiting for the blob.
    CopySlowly { bytes_per_second: ByteLen },
    /// Send only bytes that came from the one entry of `origins`, for a proof fill. Needs level 6.
    FromOrigin,
    /// Like `FromOrigin`, but start a proof fill if necessary. Needs level 6.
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
    // Sending a stored blob needs no catching up with the log. Fetching one needs the latest cache rules, so the
    // receiver then catches up later, and sends keep-alives meanwhile.
    const AFTER_SEEN: bool = false;
    type Request = WantRequest;
    type Response = ();
}

/// Asks an owner to copy a blob from the sender, which has it or is still fetching it.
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
    /// Whether the receiving node has the blob or is copying it.
    type Response = bool;
}
