//! Asks each node which objects its own state needs. See `docs/design/bucket.md#deletion`.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use flotilla_base::{NodeId, store::StoreError};
use flotilla_oci::Digest;
use flotilla_peer::{Answer, Class, Fault, Kind, Peer, Protocol, Serve};
use flotilla_runtime::ByteStream;
use flotilla_state::{ObjectId, View};

use crate::{Transfer, cluster::protocol::MAX_HAVE_DIGESTS};

/// Asks a node for the nonces of those objects that its state needs. An older release refuses, and so holds them all.
pub(crate) struct NeedsObjects;

impl Protocol for NeedsObjects {
    const KIND: Kind = Kind(0x0213);
    const CLASS: Class = Class::Control;
    const DEADLINE: Duration = Duration::from_secs(10);
    type Request = Vec<(Digest, ObjectId)>;
    type Response = Vec<u64>;
}

impl Serve<NeedsObjects> for Transfer {
    async fn serve(
        self: Arc<Self>,
        _: Peer,
        objects: Vec<(Digest, ObjectId)>,
        _: ByteStream,
    ) -> Result<Answer<Vec<u64>>, Fault> {
        needed(&self.core.cluster.view.load(), &objects).map(Answer::head).map_err(|error| Fault::failed(&error))
    }
}

impl Transfer {
    /// Returns the nonces of those `objects` that the state of `node` needs, or `None` if the node does not answer.
    pub async fn objects_needed_by(&self, node: NodeId, objects: &[(Digest, ObjectId)]) -> Option<BTreeSet<u64>> {
        let (cluster, mut nonces) = (&self.core.cluster, BTreeSet::new());
        for batch in objects.chunks(MAX_HAVE_DIGESTS) {
            nonces.extend(match node {
                _ if node == cluster.node => needed(&cluster.view.load(), batch).ok()?,
                _ if cluster.is_suspect(node) => return None,
                _ => cluster.peers.call::<NeedsObjects>(node, &batch.to_vec()).await.ok()?.head,
            });
            tokio::task::yield_now().await;
        }
        Some(nonces)
    }
}

fn needed(view: &View, objects: &[(Digest, ObjectId)]) -> Result<Vec<u64>, StoreError> {
    let mut nonces = Vec::new();
    for (digest, id) in objects {
        let is_own = Some(id.cluster) == view.meta.cluster && id.epoch == view.meta.cluster_epoch;
        let may_be_recorded = view.bucket().is_none_or(|bucket| is_own && id.began_at >= bucket.cutoff);
        let is_relied_on = view.tables().blob(digest)?.is_some_and(|record| {
            let has_no_other = record.is_durable() && record.is_referenced() && record.intact_object().is_none();
            record.object().is_some_and(|object| object.id == *id) || has_no_other && !view.is_erased(digest)
        });
        nonces.extend((may_be_recorded || is_relied_on).then_some(id.nonce));
    }
    Ok(nonces)
}
