//! Copies pushed blobs to the disaster recovery regions before the push is acknowledged (`dr.sync`). Without this,
//! those regions copy the blobs on their own some time later.

use flotilla_base::{ByteLen, NodeId};
use flotilla_oci::Digest;
use futures_util::{StreamExt, stream::FuturesUnordered};

use crate::{
    COPIES, Kept, Transfer, blob_key,
    cluster::{CANDIDATES_MOST, owed::is_for_recovery},
};

/// Maximum number of concurrent copies for one push.
const AT_ONCE: usize = 4;

/// A blob that one region must store.
struct Due {
    region: String,
    digest: Digest,
    len: ByteLen,
    /// The nodes that have the blob, in any region.
    holders: Vec<NodeId>,
}

impl Transfer {
    /// Copies these blobs until two nodes in each disaster recovery region have them, or one node if the region has
    /// only one. Returns whether that succeeded. Cancel safe: running copies continue for a while.
    pub async fn sync_regions(&self, blobs: &[(Digest, ByteLen)]) -> bool {
        let cluster = &self.core.cluster;
        let nodes = cluster.nodes();
        let regions: Vec<&str> = nodes.map.regions().filter(|region| is_for_recovery(&nodes.map, region)).collect();
        if regions.is_empty() {
            return true;
        }
        let digests: Vec<Digest> = blobs.iter().map(|(digest, _)| *digest).collect();
        let mut due = Vec::new();
        for ((digest, len), surveyed) in blobs.iter().zip(self.survey(&digests).await) {
            let mut holders = surveyed.holders;
            if self.holds(digest).await.unwrap_or(false) {
                holders.push(cluster.node);
            }
            due.extend(regions.iter().map(|region| Due {
                region: (*region).to_owned(),
                digest: *digest,
                len: *len,
                holders: holders.clone(),
            }));
        }
        for some in due.chunks(AT_ONCE) {
            let mut under_way: FuturesUnordered<_> = some.iter().map(|due| self.mirror_one(due)).collect();
            while let Some(is_there) = under_way.next().await {
                if !is_there {
                    return false;
                }
            }
        }
        true
    }

    /// Copies one blob to one region. The second node copies from the first, so the blob crosses the link between
    /// regions only once.
    async fn mirror_one(&self, due: &Due) -> bool {
        let Due { region, digest, len, holders } = due;
        let cluster = &self.core.cluster;
        let nodes = cluster.nodes();
        let copies = nodes.map.copies(region, COPIES);
        let is_there = |node: &NodeId| nodes.map.region_of(*node) == Some(region.as_str());
        let (mut there, elsewhere): (Vec<NodeId>, Vec<NodeId>) = holders.iter().copied().partition(is_there);
        // Suspect nodes are skipped. An owner that is down copies the blob itself when it returns.
        for node in nodes.map.candidates(region, blob_key(digest), CANDIDATES_MOST).iter() {
            if there.len() >= copies {
                break;
            }
            if there.contains(&node) || cluster.is_suspect(node) {
                continue;
            }
            let sources = if there.is_empty() { &elsewhere } else { &there };
            if self.keep_at(node, digest, *len, sources).await == Kept::Held {
                there.push(node);
            }
        }
        there.len() >= copies
    }
}
