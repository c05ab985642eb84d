use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use flotilla_base::NodeId;

use crate::{Owners, RingKey, RingNode, ring::Ring};

/// How many nodes a read asks in addition to a key's owners on the hash ring. They are the next nodes on the ring, and
/// may have the data if the owners have changed.
const EXTRA_READ_CANDIDATES: usize = 2;

/// Number of nodes that vote on a lease, which is the exclusive right to ask an upstream for a blob or tag. With three,
/// a majority survives the loss of one.
const LEASE_MEMBERS: usize = 3;

/// The hash rings that say which nodes store which keys.
///
/// Every change of the rings starts a new *epoch*. An epoch is *settled* once every node has the data that it owns in
/// it. Until then, data may still be where an older ring placed it. So the map keeps every epoch from the current one
/// back to the last settled one, newest first.
///
/// The current epoch lists all participating nodes, including those with weight 0, which own no keys.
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
    /// Builds the map from the node list of each epoch (version of the rings). The epochs and nodes may be in any
    /// order. An initialized cluster has at least one epoch. If a node is listed twice, its first entry is used.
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

    /// Returns whether all data has been moved to its owners on the current rings, so that no older ring matters any
    /// more.
    pub fn is_settled(&self) -> bool {
        self.epochs.len() <= 1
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

    /// Returns how many copies of a key the region can store: `wanted`, but at most one per node on its ring.
    pub fn copies(&self, region: &str, wanted: usize) -> usize {
        self.current().map_or(0, |rings| rings.ring(region).members().len().min(wanted))
    }

    /// Returns up to `limit` distinct nodes for `key` from the region's current ring. They are in ring order, except
    /// that every zone gets one node before any zone gets a second. A region that has no ring uses the cluster-wide
    /// ring.
    pub fn candidates(&self, region: &str, key: RingKey, limit: usize) -> Owners {
        self.current().map_or_else(Owners::default, |rings| rings.ring(region).candidates(key, limit))
    }

    /// Returns the `copies` nodes that must store a key in this region. Returns fewer if the region's ring has fewer
    /// nodes.
    pub fn owners(&self, region: &str, key: RingKey, copies: usize) -> Owners {
        self.candidates(region, key, copies)
    }

    /// Returns whether `node` is one of the `copies` nodes that store the key in its region. An older ring counts too,
    /// as long as data is still being moved away from it.
    pub fn is_owner(&self, node: NodeId, key: RingKey, copies: usize) -> bool {
        self.epochs.iter().any(|rings| {
            let ring = rings.node(node).and_then(|node| rings.regions.get(&node.region));
            ring.is_some_and(|ring| ring.candidates(key, copies).contains(node))
        })
    }

    /// Returns the nodes to ask when reading a key. They come from the rings of all regions: first the current rings,
    /// then older ones whose data may not have moved yet. Nodes that have left the cluster are omitted.
    ///
    /// The state's record of a blob may name further nodes with a copy. Those are not included.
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

    /// Returns the nodes that vote on the lease for a key, which is the exclusive right to ask an upstream for it.
    /// These are three nodes, or one if the ring has fewer than three. They come from the ring of `region`, or from the
    /// cluster-wide ring if `region` is `None`.
    pub fn lease_members(&self, key: RingKey, region: Option<&str>) -> Owners {
        let Some(rings) = self.current() else { return Owners::default() };
        let ring = region.map_or(&rings.cluster, |region| rings.ring(region));
        let members = if ring.members().len() < LEASE_MEMBERS { 1 } else { LEASE_MEMBERS };
        ring.candidates(key, members)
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
    fn node(&self, id: NodeId) -> Option<&RingNode> {
        let at = self.nodes.binary_search_by_key(&id, |node| node.id).ok()?;
        self.nodes.get(at)
    }

    fn ring(&self, region: &str) -> &Arc<Ring> {
        self.regions.get(region).unwrap_or(&self.cluster)
    }
}
