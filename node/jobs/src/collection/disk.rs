//! The part of garbage collection that every node runs. It scans the local blobs and passes the surplus ones to
//! `Transfer::remove_local`, which makes the final checks and deletes them.

use std::{
    sync::atomic::{AtomicBool, Ordering},
    time::Duration,
};

use flotilla_oci::Digest;
use flotilla_runtime::BoxFuture;
use flotilla_transfer::{MAX_REMOVAL_BATCH, Removal, RemovalBarrier, Surplus};

use super::{Collection, PAGE_PAUSE, PAGE_SIZE};
use crate::{RaftGroup, run_error::RunError};

/// The name of the periodic job.
pub(super) const JOB: &str = "disk_collection";
/// The time that all nodes get, once there is a majority again, to record what they cached without one.
const RECORDING_TIME: Duration = Duration::from_secs(300);

struct DeletionBarrier<'a> {
    group: &'a dyn RaftGroup,
    grace: Duration,
    /// Whether the last attempt to catch up with the leader failed. The local state may then be too old to decide what
    /// to delete.
    has_failed: AtomicBool,
}

impl RemovalBarrier for DeletionBarrier<'_> {
    fn pass(&self) -> BoxFuture<'_, bool> {
        Box::pin(async {
            let passes = self.group.barrier().await;
            self.has_failed.store(!passes, Ordering::Relaxed);
            passes
        })
    }

    fn grace(&self) -> Duration {
        self.grace
    }
}

impl Collection {
    /// Runs a walk that is due. No walk succeeds without a majority, so a long gap since the last success may have been
    /// an outage. A blob that was cached during it has no record yet, although its grace period is over.
    pub(super) async fn sweep_when_due(&self) -> Result<(), RunError> {
        let (now, longest_gap) = (self.host.clock.now(), self.grace().max(self.interval().saturating_mul(2)));
        if self.host.tasks.timetable().succeeded_at(JOB).is_some_and(|at| now.since(at) > longest_gap) {
            self.unrecorded_until.store(now.plus(self.grace().min(RECORDING_TIME)).0, Ordering::Relaxed);
        }
        self.sweep().await
    }

    pub(super) async fn sweep(&self) -> Result<(), RunError> {
        self.transfer.remove_stale_partials(self.grace()).await;
        let may_be_unrecorded = self.host.clock.now().0 < self.unrecorded_until.load(Ordering::Relaxed);
        let grace = if may_be_unrecorded { Duration::MAX } else { self.grace() };
        let barrier = DeletionBarrier { group: &*self.group, grace, has_failed: AtomicBool::new(false) };
        let (mut from, mut candidates) = (Some(0), Vec::new());
        let (mut unreferenced, mut moved) = (0, 0);
        while let Some(at) = from {
            let page = self.transfer.surplus(at, PAGE_SIZE)?;
            from = page.next;
            candidates.extend(page.blobs);
            if candidates.len() >= MAX_REMOVAL_BATCH || from.is_none() {
                for batch in candidates.chunks(MAX_REMOVAL_BATCH) {
                    for surplus in self.remove_batch(batch, &barrier).await {
                        match surplus {
                            Surplus::Unreferenced => unreferenced += 1,
                            Surplus::Moved => moved += 1,
                        }
                    }
                }
                candidates.clear();
            }
            if barrier.has_failed.load(Ordering::Relaxed) {
                break;
            }
            tokio::time::sleep(PAGE_PAUSE).await;
        }
        if unreferenced + moved > 0 {
            tracing::info!(unreferenced, moved, "removed blobs that this node no longer has to keep");
        }
        if barrier.has_failed.into_inner() { Err(RunError::NotCaughtUp) } else { Ok(()) }
    }

    /// Tries to delete a batch of blobs that this node no longer needs. For each deleted blob, returns why it was not
    /// needed.
    async fn remove_batch(&self, batch: &[(Digest, Surplus)], barrier: &DeletionBarrier<'_>) -> Vec<Surplus> {
        let digests: Vec<Digest> = batch.iter().map(|(digest, _)| *digest).collect();
        let removals = self.transfer.remove_local(&digests, barrier).await;
        let removed = batch.iter().zip(removals).filter(|(_, removal)| *removal == Removal::Removed);
        let removed: Vec<Surplus> = removed.map(|((_, surplus), _)| *surplus).collect();
        removed.iter().for_each(|surplus| self.removed.inc(*surplus));
        removed
    }
}
