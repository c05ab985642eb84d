//! Finds the holders of many blobs with batched requests. Repair and replication use this to locate the replicas that
//! they need.

use std::collections::BTreeMap;

use flotilla_base::NodeId;
use flotilla_oci::Digest;
use futures_util::{StreamExt, future::join_all, stream::FuturesUnordered};

use super::{
    Cluster,
    protocol::{HAVE_MOST, Have, Held},
};

/// Number of batches of [`MAX_HAVE_DIGESTS`] digests that are sent concurrently. The round trip to another region takes
/// longer than answering a batch.
const TOGETHER: usize = 4;

/// The other nodes' answers about one blob.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Surveyed {
    /// The nodes that have the complete blob, best first: this region before others, then by round-trip time.
    pub holders: Vec<NodeId>,
    /// Whether every node in scope answered. Only then does an empty `holders` prove that none of them has the blob.
    pub is_complete: bool,
}

/// The set of nodes to ask about a blob.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Whom {
    /// The nodes that may have the blob according to the rings, plus the nodes named in its record.
    ReadSet,
    /// The nodes of the read set that are in this node's region.
    Near,
    Everybody,
}

impl Cluster {
    /// Returns one result per digest, in order. Suspect nodes are not asked. Only a few batches are in flight at a
    /// time. Cancel safe.
    pub(crate) async fn survey(&self, digests: &[Digest], whom: Whom) -> Vec<Surveyed> {
        let mut surveyed = Vec::with_capacity(digests.len());
        for some in digests.chunks(TOGETHER * HAVE_MOST) {
            let answers = join_all(some.chunks(HAVE_MOST).map(|asked| self.survey_some(asked, whom))).await;
            surveyed.extend(answers.into_iter().flatten());
        }
        surveyed
    }

    async fn survey_some(&self, digests: &[Digest], whom: Whom) -> Vec<Surveyed> {
        let (nodes, health) = (self.nodes(), self.health.load());
        let everybody: Vec<NodeId> = nodes.present().map(|node| node.id()).collect();
        let mut surveyed = vec![Surveyed { holders: Vec::new(), is_complete: true }; digests.len()];
        let mut questions: BTreeMap<NodeId, Vec<usize>> = BTreeMap::new();
        for (at, digest) in digests.iter().enumerate() {
            let mut asked = if whom == Whom::Everybody { everybody.clone() } else { self.read_set(digest) };
            asked.retain(|node| *node != self.node && (whom != Whom::Near || self.is_near(*node)));
            for node in asked {
                if health.is_suspect(node) {
                    surveyed[at].is_complete = false;
                } else {
                    questions.entry(node).or_default().push(at);
                }
            }
        }
        let mut answers: FuturesUnordered<_> = questions
            .into_iter()
            .map(|(node, places)| async move {
                let request: Vec<Digest> = places.iter().filter_map(|at| digests.get(*at).copied()).collect();
                let answer = self.peers.call::<Have>(node, &request).await;
                (node, places, answer.ok().map(|answer| answer.head))
            })
            .collect();
        while let Some((node, places, answer)) = answers.next().await {
            for (nth, at) in places.into_iter().enumerate() {
                let Some(of_blob) = surveyed.get_mut(at) else { continue };
                match answer.as_ref().and_then(|held| held.get(nth)) {
                    Some(Held::Sealed { .. }) => of_blob.holders.push(node),
                    Some(Held::None | Held::Partial { .. }) => {}
                    None => of_blob.is_complete = false,
                }
            }
        }
        let own = self.region(&nodes.map);
        for of_blob in &mut surveyed {
            of_blob.holders.sort_by_key(|node| (nodes.map.region_of(*node) != Some(own), health.rtt(*node), *node));
        }
        surveyed
    }
}
