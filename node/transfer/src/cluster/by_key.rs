//! Reads stored blobs from machines that this node knows under other ids (see `docs/protocols.md#rejoining`).
//!
//! The nodes that a promotion has left behind rejoin one by one. If their link to the leader fails meanwhile, they can
//! learn no further ids, but still depend on each other's copies.

use std::{sync::Arc, time::Duration};

use flotilla_base::NodeId;
use flotilla_oci::Digest;
use flotilla_peer::{Answer, Class, Fault, Kind, Peer, Protocol, Serve};
use flotilla_runtime::{ByteStream, TtlCache};
use flotilla_state::ClusterNode;
use futures_util::{StreamExt, stream::FuturesUnordered};
use tokio::time::timeout;

use super::{
    ClusterHandle,
    have::Holder,
    protocol::{Have, Holding, Want, WantMode, WantRequest},
};
use crate::Transfer;

/// How long a search waits for the machines, which may be dead. A slower dial goes on, and serves the next search.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(1);
const COPY_TTL: Duration = Duration::from_secs(60);
const MAX_COPIES: usize = 4096;

/// Like [`Have`]. Release 0.3.0 does not understand this message or the next.
pub(crate) struct HaveByKey;

impl Protocol for HaveByKey {
    const KIND: Kind = Kind(0x021a);
    const CLASS: Class = Class::ByKey;
    const DEADLINE: Duration = Have::DEADLINE;
    const AFTER_SEEN: bool = false;
    type Request = Vec<Digest>;
    type Response = Vec<Holding>;
}

/// Like [`Want`], but the receiver fetches nothing.
pub(crate) struct WantByKey;

impl Protocol for WantByKey {
    const KIND: Kind = Kind(0x021b);
    const CLASS: Class = Class::ByKey;
    const DEADLINE: Duration = Want::DEADLINE;
    const AFTER_SEEN: bool = false;
    type Request = WantRequest;
    type Response = ();
}

impl Serve<HaveByKey> for Transfer {
    async fn serve(
        self: Arc<Self>,
        from: Peer,
        digests: Vec<Digest>,
        body: ByteStream,
    ) -> Result<Answer<Vec<Holding>>, Fault> {
        Serve::<Have>::serve(self, from, digests, body).await
    }
}

impl Serve<WantByKey> for Transfer {
    async fn serve(self: Arc<Self>, from: Peer, request: WantRequest, body: ByteStream) -> Result<Answer<()>, Fault> {
        let mode = if matches!(request.mode, WantMode::CopySlowly { .. }) { request.mode } else { WantMode::Copy };
        Serve::<Want>::serve(self, from, WantRequest { mode, origins: Vec::new(), ..request }, body).await
    }
}

/// The complete copies that were recently found by key.
#[derive(Clone)]
pub(super) struct CopiesByKey(Arc<TtlCache<(NodeId, Digest), ()>>);

impl Default for CopiesByKey {
    fn default() -> Self {
        Self(Arc::new(TtlCache::new(MAX_COPIES)))
    }
}

impl ClusterHandle {
    /// Returns a node whose id does not answer, but whose machine has the complete blob. Cancel safe.
    pub(super) async fn holder_by_key(&self, digest: &Digest) -> Option<Holder> {
        let request = &vec![*digest];
        let ask = |node| async move {
            let held = self.peers.call::<HaveByKey>(node, request).await.ok()?.head.pop()?;
            Some(Holder { node, held }).filter(Holder::is_complete)
        };
        let mut answers: FuturesUnordered<_> = self.nodes_to_ask_by_key(digest).into_iter().map(ask).collect();
        let first = async {
            loop {
                if let Some(holder) = answers.next().await? {
                    return Some(holder);
                }
            }
        };
        let holder = timeout(SEARCH_TIMEOUT, first).await.ok()??;
        self.copies_by_key.0.put((holder.node, *digest), (), COPY_TTL);
        Some(holder)
    }

    fn nodes_to_ask_by_key(&self, digest: &Digest) -> Vec<NodeId> {
        let (nodes, record) = (self.nodes(), self.view.load().tables().blob(digest).ok().flatten());
        // The failure detector does not ping the nodes that were left behind, so a search must wait for dead ones.
        let is_worth_waiting =
            self.is_cut_off() || record.is_some_and(|record| record.is_durable() && record.intact_object().is_none());
        let left_behind =
            nodes.missing().map(ClusterNode::id).filter(|node| is_worth_waiting && !nodes.may_resume(*node));
        let suspects = nodes.present().map(ClusterNode::id).filter(|node| self.is_suspect(*node));
        suspects.chain(left_behind).collect()
    }

    /// Returns whether `request` must reach `node` by its key.
    pub(super) fn must_go_by_key(&self, node: NodeId, request: &WantRequest) -> bool {
        !request.mode.is_bound_to_origin() && self.was_found_by_key(node, &request.digest)
    }

    pub(crate) fn was_found_by_key(&self, node: NodeId, digest: &Digest) -> bool {
        self.copies_by_key.0.get(&(node, *digest)).is_some()
    }
}
