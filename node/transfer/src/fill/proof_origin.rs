//! Finds the origin of a running proof fill, so that a request for another repository on its host can share it.

use std::{sync::Arc, time::Duration};

use flotilla_base::NodeId;
use flotilla_oci::Digest;
use flotilla_peer::{Answer, Class, Fault, Kind, Peer, Protocol, Serve};
use flotilla_registry::cache_rule::Origin;
use flotilla_runtime::ByteStream;

use crate::Transfer;

/// Asks a node for the origin of its proof fill of a blob, if it runs one. Needs level 6.
pub(crate) struct FillOrigin;

impl Protocol for FillOrigin {
    const KIND: Kind = Kind(0x0208);
    const CLASS: Class = Class::Control;
    const DEADLINE: Duration = Duration::from_secs(1);
    const AFTER_SEEN: bool = false;
    type Request = Digest;
    type Response = Option<Origin>;
}

impl Serve<FillOrigin> for Transfer {
    async fn serve(self: Arc<Self>, _: Peer, digest: Digest, _: ByteStream) -> Result<Answer<Option<Origin>>, Fault> {
        Ok(Answer::head(self.local_fill_origin(&digest)))
    }
}

impl Transfer {
    /// Returns the origin of a running proof fill of the blob, if that is on the same host as `origin`. Checks this
    /// node, and then `other`, or by default the region head.
    pub async fn fill_origin(&self, digest: &Digest, origin: &Origin, other: Option<NodeId>) -> Option<Origin> {
        let cluster = &self.core.cluster;
        let other =
            other.or_else(|| cluster.region_head(digest, &[])).filter(|_| cluster.view.load().meta.has_strict_proofs());
        let found = match self.local_fill_origin(digest) {
            Some(found) => found,
            None => cluster.peers.call::<FillOrigin>(other?, digest).await.ok()?.head?,
        };
        self.core.are_on_host_of(std::slice::from_ref(origin), &found).then_some(found)
    }

    fn local_fill_origin(&self, digest: &Digest) -> Option<Origin> {
        self.core.fill_of(digest)?.proof_origin.clone()
    }
}
