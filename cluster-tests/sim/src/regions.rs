//! Assigns nodes to regions, and injects faults into the links between regions.

use std::time::Duration;

use flotilla_base::NodeId;
use flotilla_registry::{NodeRecord, NodeState};
use flotilla_state::MAX_LEVEL;

use crate::{
    bucket::{BUCKET, Plot},
    node::START,
    world::World,
};

/// The first seed whose world has two regions.
pub const TWO_REGIONS: u64 = 10_000;
/// The first seed whose world loses a region. Even seeds have three regions, so a majority survives. Odd seeds have
/// two.
pub const LOST_REGION: u64 = 20_000;
/// The minimum number of ring members that draining must leave in a region: one for each required replica.
const MIN_NODES_PER_REGION: usize = 2;

#[derive(Clone, Copy, Debug)]
pub struct Layout {
    /// The regions, to which nodes are assigned round-robin.
    pub regions: &'static [&'static str],
    /// The initial number of nodes.
    pub nodes: u64,
}

impl Layout {
    pub fn for_seed(seed: u64) -> Self {
        if seed < TWO_REGIONS {
            return Self { regions: &["local"], nodes: 3 + seed % 3 };
        }
        if seed >= BUCKET {
            return Plot::for_seed(seed).layout;
        }
        if seed >= LOST_REGION {
            return match seed % 2 {
                0 => Self { regions: &["us-east-1", "eu-west-1", "ap-south-1"], nodes: 9 },
                _ => Self { regions: &["us-east-1", "eu-west-1"], nodes: 6 },
            };
        }
        // With four nodes, neither region has a majority alone. With five, the first region has one.
        Self { regions: &["us-east-1", "eu-west-1"], nodes: 4 + seed / 8 % 2 }
    }

    pub fn is_multi_region(&self) -> bool {
        self.regions.len() > 1
    }

    pub fn region_of(&self, node: NodeId) -> &'static str {
        let turn = node.0.saturating_sub(1) % self.regions.len() as u64;
        self.regions[usize::try_from(turn).unwrap_or_default()]
    }

    pub fn record(&self, number: u64) -> NodeRecord {
        let id = NodeId(number);
        NodeRecord {
            id,
            name: format!("n{number}"),
            region: self.region_of(id).into(),
            zone: zone(number),
            max_level: MAX_LEVEL,
            state: NodeState::Active,
            joined_at: START,
        }
    }
}

pub fn zone(number: u64) -> String {
    format!("z{}", number % 3)
}

impl World {
    pub fn nodes_in(&self, region: &str) -> Vec<NodeId> {
        self.nodes.keys().copied().filter(|node| self.env.layout.region_of(*node) == region).collect()
    }

    /// Returns every directed link between nodes of different regions.
    fn inter_region_links(&self) -> Vec<(NodeId, NodeId)> {
        let (layout, nodes) = (self.env.layout, self.nodes.keys().copied().collect::<Vec<_>>());
        let links = nodes.iter().flat_map(|from| nodes.iter().map(move |to| (*from, *to)));
        links.filter(|(from, to)| layout.region_of(*from) != layout.region_of(*to)).collect()
    }

    /// Cuts all links between regions.
    pub fn partition_regions(&self) {
        self.inter_region_links().into_iter().for_each(|(from, to)| self.env.network.cut_one_way(from, to));
    }

    /// Cuts, slows or heals the links between the regions, all at once.
    pub fn inject_inter_region_fault(&mut self) {
        let all: Vec<NodeId> = self.nodes.keys().copied().collect();
        self.mark_disturbed(&all);
        let network = self.env.network.clone();
        match self.rng.below(6) {
            0 | 1 => {
                self.trace.note("the regions are cut off from each other");
                self.partition_regions();
            }
            2 => {
                let deaf = *self.rng.pick(self.env.layout.regions);
                self.trace.note(format_args!("{deaf} hears nothing of the other region"));
                let inter_region_links =
                    self.inter_region_links().into_iter().filter(|(_, to)| self.env.layout.region_of(*to) == deaf);
                inter_region_links.for_each(|(from, to)| network.cut_one_way(from, to));
            }
            3 => {
                self.trace.note("the way between the regions is slow and loses much");
                self.inter_region_links().into_iter().for_each(|(from, to)| network.slow(from, to, (100, 300)));
                network.set_loss(0.02);
            }
            _ => {
                self.trace.note("the way between the regions is as it was, and the network heals");
                self.heal_network();
                return;
            }
        }
        self.has_network_fault = true;
    }

    /// Returns whether the node's region has enough other nodes, and if so records the node as drained. The node counts
    /// as gone from then on, even if the drain request fails.
    pub fn try_reserve_drain(&mut self, node: NodeId) -> bool {
        let layout = self.env.layout;
        if !layout.is_multi_region() {
            return true;
        }
        let Some(view) = self.newest_view() else { return false };
        let sharing = view.cluster.map.ring_members(layout.region_of(node)).iter().map(|near| near.id);
        let staying = sharing.filter(|near| *near != node && !self.drained.contains(near)).count();
        let may_go = staying >= MIN_NODES_PER_REGION;
        if may_go {
            self.drained.insert(node);
        }
        may_go
    }

    /// Advances the clocks and state time, if anything depends on them. In a single region only the scrub does.
    pub fn advance_time(&self, time: Duration) {
        if self.env.layout.is_multi_region() || self.env.scrubs {
            self.env.advance_time(time);
        }
    }
}
