//! The one way by which content leaves this node for good (`protocols.md` §3.9): hide it, make sure that our state is
//! new enough, decide from that state, unlink. Making room for a fill has its own way, which takes cached blobs only.
//!
//! Invariant: nothing goes that the cluster counts on here: what a repository refers to, unless it was promised and is kept
//! elsewhere; what this node owns, or a record names as a copy; promised content while this node is joining, or of which
//! not every owner has verified its own, and answered since it was hidden here that it still has it. A copy of what other regions keep is no surplus:
//! it stays like a cached one, until room is needed.

use std::{collections::BTreeMap, time::Duration};

use flotilla_base::{NodeId, Timestamp, store::StoreError};
use flotilla_oci::Digest;
use flotilla_placement::ClusterMap;
use flotilla_registry::NodeState;
use flotilla_runtime::BoxFuture;
use flotilla_state::{BlobRecord, Placement, View};
use flotilla_storage::{Leaving, StorageError};

use super::{
    COPIES, Whom, blob_key,
    owed::{Owed, PROMISED_COPIES, keepers, owed},
    protocol::HAVE_MOST,
};
use crate::Transfer;

/// Blobs of one batch, for which there is one barrier.
pub const REMOVALS_MOST: usize = HAVE_MOST;

/// Handed over by whoever removes: this floor asks no consensus.
pub trait Barrier: Send + Sync {
    /// Waits until this node's state is as new as any that was acknowledged before the call; `false` when nobody can
    /// say. Cancel safe.
    fn pass(&self) -> BoxFuture<'_, bool>;

    /// What nobody refers to and was put or used within this stays: somebody is about to refer to it.
    fn grace(&self) -> Duration {
        Duration::from_secs(3_600)
    }
}

/// Why a blob may leave this node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Surplus {
    /// Its record is gone, or condemned: nothing needs it any more.
    Unreferenced,
    /// This region keeps it, and other nodes own it by every ring that counts.
    Moved,
}

/// Blobs of this node's disk that may go.
pub struct SurplusPage {
    pub blobs: Vec<(Digest, Surplus)>,
    /// Where the next page begins; `None`: this was the last one.
    pub next: Option<usize>,
}

/// What became of one blob.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Removal {
    Removed,
    /// It was not here.
    Absent,
    /// Somebody reads or writes it.
    InUse,
    /// Not referred to yet, and young or guarded.
    Young,
    /// The cluster counts on it.
    Needed,
    /// It might go, and not all who must say so did.
    Unsure,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum Verdict {
    Goes,
    Stays(Removal),
    /// If each of these has it.
    GoesIfHeld(Vec<NodeId>),
}

impl Transfer {
    /// What may go, as far as our state knows, of the `most` blobs from place `from` on; 0 is the first. Cheap: it asks
    /// nobody and reads no disk.
    ///
    /// # Errors
    /// When the state cannot be read.
    pub fn surplus(&self, from: usize, most: usize) -> Result<SurplusPage, StoreError> {
        let cluster = &self.core.cluster;
        let view = cluster.view.load();
        let (held, next) = self.core.blobs.sealed_page(from, most);
        let mut blobs = Vec::new();
        for digest in held {
            let place = Place::of(&view, cluster.node, &digest);
            let record = view.tables().blob(&digest)?;
            // It would be hidden for a moment, and stay.
            if self.is_guarded(&digest, record.as_ref()) {
                continue;
            }
            if let Some(surplus) = place.surplus(record.as_ref()) {
                blobs.push((digest, surplus));
            }
        }
        Ok(SurplusPage { blobs, next })
    }

    /// Removes parts of blobs that nobody has gone on with for `age`. Cancel safe.
    pub async fn remove_left(&self, age: Duration) {
        let age = u64::try_from(age.as_millis()).unwrap_or(u64::MAX);
        let before = Timestamp(self.core.host.clock.now().0.saturating_sub(age));
        match self.core.blobs.remove_left(before).await {
            Ok(0) => {}
            Ok(removed) => tracing::info!(removed, "unfinished blobs were removed that nobody went on with"),
            Err(error) => tracing::warn!(%error, "unfinished blobs could not be removed"),
        }
    }

    /// Removes what may go of at most [`REMOVALS_MOST`] blobs; the answers are in their order, one for each that was
    /// looked at. Cancel safe: what was not removed yet stays.
    pub async fn remove_local(&self, digests: &[Digest], barrier: &dyn Barrier) -> Vec<Removal> {
        let digests = &digests[..digests.len().min(REMOVALS_MOST)];
        // Before the blobs are hidden: a keeper that finds its copy damaged may need this one to repair it.
        let verified = self.verified_by_keepers(digests).await;
        let mut hidden: Vec<Result<Leaving, Removal>> = Vec::new();
        for digest in digests {
            if verified.get(digest).is_some_and(Option::is_none) {
                hidden.push(Err(Removal::Unsure));
                continue;
            }
            hidden.push(match self.core.blobs.leave(digest).await {
                Ok(Some(leaving)) => Ok(leaving),
                Ok(None) => Err(Removal::Absent),
                Err(StorageError::Pinned { .. } | StorageError::Busy { .. }) => Err(Removal::InUse),
                Err(error) => {
                    tracing::warn!(%digest, %error, "blob cannot be looked at for removal");
                    Err(Removal::Unsure)
                }
            });
        }
        let governed = barrier.pass().await;
        let judged: Vec<Result<(Leaving, Verdict), Removal>> =
            hidden.into_iter().map(|hidden| self.judge(hidden?, governed, barrier.grace())).collect();
        let held = self.held_by_owners(&judged).await;
        let mut removals = Vec::with_capacity(judged.len());
        for judged in judged {
            removals.push(match judged {
                Ok((leaving, Verdict::Goes)) => remove(leaving).await,
                Ok((leaving, Verdict::GoesIfHeld(owners))) => {
                    let lists = [held.get(leaving.digest()), verified.get(leaving.digest()).and_then(Option::as_ref)];
                    let is_held =
                        |owner: &NodeId| lists.iter().all(|nodes| nodes.is_some_and(|nodes| nodes.contains(owner)));
                    if owners.iter().all(is_held) { remove(leaving).await } else { Removal::Unsure }
                }
                Ok((_, Verdict::Stays(why))) | Err(why) => why,
            });
        }
        removals
    }

    /// Has the keepers of each moved blob verify their copies. Returns them, or `None` if one of them has no intact copy.
    async fn verified_by_keepers(&self, digests: &[Digest]) -> BTreeMap<Digest, Option<Vec<NodeId>>> {
        let cluster = &self.core.cluster;
        let mut verified = BTreeMap::new();
        for digest in digests {
            let surplus = {
                let view = cluster.view.load();
                let record = view.tables().blob(digest).ok().flatten();
                Place::of(&view, cluster.node, digest).surplus(record.as_ref())
            };
            if surplus == Some(Surplus::Moved) && self.holds(digest).await.unwrap_or(false) {
                let keepers = self.other_keepers(digest);
                let are_intact = self.verify_on(&keepers, digest).await.len() == keepers.len();
                verified.insert(*digest, are_intact.then_some(keepers));
            }
        }
        verified
    }

    fn judge(&self, leaving: Leaving, governed: bool, grace: Duration) -> Result<(Leaving, Verdict), Removal> {
        let cluster = &self.core.cluster;
        let view = cluster.view.load();
        let record = view.tables().blob(leaving.digest()).map_err(|error| {
            tracing::error!(digest = %leaving.digest(), %error, "replicated state cannot be read, nothing is removed");
            Removal::Unsure
        })?;
        let place = Place::of(&view, cluster.node, leaving.digest());
        let is_young = cluster.host.clock.now().since(leaving.used_at()) < grace
            || self.is_guarded(leaving.digest(), record.as_ref());
        let verdict = place.decide(record.as_ref(), is_young, governed);
        Ok((leaving, verdict))
    }

    /// Somebody may still want it who has no way to say so in a record. Where there is one, that counts.
    fn is_guarded(&self, digest: &Digest, record: Option<&BlobRecord>) -> bool {
        record.is_none() && self.core.blobs.is_guarded(digest)
    }

    /// Who has what goes only if others do; asked after it was hidden here, so that no two nodes rely on each other.
    async fn held_by_owners(&self, judged: &[Result<(Leaving, Verdict), Removal>]) -> BTreeMap<Digest, Vec<NodeId>> {
        let asked = judged.iter().filter_map(|judged| match judged {
            Ok((leaving, Verdict::GoesIfHeld(_))) => Some(*leaving.digest()),
            _ => None,
        });
        let asked: Vec<Digest> = asked.collect();
        let surveyed = self.core.cluster.survey(&asked, Whom::ReadSet).await;
        asked.into_iter().zip(surveyed.into_iter().map(|surveyed| surveyed.holders)).collect()
    }
}

async fn remove(leaving: Leaving) -> Removal {
    let digest = *leaving.digest();
    match leaving.remove().await {
        Ok(()) => Removal::Removed,
        Err(error) => {
            tracing::warn!(%digest, %error, "blob was not removed");
            Removal::Unsure
        }
    }
}

/// Where a blob lies on the rings, seen from this node.
struct Place<'a> {
    map: &'a ClusterMap,
    node: NodeId,
    /// It owns nothing yet, and may have come back with the only other copy of what it is about to own.
    is_joining: bool,
    digest: &'a Digest,
}

impl<'a> Place<'a> {
    fn of(view: &'a View, node: NodeId, digest: &'a Digest) -> Self {
        let is_joining = view.cluster.get(node).is_some_and(|known| known.record.state == NodeState::Joining);
        Self { map: &view.cluster.map, node, is_joining, digest }
    }

    /// Cached content that a repository refers to is none: it goes when room is needed.
    fn surplus(&self, record: Option<&BlobRecord>) -> Option<Surplus> {
        let Some(record) = record.filter(|record| !record.condemned) else { return Some(Surplus::Unreferenced) };
        let is_named = matches!(&record.placement, Placement::Copies(copies) if copies.contains(&self.node));
        let here = self.map.region_of(self.node).unwrap_or_default();
        let is_kept = owed(self.map, here, record) == Owed::Kept;
        let is_moved = is_kept && !is_named && !self.is_joining && !self.owns(PROMISED_COPIES);
        is_moved.then_some(Surplus::Moved)
    }

    fn decide(&self, record: Option<&BlobRecord>, is_young: bool, governed: bool) -> Verdict {
        if !governed {
            // Our state may be old: what others keep too, and they alone.
            let is_edge = record.is_some_and(|record| !record.is_promised()) && !self.owns(COPIES);
            return if is_edge { Verdict::Goes } else { Verdict::Stays(Removal::Unsure) };
        }
        match self.surplus(record) {
            None => Verdict::Stays(Removal::Needed),
            Some(Surplus::Unreferenced) if is_young => Verdict::Stays(Removal::Young),
            Some(Surplus::Unreferenced) => Verdict::Goes,
            Some(Surplus::Moved) => {
                let keepers = record.map(|record| keepers(self.map, self.digest, record)).unwrap_or_default();
                // Nobody else is there to have it.
                if keepers.is_empty() { Verdict::Stays(Removal::Needed) } else { Verdict::GoesIfHeld(keepers) }
            }
        }
    }

    fn owns(&self, copies: usize) -> bool {
        self.map.nodes().len() <= 1 || self.map.is_owner(self.node, blob_key(self.digest), copies)
    }
}

#[cfg(test)]
mod tests;
