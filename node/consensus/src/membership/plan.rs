use std::collections::BTreeSet;

use flotilla_base::NodeId;
use flotilla_placement::{MAX_VOTER_LAG, MAX_VOTERS, NodeDisposition, VoterCandidate, better_leaders, choose_voters};
use flotilla_registry::NodeState;
use flotilla_state::DesiredVoters;

/// All the inputs for choosing the next membership step.
#[derive(Clone, Debug)]
pub(crate) struct MembershipSnapshot {
    pub own: NodeId,
    /// The voter sets: normally one, and two during a change of voters.
    pub voters: Vec<BTreeSet<NodeId>>,
    /// All members of the Raft group, both voters and learners.
    pub group: BTreeSet<NodeId>,
    /// Whether this node may try to hand over leadership. False for a while after an attempt.
    pub may_hand_over: bool,
    /// The nodes to which this leader may hand over. They have been healthy for long enough, and are some distance
    /// away. A handover is meant to move the leader to a better location, so a nearby node would gain almost nothing.
    pub leader_candidates: BTreeSet<NodeId>,
    /// The voters that reach all the nodes that this one does, and others too.
    pub wider_leaders: BTreeSet<NodeId>,
    pub nodes: Vec<NodeInfo>,
    pub desired: DesiredVoters,
    /// Whether too many changes of the hash ring are unfinished, because their blobs are still being moved. Joining
    /// nodes must then wait, since activating one would change the ring again. That happens only below level 17.
    pub is_ring_busy: bool,
    /// The level to rise to. It is set once all nodes have supported it for long enough.
    pub raise_to: Option<u16>,
}

/// A node from the replicated state, with what the leader has observed about it.
#[derive(Clone, Debug)]
pub(crate) struct NodeInfo {
    pub node: NodeId,
    pub state: NodeState,
    pub region: String,
    pub zone: String,
    pub is_home: bool,
    pub dr: bool,
    pub is_left_by_failover: bool,
    /// Whether this joining node must wait before it becomes active.
    ///
    /// Only disaster recovery nodes ever wait, because they must be added or removed one at a time. The next such
    /// change is allowed once a majority of these nodes knows about the previous one.
    pub must_wait: bool,
    pub is_alive: bool,
    /// Whether the node has been silent for long enough to be declared lost.
    pub is_lost: bool,
    /// Number of log entries that the node lacks, or `None` if unknown or if it has many left to apply.
    pub lag: Option<u64>,
}

/// One change towards the desired membership.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum MembershipStep {
    /// Finish a change of voters that is already in progress.
    Finish(BTreeSet<NodeId>),
    /// Add these nodes to the Raft group as learners.
    AddLearners(BTreeSet<NodeId>),
    /// Mark a joining node as active.
    Activate(NodeId),
    /// Declare a node lost.
    MarkLost(NodeId),
    /// Record the desired voters in the state.
    SetDesiredVoters { set: BTreeSet<NodeId>, base_version: u64 },
    /// Hand over leadership, because this node is about to lose its vote, or has lost it. The successor must be one of
    /// these nodes, which keep theirs. Otherwise two leaving voters could hand over to each other for ever.
    StepDown(BTreeSet<NodeId>),
    /// Hand over leadership to one of these nodes, which are better placed to lead.
    HandOverTo(BTreeSet<NodeId>),
    /// Hand over leadership to one of these nodes, which reach nodes that this one does not.
    ReachMoreThrough(BTreeSet<NodeId>),
    /// Change the voters to this set.
    ChangeVoters(BTreeSet<NodeId>),
    /// Remove these nodes from the Raft group.
    RemoveMembers(BTreeSet<NodeId>),
    /// Raise the level.
    RaiseLevel(u16),
}

/// Returns the next step from the actual membership towards the desired one, if any.
pub(crate) fn plan(snapshot: &MembershipSnapshot) -> Option<MembershipStep> {
    let [voters] = snapshot.voters.as_slice() else {
        // There are two sets of voters, the old and the new one, so a change is still in progress. Complete the change
        // to the new set, which comes last.
        return snapshot.voters.last().cloned().map(MembershipStep::Finish);
    };
    let present = || snapshot.nodes.iter().filter(|node| !node.state.is_gone());
    let newcomers: BTreeSet<NodeId> =
        present().map(|node| node.node).filter(|node| !snapshot.group.contains(node)).collect();
    if !newcomers.is_empty() {
        return Some(MembershipStep::AddLearners(newcomers));
    }
    if let Some(to) = snapshot.raise_to {
        return Some(MembershipStep::RaiseLevel(to));
    }
    let active = || present().filter(|node| node.state == NodeState::Active);
    let is_caught_up = |node: &NodeInfo| node.lag.is_some_and(|lag| lag < MAX_VOTER_LAG);
    let wider =
        active().filter(|node| snapshot.wider_leaders.contains(&node.node) && node.is_alive && is_caught_up(node));
    let wider: BTreeSet<NodeId> = wider.map(|node| node.node).filter(|node| voters.contains(node)).collect();
    if !wider.is_empty() && snapshot.may_hand_over {
        return Some(MembershipStep::ReachMoreThrough(wider));
    }
    // The state keeps the ring's last node, so asking for its loss would block the step that activates another.
    let is_last = |node: &NodeInfo| node.state == NodeState::Active && active().count() == 1;
    if let Some(node) = present().find(|node| node.is_lost && node.node != snapshot.own && !is_last(node)) {
        return Some(MembershipStep::MarkLost(node.node));
    }
    let candidates = candidates(snapshot);
    let target = choose_voters(&candidates, voters, MAX_VOTERS);
    if target != *voters && !target.is_empty() {
        let is_away = |id: &NodeId| {
            snapshot
                .nodes
                .iter()
                .any(|node| node.node == *id && (node.state.is_gone() || node.state == NodeState::Joining))
        };
        // Record `target` as the desired voters, but only if none of them was removed, is lost or has just resumed.
        // Such a node is in `target` only until a replacement is available, so that set would be temporary.
        if target != snapshot.desired.set && !target.iter().any(is_away) {
            return Some(MembershipStep::SetDesiredVoters { set: target, base_version: snapshot.desired.version });
        }
        if can_change(snapshot, voters, &target) {
            let loses_vote = voters.contains(&snapshot.own) && !target.contains(&snapshot.own);
            // Only a voter can take over. If none stays, this node hands over after the change.
            let successors = voters & &target;
            return Some(if loses_vote && !successors.is_empty() && snapshot.may_hand_over {
                MembershipStep::StepDown(successors)
            } else {
                MembershipStep::ChangeVoters(target)
            });
        }
    }
    let is_present = |id: &NodeId| present().any(|node| node.node == *id);
    let gone: BTreeSet<NodeId> =
        snapshot.group.iter().copied().filter(|node| !voters.contains(node) && !is_present(node)).collect();
    if !gone.is_empty() {
        return Some(MembershipStep::RemoveMembers(gone));
    }
    // Raft lets a leader without a vote go on leading, and its drain would never end.
    if !voters.contains(&snapshot.own) && snapshot.may_hand_over {
        return Some(MembershipStep::StepDown(voters.clone()));
    }
    // Activate a joining node only when none of the steps above is needed. Activation may be refused, and trying it
    // first would then block those steps.
    let is_ready = |node: &NodeInfo| node.is_alive && is_caught_up(node) && !node.must_wait;
    let joins = |node: &&NodeInfo| node.state == NodeState::Joining && is_ready(node) && !snapshot.is_ring_busy;
    if let Some(node) = present().find(joins) {
        return Some(MembershipStep::Activate(node.node));
    }
    // Leadership stays while the membership is changing. A new leader would also count a node's silence from zero.
    if target != *voters || present().any(|node| node.state == NodeState::Joining || !node.is_alive) {
        return None;
    }
    let better = better_leaders(&candidates, voters, snapshot.own);
    let successors: BTreeSet<NodeId> = better.intersection(&snapshot.leader_candidates).copied().collect();
    (!successors.is_empty()).then_some(MembershipStep::HandOverTo(successors))
}

fn candidates(snapshot: &MembershipSnapshot) -> Vec<VoterCandidate> {
    // A lost or joining node gets no vote, but keeps one that it has. A removed voter tells who may succeed it.
    let has_vote = |node: &NodeInfo| snapshot.voters.iter().any(|voters| voters.contains(&node.node));
    let takes_part =
        |node: &&NodeInfo| node.state != NodeState::Removed || node.dr && has_vote(node) || node.is_left_by_failover;
    let candidate = |node: &NodeInfo| VoterCandidate {
        node: node.node,
        region: node.region.clone(),
        zone: node.zone.clone(),
        home: node.is_home,
        dr: node.dr,
        is_left_by_failover: node.is_left_by_failover,
        alive: node.is_alive,
        lag: node.lag,
        disposition: match node.state {
            NodeState::Draining | NodeState::Removed => NodeDisposition::Leaving,
            NodeState::Lost | NodeState::Joining => NodeDisposition::Lost,
            _ => NodeDisposition::Staying,
        },
    };
    snapshot.nodes.iter().filter(takes_part).map(candidate).collect()
}

/// Returns whether it is safe to change the voters from `from` to `to`. A majority of each set must be alive. Otherwise
/// the change could not finish, and would block every write.
fn can_change(snapshot: &MembershipSnapshot, from: &BTreeSet<NodeId>, to: &BTreeSet<NodeId>) -> bool {
    let is_alive = |id: &&NodeId| snapshot.nodes.iter().any(|node| node.node == **id && node.is_alive);
    [from, to].into_iter().all(|set| set.iter().filter(is_alive).count() * 2 > set.len())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node(id: u64) -> NodeInfo {
        NodeInfo {
            node: NodeId(id),
            state: NodeState::Active,
            region: "r".into(),
            zone: format!("z{id}"),
            is_home: true,
            dr: false,
            is_left_by_failover: false,
            must_wait: false,
            is_alive: true,
            is_lost: false,
            lag: Some(0),
        }
    }

    fn ids(ids: &[u64]) -> BTreeSet<NodeId> {
        ids.iter().copied().map(NodeId).collect()
    }

    /// Returns a membership snapshot in which node 1 is the leader.
    fn picture(voters: &[u64], nodes: Vec<NodeInfo>) -> MembershipSnapshot {
        MembershipSnapshot {
            own: NodeId(1),
            voters: vec![ids(voters)],
            group: nodes.iter().map(|node| node.node).collect(),
            may_hand_over: true,
            leader_candidates: BTreeSet::new(),
            wider_leaders: BTreeSet::new(),
            desired: DesiredVoters { version: 4, set: ids(voters) },
            nodes,
            is_ring_busy: false,
            raise_to: None,
        }
    }

    #[test]
    fn a_correct_membership_needs_no_step() {
        assert_eq!(plan(&picture(&[1], vec![node(1)])), None);
        assert_eq!(plan(&picture(&[1], vec![node(1), node(2)])), None);
        assert_eq!(plan(&picture(&[1, 2, 3], (1..=4).map(node).collect())), None);
    }

    #[test]
    fn a_joint_configuration_is_finished_first() {
        let mut two = picture(&[1, 2, 3], (1..=5).map(node).collect());
        two.voters = vec![ids(&[1, 2, 3]), ids(&[1, 2, 4])];
        two.raise_to = Some(9);
        assert_eq!(plan(&two), Some(MembershipStep::Finish(ids(&[1, 2, 4]))));
    }

    #[test]
    fn a_new_node_becomes_a_learner_then_active_then_a_voter() {
        let stranger = |id| NodeInfo { state: NodeState::Joining, is_alive: false, lag: None, ..node(id) };
        let mut met = picture(&[1], vec![node(1), stranger(2), stranger(3)]);
        met.group = ids(&[1]);
        assert_eq!(plan(&met), Some(MembershipStep::AddLearners(ids(&[2, 3]))));
        let behind = NodeInfo { state: NodeState::Joining, lag: Some(MAX_VOTER_LAG), ..node(2) };
        assert_eq!(plan(&picture(&[1], vec![node(1), behind.clone()])), None);
        let near = NodeInfo { lag: Some(MAX_VOTER_LAG - 1), ..behind };
        assert_eq!(plan(&picture(&[1], vec![node(1), near])), Some(MembershipStep::Activate(NodeId(2))));
        let mut three = picture(&[1], (1..=3).map(node).collect());
        assert_eq!(plan(&three), Some(MembershipStep::SetDesiredVoters { set: ids(&[1, 2, 3]), base_version: 4 }));
        three.desired.set = ids(&[1, 2, 3]);
        assert_eq!(plan(&three), Some(MembershipStep::ChangeVoters(ids(&[1, 2, 3]))));
    }

    #[test]
    fn a_lost_voter_is_marked_lost_replaced_and_removed() {
        let silent = |is_lost| NodeInfo { is_alive: false, is_lost, lag: None, ..node(3) };
        let with = |third: NodeInfo| picture(&[1, 2, 3], vec![node(1), node(2), third, node(4)]);
        assert_eq!(plan(&with(silent(false))), None, "an outage changes nothing");
        assert_eq!(plan(&with(silent(true))), Some(MembershipStep::MarkLost(NodeId(3))));
        let gone = NodeInfo { state: NodeState::Lost, ..silent(true) };
        assert_eq!(
            plan(&with(gone.clone())),
            Some(MembershipStep::SetDesiredVoters { set: ids(&[1, 2, 4]), base_version: 4 })
        );
        let mut desired = with(gone.clone());
        desired.desired.set = ids(&[1, 2, 4]);
        assert_eq!(plan(&desired), Some(MembershipStep::ChangeVoters(ids(&[1, 2, 4]))));
        desired.voters = vec![ids(&[1, 2, 4])];
        assert_eq!(plan(&desired), Some(MembershipStep::RemoveMembers(ids(&[3]))));
        assert_eq!(
            plan(&picture(&[1, 2, 3], vec![node(1), node(2), gone])),
            None,
            "a lost voter must keep its vote while there is no replacement"
        );
    }

    #[test]
    fn a_voter_that_resumes_keeps_its_vote() {
        let resumed = |lag| NodeInfo { state: NodeState::Joining, lag: Some(lag), ..node(3) };
        assert_eq!(plan(&picture(&[1, 2, 3], vec![node(1), node(2), resumed(MAX_VOTER_LAG)])), None);
        let caught_up = picture(&[1, 2, 3], vec![node(1), node(2), resumed(0)]);
        assert_eq!(plan(&caught_up), Some(MembershipStep::Activate(NodeId(3))));
    }

    #[test]
    fn the_rings_last_node_is_lost_only_once_another_is_active() {
        let with = |state| {
            let silent = NodeInfo { is_alive: false, is_lost: true, lag: None, ..node(2) };
            picture(
                &[1],
                vec![NodeInfo { state: NodeState::Draining, ..node(1) }, silent, NodeInfo { state, ..node(3) }],
            )
        };
        assert_eq!(plan(&with(NodeState::Joining)), Some(MembershipStep::Activate(NodeId(3))));
        assert_eq!(plan(&with(NodeState::Active)), Some(MembershipStep::MarkLost(NodeId(2))));
    }

    #[test]
    fn a_joining_node_that_must_wait_does_not_block_other_steps() {
        let joins = NodeInfo { state: NodeState::Joining, ..node(2) };
        let silent = NodeInfo { is_alive: false, is_lost: true, lag: None, ..node(3) };
        let mut busy = picture(&[1], vec![node(1), joins, silent]);
        busy.is_ring_busy = true;
        assert_eq!(plan(&busy), Some(MembershipStep::MarkLost(NodeId(3))));
        busy.nodes[2].state = NodeState::Lost;
        assert_eq!(plan(&busy), Some(MembershipStep::RemoveMembers(ids(&[3]))));
        busy.group = ids(&[1, 2]);
        assert_eq!(plan(&busy), None, "no node must be activated while the ring is busy");
        busy.is_ring_busy = false;
        busy.nodes[1].must_wait = true;
        assert_eq!(plan(&busy), None);
        busy.nodes[1].must_wait = false;
        assert_eq!(plan(&busy), Some(MembershipStep::Activate(NodeId(2))));
    }

    #[test]
    fn voters_do_not_change_without_a_live_majority() {
        let mut weak = picture(&[1, 2, 3], (1..=4).map(node).collect());
        weak.nodes[1].is_alive = false;
        weak.nodes[2].is_alive = false;
        weak.nodes[1].state = NodeState::Draining;
        weak.desired.set = ids(&[1, 3, 4]);
        assert_eq!(plan(&weak), None, "the voters must not change while two of the three are down");
    }

    #[test]
    fn a_draining_leader_hands_over_first() {
        let mut drains = picture(&[1, 2, 3], (1..=4).map(node).collect());
        drains.nodes[0].state = NodeState::Draining;
        drains.desired.set = ids(&[2, 3, 4]);
        assert_eq!(plan(&drains), Some(MembershipStep::StepDown(ids(&[2, 3]))));
        drains.may_hand_over = false;
        assert_eq!(plan(&drains), Some(MembershipStep::ChangeVoters(ids(&[2, 3, 4]))));
    }

    #[test]
    fn a_draining_leader_hands_over_only_to_a_voter_that_stays() {
        let mut drains = picture(&[1, 2, 3, 4, 5], (1..=5).map(node).collect());
        drains.nodes[..2].iter_mut().for_each(|node| node.state = NodeState::Draining);
        drains.desired.set = ids(&[3, 4, 5]);
        assert_eq!(plan(&drains), Some(MembershipStep::StepDown(ids(&[3, 4, 5]))));
        drains.voters = vec![ids(&[1, 2, 6])];
        drains.nodes.push(NodeInfo { state: NodeState::Draining, ..node(6) });
        drains.group.insert(NodeId(6));
        assert_eq!(plan(&drains), Some(MembershipStep::ChangeVoters(ids(&[3, 4, 5]))));
    }

    #[test]
    fn a_draining_sole_voter_hands_over_after_its_vote() {
        let mut drains = picture(&[1], vec![NodeInfo { state: NodeState::Draining, ..node(1) }, node(2)]);
        drains.desired.set = ids(&[2]);
        assert_eq!(plan(&drains), Some(MembershipStep::ChangeVoters(ids(&[2]))));
        drains.voters = vec![ids(&[2])];
        assert_eq!(plan(&drains), Some(MembershipStep::StepDown(ids(&[2]))));
        drains.may_hand_over = false;
        assert_eq!(plan(&drains), None, "a failed hand-over must not be repeated at once");
    }

    #[test]
    fn leadership_moves_to_the_preferred_region_when_no_other_step_is_pending() {
        let far = NodeInfo { region: "far".into(), is_home: false, ..node(1) };
        let mut abroad = picture(&[1, 2, 3], vec![far, node(2), node(3)]);
        assert_eq!(plan(&abroad), None, "the leader must stay while there is no candidate");
        abroad.leader_candidates = ids(&[3]);
        assert_eq!(plan(&abroad), Some(MembershipStep::HandOverTo(ids(&[3]))));
        abroad.nodes[1].is_alive = false;
        assert_eq!(plan(&abroad), None, "the leader must stay until a silent node is back or lost");
        abroad.nodes[1].is_alive = true;
        let joins = NodeInfo { state: NodeState::Joining, lag: None, ..node(4) };
        abroad.nodes.push(joins);
        abroad.group.insert(NodeId(4));
        assert_eq!(plan(&abroad), None, "the leader must stay while a node is joining");
        let mut at_home = picture(&[1, 2, 3], (1..=3).map(node).collect());
        at_home.leader_candidates = ids(&[2, 3]);
        assert_eq!(plan(&at_home), None);
    }

    #[test]
    fn the_level_is_raised_before_the_voters_change() {
        let mut old = picture(&[1], (1..=3).map(node).collect());
        old.raise_to = Some(6);
        assert_eq!(plan(&old), Some(MembershipStep::RaiseLevel(6)));
    }
}
