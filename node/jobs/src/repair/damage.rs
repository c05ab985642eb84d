//! Tracks the copies that this node found damaged or missing, and the outcome of their repair. `flotilla status`,
//! metrics and events report from this log.

mod report;

use std::collections::{BTreeMap, VecDeque};

use flotilla_admin::{DamagedBlob, IntegrityReport};
use flotilla_oci::Digest;
use flotilla_registry::event::CopyState;
use flotilla_storage::BlobStore;
use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::metrics::Metrics;

/// Maximum number of damaged blobs that are tracked individually until they are repaired. Further ones are only
/// counted. The periodic repair run finds them later, because it checks all blobs.
const MAX_OPEN: usize = 16_384;
/// Maximum number of blobs that a report lists.
const MAX_LISTED: usize = 20;
/// Maximum number of queued notices such as "blob damaged" or "blob repaired". For each notice, a task looks up the
/// affected images and publishes an event. While the queue is full, new notices are dropped.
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
    /// The most recently repaired or discarded blobs, newest first.
    closed: VecDeque<DamagedBlob>,
    unreported: VecDeque<(Digest, CopyState)>,
    /// Blobs that the task for immediate repairs has not picked up yet.
    unscheduled: Vec<Digest>,
}

struct OpenDamage {
    blob: DamagedBlob,
    /// Whether the first repair attempts have failed.
    is_stuck: bool,
}

impl DamageLog {
    pub(crate) fn new(metrics: Metrics) -> Self {
        Self { metrics, ..Self::default() }
    }

    /// Moves the newly found damaged blobs from the blob store's list into this log, and schedules their repair. A blob
    /// that has come back from the quarantine counts as repaired.
    ///
    /// Returns `true` if there were too many to keep track of. The caller must then start a full repair run to find the
    /// rest.
    pub(crate) fn collect(&self, blobs: &BlobStore) -> bool {
        // Take the lock before removing the damaged blobs from the store's list. Otherwise a status report could run
        // while they are in neither that list nor `state`, and miss them.
        let mut state = self.state.lock();
        let found = blobs.take_damaged();
        self.metrics.damaged.inc_by(found.digests.len() as u64 + found.unlisted);
        let mut has_overflowed = found.unlisted > 0;
        for digest in found.digests {
            has_overflowed |= !self.change(&mut state, digest, CopyState::Damaged);
            state.schedule(digest);
        }
        for digest in found.restored {
            // The blob may have been quarantined again since.
            if state.open.contains_key(&digest) && blobs.indexed_len(&digest).is_some() {
                self.metrics.repaired.inc();
                self.change(&mut state, digest, CopyState::Repaired);
            }
        }
        has_overflowed
    }

    /// Schedules an immediate repair of a blob that may be lost. Called when the repair job, while going through all
    /// blobs, finds no node that has this one.
    pub(crate) fn suspect_lost(&self, digest: Digest) {
        let mut state = self.state.lock();
        if !state.open.contains_key(&digest) {
            state.schedule(digest);
        }
    }

    /// Lists a blob whose only copy, its object, is damaged. It counts as being repaired until the loss is confirmed.
    pub(crate) fn note_damaged_object(&self, digest: Digest) {
        let mut state = self.state.lock();
        if !state.open.contains_key(&digest) && self.change(&mut state, digest, CopyState::Damaged) {
            state.schedule(digest);
        }
    }

    pub(crate) fn take_unscheduled(&self) -> Vec<Digest> {
        std::mem::take(&mut self.state.lock().unscheduled)
    }

    pub(crate) fn is_open(&self, digest: &Digest) -> bool {
        self.state.lock().open.contains_key(digest)
    }

    pub(crate) fn is_unrecoverable(&self, digest: &Digest) -> bool {
        self.state.lock().open.get(digest).is_some_and(|open| open.blob.state == CopyState::Unrecoverable)
    }

    pub(crate) fn open_digests(&self) -> Vec<Digest> {
        self.state.lock().open.keys().copied().collect()
    }

    pub(crate) fn mark_stuck(&self, digest: &Digest) {
        if let Some(open) = self.state.lock().open.get_mut(digest) {
            open.is_stuck = true;
        }
    }

    /// Records how the repair of a damaged blob ended. A blob that is not on the list of damaged blobs is ignored,
    /// unless its outcome is `Unrecoverable`. Returns whether an unrecoverable blob is no longer missed.
    pub(crate) fn record_outcome(&self, digest: Digest, outcome: CopyState) -> bool {
        let mut state = self.state.lock();
        let before = state.open.get(&digest).map(|open| open.blob.state);
        if before != Some(outcome) && (before.is_some() || outcome == CopyState::Unrecoverable) {
            self.metrics.repaired.inc_by(u64::from(outcome == CopyState::Repaired));
            self.change(&mut state, digest, outcome);
        }
        before == Some(CopyState::Unrecoverable) && outcome != CopyState::Unrecoverable
    }

    /// Returns an integrity report with only the damage fields filled in.
    pub(crate) fn report(&self) -> IntegrityReport {
        let state = self.state.lock();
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

    /// Sets a blob's state and queues its event. Returns `false` if there is no room to track the blob.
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
}

impl State {
    fn schedule(&mut self, digest: Digest) {
        if self.unscheduled.len() < MAX_OPEN {
            self.unscheduled.push(digest);
        }
    }
}
