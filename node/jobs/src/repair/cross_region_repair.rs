//! Repairs missing replicas of blobs that only other regions still have.
//!
//! These copies are slow, because they run one at a time and have a bandwidth limit. So they run separately from the
//! repairs within the region, and do not delay those.
//!
//! For each blob, only one node of the region fetches it from outside. The region's other nodes copy it from that node.

use std::{
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use flotilla_runtime::Periodic;
use flotilla_transfer::StoreOutcome;

use crate::{
    repair::{plan::RepairAction, replicas::Replicas, walk::Walk},
    run_error::RunError,
};

/// The delay between a push and the repair pass that it triggers, so that a series of pushes shares one pass.
const DEBOUNCE: Duration = Duration::from_secs(5);

impl Replicas {
    /// Copies missing blobs from other regions until the node stops. A pass runs at startup, after a push or a change
    /// of the hash ring, and at the regular repair interval.
    pub(crate) async fn run_cross_region_repair(self: Arc<Self>) {
        let drain = self.host.tasks.drain();
        let interval = Duration::from_secs(self.config.every_seconds.max(1));
        let (mut view, mut seen) = (self.view.clone(), 0);
        let mut job = Periodic::begin(&self.host, "cross_region_repair", self.config.period());
        loop {
            tokio::select! {
                () = drain.begun() => return,
                () = tokio::time::sleep(interval) => {}
                () = async {
                    self.wake_cross_region.notified().await;
                    tokio::time::sleep(DEBOUNCE).await;
                } => {}
                moved = view.wait_until(|view| view.cluster.map.epoch() != seen) => if moved.is_none() {
                    return;
                },
            }
            seen = self.view.load().cluster.map.epoch();
            let walked = tokio::select! {
                () = drain.begun() => return,
                walked = self.copy_from_other_regions() => walked,
            };
            // Only a run reports the share of the ring, a lack of room, and the blobs that are left.
            let progress = self.progress().load();
            let has_backlog = progress.phase.lacks_room() || progress.repair.blobs_left() > 0;
            if self.is_awaited(seen) || has_backlog || matches!(walked, Ok(false)) {
                self.run_now();
            }
            match walked {
                Ok(true) => job.succeeded(),
                Ok(false) => {}
                Err(error) => {
                    let error = &error as &dyn std::error::Error;
                    tracing::warn!(error, "failed to copy required replicas from other regions");
                }
            }
        }
    }

    /// Returns whether every copy succeeded.
    async fn copy_from_other_regions(&self) -> Result<bool, RunError> {
        // A change of the ring starts this pass before the repair run has measured the room.
        self.measure_spare_room().await?;
        let (mut walk, mut is_complete, mut lacks_room) = (Walk::new(), true, false);
        while let Some(mut page) = self.next_missing(&mut walk).await? {
            is_complete &= !page.iter().any(|it| it.is_durable && it.action() == RepairAction::HoldersUnreachable);
            page.retain(|missing| {
                missing.action() == RepairAction::CopyThrottled && self.transfer.is_region_head(&missing.digest)
            });
            // Start with the blobs that have the fewest copies. Among those, copy the small ones first, so that many
            // blobs are safe early.
            page.sort_by_key(|missing| (missing.holders.len(), missing.len));
            for copy in page {
                // Replication or a pull may have fetched the blob in the meantime.
                if self.transfer.holds(&copy.digest).await?
                    || !copy.is_durable && !self.transfer.has_room_for_copy(copy.len).await?
                {
                    continue;
                }
                let Some(_admission) = self.admit_copy(&copy).await else {
                    is_complete = false;
                    continue;
                };
                let Some(bytes_per_second) = self.limiter.acquire(copy.len, &copy.holders).await else { continue };
                let (digest, len) = (&copy.digest, copy.len);
                match self.transfer.store_throttled_on(self.node, digest, len, &copy.holders, bytes_per_second).await {
                    StoreOutcome::Stored => {
                        self.metrics.copied_bytes.inc_by(len.0);
                    }
                    kept => {
                        self.metrics.failures.inc();
                        is_complete = false;
                        lacks_room |= kept == StoreOutcome::Full && copy.is_durable;
                        tracing::debug!(%digest, ?kept, "failed to copy a blob from another region");
                    }
                }
            }
        }
        self.lacks_room_for_throttled.store(lacks_room, Ordering::Relaxed);
        Ok(is_complete)
    }
}
