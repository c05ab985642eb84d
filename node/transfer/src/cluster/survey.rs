//! Finds out which nodes store each of many blobs, with batched requests. Repair and replication use this to locate the
//! replicas that they need.

use std::collections::BTreeMap;

use flotilla_base::NodeId;
use flotilla_oci::Digest;
use futures_util::{StreamExt, future::join_all, stream::FuturesUnordered};

use super::{
    ClusterHandle,
    protocol::{Have, Holding, MAX_HAVE_DIGESTS},
    reports_disk_trouble,
};

/// Number of requests in flight at once. Each asks about up to [`MAX_HAVE_DIGESTS`] blobs. Sending them one by one
/// would be slow when the nodes are in a distant region.
const CONCURRENT_BATCHES: usize = 4;

/// The other nodes' answers about one blob.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SurveyResult {
    /// The nodes that have the complete blob, best first: this region before others, then those without disk
    /// trouble, then by round-trip time.
    pub holders: Vec<NodeId>,
    /// The nodes that have only the start of the blob, each with its length.
    pub prefixes: Vec<(NodeId, u64)>,
    /// Whether every node in scope answered. Only then does an empty `holders` prove that none of them has the blob.
    pub is_complete: bool,
}

/// The set of nodes to ask about a blob.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SurveyScope {
    /// The nodes that probably have the blob: those that the hash rings choose for it, and those that the replicated
    /// state lists as having a copy.
    ReadSet,
    /// Like `ReadSet`, but only the nodes in this node's region.
    LocalRegion,
    AllNodes,
}

impl ClusterHandle {
    /// Asks the nodes in `scope` which of the blobs they have, and returns one result per digest, in order. Nodes that
    /// are suspected to be down are not asked. Only a few batches are in flight at a time. Cancel safe.
    pub(crate) async fn survey(&self, digests: &[Digest], scope: SurveyScope) -> Vec<SurveyResult> {
        let mut surveyed = Vec::with_capacity(digests.len());
        for batches in digests.chunks(CONCURRENT_BATCHES * MAX_HAVE_DIGESTS) {
            let answers = join_all(batches.chunks(MAX_HAVE_DIGESTS).map(|batch| self.survey_batch(batch, scope))).await;
            surveyed.extend(answers.into_iter().flatten());
        }
        surveyed
    }

    async fn survey_batch(&self, digests: &[Digest], scope: SurveyScope) -> Vec<SurveyResult> {
        let (nodes, health) = (self.nodes(), self.health.load());
        let all_nodes: Vec<NodeId> = nodes.present().map(|node| node.id()).collect();
        let mut surveyed =
            vec![SurveyResult { holders: Vec::new(), prefixes: Vec::new(), is_complete: true }; digests.len()];
        let mut requests: BTreeMap<NodeId, Vec<usize>> = BTreeMap::new();
        for (at, digest) in digests.iter().enumerate() {
            let mut nodes_to_query =
                if scope == SurveyScope::AllNodes { all_nodes.clone() } else { self.read_set(digest) };
            nodes_to_query
                .retain(|node| *node != self.node && (scope != SurveyScope::LocalRegion || self.is_in_region(*node)));
            for node in nodes_to_query {
                if health.is_suspect(node) {
                    surveyed[at].is_complete = false;
                } else {
                    requests.entry(node).or_default().push(at);
                }
            }
        }
        let mut answers: FuturesUnordered<_> = requests
            .into_iter()
            .map(|(node, indexes)| async move {
                let request: Vec<Digest> = indexes.iter().filter_map(|at| digests.get(*at).copied()).collect();
                let answer = self.peers.call::<Have>(node, &request).await;
                (node, indexes, answer.ok().map(|answer| answer.head))
            })
            .collect();
        while let Some((node, indexes, answer)) = answers.next().await {
            for (nth, at) in indexes.into_iter().enumerate() {
                let Some(result) = surveyed.get_mut(at) else { continue };
                match answer.as_ref().and_then(|held| held.get(nth)) {
                    Some(Holding::Complete { .. }) => result.holders.push(node),
                    Some(Holding::Partial { prefix, .. }) => result.prefixes.push((node, *prefix)),
                    Some(Holding::None) => {}
                    None => result.is_complete = false,
                }
            }
        }
        let own = self.region(&nodes.map);
        for result in &mut surveyed {
            result.holders.sort_by_key(|node| {
                (
                    nodes.map.region_of(*node) != Some(own),
                    reports_disk_trouble(&health, *node),
                    health.rtt(*node),
                    *node,
                )
            });
        }
        surveyed
    }
}
