//! Lets a node locate and copy the blobs that it must keep, independently of client pulls. Only other nodes and the
//! bucket are contacted, never an upstream.

use std::{collections::BTreeSet, sync::Arc};

use flotilla_base::{ByteLen, NodeId};
use flotilla_oci::Digest;
use flotilla_storage::{BlobStore, StorageError};
use flotilla_upstream::Priority;

use crate::{
    SurveyResult, Transfer, TransferError,
    cluster::SurveyScope,
    fill::{FillStage, join::FillRequest, plan::FillRole, task::MAX_FILLS_FOR_REPLICAS, urgency::Urgency},
    transfer::MAX_JOIN_ATTEMPTS,
};

impl Transfer {
    /// Finds out which other nodes have a complete copy of each blob, in the order of `digests`. Asks only a blob's
    /// present and former owners, and the nodes that its record lists. Cancel safe.
    pub async fn survey(&self, digests: &[Digest]) -> Vec<SurveyResult> {
        self.core.cluster.survey(digests, SurveyScope::ReadSet).await
    }

    /// Like [`Transfer::survey`], but asks only the nodes of this region.
    pub async fn survey_region(&self, digests: &[Digest]) -> Vec<SurveyResult> {
        self.core.cluster.survey(digests, SurveyScope::LocalRegion).await
    }

    /// Like [`Transfer::survey`], but asks every node, and so also finds edge copies.
    pub async fn survey_all_nodes(&self, digests: &[Digest]) -> Vec<SurveyResult> {
        self.core.cluster.survey(digests, SurveyScope::AllNodes).await
    }

    /// Returns the blobs of which no complete copy was found. Checks this node, the bucket's records, and the nodes
    /// that a pull would ask.
    ///
    /// # Errors
    /// [`TransferError::Storage`] if the local store fails.
    pub async fn stored_nowhere(&self, digests: BTreeSet<Digest>) -> Result<BTreeSet<Digest>, TransferError> {
        let mut not_here = Vec::new();
        for digest in digests {
            if !self.holds(&digest).await? && !self.is_in_bucket(&digest) {
                not_here.push(digest);
            }
        }
        let surveyed = self.survey(&not_here).await;
        let unfound = not_here.into_iter().zip(surveyed).filter(|(_, surveyed)| surveyed.holders.is_empty());
        let mut nowhere: BTreeSet<Digest> = unfound.map(|(digest, _)| digest).collect();
        let doubtful = Vec::from_iter(nowhere.iter().copied().filter(|digest| self.core.cluster.was_stored(digest)));
        for (digest, surveyed) in doubtful.iter().zip(self.survey_all_nodes(&doubtful).await) {
            if !surveyed.holders.is_empty() {
                nowhere.remove(digest);
            }
        }
        Ok(nowhere)
    }

    /// Returns whether it is certain that the blob has no copy: all nodes have answered, and neither they nor the
    /// bucket have one. Cancel safe.
    pub async fn is_missing_everywhere(&self, digest: &Digest) -> bool {
        // Try a quick search before asking every node. It ends as soon as it finds a copy in this region.
        if self.is_in_bucket(digest)
            || self.holds(digest).await.unwrap_or(true)
            || self.core.cluster.holders(digest).await.iter().any(|holder| holder.is_complete())
        {
            return false;
        }
        self.survey_all_nodes(&[*digest]).await.iter().all(|found| found.is_complete && found.holders.is_empty())
    }

    /// Waits until a node that was suspected to be down answers again.
    pub async fn wait_for_node_recovery(&self) {
        let mut health = self.core.cluster.health.clone();
        let mut now = health.load();
        while let Some(next) = health.changed().await {
            if now.iter().any(|(node, peer)| peer.suspect && !next.is_suspect(node)) {
                return;
            }
            now = next;
        }
        std::future::pending::<()>().await;
    }

    /// Returns this node's blob store.
    pub fn blobs(&self) -> &BlobStore {
        &self.core.blobs
    }

    /// Returns whether the complete blob is stored on this node. This is cheap and does not affect the eviction order.
    ///
    /// # Errors
    /// [`TransferError::Storage`] if the local store fails.
    pub async fn holds(&self, digest: &Digest) -> Result<bool, TransferError> {
        Ok(self.core.blobs.is_complete(digest).await? && !self.core.blobs.needs_new_copy(digest).await)
    }

    /// Returns whether a replica of `len` bytes fits on this node.
    ///
    /// Edge copies count as free space, because they can be evicted. All other blobs count as used space.
    ///
    /// # Errors
    /// [`TransferError::Storage`] if the local store fails.
    pub async fn has_room_for_copy(&self, len: ByteLen) -> Result<bool, TransferError> {
        Ok(self.core.blobs.has_room_for_copy(len).await?)
    }

    /// Copies the blob to this node from one of `holders`, which are tried in order, or else from the bucket. If its
    /// fill is running, waits for that instead. Cancel safe.
    ///
    /// If all holders are in other regions, the region head fetches the blob, and this node copies from it. So the blob
    /// travels between regions only once.
    ///
    /// # Errors
    /// - [`TransferError::NotFound`] if no holder sent the blob.
    /// - An error for which [`TransferError::is_disk_full`] is true if there is no room.
    pub async fn replicate(&self, digest: &Digest, len: ByteLen, holders: &[NodeId]) -> Result<(), TransferError> {
        let cluster = &self.core.cluster;
        if let Some(nearest) = holders.first()
            && !holders.iter().any(|holder| cluster.is_in_region(*holder))
        {
            cluster.add_hint(digest, *nearest);
            match self.copy_blob(digest, Some(len), FillRole::Requester, false, None).await {
                // The region head did not find the blob. It looks only on the nodes where the hash rings place the
                // blob, so it may have missed `holders`. Ask them directly below.
                Err(TransferError::NotFound(_)) => {}
                taken => return taken,
            }
        }
        self.copy_from_holders(digest, len, holders, false, None).await
    }

    /// Like [`Transfer::replicate`], but leaves no copy on the region head, which may have no room for one.
    ///
    /// # Errors
    /// As [`Transfer::replicate`].
    pub async fn replicate_directly(
        &self,
        digest: &Digest,
        len: ByteLen,
        holders: &[NodeId],
    ) -> Result<(), TransferError> {
        self.copy_from_holders(digest, len, holders, false, None).await
    }

    /// Copies the blob directly from one of `holders`. Unlike [`Transfer::replicate`], this may copy from another
    /// region.
    ///
    /// - `with_owners`: also forward the arriving bytes to the blob's other owners in this region.
    /// - `rate_limit`: the maximum bytes per second. The limit is lifted when a client waits for the blob.
    pub(crate) async fn copy_from_holders(
        &self,
        digest: &Digest,
        len: ByteLen,
        holders: &[NodeId],
        with_owners: bool,
        rate_limit: Option<ByteLen>,
    ) -> Result<(), TransferError> {
        let role = FillRole::Replica(holders.iter().copied().collect());
        self.copy_blob(digest, Some(len), role, with_owners, rate_limit).await
    }

    /// Copies a blob from other nodes or the bucket, even if the replicated state has no record of it. For example, a
    /// disaster recovery can lose the record of a pushed layer while its file remains.
    ///
    /// Returns the blob's length, or `None` if no reachable node has it. Also marks the blob as just used, so that
    /// garbage collection leaves it alone for a while. Cancel safe.
    ///
    /// # Errors
    /// As [`Transfer::replicate`].
    pub async fn copy_unrecorded(&self, digest: &Digest) -> Result<Option<ByteLen>, TransferError> {
        if !self.holds(digest).await? {
            let surveyed = self.survey_all_nodes(&[*digest]).await.pop();
            let holders = surveyed.map(|surveyed| surveyed.holders).unwrap_or_default();
            if holders.is_empty() {
                return self.copy_stray(digest).await;
            }
            self.copy_blob(digest, None, FillRole::Replica(holders.into_iter().collect()), false, None).await?;
        }
        Ok(self.core.blobs.touch(digest).await?)
    }

    /// Copies a blob from other nodes, without contacting an upstream. The fill is a separate task and continues for a
    /// while if this future is dropped.
    async fn copy_blob(
        &self,
        digest: &Digest,
        len: Option<ByteLen>,
        role: FillRole,
        with_owners: bool,
        rate_limit: Option<ByteLen>,
    ) -> Result<(), TransferError> {
        let core = &self.core;
        for _ in 0..MAX_JOIN_ATTEMPTS {
            if core.blobs.is_complete(digest).await? && core.blobs.locked_copy(digest).await.is_none() {
                return Ok(());
            }
            if let Some(mut flight) = core.fills.follow(digest)
                && core.fill_of(digest).is_some_and(|fill| fill.proof_origin.is_some())
            {
                // A proof fill cannot use other nodes' copies. Replication is not urgent, so wait for it to end.
                while flight.changed().await.is_ok() {}
                continue;
            }
            if core.fills.len() >= MAX_FILLS_FOR_REPLICAS {
                return Err(TransferError::Busy);
            }
            let ask = FillRequest {
                digest: *digest,
                len,
                origins: &[],
                priority: Priority::Anonymous,
                proof_origin: None,
                urgency: Urgency::Cluster,
                role,
                rate_limit,
            };
            let Some(mut joined) = self.join_or_start(&ask, None).await? else { continue };
            if joined.started
                && with_owners
                && let Some(len) = len
            {
                core.cluster.notify_owners(digest, len);
            }
            core.blobs.unless_hung(async { while joined.flight.changed().await.is_ok() {} }).await?;
            let stage = joined.follow.fill().stage().borrow().clone();
            match stage {
                FillStage::Complete => return Ok(()),
                FillStage::PassThrough(_) => {
                    return Err(TransferError::Storage(Arc::new(StorageError::Full { digest: *digest })));
                }
                FillStage::Failed(Some(error)) => return Err(error),
                FillStage::Failed(None) if joined.started => return Err(TransferError::NotFound(*digest)),
                // This request joined a fill that did not store the blob. Try again, because it may know other holders.
                FillStage::Failed(None) | FillStage::Paused | FillStage::Deciding | FillStage::Streaming => {}
            }
        }
        Err(TransferError::Busy)
    }
}
