//! Finds out whether blobs can be read now, and whether they have the copies that a push needs. The replicated state
//! cannot tell, because a link stays when the nodes that store its blob fail.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use flotilla_base::NodeId;
use flotilla_oci::Digest;
use flotilla_peer::{Answer, Class, Fault, FaultKind, Kind, Peer, Protocol, Serve};
use flotilla_registry::kms::{KeyManager, KmsKey};
use flotilla_runtime::ByteStream;
use flotilla_state::Protection;
use futures_util::{StreamExt, future::join_all, stream::FuturesUnordered};
use tokio::time::sleep;

use super::write_quorum::WRITE_QUORUM;
use crate::{
    BucketStanding, Transfer,
    cluster::protocol::{Have, Holding, MAX_HAVE_DIGESTS},
    uses_bucket,
};

/// The rounds of a search, each with the longest time until the next one begins. Late answers still count.
const ROUNDS: [(Round, Option<Duration>); 3] = [
    (Round::Fewest, Some(Duration::from_millis(50))),
    (Round::Likely, Some(Duration::from_millis(450))),
    (Round::All, None),
];
/// How long the search waits for a bucket that may be out of reach.
pub(super) const BUCKET_TIMEOUT: Duration = Duration::from_secs(3);
/// Maximum number of batches of [`MAX_HAVE_DIGESTS`] blobs that are searched at once.
const CONCURRENT_BATCHES: usize = 4;

/// What the reachable copies of a blob are good for. Each variant implies the ones before it, except the first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Availability {
    /// No reachable node has the blob, and the bucket does not deliver it.
    Unreadable,
    /// A pull would get the blob.
    Readable,
    /// The blob survives the loss of any node, as after an upload. On a cluster's only node, one copy counts as that.
    Redundant,
    /// This region can also read the blob without any other, as after an upload to this node.
    RedundantHere,
}

/// The nodes that a search asks for a blob.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Round {
    /// As many nodes in this region as must have the blob. That keeps a healthy push cheap, and within its region.
    Fewest,
    /// The owners in all regions, and the nodes that the blob's record lists.
    Likely,
    /// Every node, unless the blob is new to the cluster.
    All,
}

/// The copies of one blob that a search has found so far.
#[derive(Clone, Copy, Debug, Default)]
struct Found {
    nodes: usize,
    /// Whether this region reads a copy without the help of another.
    is_here: bool,
    /// Whether the bucket has just delivered a part of the blob.
    has_object: bool,
}

impl Found {
    fn availability(self, quorum: usize) -> Availability {
        match self {
            Self { nodes: 0, has_object: false, .. } => Availability::Unreadable,
            Self { nodes, has_object: false, .. } if nodes < quorum => Availability::Readable,
            Self { is_here: false, .. } => Availability::Redundant,
            Self { is_here: true, .. } => Availability::RedundantHere,
        }
    }
}

impl Transfer {
    /// Returns the availability of each blob, in the order of `digests`. Moves no blob. Cancel safe.
    ///
    /// The search ends as soon as every blob has reached `enough`, so a result above that may be too low. If the blobs'
    /// owners in this region have them, it takes at most one round trip. Nodes that are suspected to be down are not
    /// asked, as in a pull. Other silent nodes delay it by up to 3.5 s, and a silent bucket by 3 s.
    pub async fn availability(&self, digests: &[Digest], enough: Availability) -> Vec<Availability> {
        let mut all = Vec::with_capacity(digests.len());
        for batches in digests.chunks(CONCURRENT_BATCHES * MAX_HAVE_DIGESTS) {
            let found = join_all(batches.chunks(MAX_HAVE_DIGESTS).map(|batch| self.search(batch, enough))).await;
            all.extend(found.into_iter().flatten());
        }
        all
    }

    async fn search(&self, digests: &[Digest], enough: Availability) -> Vec<Availability> {
        let quorum = if self.is_only_node() { 1 } else { WRITE_QUORUM };
        let mut found = Vec::with_capacity(digests.len());
        let does_disk_answer = self.core.blobs.check_files_of(digests).await.is_ok();
        for digest in digests {
            let is_here = does_disk_answer && self.holds(digest).await.unwrap_or(false);
            found.push(Found { nodes: usize::from(is_here), is_here, has_object: false });
        }
        let is_open = |found: &Found| found.availability(quorum) < enough;
        // A working bucket answers later than the nearest nodes, but sooner than all nodes.
        let asks_bucket_early = self.core.talks_to_bucket()
            && self.bucket_standing() == BucketStanding::Trusted
            && digests.iter().any(|digest| self.is_in_bucket(digest));
        if asks_bucket_early {
            let mut near = found.clone();
            self.ask_nodes(&ROUNDS[..1], digests, &mut near, is_open).await;
            self.ask_bucket(digests, &mut near, is_open).await;
            found.iter_mut().zip(near).filter(|(_, near)| !is_open(near)).for_each(|(found, near)| *found = near);
        }
        self.ask_nodes(&ROUNDS, digests, &mut found, is_open).await;
        if !asks_bucket_early {
            self.ask_bucket(digests, &mut found, is_open).await;
        }
        found.into_iter().map(|found| found.availability(quorum)).collect()
    }

    /// Adds the object of each blob that `is_open` to `found`, if the bucket delivers it.
    async fn ask_bucket(&self, digests: &[Digest], found: &mut [Found], is_open: impl Fn(&Found) -> bool) {
        let open = digests.iter().zip(found).filter(|(digest, found)| is_open(found) && self.is_in_bucket(digest));
        let (digests, found): (Vec<Digest>, Vec<&mut Found>) = open.unzip();
        let present = self.are_objects_present(&digests, BUCKET_TIMEOUT).await;
        let (cluster, view) = (&self.core.cluster, self.core.cluster.view.load());
        let map = &view.cluster.map;
        for (found, _) in found.into_iter().zip(present).filter(|(_, is_present)| *is_present) {
            found.has_object = true;
            found.is_here |= self.core.talks_to_bucket() || uses_bucket(map, view.bucket(), cluster.region(map));
        }
    }

    /// Adds the other nodes' copies to `found`, until no blob `is_open` or the last round has ended.
    async fn ask_nodes(
        &self,
        rounds: &[(Round, Option<Duration>)],
        digests: &[Digest],
        found: &mut [Found],
        is_open: impl Fn(&Found) -> bool,
    ) {
        let (cluster, mut answers) = (&self.core.cluster, FuturesUnordered::new());
        let mut asked = vec![vec![cluster.node]; digests.len()];
        for &(round, patience) in rounds {
            let mut requests: BTreeMap<NodeId, Vec<usize>> = BTreeMap::new();
            for (at, (digest, asked)) in digests.iter().zip(&mut asked).enumerate() {
                let Some(found) = found.get(at).filter(|found| is_open(found)) else { continue };
                let mut nodes = match round {
                    Round::Fewest | Round::Likely => cluster.read_set(digest),
                    Round::All if cluster.was_stored(digest) => {
                        cluster.nodes().map.nodes().iter().map(|node| node.id).collect()
                    }
                    Round::All => continue,
                };
                nodes.retain(|node| !asked.contains(node) && !cluster.is_suspect(*node));
                if round == Round::Fewest {
                    // The owners of a blob that was just uploaded may still be copying it.
                    let listed = cluster.listed_holders(digest);
                    nodes.sort_by_key(|node| !listed.contains(node));
                    let needed = WRITE_QUORUM.saturating_sub(found.nodes);
                    let near =
                        Vec::from_iter(nodes.iter().copied().filter(|it| cluster.is_in_region(*it)).take(needed));
                    if near.len() == needed {
                        nodes = near;
                    }
                }
                nodes.iter().for_each(|node| requests.entry(*node).or_default().push(at));
                asked.extend(nodes);
            }
            answers.extend(requests.into_iter().map(|(node, indexes)| self.held_by(node, digests, indexes)));
            let mut next_round = std::pin::pin!(sleep(patience.unwrap_or_default()));
            while found.iter().any(&is_open) {
                let answer = tokio::select! {
                    biased;
                    answer = answers.next() => answer,
                    () = &mut next_round, if patience.is_some() => None,
                };
                let Some((node, held)) = answer else { break };
                for at in held {
                    let Some(found) = found.get_mut(at) else { continue };
                    found.nodes += 1;
                    found.is_here |= cluster.is_in_region(node);
                }
            }
        }
    }

    /// Returns `node`, and those of the `indexes` into `digests` whose blobs it says that it has and can decrypt.
    async fn held_by(&self, node: NodeId, digests: &[Digest], indexes: Vec<usize>) -> (NodeId, Vec<usize>) {
        let request: Vec<Digest> = indexes.iter().filter_map(|at| digests.get(*at).copied()).collect();
        let (answer, locked) =
            tokio::join!(self.core.cluster.peers.call::<Have>(node, &request), self.locked_on(node, &request));
        let held = indexes.into_iter().zip(&request).zip(answer.map(|answer| answer.head).unwrap_or_default());
        let readable =
            held.filter(|((_, digest), held)| matches!(held, Holding::Complete { .. }) && !locked.contains(digest));
        (node, readable.map(|((at, _), _)| at).collect())
    }

    /// Returns those of `digests` whose copies on `node` may be locked. Only an external key can fail on one node alone.
    async fn locked_on(&self, node: NodeId, digests: &[Digest]) -> Vec<Digest> {
        let view = self.core.cluster.view.load();
        let has_external_key = |digest: &Digest| {
            let is_external = |key: &&KmsKey| key.manager == KeyManager::External;
            matches!(view.protection(digest), Ok(Protection::Keys(keys)) if keys.iter().any(is_external))
        };
        let doubtful = Vec::from_iter(digests.iter().copied().filter(has_external_key));
        drop(view);
        if doubtful.is_empty() {
            return doubtful;
        }
        match self.core.cluster.peers.call::<Locked>(node, &doubtful).await {
            Ok(answer) => answer.head,
            // A node of 0.3.0 or older cannot tell.
            Err(error) if error.fault() == Some(FaultKind::UnknownProtocol) => Vec::new(),
            Err(_) => doubtful,
        }
    }
}

/// Asks a node which of its copies it cannot decrypt now. [`Have`] counts those, because they are not lost.
pub(crate) struct Locked;

impl Protocol for Locked {
    const KIND: Kind = Kind(0x0218);
    const CLASS: Class = Class::Control;
    const DEADLINE: Duration = Have::DEADLINE;
    const AFTER_SEEN: bool = false;
    type Request = Vec<Digest>;
    type Response = Vec<Digest>;
}

impl Serve<Locked> for Transfer {
    async fn serve(
        self: Arc<Self>,
        _: Peer,
        digests: Vec<Digest>,
        _: ByteStream,
    ) -> Result<Answer<Vec<Digest>>, Fault> {
        if digests.len() > MAX_HAVE_DIGESTS {
            return Err(Fault::new(FaultKind::Malformed, "too many digests in one request"));
        }
        let mut locked = Vec::new();
        for digest in digests {
            locked.extend(self.core.blobs.locked_copy(&digest).await.map(|_| digest));
        }
        Ok(Answer::head(locked))
    }
}
