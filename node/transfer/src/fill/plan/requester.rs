//! The decisions of a fill that gets the blob through its region head.

use std::time::Duration;

use flotilla_base::NodeId;

use super::{Action, Facts, GiveUp, History, Note, Origins};
use crate::{
    cluster::protocol::WantMode,
    fill::source::{KnownCopy, Source},
};

/// For how long a fill keeps returning to a region head that it had given up, while that head is known to work.
pub(super) const RETURN_PERIOD: Duration = Duration::from_secs(2);
/// The pause before each such return.
pub(super) const RETURN_DELAY: Duration = Duration::from_millis(500);

#[derive(Default)]
pub(super) struct Requester {
    /// Whether a head has reported that its origins failed. Until then, another node may still have the blob.
    pub has_head_failed: bool,
    /// The fill's age when it first returned to a head.
    first_return: Option<Duration>,
    /// The head to ask after the current pause.
    returning_to: Option<NodeId>,
}

impl Requester {
    /// Chooses a node to ask. Returns `None` if this node must fetch the blob itself.
    pub(super) fn choose(&mut self, history: &mut History, facts: &Facts) -> Option<Action> {
        if let Some(head) = self.returning_to.take() {
            return Some(history.join_rollout(head, WantMode::Lead, facts));
        }
        if self.has_head_failed && facts.origins == Origins::AllFailed {
            // This node may reach a holder that the head cannot.
            if facts.was_stored && !std::mem::replace(&mut history.has_searched_alone, true) {
                history.parents.leave();
                return Some(Action::FindCopies);
            }
            return Some(Action::GiveUp(GiveUp::NoSource));
        }
        if let Some(action) = history.ask_parent(WantMode::Follow, facts) {
            return Some(action);
        }
        // A known holder is quicker than the head, which would first have to look for a copy.
        history.notes.push(Note::HintUsed);
        if let Some(holder) = facts.hint.filter(|node| !history.is_corrupt(*node)) {
            return Some(history.join_rollout(holder, WantMode::Copy, facts));
        }
        match history.head(facts) {
            Some(head) => Some(history.join_rollout(head, WantMode::Lead, facts)),
            None => (!facts.heads.is_empty() && !history.parents.has_left()).then_some(Action::CheckHead),
        }
    }

    /// Returns to a working head, or returns `None` if this node must fetch the blob itself.
    pub(super) fn on_head_checked(
        &mut self,
        head: Option<NodeId>,
        history: &mut History,
        facts: &Facts,
    ) -> Option<Action> {
        self.returning_to = head;
        self.return_to(head?, history, facts)
    }

    /// Pauses before `head` is tried again. If that is hopeless, leaves the rollout, so that the head is replaced.
    pub(super) fn return_to(&mut self, head: NodeId, history: &mut History, facts: &Facts) -> Option<Action> {
        let first_return = *self.first_return.get_or_insert(facts.age);
        if facts.age >= first_return + RETURN_PERIOD || history.is_corrupt(head) {
            history.parents.leave();
            return None;
        }
        history.avoided.retain(|node| *node != head);
        Some(Action::Wait(RETURN_DELAY))
    }
}

pub(super) fn complete_holders(copies: Vec<KnownCopy>) -> Vec<NodeId> {
    let holder = |copy: KnownCopy| match copy {
        KnownCopy { source: Source::Peer(node), prefix: None } => Some(node),
        _ => None,
    };
    copies.into_iter().filter_map(holder).collect()
}
