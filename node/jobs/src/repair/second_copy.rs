//! Replaces the second copy of a push whose node is gone. The blob's keepers cannot if they are full or silent.

use flotilla_base::{ByteLen, NodeId, causes};
use flotilla_oci::Digest;

use super::copy_check::MIN_COPIES;
use crate::{Replicas, run_error::RunError};

impl Replicas {
    /// Has any other node store those of `blobs` that only this node has.
    pub(super) async fn give_second_copies(&self, blobs: Vec<(Digest, ByteLen)>) -> Result<(), RunError> {
        let mut held = Vec::new();
        for (digest, len) in blobs {
            held.extend(self.transfer.holds(&digest).await?.then_some((digest, len)));
        }
        let elsewhere = self.transfer.survey_all_nodes(&Vec::from_iter(held.iter().map(|it| it.0))).await;
        for ((digest, len), _) in held.into_iter().zip(elsewhere).filter(|(_, found)| found.holders.is_empty()) {
            self.throttle.acquire(len.0).await;
            if let Err(error) = Box::pin(self.transfer.reach_write_quorum(&digest, len)).await {
                tracing::debug!(%digest, error = causes(&error), "failed to give a blob its second copy");
            }
        }
        Ok(())
    }

    /// Copies a blob with one holder to this node, if it fits below the high watermark. Returns whether it has two now.
    pub(super) async fn take_second_copy_if_room(&self, digest: &Digest, len: ByteLen, holders: &[NodeId]) -> bool {
        let Some(_admission) = self.admit_unplanned_copy(len).await else { return false };
        self.throttle.acquire(len.0).await;
        self.keep_second_copy(digest, len, holders).await
    }

    /// Copies the blob to this node if `holders` are too few. Returns whether nothing is left to do.
    pub(super) async fn keep_second_copy(&self, digest: &Digest, len: ByteLen, holders: &[NodeId]) -> bool {
        if holders.len() >= MIN_COPIES || holders.contains(&self.node) {
            return true;
        }
        let copied = self.transfer.replicate(digest, len, holders).await;
        if let Err(error) = &copied {
            tracing::debug!(%digest, error = causes(error), "failed to take the second copy of a blob");
        }
        copied.is_ok()
    }
}
