//! Copies an image's blobs into a region.
//!
//! The region's hash ring assigns each blob to a list of nodes. The first node on that list fetches the blob from the
//! nearest node that has it. The others copy it from the first, so that it travels between regions only once.

use std::sync::Arc;

use flotilla_base::{ByteLen, NodeId};
use flotilla_oci::Digest;
use flotilla_registry::ReplicationFailure;
use flotilla_runtime::panics;
use flotilla_state::{ReplicationOutcome, ReplicationReport, WaitingImage};
use flotilla_transfer::{COPIES, StoreOutcome, SurveyResult, blob_key, uses_bucket};
use tokio::task::JoinSet;

use super::Replication;

/// Number of retries for a cached image when no node has one of its blobs. After that, its replication is reported as
/// failed.
///
/// A pull may still be fetching the blob. The retries take over a minute, which gives that pull time to finish.
const MISSING_BLOB_ATTEMPTS: u32 = 4;

/// An image that this node has to replicate to its region.
pub(super) struct ReplicationTask {
    pub(super) image: WaitingImage,
    pub(super) region: String,
    pub(super) incarnation: u64,
    /// Number of earlier attempts.
    pub(super) attempts: u32,
    pub(super) is_cached: bool,
    /// The config and layer blobs, without duplicates, in copy order.
    pub(super) blobs: Vec<(Digest, ByteLen)>,
}

/// Why a blob was not copied. If several blobs of an image fail, only the most specific reason is reported. The
/// variants are ordered from least to most specific.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum CopyFailure {
    Unreachable,
    Failed,
    /// All nodes responded, and none has the blob.
    Missing,
    Full,
}

impl ReplicationTask {
    fn outcome(&self, worst: Option<CopyFailure>) -> ReplicationOutcome {
        match worst {
            None => ReplicationOutcome::Complete,
            Some(CopyFailure::Full) => ReplicationOutcome::Failed(ReplicationFailure::StorageFull),
            Some(CopyFailure::Missing) if !self.is_cached || self.attempts >= MISSING_BLOB_ATTEMPTS => {
                ReplicationOutcome::Failed(ReplicationFailure::LayersMissing)
            }
            // Report a failed copy only if this was already a retry. The first attempt may fail simply because the
            // sending node died in the middle of a blob.
            Some(CopyFailure::Failed) if self.attempts > 0 => {
                ReplicationOutcome::Failed(ReplicationFailure::CopyFailed)
            }
            Some(CopyFailure::Unreachable | CopyFailure::Missing | CopyFailure::Failed) => ReplicationOutcome::NotYet,
        }
    }
}

impl Replication {
    /// Replicates one image and returns the report. If this is cancelled, the blobs copied so far are kept.
    pub(super) async fn replicate_image(self: Arc<Self>, task: ReplicationTask) -> ReplicationReport {
        let worst = self.copy_all(&task).await.err();
        let outcome = task.outcome(worst);
        let ReplicationTask { image, region, incarnation, .. } = task;
        tracing::debug!(repository = %image.repository, digest = %image.digest, %region, ?outcome, "replicated an image");
        ReplicationReport { region, image, incarnation, outcome }
    }

    async fn copy_all(self: &Arc<Self>, task: &ReplicationTask) -> Result<(), CopyFailure> {
        let digests: Vec<Digest> = task.blobs.iter().map(|(digest, _)| *digest).collect();
        let surveyed = self.transfer.survey(&digests).await;
        let (mut copies, mut result) = (JoinSet::new(), Ok(()));
        for ((digest, len), surveyed) in task.blobs.iter().copied().zip(surveyed) {
            // `acquire_owned` cannot fail, because the semaphore is never closed.
            let Ok(slot) = self.copy_slots.clone().acquire_owned().await else { return Err(CopyFailure::Unreachable) };
            if !self.is_still_wanted(task) {
                return Err(CopyFailure::Unreachable);
            }
            let (job, region) = (self.clone(), task.region.clone());
            copies.spawn(async move {
                let _slot = slot;
                job.copy(&region, digest, len, surveyed).await
            });
        }
        while let Some(ended) = copies.join_next().await {
            result = worse(result, panics::propagate(ended).unwrap_or(Err(CopyFailure::Failed)));
        }
        result
    }

    /// Returns whether the image is still queued and wanted. The image or its rule may have been deleted since the task
    /// started.
    fn is_still_wanted(&self, task: &ReplicationTask) -> bool {
        let view = self.view.load();
        let ReplicationTask { image, region, .. } = task;
        let record = view.tables().replication(&image.repository, &image.digest, region);
        record.is_ok_and(|record| record.is_some_and(|record| record.wanted_at == image.wanted_at))
            && view.wanted_regions(Some(&image.repository)).contains(region)
    }

    async fn copy(
        &self,
        region: &str,
        digest: Digest,
        len: ByteLen,
        surveyed: SurveyResult,
    ) -> Result<(), CopyFailure> {
        let SurveyResult { mut holders, mut is_complete, .. } = surveyed;
        let view = self.view.load();
        let is_in_bucket = view.is_in_bucket(&digest);
        if is_in_bucket && uses_bucket(&view.cluster.map, view.bucket(), region) {
            return Ok(());
        }
        drop(view);
        if matches!(self.transfer.holds(&digest).await, Ok(true)) {
            holders.insert(0, self.node);
        }
        if holders.is_empty()
            && let Some(everybody) = self.transfer.survey_all_nodes(&[digest]).await.pop()
        {
            SurveyResult { holders, is_complete, .. } = everybody;
        }
        if holders.is_empty() && is_in_bucket {
            let copied = self.transfer.replicate(&digest, self.known_len(&digest), &[]).await;
            copied.map_err(|error| if error.is_disk_full() { CopyFailure::Full } else { CopyFailure::Unreachable })?;
            holders.push(self.node);
        }
        if holders.is_empty() {
            return Err(if is_complete { CopyFailure::Missing } else { CopyFailure::Unreachable });
        }
        let cluster = self.view.load().cluster.clone();
        let is_in_region = |node: &NodeId| cluster.map.region_of(*node) == Some(region);
        let mut result = Ok(());
        for owner in cluster.map.owners(region, blob_key(&digest), COPIES).iter() {
            if holders.contains(&owner) {
                continue;
            }
            let is_cross_region = !holders.iter().any(is_in_region);
            let kept = match self.limiter.acquire(self.known_len(&digest), &holders).await {
                Some(bytes_per_second) => {
                    self.transfer.store_throttled_on(owner, &digest, len, &holders, bytes_per_second).await
                }
                None => self.transfer.store_on(owner, &digest, len, &holders).await,
            };
            let copied = match kept {
                StoreOutcome::Stored => {
                    if is_cross_region {
                        self.metrics.copied(len);
                    }
                    holders.insert(0, owner);
                    Ok(())
                }
                StoreOutcome::Full => Err(CopyFailure::Full),
                StoreOutcome::Failed => Err(CopyFailure::Failed),
                StoreOutcome::Unreachable => Err(CopyFailure::Unreachable),
            };
            // Remember a failure, but continue with the region's next node. If that node gets the blob, the failed node
            // can later copy it from within the region.
            result = worse(result, copied);
        }
        // A further node of the region makes up for an owner that is down.
        let has_copies = holders.iter().filter(|holder| is_in_region(holder)).count() >= COPIES;
        if has_copies && result == Err(CopyFailure::Unreachable) { Ok(()) } else { result }
    }

    /// Returns the blob's length from the replicated state, or zero if it is unknown.
    ///
    /// The size in the manifest is not used, because it is unverified. Bandwidth between regions is reserved by length,
    /// so a huge fake size could block it for years.
    fn known_len(&self, digest: &Digest) -> ByteLen {
        let record = self.view.load().tables().blob(digest);
        record.ok().flatten().and_then(|record| record.size).unwrap_or_default()
    }
}

fn worse(one: Result<(), CopyFailure>, other: Result<(), CopyFailure>) -> Result<(), CopyFailure> {
    match one.err().max(other.err()) {
        Some(worst) => Err(worst),
        None => Ok(()),
    }
}
