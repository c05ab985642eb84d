//! Finds out which upstream repository a blob is currently being downloaded from.
//!
//! This matters only for untrusted upstream hosts, which must send a blob to prove that they have it. A request for
//! another repository on the same host uses the answer to share the running download.

use std::{sync::Arc, time::Duration};

use flotilla_base::NodeId;
use flotilla_oci::Digest;
use flotilla_peer::{Answer, Class, Fault, Kind, Peer, Protocol, Serve};
use flotilla_registry::cache_rule::Origin;
use flotilla_runtime::ByteStream;

use crate::Transfer;

/// Asks a node whether it is downloading a blob from an untrusted upstream. If so, the response names the upstream
/// repository.
///
/// Only nodes that support version 6 of the state format understand this message.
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
    /// Looks for a running download of the blob from an untrusted upstream. If it uses the same host as `origin`,
    /// returns the upstream repository that it reads from.
    ///
    /// Checks this node first, and then asks one more node. That node is `other`, or by default the node that fetches
    /// the blob for this region.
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
        self.core.fill_of(digest)?.bound_origin.clone()
    }
}
