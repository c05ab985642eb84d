//! The decisions of a proof fill, whose bytes must all come from one origin. It uses no copy. Another node helps only
//! by forwarding what the same origin has sent there.

use flotilla_base::NodeId;

use super::{Action, Claim, Facts, GiveUp, History, Origins};
use crate::{cluster::protocol::WantMode, fill::source::Read};

/// Maximum number of times that a proof fill asks a lease holder for the bytes.
pub(super) const MAX_RELAYS: usize = 3;

pub(super) enum Proof {
    /// The region head fetches from the origin.
    Requesting { has_head_failed: bool },
    /// This node or the lease holder does.
    Fetching { claim: Claim, relays: usize },
}

impl Proof {
    pub(super) const REQUESTING: Self = Self::Requesting { has_head_failed: false };
    pub(super) const FETCHING: Self = Self::Fetching { claim: Claim::None, relays: 0 };

    pub(super) fn choose(&mut self, history: &mut History, facts: &Facts) -> Action {
        let has_head_failed = match *self {
            Self::Fetching { claim, .. } if facts.has_lease => return self.on_claim(claim, history, facts),
            Self::Fetching { .. } => return Action::ClaimLease,
            Self::Requesting { has_head_failed } => has_head_failed,
        };
        if facts.can_share_proofs && !facts.is_taken_over {
            if has_head_failed && facts.origins == Origins::AllFailed {
                return Action::GiveUp(GiveUp::NoSource);
            }
            if let Some(action) = history.ask_parent(WantMode::FromOrigin, facts) {
                return action;
            }
            // A new head could not use the bytes that have arrived here, and would start over.
            if let Some(head) = history.head(facts).filter(|_| facts.offset == 0) {
                return history.join_rollout(head, WantMode::LeadFromOrigin, facts);
            }
        }
        history.parents.leave();
        *self = Self::FETCHING;
        Action::ClaimLease
    }

    pub(super) fn on_claim(&mut self, result: Claim, history: &History, facts: &Facts) -> Action {
        let Self::Fetching { claim, relays } = self else { return Action::GiveUp(GiveUp::Unproven) };
        *claim = result;
        let mut relay = |node: NodeId| {
            *relays += 1;
            let is_allowed = facts.can_share_proofs && *relays <= MAX_RELAYS && !history.is_corrupt(node);
            is_allowed.then(|| Action::Read(Read::peer(node, WantMode::FromOrigin, None)))
        };
        if let Claim::HeldBy(holder) = result {
            return relay(holder).unwrap_or(Action::GiveUp(GiveUp::Unproven));
        }
        let last_holder = history.last_holder(result, facts).filter(|node| !history.avoided.contains(node));
        last_holder.and_then(relay).unwrap_or_else(|| facts.origins.read_or_give_up())
    }

    /// Allows one more relay if giving up would cut off clients. The lease of the lost node expires soon.
    pub(super) fn on_peer_lost(&mut self, facts: &Facts) {
        if let Self::Fetching { relays, .. } = self
            && facts.is_streaming
        {
            *relays = relays.saturating_sub(1);
        }
    }
}
