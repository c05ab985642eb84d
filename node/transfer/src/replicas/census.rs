//! Counts how many nodes have a copy of each blob, for large numbers of blobs.
//!
//! The usual request for this, `Have`, is not used, because it opens each blob's files. That costs two disk reads per
//! blob. It would also push the blobs that clients are pulling out of the cache of open files.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use flotilla_base::{ByteLen, NodeId};
use flotilla_oci::Digest;
use flotilla_peer::{Answer, Class, Fault, FaultKind, Kind, Peer, Protocol, Serve};
use flotilla_runtime::ByteStream;
use futures_util::future::join_all;

use crate::Transfer;

/// Maximum number of digests in one request (33 KiB).
pub(super) const MAX_DIGESTS_PER_REQUEST: usize = 1_024;

/// Asks another node for the lengths of the listed blobs. The node reports only blobs that it has completely.
pub(crate) struct Lengths;

impl Protocol for Lengths {
    const KIND: Kind = Kind(0x0207);
    const CLASS: Class = Class::Control;
    /// Long enough for a disk to read a thousand inodes.
    const DEADLINE: Duration = Duration::from_secs(5);
    const AFTER_SEEN: bool = false;
    type Request = Vec<Digest>;
    type Response = Vec<Option<ByteLen>>;
}

impl Serve<Lengths> for Transfer {
    async fn serve(
        self: Arc<Self>,
        _: Peer,
        digests: Vec<Digest>,
        _: ByteStream,
    ) -> Result<Answer<Vec<Option<ByteLen>>>, Fault> {
        if digests.len() > MAX_DIGESTS_PER_REQUEST {
            return Err(Fault::new(FaultKind::Malformed, "too many digests in one request"));
        }
        Ok(Answer::head(self.core.blobs.complete_lens(digests).await))
    }
}

impl Transfer {
    /// Returns, for each of `blobs`, which of `nodes` have it. `nodes` may include this node. If a blob's length is
    /// given, only a copy of that length counts.
    ///
    /// A node that does not answer within 5 s is removed from `nodes`, so that later calls do not wait for it again.
    /// Cancel safe.
    pub async fn census(&self, nodes: &mut BTreeSet<NodeId>, blobs: &[(Digest, Option<ByteLen>)]) -> Vec<Vec<NodeId>> {
        let mut holders = vec![Vec::new(); blobs.len()];
        for (blobs, holders) in blobs.chunks(MAX_DIGESTS_PER_REQUEST).zip(holders.chunks_mut(MAX_DIGESTS_PER_REQUEST)) {
            let digests: Vec<Digest> = blobs.iter().map(|(digest, _)| *digest).collect();
            let answers = join_all(nodes.iter().map(async |node| (*node, self.lengths_on(*node, &digests).await)));
            for (node, lens) in answers.await {
                let Some(lens) = lens else {
                    nodes.remove(&node);
                    continue;
                };
                for (((_, recorded), found), holders) in blobs.iter().zip(lens).zip(holders.iter_mut()) {
                    if found.is_some_and(|found| recorded.is_none_or(|recorded| recorded == found)) {
                        holders.push(node);
                    }
                }
            }
        }
        holders
    }

    async fn lengths_on(&self, node: NodeId, digests: &[Digest]) -> Option<Vec<Option<ByteLen>>> {
        let (cluster, digests) = (&self.core.cluster, digests.to_vec());
        if node == cluster.node {
            return Some(self.core.blobs.complete_lens(digests).await);
        }
        let answer = cluster.peers.call::<Lengths>(node, &digests).await;
        answer
            .inspect_err(|error| tracing::warn!(%node, %error, "failed to count a node's blobs"))
            .ok()
            .map(|answer| answer.head)
    }
}
