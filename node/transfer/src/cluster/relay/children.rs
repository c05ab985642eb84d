//! Tracks the nodes to which this node is forwarding blobs, and the rollouts of which it is the source. All of this is
//! only in memory.

use std::{collections::HashMap, sync::Arc, time::Duration};

use flotilla_base::NodeId;
use flotilla_oci::Digest;
use flotilla_placement::{Rank, Rollout};
use flotilla_registry::cache_rule::Origin;
use flotilla_runtime::TtlCache;
use parking_lot::{Mutex, MutexGuard};
use tokio::{sync::oneshot, time::Instant};

use crate::{cluster::frames::End, fill::Fill};

/// How long a source remembers a rollout after the last node has joined it.
const ROLLOUT_TTL: Duration = Duration::from_secs(60);
const MAX_ROLLOUTS: usize = 256;
/// The time in which the nodes behind a child notice that it has found a better parent.
const RECOVERY_TIME: Duration = Duration::from_secs(3);

/// Identifies a rollout by its blob, and for proof fills by their origin. Nodes that accept different bytes are thus
/// never each other's parents (invariant 6).
pub(crate) type RolloutKey = (Digest, Option<Origin>);

/// A rollout with the time at which it began.
type SharedRollout = (Arc<Mutex<Rollout>>, Instant);

#[derive(Clone)]
pub(crate) struct Children {
    children: Arc<Mutex<HashMap<RolloutKey, Vec<Child>>>>,
    rollouts: Arc<TtlCache<RolloutKey, SharedRollout>>,
}

struct Child {
    rank: Rank,
    skipped: Vec<NodeId>,
    since: Instant,
    /// Dropping this dismisses the child. The channel is closed once the child's response has ended.
    dismiss: oneshot::Sender<()>,
}

/// One child's right to receive a blob from this node. Dropping it makes room for another child.
pub(crate) struct Slot {
    table: Children,
    key: RolloutKey,
    dismissed: oneshot::Receiver<()>,
}

/// A request to become a child of this node.
pub(super) struct Candidate<'a> {
    pub key: &'a RolloutKey,
    pub skipped: &'a [NodeId],
    /// Maximum number of children for this blob.
    pub fan_out: usize,
    /// This node's fill of the blob, if that is still running.
    pub fill: Option<&'a Fill>,
}

impl Default for Children {
    fn default() -> Self {
        Self { children: Arc::default(), rollouts: Arc::new(TtlCache::new(MAX_ROLLOUTS)) }
    }
}

impl Children {
    fn lock(&self) -> MutexGuard<'_, HashMap<RolloutKey, Vec<Child>>> {
        self.children.lock()
    }

    /// Returns whether this node is forwarding no blob at all.
    pub(super) fn is_idle(&self) -> bool {
        self.lock().is_empty()
    }

    /// Runs `change` on the rollout `key`, which `start` creates if necessary. `change` also gets the rollout's age in
    /// milliseconds. Changes of one rollout run one at a time.
    pub(super) fn with_rollout<T>(
        &self,
        key: &RolloutKey,
        start: impl FnOnce() -> Rollout,
        change: impl FnOnce(&mut Rollout, u64) -> T,
    ) -> T {
        let (rollout, began) = {
            // The lock keeps two requests from each starting a rollout.
            let _children = self.lock();
            let shared = self.rollouts.get(key).unwrap_or_else(|| (Arc::new(Mutex::new(start())), Instant::now()));
            self.rollouts.put(key.clone(), shared.clone(), ROLLOUT_TTL);
            shared
        };
        let mut rollout = rollout.lock();
        change(&mut rollout, u64::try_from(began.elapsed().as_millis()).unwrap_or(u64::MAX))
    }

    /// Returns the last usable node before `rank`, if this node is the source of the rollout `key`.
    pub(super) fn predecessor(
        &self,
        key: &RolloutKey,
        rank: Rank,
        is_usable: impl Fn(NodeId) -> bool,
    ) -> Option<NodeId> {
        let (rollout, _) = self.rollouts.get(key)?;
        rollout.lock().predecessors(rank, is_usable).first().copied()
    }

    /// Makes the node `rank` a child. Dismisses the children that it has skipped, or if there is no room, a child with
    /// a higher rank.
    ///
    /// # Errors
    /// Returns the frame that tells the node where to turn instead.
    pub(super) fn admit(&self, rank: Rank, candidate: &Candidate<'_>) -> Result<Slot, End> {
        let mut table = self.lock();
        // Read this node's rank under the lock, so that `dismiss_up_to` cannot miss the new child.
        if candidate.fill.and_then(Fill::rank).is_some_and(|own| own >= rank) {
            return Err(End::NotHere);
        }
        let children = table.entry(candidate.key.clone()).or_default();
        children.retain(|child| child.rank.node != rank.node);
        // A background copy never takes a client's place. No new rank would put that client behind it.
        let may_replace = |child: &Child| {
            child.rank > rank && child.rank.is_background == rank.is_background && !child.rank.is_guest()
        };
        if children.iter().any(|child| may_replace(child) && child.skipped.contains(&rank.node)) {
            return Err(End::Requeue);
        }
        // The candidate takes the place of the children that it has skipped. That does not hold for a child that has
        // just skipped its own parent, because it was only as slow as that parent.
        let stays = |child: &Child| {
            let has_just_skipped = !child.skipped.is_empty() && child.since.elapsed() < RECOVERY_TIME;
            (has_just_skipped && !rank.is_guest()) || !candidate.skipped.contains(&child.rank.node)
        };
        let is_later_guest = |child: &Child| child.rank.is_guest() && child.rank > rank;
        let mut staying: Vec<Rank> =
            children.iter().filter(|child| stays(child) && !is_later_guest(child)).map(|child| child.rank).collect();
        staying.sort_unstable();
        if staying.len() >= candidate.fan_out && staying.pop_if(|last| *last > rank).is_none() {
            // The ticket spreads redirected nodes evenly over the children.
            let next = staying.get((rank.ticket % candidate.fan_out as u64) as usize);
            return Err(next.map_or(End::NotHere, |child| End::Redirect(child.node)));
        }
        let is_safe =
            |child: Rank| if rank.is_guest() { child < rank } else { rank.is_background && !child.is_background };
        children.retain(|child| staying.contains(&child.rank) || is_safe(child.rank));
        let (dismiss, dismissed) = oneshot::channel();
        children.push(Child { rank, skipped: candidate.skipped.to_vec(), since: Instant::now(), dismiss });
        Ok(Slot { table: self.clone(), key: candidate.key.clone(), dismissed })
    }

    /// Dismisses the children that may no longer wait for this node, because its rank has changed to `own`.
    pub(crate) fn dismiss_up_to(&self, digest: &Digest, own: Rank) {
        let mut table = self.lock();
        for (_, children) in table.iter_mut().filter(|((blob, _), _)| blob == digest) {
            children.retain(|child| child.rank > own);
        }
    }
}

impl Slot {
    /// Resolves when the child has lost its place. Cancel safe, but must not be called again after it has resolved.
    pub(crate) async fn dismissed(&mut self) {
        let _ = (&mut self.dismissed).await;
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        self.dismissed.close();
        let mut table = self.table.lock();
        if let Some(children) = table.get_mut(&self.key) {
            children.retain(|child| !child.dismiss.is_closed());
            if children.is_empty() {
                table.remove(&self.key);
            }
        }
    }
}
