use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use flotilla_base::NodeId;

use crate::{Owners, RingKey, RingNode, ring::Ring};

/// What a key is asked for beyond its copies: an owner may be gone, and its successor not have the key yet.
const READ_BEYOND: usize = 2;

/// A majority of three outlives one of them.
const LEASE_MEMBERS: usize = 3;

/// The rings of the current epoch and of those before it that are not settled, with the last settled one among them:
/// what was placed by it lies there until a newer one is settled. Newest first. The current one has all nodes that take
/// part, also without a share.
#[derive(Clone, Debug, Default)]
pub struct ClusterMap {
    epochs: Vec<EpochRings>,
}

#[derive(Clone, Debug)]
struct EpochRings {
    epoch: u64,
    /// By id; also those without a share.
    nodes: Vec<RingNode>,
    /// Of regions where somebody has a share.
    regions: BTreeMap<String, Arc<Ring>>,
    /// Of all regions, without those for disaster recovery if there are others.
    cluster: Arc<Ring>,
}

impl ClusterMap {
    /// In any order; never empty in a founded cluster. A node that comes twice counts as it comes first.
    pub fn new(epochs: Vec<(u64, Vec<RingNode>)>) -> Self {
        Self::default().renewed(epochs)
    }

    /// As [`ClusterMap::new`]; what is the same in this one is shared and not made again.
    #[must_use]
    pub fn renewed(&self, mut epochs: Vec<(u64, Vec<RingNode>)>) -> Self {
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
            let mut made: Vec<(String, Arc<Ring>)> = Vec::new();
            for (region, members) in by_region {
                let ring = self.ring(&next, &[], members);
                made.push((region, ring));
            }
            let cluster = self.ring(&next, &made, cluster);
            next.epochs.push(EpochRings { epoch, nodes, regions: made.into_iter().collect(), cluster });
        }
        next
    }

    /// One that is there already, or a new one.
    fn ring(&self, next: &Self, made: &[(String, Arc<Ring>)], members: Vec<RingNode>) -> Arc<Ring> {
        let known = self.epochs.iter().chain(&next.epochs);
        let known = known.flat_map(|rings| rings.regions.values().chain([&rings.cluster]));
        let mut known = known.chain(made.iter().map(|(_, ring)| ring));
        match known.find(|ring| ring.members() == members) {
            Some(ring) => ring.clone(),
            None => Arc::new(Ring::of(members)),
        }
    }

    /// The current one; 0 before the cluster is founded.
    pub fn epoch(&self) -> u64 {
        self.current().map_or(0, |rings| rings.epoch)
    }

    /// All epochs that count, newest first.
    pub fn epochs(&self) -> impl Iterator<Item = u64> + '_ {
        self.epochs.iter().map(|rings| rings.epoch)
    }

    /// Everybody has what he owns by the current epoch: no ring of before counts any more.
    pub fn is_settled(&self) -> bool {
        self.epochs.len() <= 1
    }

    /// The nodes of the current epoch by id, also those without a share.
    pub fn nodes(&self) -> &[RingNode] {
        self.current().map_or(&[], |rings| &rings.nodes)
    }

    /// Where somebody has a share at the current epoch.
    pub fn regions(&self) -> impl Iterator<Item = &str> {
        self.current().into_iter().flat_map(|rings| rings.regions.keys().map(String::as_str))
    }

    /// Who share the region's own keys at the current epoch; nobody where no node has a share.
    pub fn sharing(&self, region: &str) -> &[RingNode] {
        self.current().and_then(|rings| rings.regions.get(region)).map_or(&[], |ring| ring.members())
    }

    /// Also of a node without a share.
    pub fn region_of(&self, node: NodeId) -> Option<&str> {
        self.epochs.iter().find_map(|rings| rings.node(node)).map(|node| node.region.as_str())
    }

    /// How many copies of a key there can be: at most one per node of the region.
    pub fn copies(&self, region: &str, wanted: usize) -> usize {
        self.current().map_or(0, |rings| rings.ring(region).members().len().min(wanted))
    }

    /// At the current epoch: distinct nodes in ring order, one of each zone first. A region where nobody has a share is
    /// served by the whole cluster.
    pub fn candidates(&self, region: &str, key: RingKey, most: usize) -> Owners {
        self.current().map_or_else(Owners::default, |rings| rings.ring(region).candidates(key, most))
    }

    /// Those that keep the `copies` copies of a key: fewer when the region has fewer nodes with a share.
    pub fn owners(&self, region: &str, key: RingKey, copies: usize) -> Owners {
        self.candidates(region, key, copies)
    }

    /// Whether `node` owns the key in its region at any epoch that counts.
    pub fn is_owner(&self, node: NodeId, key: RingKey, copies: usize) -> bool {
        self.epochs.iter().any(|rings| {
            let ring = rings.node(node).and_then(|node| rings.regions.get(&node.region));
            ring.is_some_and(|ring| ring.candidates(key, copies).contains(node))
        })
    }

    /// Who may hold the key by the rings: S(D) of `protocols.md` §1, without the copies that its record names. The newest
    /// epoch's first. Whom the current epoch does not know at all is gone, and not asked.
    pub fn read_set(&self, key: RingKey, copies: usize) -> Vec<NodeId> {
        let is_here = |node: NodeId| self.current().is_some_and(|rings| rings.node(node).is_some());
        let mut seen = BTreeSet::new();
        let mut nodes = Vec::new();
        for ring in self.epochs.iter().flat_map(|rings| rings.regions.values()) {
            let asked = ring.candidates(key, copies.saturating_add(READ_BEYOND));
            nodes.extend(asked.iter().filter(|node| is_here(*node) && seen.insert(*node)));
        }
        nodes
    }

    /// Who decides about the lease of a key: G(key, epoch) of `protocols.md` §1, on the ring of a region or of the whole
    /// cluster. One node where there are fewer than three.
    pub fn lease_members(&self, key: RingKey, region: Option<&str>) -> Owners {
        let Some(rings) = self.current() else { return Owners::default() };
        let ring = region.map_or(&rings.cluster, |region| rings.ring(region));
        let members = if ring.members().len() < LEASE_MEMBERS { 1 } else { LEASE_MEMBERS };
        ring.candidates(key, members)
    }

    /// The part of its region's keys that `node` answers for first, of 1.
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
