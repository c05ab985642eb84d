//! Lets nodes forward a blob to each other while they receive it. See `docs/protocols.md#rollouts`.
//!
//! A node receives from its *parent* and forwards to its *children*:
//! 1. The node sends [`Step::Join`] to the node that would send it the blob anyway, the *source*. The source gives it a
//!    rank and a list of possible parents. If the source is the best parent, it also sends the blob.
//! 2. Otherwise the node sends [`Step::Attach`] to its best parent.
//! 3. A parent that has no room for another child keeps the children with the lowest ranks. It redirects the other one
//!    to a child that it kept.
//! 4. A node that skips a slow or silent parent normally takes its place. That parent joins again, at the end of the
//!    rollout.
//!
//! The head of another region joins the lease holder's rollout as a *guest*, with [`Rank::of_guest`]. It takes no
//! node's place: if it skips a node, the two share their parent.
//!
//! Invariant: a node forwards a growing blob only to nodes with a higher rank than its own. A node without a rank waits
//! for no parent of its region, and so may forward to any node. A guest has no rank in its own region.

pub(crate) mod children;
mod serve;

use std::time::Duration;

use flotilla_base::NodeId;
use flotilla_peer::{Class, Kind, Protocol};
use flotilla_placement::Rank;
use serde::{Deserialize, Serialize};

use super::protocol::{Want, WantRequest};

/// Maximum number of nodes in [`RelayOptions::skipped`].
pub(crate) const MAX_SKIPPED: usize = 32;

/// The lead that [`Step::Probe`] asks for, as a multiple of the bytes that it gets.
pub(crate) const PROBE_LEAD_FACTOR: u64 = 4;

/// Asks another node for a blob like [`Want`], but lets that node name a better sender. Release 0.1.0 does not know
/// this message.
///
/// The response includes a growing blob's last piece before its digest has matched. Otherwise each node of a chain
/// would delay the blob by one piece. The requester must verify the blob itself.
pub(crate) struct Relay;

impl Protocol for Relay {
    const KIND: Kind = Kind(0x020B);
    const CLASS: Class = Want::CLASS;
    const DEADLINE: Duration = Want::DEADLINE;
    const AFTER_SEEN: bool = Want::AFTER_SEEN;
    type Request = (WantRequest, RelayOptions);
    type Response = ();
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct RelayOptions {
    pub step: Step,
    /// The parents that the requester has given up, because they failed or were slow. If one of them is a child of the
    /// receiver, the requester normally takes its place.
    pub skipped: Vec<NodeId>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Step {
    /// Opens the blob as `Want` does, and then places the requester in the blob's rollout. A requester that already has
    /// a `rank` keeps it.
    Join { rank: Option<Rank>, is_background: bool },
    /// Makes the requester a child of the receiver. This starts no fill.
    Attach(Rank),
    /// Sends a part of the blob for a speed test, but only if the receiver is at least `lead` bytes ahead of the
    /// requester.
    Probe { lead: u64 },
}

/// The source's answer to [`Step::Join`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Place {
    pub rank: Rank,
    /// The possible parents, best first.
    pub parents: Vec<NodeId>,
}
