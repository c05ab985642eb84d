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

/// Request to acquire or renew a lease (the right to ask an upstream on behalf of the cluster). It is sent to each node
/// that votes on the lease.
pub(crate) struct Claim;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ClaimRequest {
    pub key: LeaseKey,
    /// The version of the hash ring from which the requester chose the voting nodes.
    pub epoch: u64,
    pub fill_id: ClaimId,
    /// Whether the requester already holds the lease and is renewing it.
    pub renew: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum ClaimAnswer {
    Ok {
        /// The node that recently completed the download or import that this lease protects, if any. It has the result.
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
    /// The answering node has only just started or become a voter for this key. It grants nothing yet, because an
    /// earlier grant that it does not know of may still be valid.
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
    /// Whether the releasing node completed the download or import that the lease protects, and has the result.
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
    /// The node has the first `prefix` bytes. `has_lease` says whether it currently has the cluster-wide right to
    /// download the blob from an upstream.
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
    /// The upstream repositories that the requester's clients are allowed to fetch the blob from.
    pub origins: Vec<Origin>,
    pub class: upstream::Priority,
    pub from: u64,
    pub mode: WantMode,
    /// The requester's applied log index. Once the receiver has applied this index, it knows the cache rules that
    /// `origins` refer to.
    pub seen: LogIndex,
}

/// Maximum number of origins (upstream repositories) in one `Want` request. A request lists the origins of everyone who
/// is waiting for the blob on the requesting node.
pub(crate) const MAX_ORIGINS: usize = 64;

/// How the receiving node should serve a `Want` request. The modes ensure that a node only waits for a download on a
/// node that is closer to an upstream, so two nodes never wait for each other.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum WantMode {
    /// Fetch the blob from any source. The requester has chosen the receiver as the node that fetches this blob for
    /// their region.
    Lead,
    /// Send what is available, without starting a download. In order of preference, that is:
    /// - the complete blob;
    /// - the bytes of a running download as they arrive, if it holds the lease (the right to ask the upstream);
    /// - the bytes stored so far.
    Copy,
    /// Send the complete blob, or the bytes of any running download as they arrive. Used by a node that must keep a
    /// copy, after the receiver has notified it of the download.
    Follow,
    /// Like `Copy`, but rate-limited, for a copy that no client is waiting for. Nodes that do not support level 5 of
    /// the state format do not know this mode.
    CopySlowly { bytes_per_second: ByteLen },
    /// Send only bytes that the receiver got from the one upstream repository in `origins`. That upstream has yet to
    /// prove that it has the blob, so a copy from another source must not be used. Nodes that do not support level 6 of
    /// the state format do not know this mode.
    FromOrigin,
    /// Like `FromOrigin`, but the receiver fetches the blob from that upstream if necessary. Nodes that do not support
    /// level 6 of the state format do not know this mode.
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
    // The receiver need not catch up with the requester's log first, because serving a stored blob needs no cache rule.
    // If it has to fetch the blob, it catches up then, and sends keep-alives meanwhile.
    const AFTER_SEEN: bool = false;
    type Request = WantRequest;
    type Response = ();
}

/// Tells a node that must keep a blob (an owner) to copy it from the sender, which has it or is fetching it.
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
