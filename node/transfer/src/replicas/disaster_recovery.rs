//! Copies pushed blobs to the disaster recovery regions before the push is acknowledged, if `dr.sync` is set. Without
//! that setting, those regions copy the blobs on their own some time later. A blob that a node has made for other
//! regions is copied there in the same way.

use std::time::Duration;

use flotilla_base::{ByteLen, NodeId};
use flotilla_oci::Digest;
use futures_util::{StreamExt, future::join_all, stream::FuturesUnordered};
use tokio::time::{Instant, sleep_until};

use crate::{
    COPIES, StoreOutcome, Transfer, blob_key,
    cluster::{MAX_CANDIDATES, have::Holder, replica_requirement::is_recovery_region},
    replicas::availability::BUCKET_TIMEOUT,
    uses_bucket,
};

/// Maximum number of concurrent copies for one push.
const MAX_CONCURRENT_COPIES: usize = 4;
/// How often a waiting push asks how far its copies are.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);

/// A blob that one region must store.
struct RegionCopy {
    region: String,
    digest: Digest,
    len: ByteLen,
    /// The nodes that have the blob, in any region.
    holders: Vec<NodeId>,
}

impl Transfer {
    /// Makes sure that each disaster recovery region has two copies of each blob, and returns whether that succeeded. A
    /// region with only one node needs one copy.
    ///
    /// Cancel safe, but copying that has already started continues for a while.
    pub async fn sync_regions(&self, blobs: &[(Digest, ByteLen)]) -> bool {
        let cluster = &self.core.cluster;
        let nodes = cluster.nodes();
        // A rejoining node is not on the ring, so it can take no copy.
        let mut rejoining = nodes.for_recovery().filter(|node| !node.takes_part());
        if rejoining.any(|node| nodes.map.ring_members(&node.record.region).len() < COPIES) {
            return false;
        }
        let regions: Vec<&str> = nodes.map.regions().filter(|region| is_recovery_region(&nodes.map, region)).collect();
        if regions.is_empty() {
            return true;
        }
        let digests: Vec<Digest> = blobs.iter().map(|(digest, _)| *digest).collect();
        let mut copy_jobs = Vec::new();
        let (surveyed, objects) =
            tokio::join!(self.survey(&digests), self.are_objects_present(&digests, BUCKET_TIMEOUT));
        for (((digest, len), surveyed), is_in_bucket) in blobs.iter().zip(surveyed).zip(objects) {
            let mut holders = surveyed.holders;
            let view = cluster.view.load();
            let lacks = |region: &&&str| !is_in_bucket || !uses_bucket(&nodes.map, view.bucket(), region);
            let regions: Vec<&&str> = regions.iter().filter(lacks).collect();
            let is_only_in_bucket = is_in_bucket && holders.is_empty() && !regions.is_empty();
            if self.holds(digest).await.unwrap_or(false)
                || is_only_in_bucket && Box::pin(self.replicate(digest, *len, &[])).await.is_ok()
            {
                holders.push(cluster.node);
            }
            copy_jobs.extend(regions.into_iter().map(|region| RegionCopy {
                region: (*region).to_owned(),
                digest: *digest,
                len: *len,
                holders: holders.clone(),
            }));
        }
        for batch in copy_jobs.chunks(MAX_CONCURRENT_COPIES) {
            let mut in_flight: FuturesUnordered<_> =
                batch.iter().map(|copy_jobs| self.copy_to_region(copy_jobs)).collect();
            while let Some(is_there) = in_flight.next().await {
                if !is_there {
                    return false;
                }
            }
        }
        true
    }

    /// Copies a small blob to its homes in other regions, ahead of their replication queues. A region that does not
    /// take it fetches it later. Cancel safe.
    pub async fn copy_to_other_homes(&self, digest: Digest) {
        let (cluster, nodes) = (&self.core.cluster, self.core.cluster.nodes());
        let Ok(Some(record)) = cluster.view.load().tables().blob(&digest) else { return };
        let regions = Vec::from_iter(record.homes.iter().filter(|home| *home != cluster.region(&nodes.map)));
        let Some(len) = record.size.filter(|_| !regions.is_empty()) else { return };
        let mut holders = self.survey(&[digest]).await.pop().map(|surveyed| surveyed.holders).unwrap_or_default();
        holders.extend(self.holds(&digest).await.unwrap_or(false).then_some(cluster.node));
        let copy = |region: &String| RegionCopy { region: region.clone(), digest, len, holders: holders.clone() };
        let copies = Vec::from_iter(regions.into_iter().map(copy));
        join_all(copies.iter().map(|copy| self.copy_to_region(copy))).await;
    }

    /// Waits until this node is in a recovery region, and has had no room for a copy. With `dr.sync` that refuses the
    /// push, so no replication queue shows it. Cancel safe.
    pub async fn wait_for_refused_recovery_copy(&self) {
        self.core.refused_recovery_copy.notified().await;
    }

    pub(crate) fn note_refused_copy(&self) {
        let (cluster, nodes) = (&self.core.cluster, self.core.cluster.nodes());
        if is_recovery_region(&nodes.map, cluster.region(&nodes.map)) {
            self.core.refused_recovery_copy.notify_one();
        }
    }

    /// Like [`Transfer::sync_regions`], but gives up once no bytes have reached those regions for `patience`.
    pub async fn sync_regions_unless_stalled(&self, blobs: &[(Digest, ByteLen)], patience: Duration) -> bool {
        let stalled = async {
            let (mut most, mut deadline) = (None, Instant::now() + patience);
            while Instant::now() < deadline {
                sleep_until(deadline.min(Instant::now() + PROGRESS_INTERVAL)).await;
                let arrived = Some(self.bytes_in_recovery_regions(blobs).await);
                if most.is_some() && arrived > most {
                    deadline = Instant::now() + patience;
                }
                most = most.max(arrived);
            }
        };
        tokio::select! {
            biased;
            is_synced = self.sync_regions(blobs) => is_synced,
            () = stalled => false,
        }
    }

    /// Returns the total length of all complete and growing copies of `blobs` in the disaster recovery regions.
    async fn bytes_in_recovery_regions(&self, blobs: &[(Digest, ByteLen)]) -> u64 {
        let cluster = &self.core.cluster;
        let map = cluster.nodes().map.clone();
        let regions: Vec<&str> = map.regions().filter(|region| is_recovery_region(&map, region)).collect();
        let count = async |digest: &Digest| {
            let candidates =
                |region: &&str| map.candidates(region, blob_key(digest), MAX_CANDIDATES).as_slice().to_vec();
            let nodes: Vec<NodeId> = regions.iter().flat_map(candidates).collect();
            let own = if nodes.contains(&cluster.node) { self.core.blobs.available_len(digest).0 } else { 0 };
            own + cluster.holders_among(&nodes, digest).await.iter().map(Holder::prefix_len).sum::<u64>()
        };
        join_all(blobs.iter().map(|(digest, _)| count(digest))).await.into_iter().sum()
    }

    /// Copies one blob to enough nodes of one region, and returns whether that succeeded. Once one node there has the
    /// blob, the others copy it from that node. The blob thus travels between regions only once.
    async fn copy_to_region(&self, copy_jobs: &RegionCopy) -> bool {
        let RegionCopy { region, digest, len, holders } = copy_jobs;
        let cluster = &self.core.cluster;
        let nodes = cluster.nodes();
        let copies = nodes.map.copies(region, COPIES);
        let is_there = |node: &NodeId| nodes.map.region_of(*node) == Some(region.as_str());
        let (mut in_region, elsewhere): (Vec<NodeId>, Vec<NodeId>) = holders.iter().copied().partition(is_there);
        // Skip nodes that seem to be down. If such a node must keep the blob, it fetches the blob itself when it is
        // back.
        let mut candidates = nodes.map.candidates(region, blob_key(digest), MAX_CANDIDATES).as_slice().to_vec();
        candidates.sort_by_key(|node| cluster.has_disk_trouble(*node));
        for node in candidates {
            if in_region.len() >= copies {
                break;
            }
            if in_region.contains(&node) || cluster.is_suspect(node) {
                continue;
            }
            let sources = if in_region.is_empty() { &elsewhere } else { &in_region };
            if self.store_on(node, digest, *len, sources).await == StoreOutcome::Stored {
                in_region.push(node);
            }
        }
        in_region.len() >= copies
    }
}
