//! Before a ring without a drained node settles, each owner reads its copies of the blobs that the drained node holds. A damaged
//! copy is then still repaired from that node, which may have the last good one.

use std::{collections::BTreeSet, sync::atomic::Ordering};

use flotilla_base::{NodeId, causes};
use flotilla_registry::NodeState;
use flotilla_runtime::Throttle;

use crate::{Phase, Replicas, run_error::RunError, walk::Walk};

impl Replicas {
    /// Returns whether all those copies were read. A damaged one is missing from then on. This may take hours, so it comes
    /// after the copying, and stops when the ring changes: blobs with a single copy must not wait for it.
    pub(crate) async fn verify_succession(&self, epoch: u64) -> Result<bool, RunError> {
        let leaving = self.leaving_nodes();
        if leaving.is_empty() || self.verified_epoch.load(Ordering::Relaxed) == epoch {
            return Ok(true);
        }
        self.tell(|progress| progress.phase = Phase::Verifying);
        let throttle = Throttle::new(self.config.scrub_bytes_per_second);
        let (mut walk, mut answering) = (Walk::new(), leaving.clone());
        while let Some(held) = self.next_held(&mut walk).await? {
            let holders = self.transfer.census(&mut answering, &held).await;
            for ((digest, _), holders) in held.iter().zip(holders) {
                if self.epoch() != epoch {
                    return Ok(false);
                }
                // A node that does not answer may hold any of them.
                if !holders.is_empty() || answering != leaving {
                    if let Err(error) = self.transfer.blobs().scrub(digest, &throttle).await {
                        tracing::warn!(%digest, error = causes(&error), "a drain waits for a blob that cannot be read");
                        self.tell(|progress| progress.failed_blobs += 1);
                        return Ok(false);
                    }
                    self.tell(|progress| progress.verified_blobs += 1);
                }
            }
        }
        self.verified_epoch.store(epoch, Ordering::Relaxed);
        self.tell(|progress| progress.phase = Phase::Copying);
        Ok(true)
    }

    /// Returns the nodes that have lost their share, by a drain or by a weight of 0.
    fn leaving_nodes(&self) -> BTreeSet<NodeId> {
        let cluster = &self.view.load().cluster;
        let leaving = cluster.present().filter(|node| node.weight() == 0 && node.record.state != NodeState::Joining);
        leaving.map(|node| node.id()).collect()
    }
}
