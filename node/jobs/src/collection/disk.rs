//! The part of garbage collection that every node runs. It scans the local blobs and passes the surplus ones to
//! `Transfer::remove_local`, which makes the final checks and deletes them.

use std::{
    sync::atomic::{AtomicBool, Ordering},
    time::Duration,
};

use flotilla_base::Timestamp;
use flotilla_oci::Digest;
use flotilla_runtime::BoxFuture;
use flotilla_transfer::{MAX_REMOVAL_BATCH, Removal, RemovalBarrier, Surplus};

use super::{Collection, PAGE_PAUSE, PAGE_SIZE};
use crate::run_error::RunError;

/// The time that all nodes get, once there is a majority again, to record what they cached without one.
const RECORDING_TIME: Duration = Duration::from_secs(300);
/// The value of `Collection::unrecorded_until` while there is no majority.
pub(super) const UNTIL_FURTHER_NOTICE: Timestamp = Timestamp(u64::MAX);

struct DeletionBarrier<'a> {
    job: &'a Collection,
    /// Whether the last attempt to catch up with the leader failed. The local state may then be too old to decide what
    /// to delete.
    has_failed: AtomicBool,
}

impl RemovalBarrier for DeletionBarrier<'_> {
    fn pass(&self) -> BoxFuture<'_, bool> {
        Box::pin(async {
            let passes = self.job.group.barrier().await;
            let until = &self.job.unrecorded_until;
            if passes {
                let recorded_at = self.job.host.clock.now().plus(self.job.grace().min(RECORDING_TIME));
                until.fetch_min(recorded_at.0, Ordering::Relaxed);
            } else {
                until.store(UNTIL_FURTHER_NOTICE.0, Ordering::Relaxed);
            }
            self.has_failed.store(!passes, Ordering::Relaxed);
            passes
        })
    }

    fn grace(&self) -> Duration {
        let may_be_unrecorded = self.job.host.clock.now().0 < self.job.unrecorded_until.load(Ordering::Relaxed);
        if may_be_unrecorded { Duration::MAX } else { self.job.grace() }
    }
}

impl Collection {
    pub(super) async fn sweep(&self) -> Result<(), RunError> {
        self.transfer.remove_stale_partials(self.grace()).await;
        let barrier = DeletionBarrier { job: self, has_failed: AtomicBool::new(false) };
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
