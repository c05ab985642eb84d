//! Reads objects for the nodes that do not ask for the bucket, and so may have no access to it.

use std::{sync::Arc, time::Duration};

use flotilla_base::causes;
use flotilla_oci::Digest;
use flotilla_peer::{Answer, Class, Fault, FaultKind, Kind, Peer, Protocol, Serve};
use flotilla_runtime::{BucketError, ByteStream};

use crate::{Transfer, TransferError, core::Core};

/// Maximum number of nodes that are asked for one object.
const MAX_NODES_TRIED: usize = 2;

/// Asks a node for a blob's plain bytes from the bucket, starting at an offset. It starts no fill, so it cannot wait
/// for the requester's.
pub(crate) struct ReadObject;

impl Protocol for ReadObject {
    const KIND: Kind = Kind(0x0212);
    const CLASS: Class = Class::Bulk;
    const DEADLINE: Duration = Duration::from_secs(30);
    type Request = (Digest, u64);
    type Response = ();
}

impl Serve<ReadObject> for Transfer {
    async fn serve(self: Arc<Self>, _: Peer, request: (Digest, u64), _: ByteStream) -> Result<Answer<()>, Fault> {
        let (digest, from) = request;
        if self.core.object_of(&digest).is_none_or(|(len, _)| from > 0 && from >= len.0) {
            return Err(Fault::new(FaultKind::Failed, "the bucket has no such part of this blob"));
        }
        let download = self.core.open_object_directly(&digest, from).await.map_err(|error| Fault::failed(&error))?;
        Ok(Answer { head: (), body: download.body })
    }
}

/// Asks a node to check an object whose bytes were wrong. An older release refuses, and leaves that to its scrub.
pub(crate) struct DoubtObject;

impl Protocol for DoubtObject {
    const KIND: Kind = Kind(0x0216);
    const CLASS: Class = Class::Control;
    const DEADLINE: Duration = Duration::from_secs(5);
    type Request = Digest;
    type Response = ();
}

impl Serve<DoubtObject> for Transfer {
    async fn serve(self: Arc<Self>, _: Peer, digest: Digest, _: ByteStream) -> Result<Answer<()>, Fault> {
        if self.core.talks_to_bucket() {
            self.core.doubt_object(&digest);
        }
        Ok(Answer::head(()))
    }
}

impl Transfer {
    /// Has a node with access check the blob's object. If that fails, the next bad read asks again.
    pub async fn forward_doubt(&self, digest: &Digest) {
        if let Some(node) = self.uploader(&self.core.cluster.view.load(), digest, &[]) {
            let _may_fail = self.core.cluster.peers.call::<DoubtObject>(node, digest).await;
        }
    }
}

impl Core {
    pub(super) async fn forward_read(&self, digest: &Digest, from: u64) -> Result<ByteStream, TransferError> {
        let mut failure = "no node that uses it is reachable".to_owned();
        let view = self.cluster.view.load();
        let mut nodes = self.bucket_users(&view, digest);
        nodes.retain(|node| *node != self.cluster.node);
        // Once the bucket is off, the state no longer says which nodes have access.
        if view.is_bucket_on() {
            nodes.truncate(MAX_NODES_TRIED);
        }
        drop(view);
        for node in nodes {
            match self.cluster.peers.call::<ReadObject>(node, &(*digest, from)).await {
                Ok(answer) => return Ok(answer.body),
                Err(error) => failure = causes(&error),
            }
        }
        Err(BucketError::Unavailable(failure).into())
    }
}
