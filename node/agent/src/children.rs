//! Decides which agents this one sends a blob to. The lowest ranks stay, so the agents end up in the tracker's order
//! however their requests arrive.

use std::{collections::HashMap, time::Duration};

use flotilla_base::NodeId;
use flotilla_fleet::{TICKET_LIFETIME, Terms};
use flotilla_oci::Digest;
use flotilla_placement::Rank;
use flotilla_runtime::TtlCache;
use parking_lot::Mutex;
use tokio::sync::oneshot;

use crate::ParentReply;

/// Maximum number of blobs that are being sent at once.
const MAX_BLOBS: usize = 64;
const MAX_REMEMBERED: usize = 1_024;
/// The pause between two speed tests of one agent for one blob.
const TEST_PAUSE: Duration = Duration::from_secs(2);
/// Maximum number of times that one agent starts a download of one blob here, within a ticket's lifetime.
const MAX_ADMISSIONS: u32 = 8;

struct Child {
    rank: Rank,
    /// Dropping this dismisses the child. The channel is closed once the child's stream has ended.
    dismiss: oneshot::Sender<()>,
}

pub(crate) struct Children {
    by_blob: Mutex<HashMap<Digest, Vec<Child>>>,
    /// The ranks whose place another agent has taken.
    replaced: TtlCache<(Digest, (NodeId, u64)), ()>,
    admissions: TtlCache<(Digest, NodeId), u32>,
    tested: TtlCache<(Digest, NodeId), ()>,
}

impl Default for Children {
    fn default() -> Self {
        Self {
            by_blob: Mutex::default(),
            replaced: TtlCache::new(MAX_REMEMBERED),
            admissions: TtlCache::new(MAX_REMEMBERED),
            tested: TtlCache::new(MAX_REMEMBERED),
        }
    }
}

impl Children {
    /// Makes the holder of a ticket a child. The returned channel closes when it is dismissed. `own_rank` returns this
    /// agent's rank while the blob is growing.
    ///
    /// # Errors
    /// Returns the reply for a requester that gets no place.
    pub(crate) fn admit(
        &self,
        digest: Digest,
        terms: &Terms,
        own_rank: impl FnOnce() -> Option<Rank>,
    ) -> Result<oneshot::Receiver<()>, ParentReply> {
        let (rank, mut by_blob) = (terms.child, self.by_blob.lock());
        by_blob.retain(|_, children| {
            children.retain(|child| !child.dismiss.is_closed());
            !children.is_empty()
        });
        if self.replaced.get(&(digest, key_of(rank))).is_some() {
            return Err(ParentReply::Replaced);
        }
        let admissions = self.admissions.get(&(digest, rank.node)).unwrap_or_default();
        let is_full = admissions >= MAX_ADMISSIONS || (by_blob.len() >= MAX_BLOBS && !by_blob.contains_key(&digest));
        // The rank is read under the lock, so that `dismiss_up_to` cannot miss the new child.
        if is_full || own_rank().is_some_and(|own| own >= rank) {
            return Err(ParentReply::Busy);
        }
        let children = by_blob.entry(digest).or_default();
        children.retain(|child| {
            let is_replaced = child.rank < rank && terms.replaces.contains(&child.rank.node);
            if is_replaced {
                self.replaced.put((digest, key_of(child.rank)), (), TICKET_LIFETIME);
            }
            !is_replaced && child.rank.node != rank.node
        });
        children.sort_unstable_by_key(|child| child.rank);
        // Avoided agents may share a parent with each other, but must not slow down any other child.
        let is_in_the_way = rank.is_background && children.iter().any(|child| !child.rank.is_background);
        if is_in_the_way || children.partition_point(|child| child.rank < rank) >= terms.fan_out {
            return Err(ParentReply::Busy);
        }
        children.truncate(terms.fan_out - 1);
        let (dismiss, dismissed) = oneshot::channel();
        children.push(Child { rank, dismiss });
        self.admissions.put((digest, rank.node), admissions + 1, TICKET_LIFETIME);
        Ok(dismissed)
    }

    /// Returns whether `agent` may run a speed test now.
    pub(crate) fn admit_test(&self, digest: Digest, agent: NodeId) -> bool {
        let _one_at_a_time = self.by_blob.lock();
        let is_due = self.tested.get(&(digest, agent)).is_none();
        if is_due {
            self.tested.put((digest, agent), (), TEST_PAUSE);
        }
        is_due
    }

    /// Dismisses the children that may no longer wait for this agent, because its rank has changed to `own`.
    pub(crate) fn dismiss_up_to(&self, digest: &Digest, own: Rank) {
        if let Some(children) = self.by_blob.lock().get_mut(digest) {
            children.retain(|child| child.rank > own);
        }
    }
}

/// Identifies a rank within one rollout.
fn key_of(rank: Rank) -> (NodeId, u64) {
    (rank.node, rank.ticket)
}
