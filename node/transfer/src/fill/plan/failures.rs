//! Decides what a fill learns from a read that ended early, and from wrong bytes. A result of `None` leaves the next
//! step to the fill's role.

use flotilla_base::NodeId;

use super::{
    Action, Claim, Facts, GiveUp, History, LEASE_RETRY_DELAY, Note, Origins, Plan, Proof, Requester, Role,
    neighbour::{NEIGHBOUR_PAUSE, Neighbour},
};
use crate::{
    cluster::{failure_reason::FailureReason, protocol::WantMode, want::PeerDownloadError},
    fill::source::{Interruption, Read, Source, SourceFailure},
};

/// Maximum number of copies that may turn out corrupt before the fill fails.
const MAX_CORRUPT_COPIES: usize = 4;

impl Plan {
    pub(super) fn on_interruption(&mut self, read: Read, reason: Interruption, facts: &Facts) -> Option<Action> {
        let history = &mut self.history;
        history.neighbour.take_if(|neighbour| !neighbour.keeps_pace(&reason, facts));
        if history.neighbour.is_some() {
            return Some(Action::Wait(NEIGHBOUR_PAUSE));
        }
        match reason {
            // The facts already reflect these.
            Interruption::SlowOrigin
            | Interruption::TakenOver
            | Interruption::LeaseExpired
            | Interruption::BecameUrgent => {}
            Interruption::SlowParent { faster } => history.parents.skip_to(faster),
            Interruption::NotStorable | Interruption::Stalled => history.parents.leave(),
            Interruption::Outdated => self.repeat(read.source),
            Interruption::Overtaken { by, own_rate } => {
                history.neighbour = Some(Neighbour::new(by, own_rate));
                history.neighbour_tries += 1;
                self.repeat(read.source);
            }
            Interruption::Redirected { head } => match &mut self.role {
                Role::Requester(requester) => return requester.return_to(head, history, facts),
                _ => history.parents.leave(),
            },
            Interruption::Deferred => {
                history.has_made_way = true;
                return Some(Action::MakeWay);
            }
            Interruption::Refused(failure) => {
                self.on_failure(&read, &failure, facts);
                // The lease holder may not have started its fill yet.
                return (self.lacks_lease() && !self.history.parents.is_guest())
                    .then_some(Action::Wait(LEASE_RETRY_DELAY));
            }
            Interruption::Failed(failure) => {
                self.on_failure(&read, &failure, facts);
                return self.history.check_corrupt_limit();
            }
            Interruption::WrongLength => {
                history.blame(read.source);
                return history.check_corrupt_limit();
            }
            Interruption::Rejected => return history.blame_file(),
        }
        None
    }

    /// Makes the copy at `source` count as untried.
    fn repeat(&mut self, source: Source) {
        match (&mut self.role, source) {
            (_, Source::Origin(_)) => {}
            (Role::Replica(holders), Source::Peer(node)) => holders.insert(0, node),
            (Role::Fetcher(fetcher), source) => fetcher.repeat(source),
            _ => {}
        }
    }

    /// Returns whether the failures of origins that a node has reported count for this fill too. A parent passes on the
    /// head's failures, or else each node of a chain would ask the upstream again.
    pub(crate) fn adopts_failures(&self, read: &Read, error: &PeerDownloadError) -> bool {
        let PeerDownloadError::Failed { reasons, .. } = error else { return false };
        read.mode.is_lead() || (self.asks_head() && !reasons.is_empty())
    }

    fn asks_head(&self) -> bool {
        matches!(self.role, Role::Requester(_) | Role::Proof(Proof::Requesting { .. }))
    }

    fn lacks_lease(&self) -> bool {
        let claim = match &self.role {
            Role::Fetcher(fetcher) => fetcher.claim,
            Role::Proof(Proof::Fetching { claim, .. }) => *claim,
            _ => return false,
        };
        !matches!(claim, Claim::Granted { .. })
    }

    fn on_failure(&mut self, read: &Read, failure: &SourceFailure, facts: &Facts) {
        let (&Source::Peer(node), SourceFailure::Peer(error)) = (&read.source, failure) else { return };
        let is_adopted = self.adopts_failures(read, error);
        let is_parent = matches!(self.role, Role::Attached(_)) || self.asks_head() && !read.mode.is_lead();
        let history = &mut self.history;
        if let PeerDownloadError::Failed { reasons, .. } = error {
            history.has_heard_of_mismatch |= reasons.iter().any(|(_, reason)| *reason == FailureReason::Mismatch);
        }
        if read.rollout.is_some() && history.parents.handle(node, error, facts, &mut history.notes) {
            return;
        }
        if matches!(error, PeerDownloadError::Lost { .. }) {
            history.notes.push(Note::PeerLost);
            if let Role::Proof(proof) = &mut self.role {
                proof.on_peer_lost(facts);
            }
        }
        match error {
            PeerDownloadError::WrongBytes(_) => history.blame(Source::Peer(node)),
            _ if is_adopted => {
                if let Role::Requester(Requester { has_head_failed, .. })
                | Role::Proof(Proof::Requesting { has_head_failed }) = &mut self.role
                {
                    *has_head_failed = true;
                }
                if facts.origins != Origins::AllFailed {
                    history.avoid(node);
                }
            }
            // A parent that does not forward the blob may still be fit to fetch it for the region.
            PeerDownloadError::NotHere(_) | PeerDownloadError::Declined(_) | PeerDownloadError::Failed { .. }
                if is_parent =>
            {
                if let Role::Attached(followed) = &mut self.role {
                    followed.take_if(|followed| *followed == node);
                }
            }
            _ if read.mode != WantMode::Copy => history.avoid(node),
            _ => {}
        }
    }
}

impl History {
    pub(super) fn on_mismatch(&mut self) -> Option<Action> {
        self.neighbour = None;
        let is_mixed = self.file.sources.len() + usize::from(self.file.is_resumed) > 1;
        if self.file.has_unverified_parent {
            // The parent only passed on what it got. Outside the rollout, a node sends the last piece only if the
            // digest matches, and otherwise the upstream's failure.
            self.parents.leave();
        } else if is_mixed && !self.has_refetched {
            self.has_refetched = true;
            self.notes.push(Note::Refetch);
        } else {
            return self.blame_file();
        }
        self.file = Default::default();
        None
    }

    /// Blames all sources of the deleted file. The fill ends if an origin is among them.
    fn blame_file(&mut self) -> Option<Action> {
        let sources = std::mem::take(&mut self.file).sources;
        self.notes.push(Note::Discarded(sources.clone()));
        let mut origins = Vec::new();
        for source in sources {
            match source {
                Source::Origin(origin) => origins.push(origin),
                copy => self.blame(copy),
            }
        }
        if origins.is_empty() {
            self.check_corrupt_limit()
        } else {
            Some(Action::GiveUp(GiveUp::WrongOrigins(origins)))
        }
    }

    /// Stops using a copy. The failures of origins are kept by the fill, which reports them to its followers.
    fn blame(&mut self, source: Source) {
        if matches!(source, Source::Origin(_)) {
            return;
        }
        if let Source::Peer(node) = source {
            self.avoid(node);
        }
        self.parents.leave();
        if !self.corrupt.contains(&source) {
            self.corrupt.push(source.clone());
        }
        self.notes.push(Note::Corrupt(source));
    }

    fn check_corrupt_limit(&self) -> Option<Action> {
        (self.corrupt.len() > MAX_CORRUPT_COPIES).then_some(Action::GiveUp(GiveUp::TooManyCorruptCopies))
    }

    fn avoid(&mut self, node: NodeId) {
        if !self.avoided.contains(&node) {
            self.avoided.push(node);
        }
    }
}
