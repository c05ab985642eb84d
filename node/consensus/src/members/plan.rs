use std::collections::BTreeSet;

use flotilla_base::NodeId;
use flotilla_placement::{Fate, VOTER_LAG_MAX, VoterCandidate, better_leaders, choose_voters};
use flotilla_registry::NodeState;
use flotilla_state::DesiredVoters;

/// Maximum number of voters. Beyond five, each extra voter slows every write more than it improves safety.
const VOTERS_MAX: usize = 5;

/// All the inputs for choosing the next membership step.
#[derive(Clone, Debug)]
pub(crate) struct Picture {
    pub own: NodeId,
    /// The cluster version.
    pub level: u16,
    /// The voter sets: normally one, and two during a change of voters.
    pub voters: Vec<BTreeSet<NodeId>>,
    /// All members of the Raft group, both voters and learners.
    pub group: BTreeSet<NodeId>,
    /// Whether this node may try a hand-over. False for a while after an attempt.
    pub may_give_way: bool,
    /// The distant nodes that have been healthy for long enough to take over leadership.
    pub heirs: BTreeSet<NodeId>,
    pub recorded: Vec<Recorded>,
    pub desired: DesiredVoters,
    /// Whether too many ring changes are unsettled for another node to get a share of the ring.
    pub is_ring_busy: bool,
    /// The version to raise the cluster to, if all nodes have supported it for long enough.
    pub raise: Option<u16>,
}

/// A node from the replicated state, with what the leader has observed about it.
#[derive(Clone, Debug)]
pub(crate) struct Recorded {
    pub node: NodeId,
    pub state: NodeState,
    pub region: String,
    pub zone: String,
    pub is_home: bool,
    pub dr: bool,
    /// Whether this disaster recovery node must wait to be activated, because too few such nodes know about the last
    /// change to their set.
    pub must_wait: bool,
    pub is_alive: bool,
    /// Whether the node has been silent for long enough to be declared lost.
    pub is_lost: bool,
    /// Whether the node is in maintenance, and so is allowed to be down.
    pub is_excused: bool,
    /// Number of log entries that the node lacks, or `None` if unknown.
    pub lag: Option<u64>,
}

/// One change towards the desired membership.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Step {
    /// Finish a change of voters that is already in progress.
    Finish(BTreeSet<NodeId>),
    /// Add these nodes to the Raft group as learners.
    Learn(BTreeSet<NodeId>),
    /// Mark a joining node as active.
    Activate(NodeId),
    /// Declare a node lost.
    Lose(NodeId),
    /// Record the desired voters in the state.
    Desire {
        set: BTreeSet<NodeId>,
        base_version: u64,
    },
    /// Hand over leadership, because this node is about to lose its vote.
    GiveWay,
    /// Hand over leadership to one of these nodes, which are better placed to lead.
    Bequeath(BTreeSet<NodeId>),
    /// Change the voters to this set.
    Vote(BTreeSet<NodeId>),
    /// Remove these nodes from the Raft group.
    Forget(BTreeSet<NodeId>),
    /// Raise the cluster version.
    Raise(u16),
}

/// The cluster version that introduced the commands for node states and desired voters.
const LEVEL: u16 = 3;

/// Returns the next step from the actual membership towards the desired one, if any.
pub(crate) fn plan(picture: &Picture) -> Option<Step> {
    let [voters] = picture.voters.as_slice() else {
        // The last set is the target of the change in progress.
        return picture.voters.last().cloned().map(Step::Finish);
    };
    let present = || picture.recorded.iter().filter(|node| !node.state.is_gone());
    let newcomers: BTreeSet<NodeId> =
        present().map(|node| node.node).filter(|node| !picture.group.contains(node)).collect();
    if !newcomers.is_empty() {
        return Some(Step::Learn(newcomers));
    }
    if let Some(to) = picture.raise {
        return Some(Step::Raise(to));
    }
    if picture.level < LEVEL {
        return None;
    }
    if let Some(node) = present().find(|node| node.is_lost && node.node != picture.own) {
        return Some(Step::Lose(node.node));
    }
    let candidates = candidates(picture, voters);
    let target = choose_voters(&candidates, voters, VOTERS_MAX);
    if target != *voters && !target.is_empty() {
        let is_gone = |id: &NodeId| picture.recorded.iter().any(|node| node.node == *id && node.state.is_gone());
        // A lost voter stays only until it is replaced, so a set that contains one is not recorded as desired.
        if target != picture.desired.set && !target.iter().any(is_gone) {
            return Some(Step::Desire { set: target, base_version: picture.desired.version });
        }
        if can_change(picture, voters, &target) {
            let goes = voters.contains(&picture.own) && !target.contains(&picture.own);
            return Some(if goes && picture.may_give_way { Step::GiveWay } else { Step::Vote(target) });
        }
    }
    let is_present = |id: &NodeId| present().any(|node| node.node == *id);
    let gone: BTreeSet<NodeId> =
        picture.group.iter().copied().filter(|node| !voters.contains(node) && !is_present(node)).collect();
    if !gone.is_empty() {
        return Some(Step::Forget(gone));
    }
    // Activation comes last because it may be refused, and must not block the steps above.
    let is_near = |node: &Recorded| node.lag.is_some_and(|lag| lag < VOTER_LAG_MAX);
    let is_ready = |node: &Recorded| node.is_alive && is_near(node) && !node.must_wait;
    let joins = |node: &&Recorded| node.state == NodeState::Joining && is_ready(node) && !picture.is_ring_busy;
    if let Some(node) = present().find(joins) {
        return Some(Step::Activate(node.node));
    }
    // Do not move leadership while the membership is changing.
    if target != *voters || present().any(|node| node.state == NodeState::Joining) {
        return None;
    }
    let better = better_leaders(&candidates, voters, picture.own);
    let heirs: BTreeSet<NodeId> = better.intersection(&picture.heirs).copied().collect();
    (!heirs.is_empty()).then_some(Step::Bequeath(heirs))
}

fn candidates(picture: &Picture, voters: &BTreeSet<NodeId>) -> Vec<VoterCandidate> {
    let takes_part = |node: &&Recorded| match node.state {
        NodeState::Active | NodeState::Draining => true,
        NodeState::Lost => voters.contains(&node.node),
        NodeState::Joining | NodeState::Removed => false,
    };
    let candidate = |node: &Recorded| VoterCandidate {
        node: node.node,
        region: node.region.clone(),
        zone: node.zone.clone(),
        home: node.is_home,
        dr: node.dr,
        // A voter in maintenance keeps its vote, but a node that is down does not gain one.
        alive: node.is_alive || (node.is_excused && voters.contains(&node.node)),
        lag: node.lag,
        fate: match node.state {
            NodeState::Draining => Fate::Leaves,
            NodeState::Lost => Fate::Lost,
            _ => Fate::Stays,
        },
    };
    picture.recorded.iter().filter(takes_part).map(candidate).collect()
}

/// Returns whether both the old and the new voter set have a live majority. A change that cannot be finished would
/// block every write.
fn can_change(picture: &Picture, from: &BTreeSet<NodeId>, to: &BTreeSet<NodeId>) -> bool {
    let is_alive = |id: &&NodeId| picture.recorded.iter().any(|node| node.node == **id && node.is_alive);
    [from, to].into_iter().all(|set| set.iter().filter(is_alive).count() * 2 > set.len())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node(id: u64) -> Recorded {
        Recorded {
            node: NodeId(id),
            state: NodeState::Active,
            region: "r".into(),
            zone: format!("z{id}"),
            is_home: true,
            dr: false,
            must_wait: false,
            is_alive: true,
            is_lost: false,
            is_excused: false,
            lag: Some(0),
        }
    }

    fn ids(ids: &[u64]) -> BTreeSet<NodeId> {
        ids.iter().copied().map(NodeId).collect()
    }

    /// Node 1 leads.
    fn picture(voters: &[u64], nodes: Vec<Recorded>) -> Picture {
        Picture {
            own: NodeId(1),
            level: LEVEL,
            voters: vec![ids(voters)],
            group: nodes.iter().map(|node| node.node).collect(),
            may_give_way: true,
            heirs: BTreeSet::new(),
            desired: DesiredVoters { version: 4, set: ids(voters) },
            recorded: nodes,
            is_ring_busy: false,
            raise: None,
        }
    }

    #[test]
    fn what_is_as_it_should_be_stays() {
        assert_eq!(plan(&picture(&[1], vec![node(1)])), None);
        assert_eq!(plan(&picture(&[1], vec![node(1), node(2)])), None);
        assert_eq!(plan(&picture(&[1, 2, 3], (1..=4).map(node).collect())), None);
    }

    #[test]
    fn a_change_under_way_comes_before_all() {
        let mut two = picture(&[1, 2, 3], (1..=5).map(node).collect());
        two.voters = vec![ids(&[1, 2, 3]), ids(&[1, 2, 4])];
        two.raise = Some(9);
        assert_eq!(plan(&two), Some(Step::Finish(ids(&[1, 2, 4]))));
    }

    #[test]
    fn a_newcomer_learns_then_is_active_then_votes() {
        let stranger = |id| Recorded { state: NodeState::Joining, is_alive: false, lag: None, ..node(id) };
        let mut met = picture(&[1], vec![node(1), stranger(2), stranger(3)]);
        met.group = ids(&[1]);
        assert_eq!(plan(&met), Some(Step::Learn(ids(&[2, 3]))));
        let behind = Recorded { state: NodeState::Joining, lag: Some(VOTER_LAG_MAX), ..node(2) };
        assert_eq!(plan(&picture(&[1], vec![node(1), behind.clone()])), None);
        let near = Recorded { lag: Some(VOTER_LAG_MAX - 1), ..behind };
        assert_eq!(plan(&picture(&[1], vec![node(1), near])), Some(Step::Activate(NodeId(2))));
        let mut three = picture(&[1], (1..=3).map(node).collect());
        assert_eq!(plan(&three), Some(Step::Desire { set: ids(&[1, 2, 3]), base_version: 4 }));
        three.desired.set = ids(&[1, 2, 3]);
        assert_eq!(plan(&three), Some(Step::Vote(ids(&[1, 2, 3]))));
    }

    #[test]
    fn a_lost_voter_is_told_replaced_and_forgotten() {
        let silent = |is_lost| Recorded { is_alive: false, is_lost, lag: None, ..node(3) };
        let with = |third: Recorded| picture(&[1, 2, 3], vec![node(1), node(2), third, node(4)]);
        assert_eq!(plan(&with(silent(false))), None, "an outage changes nothing");
        assert_eq!(plan(&with(silent(true))), Some(Step::Lose(NodeId(3))));
        let gone = Recorded { state: NodeState::Lost, ..silent(true) };
        assert_eq!(plan(&with(gone.clone())), Some(Step::Desire { set: ids(&[1, 2, 4]), base_version: 4 }));
        let mut desired = with(gone.clone());
        desired.desired.set = ids(&[1, 2, 4]);
        assert_eq!(plan(&desired), Some(Step::Vote(ids(&[1, 2, 4]))));
        desired.voters = vec![ids(&[1, 2, 4])];
        assert_eq!(plan(&desired), Some(Step::Forget(ids(&[3]))));
        assert_eq!(plan(&picture(&[1, 2, 3], vec![node(1), node(2), gone])), None, "nobody can take its place");
    }

    #[test]
    fn a_joiner_that_must_wait_holds_nobody_up() {
        let joins = Recorded { state: NodeState::Joining, ..node(2) };
        let silent = Recorded { is_alive: false, is_lost: true, lag: None, ..node(3) };
        let mut busy = picture(&[1], vec![node(1), joins, silent]);
        busy.is_ring_busy = true;
        assert_eq!(plan(&busy), Some(Step::Lose(NodeId(3))));
        busy.recorded[2].state = NodeState::Lost;
        assert_eq!(plan(&busy), Some(Step::Forget(ids(&[3]))));
        busy.group = ids(&[1, 2]);
        assert_eq!(plan(&busy), None, "it would be refused, twice a second");
        busy.is_ring_busy = false;
        busy.recorded[1].must_wait = true;
        assert_eq!(plan(&busy), None);
        busy.recorded[1].must_wait = false;
        assert_eq!(plan(&busy), Some(Step::Activate(NodeId(2))));
    }

    #[test]
    fn a_change_that_could_not_be_finished_is_not_begun() {
        let mut weak = picture(&[1, 2, 3], (1..=4).map(node).collect());
        weak.recorded[1].is_alive = false;
        weak.recorded[2].is_alive = false;
        weak.recorded[1].state = NodeState::Draining;
        weak.desired.set = ids(&[1, 3, 4]);
        assert_eq!(plan(&weak), None, "two of the three that vote now do not answer");
    }

    #[test]
    fn a_leader_that_drains_gives_way_first() {
        let mut drains = picture(&[1, 2, 3], (1..=4).map(node).collect());
        drains.recorded[0].state = NodeState::Draining;
        drains.desired.set = ids(&[2, 3, 4]);
        assert_eq!(plan(&drains), Some(Step::GiveWay));
        drains.may_give_way = false;
        assert_eq!(plan(&drains), Some(Step::Vote(ids(&[2, 3, 4]))));
    }

    #[test]
    fn leadership_goes_to_the_better_region_when_nothing_else_is_to_be_done() {
        let far = Recorded { region: "far".into(), is_home: false, ..node(1) };
        let mut abroad = picture(&[1, 2, 3], vec![far, node(2), node(3)]);
        assert_eq!(plan(&abroad), None, "nobody has proven himself");
        abroad.heirs = ids(&[3]);
        assert_eq!(plan(&abroad), Some(Step::Bequeath(ids(&[3]))));
        let joins = Recorded { state: NodeState::Joining, lag: None, ..node(4) };
        abroad.recorded.push(joins);
        abroad.group.insert(NodeId(4));
        assert_eq!(plan(&abroad), None, "somebody is coming");
        let mut at_home = picture(&[1, 2, 3], (1..=3).map(node).collect());
        at_home.heirs = ids(&[2, 3]);
        assert_eq!(plan(&at_home), None);
    }

    #[test]
    fn before_version_three_nodes_only_learn() {
        let mut old = picture(&[1], (1..=3).map(node).collect());
        old.level = 2;
        assert_eq!(plan(&old), None);
        old.raise = Some(3);
        assert_eq!(plan(&old), Some(Step::Raise(3)));
    }
}
