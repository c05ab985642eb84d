//! Where the nodes of a world are, and what happens to the way between two regions.

use std::time::Duration;

use flotilla_base::NodeId;
use flotilla_registry::{NodeRecord, NodeState};
use flotilla_state::CLUSTER_VERSION;

use crate::{node::START, world::World};

/// Worlds of seeds from here on have two regions.
pub const TWO_REGIONS: u64 = 10_000;
/// Worlds of seeds from here on lose one of their regions: of three those of even seeds, which leaves a majority, and of two
/// the others.
pub const LOST_REGION: u64 = 20_000;
/// Nodes that share the blobs of a region, whatever is drained: so many copies are promised there.
const SHARING_LEAST: usize = 2;

#[derive(Clone, Copy, Debug)]
pub struct Layout {
    /// Nodes go to each in turn, the first one to the first.
    pub regions: &'static [&'static str],
    /// At the beginning.
    pub nodes: u64,
}

impl Layout {
    pub fn of(seed: u64) -> Self {
        if seed < TWO_REGIONS {
            return Self { regions: &["local"], nodes: 3 + seed % 3 };
        }
        if seed >= LOST_REGION {
            return match seed % 2 {
                0 => Self { regions: &["us-east-1", "eu-west-1", "ap-south-1"], nodes: 9 },
                _ => Self { regions: &["us-east-1", "eu-west-1"], nodes: 6 },
            };
        }
        // Either nobody has a majority without the other region, or the first one has.
        Self { regions: &["us-east-1", "eu-west-1"], nodes: 4 + seed / 8 % 2 }
    }

    pub fn is_wide(&self) -> bool {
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
            speaks: CLUSTER_VERSION,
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
        self.nodes.keys().copied().filter(|node| self.around.layout.region_of(*node) == region).collect()
    }

    /// Every link from one region to another.
    fn ways(&self) -> Vec<(NodeId, NodeId)> {
        let (layout, nodes) = (self.around.layout, self.nodes.keys().copied().collect::<Vec<_>>());
        let links = nodes.iter().flat_map(|from| nodes.iter().map(move |to| (*from, *to)));
        links.filter(|(from, to)| layout.region_of(*from) != layout.region_of(*to)).collect()
    }

    /// No region reaches another.
    pub fn part_regions(&self) {
        self.ways().into_iter().for_each(|(from, to)| self.around.network.cut_one_way(from, to));
    }

    /// Something happens to the way between the regions, as a whole.
    pub fn bend_way(&mut self) {
        let all: Vec<NodeId> = self.nodes.keys().copied().collect();
        self.disturb(&all);
        let network = self.around.network.clone();
        match self.dice.below(6) {
            0 | 1 => {
                self.trace.note("the regions are cut off from each other");
                self.part_regions();
            }
            2 => {
                let deaf = *self.dice.pick(self.around.layout.regions);
                self.trace.note(format_args!("{deaf} hears nothing of the other region"));
                let ways = self.ways().into_iter().filter(|(_, to)| self.around.layout.region_of(*to) == deaf);
                ways.for_each(|(from, to)| network.cut_one_way(from, to));
            }
            3 => {
                self.trace.note("the way between the regions is slow and loses much");
                self.ways().into_iter().for_each(|(from, to)| network.slow(from, to, (100, 300)));
                network.set_loss(0.02);
            }
            _ => {
                self.trace.note("the way between the regions is as it was, and the network heals");
                self.heal_network();
                return;
            }
        }
        self.is_bent = true;
    }

    /// Whether the node's region can do without it. Who was asked to drain counts as gone, whatever came of it.
    pub fn may_drain(&mut self, node: NodeId) -> bool {
        let layout = self.around.layout;
        if !layout.is_wide() {
            return true;
        }
        let Some(view) = self.newest_view() else { return false };
        let sharing = view.cluster.map.sharing(layout.region_of(node)).iter().map(|near| near.id);
        let staying = sharing.filter(|near| *near != node && !self.drained.contains(near)).count();
        let may_go = staying >= SHARING_LEAST;
        if may_go {
            self.drained.insert(node);
        }
        may_go
    }

    /// Clocks and state time go on where something waits for them: in one region only a scrub does.
    pub fn pass(&self, time: Duration) {
        if self.around.layout.is_wide() || self.around.scrubs {
            self.around.pass(time);
        }
    }
}
