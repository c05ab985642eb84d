//! The part of garbage collection that every node runs. It scans the local blobs and passes the surplus ones to
//! `Transfer::remove_local`, which makes the final checks and deletes them.

use std::{
    sync::atomic::{AtomicBool, Ordering},
    time::Duration,
};

use flotilla_oci::Digest;
use flotilla_runtime::BoxFuture;
use flotilla_transfer::{Barrier, REMOVALS_MOST, Removal, Surplus};

use super::{Collection, PAGE, PAUSE};
use crate::{Govern, run_error::RunError};

struct Gate<'a> {
    group: &'a dyn Govern,
    grace: Duration,
    /// Whether the last read barrier failed, so that the local state may be too old to delete anything.
    is_shut: AtomicBool,
}

impl Barrier for Gate<'_> {
    fn pass(&self) -> BoxFuture<'_, bool> {
        Box::pin(async {
            let passes = self.group.barrier().await;
            self.is_shut.store(!passes, Ordering::Relaxed);
            passes
        })
    }

    fn grace(&self) -> Duration {
        self.grace
    }
}

impl Collection {
    pub(super) async fn sweep(&self) -> Result<(), RunError> {
        // With a wrong clock, new files could be mistaken for old ones.
        if self.group.is_clock_wrong() {
            return Ok(());
        }
        self.transfer.remove_left(self.grace()).await;
        let gate = Gate { group: &*self.group, grace: self.grace(), is_shut: AtomicBool::new(false) };
        let (mut from, mut offered) = (Some(0), Vec::new());
        let (mut unreferenced, mut moved) = (0, 0);
        while let Some(at) = from {
            let page = self.transfer.surplus(at, PAGE)?;
            from = page.next;
            offered.extend(page.blobs);
            if offered.len() >= REMOVALS_MOST || from.is_none() {
                for batch in offered.chunks(REMOVALS_MOST) {
                    for surplus in self.offer(batch, &gate).await {
                        match surplus {
                            Surplus::Unreferenced => unreferenced += 1,
                            Surplus::Moved => moved += 1,
                        }
                    }
                }
                offered.clear();
            }
            if gate.is_shut.load(Ordering::Relaxed) {
                break;
            }
            tokio::time::sleep(PAUSE).await;
        }
        if unreferenced + moved > 0 {
            tracing::info!(unreferenced, moved, "removed blobs that this node no longer has to keep");
        }
        Ok(())
    }

    /// Tries to delete a batch of surplus blobs. Returns the reason for each blob that was deleted.
    async fn offer(&self, batch: &[(Digest, Surplus)], gate: &Gate<'_>) -> Vec<Surplus> {
        let digests: Vec<Digest> = batch.iter().map(|(digest, _)| *digest).collect();
        let removals = self.transfer.remove_local(&digests, gate).await;
        let removed = batch.iter().zip(removals).filter(|(_, removal)| *removal == Removal::Removed);
        let removed: Vec<Surplus> = removed.map(|((_, surplus), _)| *surplus).collect();
        removed.iter().for_each(|surplus| self.removed.inc(*surplus));
        removed
    }
}
