//! Presence is asked, never recorded (`protocols.md` §1).

use std::time::Duration;

use flotilla_base::NodeId;
use flotilla_oci::Digest;
use futures_util::{StreamExt, stream::FuturesUnordered};
use tokio::time::{sleep, timeout};

use super::{
    COPIES, Cluster, blob_key,
    protocol::{Have, Held},
};

/// What a node that is well needs to look at its disk.
const ANSWER: Duration = Duration::from_millis(50);

/// A node that has some or all of a blob.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Holder {
    pub node: NodeId,
    pub held: Held,
}

impl Holder {
    pub(crate) fn is_sealed(&self) -> bool {
        matches!(self.held, Held::Sealed { .. })
    }

    /// Bytes from the beginning.
    pub(crate) fn prefix(&self) -> u64 {
        match self.held {
            Held::None => 0,
            Held::Partial { prefix, .. } => prefix,
            Held::Sealed { len, .. } => len.0,
        }
    }
}

impl Cluster {
    /// Nodes that may have the blob: the read set of its rings, and the copies that its record names. Who is gone for good
    /// is not among them: nobody would ever hear from him.
    pub(super) fn read_set(&self, digest: &Digest) -> Vec<NodeId> {
        let view = self.view.load();
        let mut nodes = view.cluster.map.read_set(blob_key(digest), COPIES);
        // A state that cannot be read says so elsewhere; the rings are known all the same.
        if let Ok(Some(record)) = view.tables().blob(digest)
            && let flotilla_state::Placement::Copies(copies) = &record.placement
        {
            let present = view.cluster.map.nodes().iter().map(|node| node.id).filter(|node| copies.contains(node));
            let more: Vec<NodeId> = present.filter(|node| !nodes.contains(node)).collect();
            nodes.extend(more);
        }
        nodes
    }

    /// Other nodes that hold `digest`, the best first: sealed before growing, this region's before others', near before
    /// far. Who is suspect is not asked. Who is slow to answer is waited for as long as a hop may be silent, unless
    /// another has it whole: an answer that is missing is no "none" (1, 4). For other regions nobody waits when this one
    /// has it. Cancel safe.
    pub(crate) async fn holders(&self, digest: &Digest) -> Vec<Holder> {
        if self.is_alone() {
            return Vec::new();
        }
        let read_set = self.read_set(digest);
        let holders = self.holders_among(&read_set, digest).await;
        if !holders.is_empty() || !self.is_promised(digest) {
            return holders;
        }
        // Nodes that joined again, as all do after a promotion, have their blobs and other places on the ring (4).
        let nodes = self.nodes();
        let rest: Vec<NodeId> =
            nodes.map.nodes().iter().map(|node| node.id).filter(|node| !read_set.contains(node)).collect();
        self.holders_among(&rest, digest).await
    }

    fn is_promised(&self, digest: &Digest) -> bool {
        self.view.load().tables().blob(digest).is_ok_and(|record| record.is_some_and(|record| record.is_promised()))
    }

    async fn holders_among(&self, nodes: &[NodeId], digest: &Digest) -> Vec<Holder> {
        let health = self.health.load();
        let asked = nodes.iter().copied().filter(|node| *node != self.node && !health.is_suspect(*node));
        let asked: Vec<NodeId> = asked.collect();
        let slowest = asked.iter().map(|node| health.rtt(*node)).max().unwrap_or_default();
        let mut near_left = asked.iter().filter(|node| self.is_near(**node)).count();
        let mut enough = std::pin::pin!(sleep(slowest * 2 + ANSWER));
        let request = vec![*digest];
        let (request, peers) = (&request, &self.peers);
        let mut answers: FuturesUnordered<_> = asked
            .into_iter()
            .map(|node| async move {
                let answer = timeout(self.silence(node), peers.call::<Have>(node, request)).await;
                let held = answer.ok().and_then(Result::ok).and_then(|answer| answer.head.first().copied());
                (node, held.filter(|held| *held != Held::None))
            })
            .collect();
        let mut holders: Vec<Holder> = Vec::new();
        while near_left > 0 || !holders.iter().any(|holder| holder.is_sealed() && self.is_near(holder.node)) {
            tokio::select! {
                biased;
                answer = answers.next() => match answer {
                    Some((node, held)) => {
                        near_left -= usize::from(self.is_near(node));
                        holders.extend(held.map(|held| Holder { node, held }));
                    }
                    None => break,
                },
                () = &mut enough, if holders.iter().any(Holder::is_sealed) => break,
            }
        }
        holders.sort_by_key(|holder| {
            (!holder.is_sealed(), !self.is_near(holder.node), health.rtt(holder.node), holder.node)
        });
        holders
    }
}
