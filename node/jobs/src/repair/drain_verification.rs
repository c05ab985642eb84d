//! Verifies copies before a node is drained from the cluster. The remaining nodes read their own copies of that node's
//! blobs. A damaged copy can then still be repaired from the draining node, which may have the last good one.

use std::{collections::BTreeSet, sync::atomic::Ordering};

use flotilla_base::{NodeId, causes};
use flotilla_registry::NodeState;
use flotilla_runtime::Throttle;

use crate::{RepairPhase, Replicas, repair::walk::Walk, run_error::RunError};

impl Replicas {
    /// Verifies this node's copy of each blob that a leaving node is about to give up. A damaged copy counts as missing
    /// afterwards. Returns `false` if some copies could not be checked.
    ///
    /// Verifying can take hours, and must not delay the repair of blobs that have only one copy. So it runs after
    /// missing blobs have been copied, and it stops when the hash ring changes.
    pub(crate) async fn verify_before_drain(&self, epoch: u64) -> Result<bool, RunError> {
        let leaving = self.leaving_nodes();
        if leaving.is_empty() || self.verified_epoch.load(Ordering::Relaxed) == epoch {
            return Ok(true);
        }
        self.update_progress(|progress| progress.phase = RepairPhase::Verifying);
        let throttle = Throttle::new(self.config.scrub_bytes_per_second);
        let (mut walk, mut answering) = (Walk::new(), leaving.clone());
        while let Some(stored) = self.next_stored(&mut walk).await? {
            let holders = self.transfer.census(&mut answering, &stored).await;
            for ((digest, _), holders) in stored.iter().zip(holders) {
                if self.epoch() != epoch {
                    return Ok(false);
                }
                // Verify the blob if a leaving node has it. If a leaving node does not respond, assume that it has
                // every blob.
                if !holders.is_empty() || answering != leaving {
                    if let Err(error) = self.transfer.blobs().scrub(digest, &throttle).await {
                        tracing::warn!(%digest, error = causes(&error), "failed to verify a blob; the drain cannot finish yet");
                        self.update_progress(|progress| progress.failed_blobs += 1);
                        return Ok(false);
                    }
                    self.update_progress(|progress| progress.verified_blobs += 1);
                }
            }
        }
        self.verified_epoch.store(epoch, Ordering::Relaxed);
        self.update_progress(|progress| progress.phase = RepairPhase::Copying);
        Ok(true)
    }

    /// Returns the nodes that are giving up their blobs, because they are being drained or their weight was set to 0.
    fn leaving_nodes(&self) -> BTreeSet<NodeId> {
        let cluster = &self.view.load().cluster;
        let leaving = cluster.present().filter(|node| node.weight() == 0 && node.record.state != NodeState::Joining);
        leaving.map(|node| node.id()).collect()
    }
}
