use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use flotilla_base::NodeId;

use crate::{Owners, RingKey, RingNode, ring::Ring};

/// Number of nodes beyond a key's owners that a read asks. An owner may be gone, and its successor may not have the key
/// yet.
const EXTRA_READ_CANDIDATES: usize = 2;

/// Number of members of a lease. With three, a majority survives the loss of one.
const LEASE_MEMBERS: usize = 3;

/// The rings of all epochs that are in effect, newest first: the current epoch, earlier unsettled epochs, and the last
/// settled one. An epoch is *settled* once every node has the data that it owns. Until then, data may still be where an
/// older ring placed it.
///
/// The current epoch lists all participating nodes, including those without a share.
#[derive(Clone, Debug, Default)]
pub struct ClusterMap {
    epochs: Vec<EpochRings>,
}

#[derive(Clone, Debug)]
struct EpochRings {
    epoch: u64,
    /// All nodes sorted by id, including those without a share.
    nodes: Vec<RingNode>,
    /// The ring of each region in which some node has a share.
    regions: BTreeMap<String, Arc<Ring>>,
    /// The cluster-wide ring. It excludes disaster recovery nodes, unless there are no others.
    cluster: Arc<Ring>,
}

impl ClusterMap {
    /// Builds the map from each epoch's nodes, in any order. A founded cluster has at least one epoch. If a node is
    /// listed twice, its first entry is used.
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

    /// Returns the current epoch, or 0 before the cluster is founded.
    pub fn epoch(&self) -> u64 {
        self.current().map_or(0, |rings| rings.epoch)
    }

    /// Returns all epochs that are in effect, newest first.
    pub fn epochs(&self) -> impl Iterator<Item = u64> + '_ {
        self.epochs.iter().map(|rings| rings.epoch)
    }

    /// Returns whether every node has the data that it owns in the current epoch, so that no older ring is in effect.
    pub fn is_settled(&self) -> bool {
        self.epochs.len() <= 1
    }

    /// Returns the nodes of the current epoch sorted by id, including those without a share.
    pub fn nodes(&self) -> &[RingNode] {
        self.current().map_or(&[], |rings| &rings.nodes)
    }

    /// Returns the regions in which some node has a share in the current epoch.
    pub fn regions(&self) -> impl Iterator<Item = &str> {
        self.current().into_iter().flat_map(|rings| rings.regions.keys().map(String::as_str))
    }

    /// Returns the nodes on the region's ring in the current epoch. The list is empty if no node there has a share.
    pub fn ring_members(&self, region: &str) -> &[RingNode] {
        self.current().and_then(|rings| rings.regions.get(region)).map_or(&[], |ring| ring.members())
    }

    /// Returns the region of `node`, even if the node has no share.
    pub fn region_of(&self, node: NodeId) -> Option<&str> {
        self.epochs.iter().find_map(|rings| rings.node(node)).map(|node| node.region.as_str())
    }

    /// Returns `wanted`, capped at the number of nodes on the region's ring.
    pub fn copies(&self, region: &str, wanted: usize) -> usize {
        self.current().map_or(0, |rings| rings.ring(region).members().len().min(wanted))
    }

    /// Returns up to `limit` distinct nodes for `key` in the current epoch, in ring order, starting with one from each
    /// zone. A region in which no node has a share uses the cluster-wide ring.
    pub fn candidates(&self, region: &str, key: RingKey, limit: usize) -> Owners {
        self.current().map_or_else(Owners::default, |rings| rings.ring(region).candidates(key, limit))
    }

    /// Returns the nodes that store the `copies` copies of a key. There are fewer if the region has fewer nodes with a
    /// share.
    pub fn owners(&self, region: &str, key: RingKey, copies: usize) -> Owners {
        self.candidates(region, key, copies)
    }

    /// Returns whether `node` owns the key in its region, in any epoch that is in effect.
    pub fn is_owner(&self, node: NodeId, key: RingKey, copies: usize) -> bool {
        self.epochs.iter().any(|rings| {
            let ring = rings.node(node).and_then(|node| rings.regions.get(&node.region));
            ring.is_some_and(|ring| ring.candidates(key, copies).contains(node))
        })
    }

    /// Returns the nodes that may have the key according to the rings of all regions and epochs, newest epoch first.
    /// Nodes that have left the cluster are omitted. Copies that are named in a blob's record are not included.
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

    /// Returns the nodes that grant the lease for a key, from the ring of `region` or else the cluster-wide ring. These
    /// are three nodes, or one if the ring has fewer than three.
    pub fn lease_members(&self, key: RingKey, region: Option<&str>) -> Owners {
        let Some(rings) = self.current() else { return Owners::default() };
        let ring = region.map_or(&rings.cluster, |region| rings.ring(region));
        let members = if ring.members().len() < LEASE_MEMBERS { 1 } else { LEASE_MEMBERS };
        ring.candidates(key, members)
    }

    /// Returns the fraction of its region's keys for which `node` is the first candidate.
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
