//! Arranges the nodes of a rollout, so that each forwards the blob to the next. See `docs/protocols.md#rollouts`.
//!
//! A node receives from its *parent* and forwards to its *children*. The *source* is the node that they all asked.
//! Agents form rollouts of their own in the same way, each under an id that stands in for a node's.

use std::collections::BTreeMap;

use flotilla_base::NodeId;
use serde::{Deserialize, Serialize};

/// Number of bytes that a node collects before it forwards them. Each node of a chain delays the blob by one such unit,
/// and smaller units cost more CPU time.
pub const RELAY_UNIT_BYTES: u64 = 32 << 10;

/// Maximum number of possible parents that a node remembers.
pub const MAX_PARENTS: usize = 8;

/// Nodes that join within this many milliseconds form one *wave*, and are grouped by zone.
///
/// Grouping puts a newcomer ahead of other zones' nodes, which then wait until it has caught up with them. A wave must
/// be short, because that wait can be as long as the wave.
const WAVE_MS: u64 = 500;

/// The longest delay that a chain may add, as a multiple of one fill's time.
const MAX_CHAIN_DELAY: u64 = 8;

/// Maximum number of nodes or agents that a rollout remembers. The lowest ranks are forgotten first.
const MAX_MEMBERS: usize = 16_384;

/// A node's place in a rollout. A node waits only for a node with a lower rank, so waiting cannot form a cycle.
///
/// Ranks from different sources can be compared too. The order of the fields is the order of comparison.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Rank {
    /// Whether no client waits for this node's copy. Such nodes come last.
    pub is_background: bool,
    /// The ticket of the first node of the same zone and wave.
    group: u64,
    /// Counts the nodes in the order in which they joined.
    pub ticket: u64,
    pub node: NodeId,
}

impl Rank {
    /// Returns the rank of a *guest*: a region head in the rollout of another region's lease holder. It follows all
    /// nodes of that region, so the blob never crosses back. Guests are ordered by their ids, whichever node is the
    /// source.
    ///
    /// A release that knows no guests takes this for the last background copy, which is the same place.
    pub fn of_guest(node: NodeId) -> Self {
        Self { is_background: true, group: u64::MAX, ticket: 0, node }
    }

    pub fn is_guest(self) -> bool {
        self == Self::of_guest(self.node)
    }
}

/// Returns the number of children that a node may have for a blob of `len` bytes, in a region of `nodes` nodes.
///
/// A chain needs one fill's time, plus one [`RELAY_UNIT_BYTES`] per node. That delay matters only for a small blob,
/// which therefore spreads over a binary tree. In a tree, half of the nodes send twice. That would slow down the large
/// layers of the same image, so the tree is used only where a chain would be many times slower.
pub fn fan_out(len: u64, nodes: usize) -> usize {
    if len.saturating_mul(MAX_CHAIN_DELAY) / RELAY_UNIT_BYTES >= nodes as u64 { 1 } else { 2 }
}

/// The nodes that have recently asked one source for one blob.
#[derive(Debug)]
pub struct Rollout {
    source: NodeId,
    /// The zone of each node, including the source.
    members: BTreeMap<Rank, String>,
    /// The group of each zone in the current wave.
    groups: BTreeMap<String, u64>,
    wave_began_ms: u64,
    last_ticket: u64,
}

impl Rollout {
    /// Starts a rollout whose only member is its source. Later times are counted from this moment.
    pub fn new(source: NodeId, zone: &str) -> Self {
        let first = Rank { is_background: false, group: 0, ticket: 0, node: source };
        let (members, groups) = ([(first, zone.to_owned())].into(), [(zone.to_owned(), 0)].into());
        Self { source, members, groups, wave_began_ms: 0, last_ticket: 0 }
    }

    /// Adds `node` behind the other nodes of its zone, and returns its rank.
    pub fn join(&mut self, node: NodeId, zone: &str, is_background: bool, now_ms: u64) -> Rank {
        if now_ms.saturating_sub(self.wave_began_ms) > WAVE_MS {
            self.groups.clear();
            self.wave_began_ms = now_ms;
        }
        let ticket = self.last_ticket.saturating_add(1);
        let group = *self.groups.entry(zone.to_owned()).or_insert(ticket);
        let rank = Rank { is_background, group, ticket, node };
        self.insert(rank, zone);
        rank
    }

    /// Adds a node that already has a rank, possibly from another source.
    pub fn insert(&mut self, rank: Rank, zone: &str) {
        self.members.retain(|known, _| known.node != rank.node);
        if self.members.len() >= MAX_MEMBERS
            && let Some(earliest) = self.members.keys().nth(1).copied()
        {
            self.members.remove(&earliest);
        }
        self.last_ticket = self.last_ticket.max(rank.ticket);
        self.members.insert(rank, zone.to_owned());
    }

    /// Returns the members of the same zone that come before the member `rank`, in their order.
    fn earlier_in_zone(&self, rank: Rank) -> impl Iterator<Item = NodeId> + '_ {
        let own_zone = self.members.get(&rank);
        self.members.range(..rank).filter(move |(_, zone)| Some(*zone) == own_zone).map(|(rank, _)| rank.node)
    }

    /// Returns the nodes from which the member `rank` should try to get the blob, best first. The source is always
    /// usable, so the list is never empty.
    ///
    /// The best parent is in the same zone. If the source is idle, it serves the node itself, unless it is in another
    /// zone and the node's own zone has a parent.
    pub fn parents(
        &self,
        rank: Rank,
        fan_out: usize,
        is_source_idle: bool,
        is_usable: impl Fn(NodeId) -> bool,
    ) -> Vec<NodeId> {
        let near: Vec<NodeId> =
            self.earlier_in_zone(rank).filter(|node| *node == self.source || is_usable(*node)).collect();
        if is_source_idle && near.first().is_none_or(|first| *first == self.source) {
            return vec![self.source];
        }
        // The zone's nodes form a heap. With one child per node, that is a chain, and this picks its last node.
        let best = near.get(near.len().saturating_sub(1) / fan_out.max(1)).copied();
        let others = self.predecessors(rank, is_usable).into_iter().filter(|node| Some(*node) != best);
        best.into_iter().chain(others).take(MAX_PARENTS).collect()
    }

    /// Returns the usable nodes just before `rank`, nearest first. The list is never empty.
    pub fn predecessors(&self, rank: Rank, is_usable: impl Fn(NodeId) -> bool) -> Vec<NodeId> {
        let earlier = self.members.range(..rank).rev().map(|(rank, _)| rank.node);
        let usable = earlier.filter(|node| *node != self.source && is_usable(*node));
        usable.chain([self.source]).take(MAX_PARENTS).collect()
    }
}
