use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use flotilla_base::NodeId;

use crate::{Owners, RingKey, RingNode, ring::Ring};

/// Number of extra nodes to ask when reading a key. They follow the key's owners on the hash ring.
///
/// Asking only the owners is not enough. An owner may be gone, and the node that replaces it may not have the data yet.
/// One of the extra nodes may be a former owner that still has it.
const EXTRA_READ_CANDIDATES: usize = 2;

/// Number of nodes that vote on a lease. With three, a majority survives the loss of one.
const LEASE_MEMBERS: usize = 3;

/// The hash rings that say which nodes store which keys.
///
/// The map also keeps earlier versions of the rings, because data takes time to move after a change. Each version is
/// called an *epoch*. An epoch is *settled* once all data has reached the nodes chosen for it. Epochs before the last
/// settled one are dropped.
///
/// `epochs` is sorted newest first. The newest epoch also lists the nodes with weight 0, which store no keys.
#[derive(Clone, Debug, Default)]
pub struct ClusterMap {
    epochs: Vec<EpochRings>,
}

#[derive(Clone, Debug)]
struct EpochRings {
    epoch: u64,
    /// All nodes sorted by id, including those with weight 0, which are on no ring.
    nodes: Vec<RingNode>,
    /// The ring of each region that has a node with a weight above 0.
    regions: BTreeMap<String, Arc<Ring>>,
    /// The cluster-wide ring. It excludes disaster recovery nodes, unless there are no others.
    cluster: Arc<Ring>,
}

impl ClusterMap {
    /// Builds the map from `epochs`, the versions of the hash rings. Each is given as its number and its nodes. An
    /// initialized cluster has at least one.
    ///
    /// Neither the versions nor the nodes need to be sorted. If a version lists a node twice, the first entry is used.
    pub fn new(epochs: Vec<(u64, Vec<RingNode>)>) -> Self {
        Self::default().rebuild(epochs)
    }

    /// Like [`ClusterMap::new`], but reuses the rings of `self` whose members are unchanged.
    #[must_use]
    pub fn rebuild(&self, mut epochs: Vec<(u64, Vec<RingNode>)>) -> Self {
        epochs.sort_by_key(|(epoch, _)| std::cmp::Reverse(*epoch));
        epochs.dedup_by_key(|(epoch, _)| *epoch);
        let mut next = Self { epochs: Vec::with_capacity(epochs.len()) };
        for (epoch, nodes) in epochs {
            let nodes: BTreeMap<NodeId, RingNode> = nodes.into_iter().rev().map(|node| (node.id, node)).collect();
            let nodes: Vec<RingNode> = nodes.into_values().collect();
            let mut by_region: BTreeMap<String, Vec<RingNode>> = BTreeMap::new();
            for node in nodes.iter().filter(|node| node.weight > 0) {
                by_region.entry(node.region.clone()).or_default().push(node.clone());
            }
            let sharing = || nodes.iter().filter(|node| node.weight > 0);
            let has_home = sharing().any(|node| !node.dr);
            let cluster: Vec<RingNode> = sharing().filter(|node| !(has_home && node.dr)).cloned().collect();
            let mut built: Vec<(String, Arc<Ring>)> = Vec::new();
            for (region, members) in by_region {
                let ring = self.reuse_or_build_ring(&next, &[], members);
                built.push((region, ring));
            }
            let cluster = self.reuse_or_build_ring(&next, &built, cluster);
            next.epochs.push(EpochRings { epoch, nodes, regions: built.into_iter().collect(), cluster });
        }
        next
    }

    /// Returns an existing ring with these members, or builds a new one.
    fn reuse_or_build_ring(&self, next: &Self, built: &[(String, Arc<Ring>)], members: Vec<RingNode>) -> Arc<Ring> {
        let known = self.epochs.iter().chain(&next.epochs);
        let known = known.flat_map(|rings| rings.regions.values().chain([&rings.cluster]));
        let mut known = known.chain(built.iter().map(|(_, ring)| ring));
        match known.find(|ring| ring.members() == members) {
            Some(ring) => ring.clone(),
            None => Arc::new(Ring::new(members)),
        }
    }

    /// Returns the current epoch, a number that rises with each change of the rings. It is 0 before the cluster is
    /// created.
    pub fn epoch(&self) -> u64 {
        self.current().map_or(0, |rings| rings.epoch)
    }

    /// Returns the epochs (ring versions) that are still in use, newest first. An older ring stays in use until all
    /// data has moved to its new owners.
    pub fn epochs(&self) -> impl Iterator<Item = u64> + '_ {
        self.epochs.iter().map(|rings| rings.epoch)
    }

    /// Returns whether rebalancing has finished: all data is on the nodes to which the current hash rings assign it.
    pub fn is_settled(&self) -> bool {
        self.epochs.len() <= 1
    }

    /// Returns whether the region has the same ring in all epochs that are still in use.
    pub fn is_region_settled(&self, region: &str) -> bool {
        let current = self.ring_members(region);
        self.epochs.iter().all(|rings| rings.regions.get(region).map_or(&[][..], |ring| ring.members()) == current)
    }

    /// Returns the current nodes sorted by id, including those with weight 0, which own no keys.
    pub fn nodes(&self) -> &[RingNode] {
        self.current().map_or(&[], |rings| &rings.nodes)
    }

    /// Returns the regions that currently have a ring, which are those with a node whose weight is above 0.
    pub fn regions(&self) -> impl Iterator<Item = &str> {
        self.current().into_iter().flat_map(|rings| rings.regions.keys().map(String::as_str))
    }

    /// Returns the nodes on the region's current ring. The list is empty if no node there has a weight above 0.
    pub fn ring_members(&self, region: &str) -> &[RingNode] {
        self.current().and_then(|rings| rings.regions.get(region)).map_or(&[], |ring| ring.members())
    }

    /// Returns the region of `node`, even if the node has weight 0 and so is on no ring.
    pub fn region_of(&self, node: NodeId) -> Option<&str> {
        self.epochs.iter().find_map(|rings| rings.node(node)).map(|node| node.region.as_str())
    }

    pub fn zone_of(&self, node: NodeId) -> Option<&str> {
        Some(&self.current()?.node(node)?.zone)
    }

    /// Returns how many copies of a key the region can store: `wanted`, but at most one per node on its ring.
    pub fn copies(&self, region: &str, wanted: usize) -> usize {
        self.current().map_or(0, |rings| rings.ring(region).members().len().min(wanted))
    }

    /// Returns up to `limit` distinct nodes for `key`, taken from the region's current hash ring. If the region has no
    /// ring, the cluster-wide ring is used.
    ///
    /// The nodes come in ring order, but spread over the zones: no zone appears twice until every zone has appeared
    /// once.
    pub fn candidates(&self, region: &str, key: RingKey, limit: usize) -> Owners {
        self.current().map_or_else(Owners::default, |rings| rings.ring(region).candidates(key, limit))
    }

    /// Returns the `copies` nodes that must store a key in this region. Returns fewer if the region's ring has fewer
    /// nodes.
    pub fn owners(&self, region: &str, key: RingKey, copies: usize) -> Owners {
        self.candidates(region, key, copies)
    }

    /// Returns whether `node` is one of the `copies` nodes of its region that must store `key`.
    ///
    /// After the hash ring changes, the previous owners also count until the data has moved to the new owners.
    pub fn is_owner(&self, node: NodeId, key: RingKey, copies: usize) -> bool {
        self.epochs.iter().any(|rings| {
            let ring = rings.node(node).and_then(|node| rings.regions.get(&node.region));
            ring.is_some_and(|ring| ring.candidates(key, copies).contains(node))
        })
    }

    /// Returns the nodes that may store `key`, according to the hash rings of all regions. Nodes that have left the
    /// cluster are omitted.
    ///
    /// The current rings come first. Older rings follow, because the data may not have moved to its new nodes yet.
    ///
    /// A blob's record in the replicated state may name more nodes that have a copy. This function does not read that
    /// record.
    pub fn read_set(&self, key: RingKey, copies: usize) -> Vec<NodeId> {
        let is_present = |node: NodeId| self.current().is_some_and(|rings| rings.node(node).is_some());
        let mut seen = BTreeSet::new();
        let mut nodes = Vec::new();
        for ring in self.epochs.iter().flat_map(|rings| rings.regions.values()) {
            let candidates = ring.candidates(key, copies.saturating_add(EXTRA_READ_CANDIDATES));
            nodes.extend(candidates.iter().filter(|node| is_present(*node) && seen.insert(*node)));
        }
        nodes
    }

    /// Returns the nodes that vote on the lease for `key`, which stands for a blob or tag.
    ///
    /// Three nodes are chosen from `region`, or from the whole cluster if `region` is `None`. If there are fewer than
    /// three to choose from, only one node votes.
    pub fn lease_members(&self, key: RingKey, region: Option<&str>) -> Owners {
        self.current().map_or_else(Owners::default, |rings| rings.lease_members(key, region))
    }

    /// Returns the cluster-wide lease members for `key` in each epoch that is still in use.
    pub fn lease_members_by_epoch(&self, key: RingKey) -> impl Iterator<Item = Owners> + '_ {
        self.epochs.iter().map(move |rings| rings.lease_members(key, None))
    }

    /// Returns the fraction of the region's keys for which `node` is the first owner on the ring.
    pub fn share(&self, node: NodeId) -> f64 {
        let ring = self.current().and_then(|rings| rings.regions.get(&rings.node(node)?.region));
        ring.map_or(0.0, |ring| ring.share(node))
    }

    #[cfg(test)]
    pub(crate) fn ring_at(&self, epoch: usize, region: &str) -> Arc<Ring> {
        self.epochs[epoch].regions[region].clone()
    }

    fn current(&self) -> Option<&EpochRings> {
        self.epochs.first()
    }
}

impl EpochRings {
    fn lease_members(&self, key: RingKey, region: Option<&str>) -> Owners {
        let ring = region.map_or(&self.cluster, |region| self.ring(region));
        ring.candidates(key, if ring.members().len() < LEASE_MEMBERS { 1 } else { LEASE_MEMBERS })
    }

    fn node(&self, id: NodeId) -> Option<&RingNode> {
        let at = self.nodes.binary_search_by_key(&id, |node| node.id).ok()?;
        self.nodes.get(at)
    }

    fn ring(&self, region: &str) -> &Arc<Ring> {
        self.regions.get(region).unwrap_or(&self.cluster)
    }
}
