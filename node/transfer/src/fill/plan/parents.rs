//! Chooses this node's parent in a rollout, and replaces a parent that fails or is slow. See the `cluster::relay`
//! module.

use std::{collections::VecDeque, time::Duration};

use flotilla_base::NodeId;
use flotilla_placement::{MAX_PARENTS, Rank};

use super::{Facts, Note};
use crate::{
    cluster::{
        relay::{MAX_SKIPPED, Place, RelayOptions, Step},
        want::PeerDownloadError,
    },
    fill::source::Source,
};

/// Maximum number of times that one fill asks a source for a place. After that, it copies from the source directly.
const MAX_JOINS: usize = 32;
/// Maximum number of requests to parents in one fill. Redirects can lead along a whole chain, one node at a time.
const MAX_ATTACHES: usize = 4_096;
/// After this many redirects in a row, the source is asked once more. It usually knows where they would end.
const REDIRECTS_BEFORE_ASKING: usize = 3;
/// Number of times that an aborted request is repeated before its receiver counts as lost.
const MAX_RESETS: usize = 2;
/// For how long a guest moves behind nodes that arrive after it. Each of them starts at the first byte, so the guest
/// waits until it has caught up. Later, the guest shares its parent instead.
pub(super) const GUEST_YIELD_PERIOD: Duration = Duration::from_secs(2);

/// This node's place in the rollout of one blob.
#[derive(Default)]
pub(crate) struct Parents {
    rank: Option<Rank>,
    /// The node that gave this node its place. `None` once that node has failed to answer again.
    source: Option<NodeId>,
    /// The fill's age when it got its first place.
    placed_at: Option<Duration>,
    /// Number of redirects since the last byte arrived.
    redirects: usize,
    /// Number of requests in a row that were aborted.
    resets: usize,
    /// The possible parents, best first. The first one is the current parent.
    list: VecDeque<NodeId>,
    skipped: Vec<NodeId>,
    /// Number of nodes at the end of `skipped` that were found slow since the last byte arrived.
    found_slow: usize,
    joins: usize,
    attaches: usize,
}

impl Parents {
    /// Prepares to join the rollout of `holder`, which holds the lease in another region.
    pub(super) fn of_guest(rank: Rank, holder: NodeId) -> Self {
        Self { rank: Some(rank), source: Some(holder), ..Self::default() }
    }

    /// Returns the lease holder in whose rollout this node is a guest.
    pub(crate) fn host(&self) -> Option<NodeId> {
        self.source.filter(|_| self.is_guest())
    }

    pub(super) fn is_guest(&self) -> bool {
        self.rank.is_some_and(Rank::is_guest)
    }

    /// Returns the options for asking a source for a place, or `None` if the fill has left the rollout for good.
    pub(super) fn join(&mut self, is_background: bool) -> Option<RelayOptions> {
        self.joins += 1;
        (self.joins <= MAX_JOINS).then(|| self.options(Step::Join { rank: self.rank, is_background }))
    }

    pub(super) fn set_place(&mut self, source: NodeId, place: Place, age: Duration) {
        self.placed_at.get_or_insert(age);
        (self.source, self.rank) = (Some(source), Some(place.rank));
        self.skipped.retain(|node| *node != source);
        self.list = place.parents.into_iter().filter(|node| !self.skipped.contains(node)).take(MAX_PARENTS).collect();
    }

    /// Returns the node to ask next, with the options for the request. That is the best parent, or the source if no
    /// parent is left. Returns `None` if a new source must be chosen.
    pub(super) fn next(&mut self, facts: &Facts) -> Option<(NodeId, RelayOptions)> {
        // A client or a job has started to wait for a background copy, so the copy is due a better rank.
        if self.is_background() && !facts.is_background {
            self.rank = None;
        }
        while self.list.front().is_some_and(|parent| facts.health.is_suspect(*parent)) {
            self.skip_parent();
        }
        self.attaches += 1;
        if self.attaches > MAX_ATTACHES {
            self.leave();
        }
        if let Some((parent, rank)) = self.list.front().zip(self.rank) {
            return Some((*parent, self.options(Step::Attach(rank))));
        }
        let source = self.source.filter(|source| !facts.health.is_suspect(*source))?;
        Some((source, self.join(facts.is_background)?))
    }

    pub(crate) fn is_background(&self) -> bool {
        self.rank.is_some_and(|rank| rank.is_background && !rank.is_guest())
    }

    /// Returns whether `sender` may be a background fill itself, which can make way at any time.
    pub(crate) fn may_pause(&self, sender: &Source) -> bool {
        self.is_background() && self.source.map(Source::Peer).as_ref() != Some(sender)
    }

    pub(super) fn record_progress(&mut self) {
        (self.redirects, self.resets, self.found_slow) = (0, 0, 0);
    }

    /// Makes the fill use plain `Want` requests from now on.
    pub(super) fn leave(&mut self) {
        (self.rank, self.joins) = (None, MAX_JOINS);
    }

    pub(super) fn has_left(&self) -> bool {
        self.joins >= MAX_JOINS
    }

    /// Chooses what to do after `node` has stopped sending or has refused to. Returns `true` after a redirect, or a
    /// failure that will be retried. These need no further handling.
    pub(super) fn handle(
        &mut self,
        node: NodeId,
        error: &PeerDownloadError,
        facts: &Facts,
        notes: &mut Vec<Note>,
    ) -> bool {
        let has_yielded = self.is_guest() && self.placed_at.is_some_and(|at| facts.age >= at + GUEST_YIELD_PERIOD);
        match error {
            // A node that redirects to a skipped child would do so again.
            PeerDownloadError::Redirect(child) if self.is_guest() && self.skipped.contains(child) => self.leave(),
            PeerDownloadError::Redirect(child) if has_yielded && self.list.front() == Some(&node) => {
                self.list.retain(|known| known != child);
                self.list.push_front(*child);
                self.skip_parent();
            }
            PeerDownloadError::Redirect(parent) => {
                // The faster node is not the parent's parent, so the test said nothing about the parent. The redirects
                // will find the right node to test.
                if self.found_slow > 0 {
                    self.skipped.truncate(self.skipped.len().saturating_sub(std::mem::take(&mut self.found_slow)));
                    notes.push(Note::SpeedTestVoid);
                }
                self.list.retain(|known| known != parent);
                self.list.push_front(*parent);
                self.list.truncate(MAX_PARENTS);
                (self.redirects, self.resets) = (self.redirects + 1, 0);
                if self.redirects == REDIRECTS_BEFORE_ASKING && self.source.is_some() {
                    self.list.clear();
                }
            }
            // Any other rank would make this node a parent in the other region.
            PeerDownloadError::Requeue if self.is_guest() => self.leave(),
            PeerDownloadError::Requeue => (self.rank, self.list, self.skipped) = (None, VecDeque::new(), Vec::new()),
            // A parent resets the stream of a child that it dismisses. Asked again, it says where to turn.
            error if error.is_reset() && self.resets < MAX_RESETS => self.resets += 1,
            // When a large cluster connects to one source at once, some handshakes are lost and take seconds. A source
            // that is really dead is not chosen again once it is suspect.
            PeerDownloadError::Lost { .. }
                if self.source.is_none() && facts.is_large_cluster && self.resets < MAX_RESETS =>
            {
                self.resets += 1;
            }
            _ => {
                self.resets = 0;
                if self.rank.is_some() && self.list.front() == Some(&node) {
                    self.skip_parent();
                } else if self.is_guest() {
                    self.leave();
                } else {
                    self.source = None;
                }
                return false;
            }
        }
        true
    }

    /// Gives up the parents that come before `faster` in the list.
    pub(super) fn skip_to(&mut self, faster: NodeId) {
        while self.list.front().is_some_and(|parent| *parent != faster) {
            self.skip_parent();
            self.found_slow += 1;
        }
    }

    fn skip_parent(&mut self) {
        if self.skipped.len() >= MAX_SKIPPED {
            self.skipped.remove(0);
        }
        self.skipped.extend(self.list.pop_front());
    }

    fn options(&self, step: Step) -> RelayOptions {
        RelayOptions { step, skipped: self.skipped.clone() }
    }

    /// Returns the possible parents after the current one, best first.
    pub(crate) fn alternatives(&self) -> Vec<NodeId> {
        self.list.iter().skip(1).copied().collect()
    }
}
