//! The cluster's membership in parsed, immutable form, shared by all readers.

use std::collections::{BTreeMap, BTreeSet};

use flotilla_base::{NodeId, Timestamp};
use flotilla_placement::{ClusterMap, RingNode};
use flotilla_registry::{Member, NodeRecord, NodeState};
use serde::{Deserialize, Serialize};

use crate::{Authority, Meta};

/// The part of the replicated state that describes the cluster: its nodes, hash rings, desired Raft voters and
/// certificate authorities. This value is rebuilt only when one of them changes.
#[derive(Clone, Debug, Default)]
pub struct Cluster {
    /// All nodes, including removed and lost ones, so that their ids cannot be used again.
    pub nodes: BTreeMap<NodeId, ClusterNode>,
    /// The lost nodes that may resume. It changes only together with a node's record.
    pub resumable: BTreeSet<NodeId>,
    /// The joining nodes that were disaster recovery nodes under their former ids. It changes only together with a
    /// node's record.
    pub rejoining_for_recovery: BTreeSet<NodeId>,
    /// The nodes whose last report of their share left out spare copies. It changes only together with a node's record.
    pub lacking_spare_copies: BTreeSet<NodeId>,
    /// The times at which nodes were removed or replaced. A node that has rejoined still has its files, so it has no
    /// entry. The map changes only together with a node's record.
    pub departures: BTreeMap<NodeId, Timestamp>,
    pub map: ClusterMap,
    pub voters: DesiredVoters,
    /// All certificate authorities in order of id, including retired ones.
    pub authorities: Vec<Authority>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterNode {
    pub record: NodeRecord,
    /// The node's addresses, key and weight. `None` for the node that founded the cluster, until it first announces its
    /// addresses.
    pub member: Option<Member>,
}

/// The nodes that should be Raft voters. The membership task moves the actual voters towards this set.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DesiredVoters {
    /// Incremented on each change. 0 means that the set was never chosen, and the current voters stay.
    pub version: u64,
    pub set: BTreeSet<NodeId>,
}

impl Cluster {
    /// Maximum number of trusted authorities.
    pub const MAX_AUTHORITIES: usize = 16;

    pub fn get(&self, node: NodeId) -> Option<&ClusterNode> {
        self.nodes.get(&node)
    }

    /// Returns the nodes that are neither removed nor lost.
    pub fn present(&self) -> impl Iterator<Item = &ClusterNode> {
        self.nodes.values().filter(|node| !node.record.state.is_gone())
    }

    /// Returns whether the node is lost, but may return with its id and its log. That holds for a node that was only
    /// silent, until a promotion happens or another node takes its name.
    pub fn may_resume(&self, node: NodeId) -> bool {
        self.resumable.contains(&node)
    }

    /// Returns whether the other nodes still talk to the node: it is present, or may resume.
    pub fn admits(&self, node: NodeId) -> bool {
        self.get(node).is_some_and(|known| !known.record.state.is_gone()) || self.may_resume(node)
    }

    /// Returns the lost nodes that the operator still counts on, because no later node has taken their names in
    /// their regions.
    pub fn missing(&self) -> impl Iterator<Item = &ClusterNode> {
        lost_without_successor(&self.nodes, |_, _| true)
    }

    /// Like [`Cluster::missing`], but includes a recovery node whose name an ordinary node has taken. Its disk is not
    /// expected back, but only its removal shows that the operator has given up the recovery copies.
    pub fn unreplaced(&self) -> impl Iterator<Item = &ClusterNode> {
        lost_without_successor(&self.nodes, |lost, namesake| {
            namesake.is_marked_for_recovery() || !lost.is_marked_for_recovery()
        })
    }

    /// Returns whether every node with a share in `region`, or in all regions, has reported that it has its blobs for
    /// the current ring epoch.
    pub fn is_placed(&self, region: Option<&str>) -> bool {
        self.active(region).filter(|node| node.weight() > 0).all(|node| node.placed() >= self.map.epoch())
    }

    /// Returns whether a node with a share in `region`, or in any region, has left spare copies out of its report.
    pub fn lacks_spare_copies(&self, region: Option<&str>) -> bool {
        self.active(region).any(|node| node.weight() > 0 && self.lacking_spare_copies.contains(&node.id()))
    }

    /// Returns whether the nodes' reports show that no copy on a leaving node is needed.
    pub fn needs_no_leaving_node(&self) -> bool {
        self.is_placed(None) && !self.lacks_spare_copies(None)
    }

    /// Returns whether a draining node has handed over its blobs, so that the cluster no longer needs its disk.
    ///
    /// The node does not wait for other regions once it has confirmed that they need none of its copies.
    pub fn has_handed_over(&self, node: &ClusterNode) -> bool {
        let has_confirmed = node.placed() >= self.map.epoch() && self.is_placed(Some(&node.record.region));
        node.is_draining() && (has_confirmed || self.needs_no_leaving_node())
    }

    /// Returns the disaster recovery nodes, which `dr.fence` and `dr.sync` wait for. A marked node counts once it has
    /// caught up. It still counts while it rejoins, or a disk's rollback would lift both settings.
    pub fn for_recovery(&self) -> impl Iterator<Item = &ClusterNode> {
        self.nodes.values().filter(|node| self.is_for_recovery(node.id()))
    }

    pub fn is_for_recovery(&self, node: NodeId) -> bool {
        self.get(node).is_some_and(|known| known.takes_part() && known.is_marked_for_recovery())
            || self.rejoining_for_recovery.contains(&node)
    }

    /// Returns the active nodes of `region`, or of all regions.
    pub fn active<'a>(&'a self, region: Option<&'a str>) -> impl Iterator<Item = &'a ClusterNode> {
        let of_region = move |node: &&ClusterNode| region.is_none_or(|region| node.record.region == region);
        self.nodes.values().filter(|node| node.record.state == NodeState::Active).filter(of_region)
    }

    /// Finds a node by name, ignoring removed and lost nodes, whose names may be reused.
    pub fn by_name(&self, name: &str) -> Option<&ClusterNode> {
        self.present().find(|node| node.record.name == name)
    }

    /// Finds the node with this public key hash, ignoring removed and lost nodes.
    pub fn by_spki(&self, spki: &[u8; 32]) -> Option<&ClusterNode> {
        self.present().find(|node| node.member.as_ref().is_some_and(|member| member.spki == *spki))
    }

    /// Returns whether the node has finished a rejoin, and so has given up the state that it had under this id.
    pub fn has_rejoined(&self, node: NodeId) -> bool {
        let key = self.get(node).and_then(|known| known.member.as_ref()).map(|member| &member.spki);
        key.and_then(|key| self.by_spki(key)).is_some_and(|now| now.id() != node && now.takes_part())
    }

    /// Returns the authorities that are not retired.
    pub fn trusted(&self) -> impl Iterator<Item = &Authority> {
        self.authorities.iter().filter(|authority| !authority.retired)
    }
}

fn lost_without_successor(
    nodes: &BTreeMap<NodeId, ClusterNode>,
    can_replace: impl Fn(&ClusterNode, &ClusterNode) -> bool,
) -> impl Iterator<Item = &ClusterNode> {
    let is_replaced = move |lost: &ClusterNode| {
        let NodeRecord { name, region, joined_at, .. } = &lost.record;
        let mut namesakes = nodes.values().filter(|it| it.record.name == *name && it.record.region == *region);
        namesakes.any(|it| (!it.record.state.is_gone() || it.record.joined_at > *joined_at) && can_replace(lost, it))
    };
    nodes.values().filter(move |node| node.record.state == NodeState::Lost && !is_replaced(node))
}

/// Returns the nodes by which a region counts as a recovery region for replication: the present ones, and the missing
/// ones of a region that has no others. Its backlog would otherwise vanish just when the outage gets long.
pub(crate) fn nodes_for_replication<'a>(
    nodes: &'a BTreeMap<NodeId, ClusterNode>,
    meta: &Meta,
) -> impl Iterator<Item = &'a ClusterNode> + use<'a> {
    let present = || nodes.values().filter(|node| !node.record.state.is_gone());
    let counts_lost = meta.queues_for_lost_regions();
    let is_alone = move |lost: &&ClusterNode| counts_lost && present().all(|it| it.record.region != lost.record.region);
    present().chain(lost_without_successor(nodes, |_, _| true).filter(is_alone))
}

impl ClusterNode {
    pub fn id(&self) -> NodeId {
        self.record.id
    }

    pub fn is_draining(&self) -> bool {
        self.record.state == NodeState::Draining
    }

    /// Returns whether the node is active or draining. The ring says nothing about which blobs any other node needs.
    pub fn takes_part(&self) -> bool {
        matches!(self.record.state, NodeState::Active | NodeState::Draining)
    }

    /// Returns whether the node has joined with `node.dr`.
    pub fn is_marked_for_recovery(&self) -> bool {
        self.member.as_ref().is_some_and(|member| member.dr)
    }

    /// Returns the node's weight, which sets its share of the hash ring. Only an active node has a weight above 0. Its
    /// weight comes from `member`, and defaults to 1.
    pub fn weight(&self) -> u32 {
        match (self.record.state, &self.member) {
            (NodeState::Active, Some(member)) => member.weight,
            (NodeState::Active, None) => 1,
            _ => 0,
        }
    }

    /// Returns the last ring epoch for which the node has reported that its part of the work is done.
    pub fn placed(&self) -> u64 {
        self.member.as_ref().map_or(0, |member| member.placed)
    }

    pub fn ring_node(&self) -> RingNode {
        RingNode {
            id: self.record.id,
            region: self.record.region.clone(),
            zone: self.record.zone.clone(),
            weight: self.weight(),
            dr: self.is_marked_for_recovery(),
        }
    }
}
