//! Decides what a fill does next, without I/O. See `docs/protocols.md#fills`.
//!
//! The task gives [`Plan::next`] an [`Event`] and the current [`Facts`], and performs the [`Action`] that it gets. A
//! fill's [`Role`] only moves towards the upstream: from an owner's copy to a requester, and from there to a fetcher.
//! Only a requester whose head has failed turns back, once, to copies that it has found itself. A proof fill has a role
//! of its own.
//!
//! Invariant: a node waits only for a node that is closer to an upstream, so waiting cannot form a cycle:
//! - A requester waits for a requester with a lower rank (see `cluster::relay`), or for its region head.
//! - The head waits for the lease holder. As a guest, it waits for the holder's region or for a guest with a lower
//!   rank, but only while that holder keeps the lease (see `task::guest`).
//! - The lease holder waits only for its upstream.

mod failures;
mod fetcher;
mod neighbour;
mod parents;
mod proof;
mod requester;
#[cfg(test)]
mod tests;

use std::{sync::Arc, time::Duration};

use flotilla_base::NodeId;
use flotilla_peer::Health;
use flotilla_placement::{Owners, Rank};
use flotilla_registry::cache_rule::Origin;

use self::{
    fetcher::Fetcher,
    neighbour::{MAX_NEIGHBOUR_TRIES, Neighbour},
    parents::Parents,
    proof::Proof,
    requester::Requester,
};
use super::source::{Interruption, KnownCopy, Read, Source};
use crate::cluster::{protocol::WantMode, relay::Place};

/// The pause before a retry when the lease holder does not send the blob.
const LEASE_RETRY_DELAY: Duration = Duration::from_millis(300);

/// The role in which a fill starts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FillRole {
    /// Follows the given node, which has asked this owner to keep a copy.
    Attached(NodeId),
    /// Copies the blob from one of the listed nodes. Goes further only if a client is also waiting, or the bucket
    /// has the blob.
    Replica(Owners),
    /// Gets the blob through the region head.
    Requester,
    /// Gets the blob from any copy, or from an origin.
    Fetcher,
}

/// A fill's current role, with the state that only this role needs.
enum Role {
    /// Names the node to follow, until it has refused.
    Attached(Option<NodeId>),
    /// Lists the nodes that have not been tried yet.
    Replica(Vec<NodeId>),
    Requester(Requester),
    Fetcher(Fetcher),
    Proof(Proof),
}

/// The state of the fill and the cluster at the moment of a decision.
#[derive(Clone, Default)]
pub(crate) struct Facts {
    /// The time since the fill began.
    pub age: Duration,
    /// The number of bytes in the partial file.
    pub offset: u64,
    pub is_taken_over: bool,
    pub is_background: bool,
    pub is_streaming: bool,
    pub has_lease: bool,
    pub origins: Origins,
    /// Whether some node has had the blob.
    pub was_stored: bool,
    /// Whether the bucket has an object of the blob.
    pub has_object: bool,
    /// Whether the next origin has recently sent wrong bytes, which other nodes may still have in their partial files.
    pub has_origin_erred: bool,
    /// The possible region heads that come before this node, best first.
    pub heads: Vec<NodeId>,
    /// A node of this region that was recently seen with the complete blob.
    pub hint: Option<NodeId>,
    /// This node's rank as a guest, if it has just found the lease held in another region.
    pub guest_rank: Option<Rank>,
    pub health: Arc<Health>,
    pub is_large_cluster: bool,
    /// Whether other nodes can be asked for a proof fill's bytes, which needs level 6.
    pub can_share_proofs: bool,
}

/// The state of the origins that the fill's followers have named.
#[derive(Clone, Default, PartialEq, Eq)]
pub(crate) enum Origins {
    #[default]
    None,
    AllFailed,
    Next(Origin),
}

#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Action {
    Read(Read),
    /// Ask the region head whether it has the blob or its lease.
    CheckHead,
    ClaimLease,
    /// Claim the lease and look for copies at once. A complete copy that is not `excluded` ends the claim.
    ClaimOrFindCopy {
        excluded: Vec<Source>,
    },
    FindCopies,
    Wait(Duration),
    /// Wait while the fills of clients need the network.
    MakeWay,
    GiveUp(GiveUp),
}

#[derive(Debug, PartialEq, Eq)]
pub(crate) enum GiveUp {
    NoSource,
    /// These origins have contributed to a blob that does not match its digest.
    WrongOrigins(Vec<Origin>),
    TooManyCorruptCopies,
    /// No shared fill can yield the proof, so each client must download the blob itself.
    Unproven,
}

/// The result of an [`Action`].
#[derive(Debug)]
pub(crate) enum Event {
    /// The fill has begun, or a wait has ended.
    Ready,
    Interrupted(Read, Interruption),
    /// The whole file does not match the digest, and has been deleted.
    Mismatch,
    /// Names the region head if it works.
    HeadChecked(Option<NodeId>),
    Claimed(Claim, Vec<KnownCopy>),
    Found(Vec<KnownCopy>),
}

#[derive(Clone, Copy, Debug, Default)]
pub(crate) enum Claim {
    /// No claim was made, or a complete copy has made it needless.
    #[default]
    None,
    Granted {
        last_holder: Option<NodeId>,
    },
    HeldBy(NodeId),
}

/// A by-product of a decision, which the task records.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Note {
    HintUsed,
    SpeedTestVoid,
    PeerLost,
    Corrupt(Source),
    /// The file had bytes from several sources, and is fetched again to find the wrong one.
    Refetch,
    /// The file with bytes from these sources did not match the digest.
    Discarded(Vec<Source>),
}

pub(crate) struct Plan {
    role: Role,
    history: History,
}

/// The knowledge that a fill keeps when its role changes.
#[derive(Default)]
struct History {
    parents: Parents,
    /// The nodes that have failed to send the blob, and are passed over as region heads.
    avoided: Vec<NodeId>,
    corrupt: Vec<Source>,
    file: FileSources,
    /// Set while the fill copies from a neighbour instead of another region.
    neighbour: Option<Neighbour>,
    neighbour_tries: u8,
    /// Whether a file from several sources has failed the digest. Partial copies are then no longer used.
    has_refetched: bool,
    /// Whether a node has reported that its own fill, which it may have forwarded here, failed the digest.
    has_heard_of_mismatch: bool,
    /// Whether the fill has looked for copies itself after its head had failed.
    has_searched_alone: bool,
    has_made_way: bool,
    has_claimed: bool,
    notes: Vec<Note>,
}

/// Says where the bytes of the partial file came from.
#[derive(Default)]
struct FileSources {
    /// Whether an earlier fill has left the start of the file.
    is_resumed: bool,
    sources: Vec<Source>,
    /// Whether a parent has forwarded bytes that it had not verified.
    has_unverified_parent: bool,
}

impl Plan {
    pub(crate) fn new(role: FillRole, is_proof: bool) -> Self {
        let role = match role {
            FillRole::Fetcher if is_proof => Role::Proof(Proof::FETCHING),
            _ if is_proof => Role::Proof(Proof::REQUESTING),
            FillRole::Attached(node) => Role::Attached(Some(node)),
            FillRole::Replica(holders) => Role::Replica(holders.as_slice().to_vec()),
            FillRole::Requester => Role::Requester(Requester::default()),
            FillRole::Fetcher => Role::Fetcher(Fetcher::default()),
        };
        Self { role, history: History::default() }
    }

    /// Decides what follows `event`.
    pub(crate) fn next(&mut self, event: Event, facts: &Facts) -> (Action, Vec<Note>) {
        let history = &mut self.history;
        let reaction = match (event, &mut self.role) {
            (Event::Interrupted(read, reason), _) => self.on_interruption(read, reason, facts),
            (Event::Mismatch, _) => history.on_mismatch(),
            (Event::HeadChecked(head), Role::Requester(requester)) => {
                requester.on_head_checked(head, history, facts).or_else(|| Some(self.start_fetching(facts)))
            }
            (Event::Claimed(claim, copies), Role::Fetcher(fetcher)) => {
                let action = fetcher.on_claim(claim, copies, history, facts);
                Some(history.join_as_guest(claim, action, facts))
            }
            (Event::Claimed(claim, _), Role::Proof(proof)) => {
                let action = proof.on_claim(claim, history, facts);
                Some(history.join_as_guest(claim, action, facts))
            }
            (Event::Found(copies), Role::Fetcher(fetcher)) => Some(fetcher.on_found(copies, history, facts)),
            (Event::Found(copies), Role::Requester(_)) => match requester::complete_holders(copies) {
                holders if holders.is_empty() => Some(Action::GiveUp(GiveUp::NoSource)),
                holders => {
                    self.role = Role::Replica(holders);
                    None
                }
            },
            _ => None,
        };
        let action = reaction.unwrap_or_else(|| self.choose(facts));
        (action, std::mem::take(&mut self.history.notes))
    }

    /// Chooses the next step in the current role, or moves on to the next role.
    fn choose(&mut self, facts: &Facts) -> Action {
        if let Some(neighbour) = &self.history.neighbour {
            return Action::Read(Read::copy(Source::Peer(neighbour.node)));
        }
        if self.history.parents.is_guest() {
            let mode = if self.is_proof() { WantMode::FromOrigin } else { WantMode::Copy };
            match self.history.ask_parent(mode, facts) {
                Some(action) => return action,
                None => self.history.parents.leave(),
            }
        }
        let history = &mut self.history;
        let action = match &mut self.role {
            Role::Fetcher(fetcher) => Some(fetcher.choose(history, facts)),
            Role::Proof(proof) => Some(proof.choose(history, facts)),
            _ if facts.is_taken_over => None,
            Role::Requester(requester) => requester.choose(history, facts),
            Role::Attached(node) => history.ask_parent(WantMode::Follow, facts).or_else(|| {
                let node = node.filter(|node| !history.avoided.contains(node))?;
                Some(history.join_rollout(node, WantMode::Follow, facts))
            }),
            Role::Replica(holders) => {
                holders.retain(|node| !history.is_corrupt(*node));
                (!holders.is_empty()).then(|| Action::Read(Read::copy(Source::Peer(holders.remove(0)))))
            }
        };
        action.unwrap_or_else(|| match self.role {
            Role::Attached(_) | Role::Replica(_) if !facts.is_taken_over => {
                let may_use_object = facts.has_object && matches!(self.role, Role::Replica(_));
                if facts.origins == Origins::None && !may_use_object {
                    return Action::GiveUp(GiveUp::NoSource);
                }
                self.role = Role::Requester(Requester::default());
                self.choose(facts)
            }
            _ => self.start_fetching(facts),
        })
    }

    fn start_fetching(&mut self, facts: &Facts) -> Action {
        self.history.parents.leave();
        self.role = Role::Fetcher(Fetcher::default());
        self.choose(facts)
    }

    /// Records the place in the rollout that `source` has given this node.
    pub(crate) fn record_place(&mut self, source: NodeId, place: Place, age: Duration) {
        self.history.parents.set_place(source, place, age);
        self.history.avoided.retain(|node| *node != source);
    }

    pub(crate) fn record_resumed_file(&mut self) {
        self.history.file.is_resumed = true;
    }

    pub(crate) fn record_bytes(&mut self, source: &Source, is_unverified_parent: bool) {
        let History { parents, file, .. } = &mut self.history;
        parents.record_progress();
        file.has_unverified_parent |= is_unverified_parent;
        if !file.sources.contains(source) {
            file.sources.push(source.clone());
        }
    }

    pub(crate) fn parents(&self) -> &Parents {
        &self.history.parents
    }

    /// Returns whether this node fetches the blob itself, so that it cannot be taken over.
    pub(crate) fn is_fetching(&self) -> bool {
        matches!(self.role, Role::Fetcher(_) | Role::Proof(Proof::Fetching { .. }))
    }

    pub(crate) fn is_proof(&self) -> bool {
        matches!(self.role, Role::Proof(_))
    }

    /// Returns whether the blob's owners should follow this fill before it is complete.
    pub(crate) fn shares_growing_blob(&self) -> bool {
        matches!(self.role, Role::Fetcher(_))
    }

    /// Returns whether the fill may make way, which it does only once. Other nodes wait for a proof fill, and
    /// for a guest.
    pub(crate) fn may_defer(&self) -> bool {
        !self.history.has_made_way && !self.is_proof() && !self.history.parents.is_guest()
    }

    /// Returns whether `read` may be given up for a neighbour's partial copy. After wrong bytes, none is trusted.
    pub(crate) fn may_turn_to_neighbour(&self, read: &Read) -> bool {
        let History { neighbour_tries, has_refetched, corrupt, .. } = &self.history;
        let is_plain_copy = read.mode == WantMode::Copy && read.rollout.is_none();
        is_plain_copy && *neighbour_tries < MAX_NEIGHBOUR_TRIES && !has_refetched && corrupt.is_empty()
    }

    /// Returns whether a later fill may continue the partial file.
    pub(crate) fn keeps_partial_file(&self) -> bool {
        !self.history.has_heard_of_mismatch && !self.is_proof()
    }

    pub(crate) fn has_upstream_bytes(&self) -> bool {
        self.history.file.sources.iter().any(|source| matches!(source, Source::Origin(_)))
    }
}

impl History {
    fn is_corrupt(&self, node: NodeId) -> bool {
        self.corrupt.contains(&Source::Peer(node))
    }

    fn head(&self, facts: &Facts) -> Option<NodeId> {
        facts.heads.iter().copied().find(|node| !self.avoided.contains(node))
    }

    /// Continues in the rollout, if this node has a place in it.
    fn ask_parent(&mut self, mode: WantMode, facts: &Facts) -> Option<Action> {
        let (node, options) = self.parents.next(facts)?;
        Some(Action::Read(Read::peer(node, mode, Some(options))))
    }

    /// Asks `source`, which either sends the blob or names a parent.
    fn join_rollout(&mut self, source: NodeId, mode: WantMode, facts: &Facts) -> Action {
        Action::Read(Read::peer(source, mode, self.parents.join(facts.is_background)))
    }

    /// Turns a read from a lease holder in another region into a request for a place in its rollout, so that the holder
    /// does not send the blob twice. Returns any other `action` unchanged.
    ///
    /// A node that has bytes or has claimed before may already supply the other region, so it does not wait for it.
    fn join_as_guest(&mut self, claim: Claim, action: Action, facts: &Facts) -> Action {
        let is_new = !std::mem::replace(&mut self.has_claimed, true) && facts.offset == 0;
        match (claim, facts.guest_rank, action) {
            (Claim::HeldBy(holder), Some(rank), Action::Read(read))
                if is_new && read.source == Source::Peer(holder) =>
            {
                self.parents = Parents::of_guest(rank, holder);
                self.join_rollout(holder, read.mode, facts)
            }
            (.., action) => action,
        }
    }

    /// Returns the node that has just finished under the lease, if it is worth asking.
    fn last_holder(&self, claim: Claim, facts: &Facts) -> Option<NodeId> {
        let Claim::Granted { last_holder } = claim else { return None };
        last_holder.filter(|node| !facts.health.is_suspect(*node) && !self.is_corrupt(*node))
    }
}

impl Origins {
    fn read_or_give_up(&self) -> Action {
        match self {
            Self::Next(origin) => Action::Read(Read::copy(Source::Origin(origin.clone()))),
            Self::None | Self::AllFailed => Action::GiveUp(GiveUp::NoSource),
        }
    }
}
