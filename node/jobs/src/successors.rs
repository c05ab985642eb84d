//! Before a ring without a drained node settles, each owner reads its copies of the blobs that the drained node holds. A damaged
//! copy is then still repaired from that node, which may have the last good one.

use std::{collections::BTreeSet, sync::atomic::Ordering};

use flotilla_base::NodeId;
use flotilla_registry::NodeState;
use flotilla_runtime::Throttle;
use flotilla_transfer::TransferError;

use crate::{Phase, Replicas, run::RunError, walk::Walk};

impl Replicas {
    /// Verifies once per ring epoch, and stops early when the ring changes. What it finds damaged is missing from then on.
    pub(crate) async fn verify_succession(&self, epoch: u64) -> Result<(), RunError> {
        let leaving = self.leaving_nodes();
        if leaving.is_empty() || !self.is_awaited(epoch) || self.verified_epoch.load(Ordering::Relaxed) == epoch {
            return Ok(());
        }
        self.tell(|progress| progress.phase = Phase::Verifying);
        let throttle = Throttle::new(self.config.scrub_bytes_per_second);
        let (mut walk, mut answering) = (Walk::new(), leaving.clone());
        while let Some(held) = self.next_held(&mut walk).await? {
            let holders = self.transfer.census(&mut answering, &held).await;
            for ((digest, _), holders) in held.iter().zip(holders) {
                if self.epoch() != epoch {
                    return Ok(());
                }
                // A node that does not answer may hold any of them.
                if !holders.is_empty() || answering != leaving {
                    self.transfer.blobs().scrub(digest, &throttle).await.map_err(TransferError::from)?;
                    self.tell(|progress| progress.verified_blobs += 1);
                }
            }
        }
        self.verified_epoch.store(epoch, Ordering::Relaxed);
        Ok(())
    }

    /// Returns the nodes that have lost their share, by a drain or by a weight of 0.
    fn leaving_nodes(&self) -> BTreeSet<NodeId> {
        let cluster = &self.view.load().cluster;
        let leaving = cluster.present().filter(|node| node.weight() == 0 && node.record.state != NodeState::Joining);
        leaving.map(|node| node.id()).collect()
    }
}
