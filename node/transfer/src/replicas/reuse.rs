//! Tells the nodes that blobs will soon be pulled, so that eviction does not take them for blobs that were used once.

use std::{sync::Arc, time::Duration};

use flotilla_oci::Digest;
use flotilla_peer::{Answer, Class, Fault, FaultKind, Kind, Peer, Protocol, Serve};
use flotilla_runtime::ByteStream;
use futures_util::future::join_all;

use super::census::MAX_DIGESTS_PER_REQUEST;
use crate::Transfer;

/// Asks another node to count its copies of the listed blobs as used repeatedly.
pub(crate) struct CountAsReused;

impl Protocol for CountAsReused {
    const KIND: Kind = Kind(0x0219);
    const CLASS: Class = Class::Control;
    const DEADLINE: Duration = Duration::from_secs(1);
    const AFTER_SEEN: bool = false;
    type Request = Vec<Digest>;
    type Response = ();
}

impl Serve<CountAsReused> for Transfer {
    async fn serve(self: Arc<Self>, _: Peer, digests: Vec<Digest>, _: ByteStream) -> Result<Answer<()>, Fault> {
        if digests.len() > MAX_DIGESTS_PER_REQUEST {
            return Err(Fault::new(FaultKind::Malformed, "too many digests in one request"));
        }
        self.core.blobs.count_as_reused(&digests);
        Ok(Answer::head(()))
    }
}

impl Transfer {
    /// Makes the copies in this region, or `everywhere`, count as used repeatedly. Cancel safe.
    pub async fn count_as_reused(&self, digests: &[Digest], everywhere: bool) {
        self.core.blobs.count_as_reused(digests);
        let own = &self.core.cluster;
        let (cluster, health) = (own.view.load().cluster.clone(), own.health.load());
        let is_near = |node| cluster.map.region_of(node) == cluster.map.region_of(own.node);
        let others = cluster.present().map(|node| node.id()).filter(|node| *node != own.node);
        let asked = others.filter(|node| (everywhere || is_near(*node)) && !health.is_suspect(*node));
        let tell = async |node| {
            for digests in digests.chunks(MAX_DIGESTS_PER_REQUEST) {
                // An older node does not know the request. Its copies are only evicted sooner.
                if own.peers.call::<CountAsReused>(node, &digests.to_vec()).await.is_err() {
                    return;
                }
            }
        };
        join_all(Vec::from_iter(asked.map(tell))).await;
    }
}
