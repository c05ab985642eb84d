//! Replaces the copy of another region's blob that may have gone with this node's predecessor. No repair does that,
//! because this region is no keeper of the blob.

use flotilla_base::{ByteLen, NodeId, causes};
use flotilla_oci::Digest;

use super::copy_check::MIN_COPIES;
use crate::Replicas;

impl Replicas {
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
