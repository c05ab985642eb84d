//! Finds the nodes that store a blob by asking them, because the replicated state does not track that.

use std::time::Duration;

use flotilla_base::NodeId;
use flotilla_oci::Digest;
use futures_util::{StreamExt, stream::FuturesUnordered};
use tokio::time::{sleep, timeout};

use super::{
    COPIES, ClusterHandle, blob_key,
    protocol::{Have, Holding},
    reports_disk_trouble,
};

/// The time that a node is allowed, on top of the network delay, to check its disk for a blob.
const EXPECTED_LOOKUP_TIME: Duration = Duration::from_millis(50);

/// A node that has some or all of a blob.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Holder {
    pub node: NodeId,
    pub held: Holding,
}

impl Holder {
    pub(crate) fn is_complete(&self) -> bool {
        matches!(self.held, Holding::Complete { .. })
    }

    /// Returns how many bytes the node has, counted from the start of the blob.
    pub(crate) fn prefix_len(&self) -> u64 {
        match self.held {
            Holding::None => 0,
            Holding::Partial { prefix, .. } => prefix,
            Holding::Complete { len, .. } => len.0,
        }
    }
}

impl ClusterHandle {
    /// Returns the nodes that may have the blob:
    /// - Its owners according to the current hash ring, and according to earlier ones.
    /// - The nodes that the blob's record lists as having a copy.
    ///
    /// Nodes that have left the cluster are excluded, because they would never answer.
    pub(crate) fn read_set(&self, digest: &Digest) -> Vec<NodeId> {
        let mut nodes = self.view.load().cluster.map.read_set(blob_key(digest), COPIES);
        let more = Vec::from_iter(self.listed_holders(digest).into_iter().filter(|node| !nodes.contains(node)));
        nodes.extend(more);
        nodes
    }

    /// Returns the members that had the blob when its push was acknowledged, until it has reached its owners.
    pub(crate) fn listed_holders(&self, digest: &Digest) -> Vec<NodeId> {
        let view = self.view.load();
        // Other code reports a record that cannot be read.
        let placement = view.tables().blob(digest).ok().flatten().map(|record| record.placement);
        let Some(flotilla_state::Placement::Copies(copies)) = placement else { return Vec::new() };
        view.cluster.map.nodes().iter().map(|node| node.id).filter(|node| copies.contains(node)).collect()
    }

    /// Asks the other nodes for the blob, and returns those that store it, best first. Complete copies rank highest,
    /// then nodes in this region, then those without disk trouble, then the nearest. Cancel safe.
    ///
    /// Nodes that are suspected to be down are not asked. If a node in this region has the complete blob, the search
    /// does not wait for other regions.
    ///
    /// Until a complete copy is found, the search waits even for slow nodes, up to their timeout. A slow node may have
    /// the only copy, and overlooking it would cause another download or a failed pull.
    pub(crate) async fn holders(&self, digest: &Digest) -> Vec<Holder> {
        if self.is_alone() {
            return Vec::new();
        }
        let read_set = self.read_set(digest);
        let mut holders = self.holders_among(&read_set, digest).await;
        // A partial copy may be the empty file of the node that waits for this search.
        if holders.iter().any(Holder::is_complete) {
            return holders;
        }
        let nodes = self.nodes();
        let region_of = |node: NodeId| nodes.get(node).map(|known| &known.record.region);
        // A lost node may run and have the blob, while this node cannot learn that it has resumed.
        let all = nodes.map.nodes().iter().map(|node| node.id).chain(nodes.resumable.iter().copied());
        let rest = all.filter(|node| !read_set.contains(node));
        let rest: Vec<NodeId> = if self.was_stored(digest) {
            // An edge copy may be the last one, and a node that rejoins has blobs that the ring assigns to others.
            rest.collect()
        } else if self.is_cut_off() {
            // The neighbours may have stored the blob by another ring.
            rest.filter(|node| region_of(*node) == region_of(self.node)).collect()
        } else {
            return holders;
        };
        holders.extend(self.holders_among(&rest, digest).await);
        if !holders.iter().any(Holder::is_complete) && self.was_stored(digest) {
            holders.extend(Box::pin(self.holder_by_key(digest)).await);
        }
        holders.sort_by_key(|holder| !holder.is_complete());
        holders
    }

    /// Returns the region head if it answers, and has the blob or is fetching it from the upstream. Returns `None` if
    /// this node is the head. Cancel safe.
    ///
    /// A node checks this before it takes over from the head. Otherwise one lost request would make the head send the
    /// blob twice, which halves the rate of the whole rollout.
    pub(crate) async fn working_head(&self, digest: &Digest) -> Option<NodeId> {
        let head = self.region_head(digest, &[])?;
        self.has_blob_or_lease(head, digest).await.then_some(head)
    }

    /// Asks `node` whether it has the blob, or is fetching it from the upstream. Cancel safe.
    pub(crate) async fn has_blob_or_lease(&self, node: NodeId, digest: &Digest) -> bool {
        let held = self.holders_among(&[node], digest).await.pop().map(|holder| holder.held);
        matches!(held, Some(Holding::Complete { .. } | Holding::Partial { has_lease: true, .. }))
    }

    /// Returns whether some node has had the blob. A search for any other would only delay its first download.
    pub(crate) fn was_stored(&self, digest: &Digest) -> bool {
        let record = self.view.load().tables().blob(digest).ok().flatten();
        record.is_some_and(|record| record.size.is_some() || record.is_durable())
    }

    pub(crate) async fn holders_among(&self, nodes: &[NodeId], digest: &Digest) -> Vec<Holder> {
        let health = self.health.load();
        let targets = nodes.iter().copied().filter(|node| *node != self.node && !health.is_suspect(*node));
        let targets: Vec<NodeId> = targets.collect();
        let slowest = targets.iter().map(|node| health.rtt(*node)).max().unwrap_or_default();
        let mut pending_in_region = targets.iter().filter(|node| self.is_in_region(**node)).count();
        let mut deadline = std::pin::pin!(sleep(slowest * 2 + EXPECTED_LOOKUP_TIME));
        let request = vec![*digest];
        let (request, peers) = (&request, &self.peers);
        let mut answers: FuturesUnordered<_> = targets
            .into_iter()
            .map(|node| async move {
                let answer = timeout(self.idle_timeout(node), peers.call::<Have>(node, request)).await;
                let held = answer.ok().and_then(Result::ok).and_then(|answer| answer.head.first().copied());
                (node, held.filter(|held| *held != Holding::None))
            })
            .collect();
        let mut holders: Vec<Holder> = Vec::new();
        while pending_in_region > 0
            || !holders.iter().any(|holder| holder.is_complete() && self.is_in_region(holder.node))
        {
            tokio::select! {
                biased;
                answer = answers.next() => match answer {
                    Some((node, held)) => {
                        pending_in_region -= usize::from(self.is_in_region(node));
                        holders.extend(held.map(|held| Holder { node, held }));
                    }
                    None => break,
                },
                () = &mut deadline, if holders.iter().any(Holder::is_complete) => break,
            }
        }
        holders.sort_by_key(|holder| {
            let node = holder.node;
            (
                !holder.is_complete(),
                !self.is_in_region(node),
                reports_disk_trouble(&health, node),
                health.rtt(node),
                node,
            )
        });
        holders
    }
}
