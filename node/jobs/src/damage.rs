//! The record of the copies that this node found damaged or missing, and of what became of them. `status`, metrics and events
//! report from it.

mod report;

use std::{
    collections::{BTreeMap, VecDeque},
    sync::{Mutex, MutexGuard, PoisonError},
};

use flotilla_admin::{DamagedBlob, IntegrityReport};
use flotilla_oci::Digest;
use flotilla_registry::event::CopyState;
use flotilla_storage::BlobStore;
use tokio::sync::Notify;

use crate::metrics::Metrics;

/// Most blobs that are tracked while they are not repaired. Further ones are counted, and left to the repair round.
const MAX_OPEN: usize = 16_384;
/// Most blobs that a report names.
const MAX_LISTED: usize = 20;
/// Most changes that wait for the names of their images and for their event. Further ones get neither.
const MAX_UNREPORTED: usize = 256;

#[derive(Default)]
pub(crate) struct DamageLog {
    state: Mutex<State>,
    has_unreported: Notify,
    metrics: Metrics,
}

#[derive(Default)]
struct State {
    /// The blobs that are damaged or unrecoverable.
    open: BTreeMap<Digest, OpenDamage>,
    /// The latest ones that were repaired or discarded, the newest first.
    closed: VecDeque<DamagedBlob>,
    unreported: VecDeque<(Digest, CopyState)>,
    /// Blobs that the prompt repair has not been told of.
    unscheduled: Vec<Digest>,
}

struct OpenDamage {
    blob: DamagedBlob,
    /// The first attempts at its repair have failed.
    is_stuck: bool,
}

impl DamageLog {
    pub(crate) fn new(metrics: Metrics) -> Self {
        Self { metrics, ..Self::default() }
    }

    /// Records the damage that the store has found. Returns whether there was more than can be tracked.
    pub(crate) fn collect(&self, blobs: &BlobStore) -> bool {
        // The lock comes first, so that a report never misses a blob that has left the store's list.
        let mut state = self.state();
        let found = blobs.take_damaged();
        self.metrics.damaged.inc_by(found.digests.len() as u64 + found.unlisted);
        let mut has_overflowed = found.unlisted > 0;
        for digest in found.digests {
            has_overflowed |= !self.change(&mut state, digest, CopyState::Damaged);
            state.schedule(digest);
        }
        has_overflowed
    }

    /// Has the prompt repair look at a blob that the repair round found on no node.
    pub(crate) fn suspect_lost(&self, digest: Digest) {
        let mut state = self.state();
        if !state.open.contains_key(&digest) {
            state.schedule(digest);
        }
    }

    pub(crate) fn take_unscheduled(&self) -> Vec<Digest> {
        std::mem::take(&mut self.state().unscheduled)
    }

    pub(crate) fn is_open(&self, digest: &Digest) -> bool {
        self.state().open.contains_key(digest)
    }

    pub(crate) fn mark_stuck(&self, digest: &Digest) {
        if let Some(open) = self.state().open.get_mut(digest) {
            open.is_stuck = true;
        }
    }

    /// Records how a repair ended. A blob that was not damaged is recorded only if it is unrecoverable.
    pub(crate) fn settle(&self, digest: Digest, outcome: CopyState) {
        let mut state = self.state();
        let before = state.open.get(&digest).map(|open| open.blob.state);
        if before != Some(outcome) && (before.is_some() || outcome == CopyState::Unrecoverable) {
            self.metrics.repaired.inc_by(u64::from(outcome == CopyState::Repaired));
            self.change(&mut state, digest, outcome);
        }
    }

    /// Fills in the members of a report that are about damage.
    pub(crate) fn report(&self) -> IntegrityReport {
        let state = self.state();
        let with = |wanted| state.open.values().map(|open| &open.blob).filter(move |blob| blob.state == wanted);
        let listed = with(CopyState::Unrecoverable).chain(with(CopyState::Damaged)).chain(&state.closed);
        let is_being_repaired = |open: &OpenDamage| open.blob.state == CopyState::Damaged && !open.is_stuck;
        IntegrityReport {
            damaged: self.metrics.damaged.get(),
            repaired: self.metrics.repaired.get(),
            unrepaired: with(CopyState::Damaged).count() as u64,
            unrecoverable: with(CopyState::Unrecoverable).count() as u64,
            is_repairing: !state.unreported.is_empty() || state.open.values().any(is_being_repaired),
            blobs: listed.take(MAX_LISTED).cloned().collect(),
            ..IntegrityReport::default()
        }
    }

    /// Returns `false` if there is no room to track the blob.
    fn change(&self, state: &mut State, digest: Digest, to: CopyState) -> bool {
        let before = state.open.remove(&digest).map(|open| open.blob);
        if before.is_none() && state.open.len() >= MAX_OPEN {
            return false;
        }
        let was_unrecoverable = before.as_ref().is_some_and(|blob| blob.state == CopyState::Unrecoverable);
        self.metrics.unrecoverable.inc_by(i64::from(to == CopyState::Unrecoverable) - i64::from(was_unrecoverable));
        let blob = DamagedBlob { digest, state: to, images: before.map(|blob| blob.images).unwrap_or_default() };
        state.closed.retain(|closed| closed.digest != digest);
        if matches!(to, CopyState::Damaged | CopyState::Unrecoverable) {
            state.open.insert(digest, OpenDamage { blob, is_stuck: false });
        } else {
            state.closed.push_front(blob);
            state.closed.truncate(MAX_LISTED);
        }
        if state.unreported.len() < MAX_UNREPORTED {
            state.unreported.push_back((digest, to));
            self.has_unreported.notify_one();
        }
        true
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl State {
    fn schedule(&mut self, digest: Digest) {
        if self.unscheduled.len() < MAX_OPEN {
            self.unscheduled.push(digest);
        }
    }
}
