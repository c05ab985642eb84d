//! Chooses which nodes should be Raft voters. The membership task in `consensus` moves the group towards that set.

use std::collections::{BTreeMap, BTreeSet};

use flotilla_base::NodeId;

/// Maximum number of voters. Beyond five, each extra voter slows every write more than it improves safety.
pub const MAX_VOTERS: usize = 5;
/// A node must lag fewer than this many log entries to become a voter.
pub const MAX_VOTER_LAG: u64 = 100;
/// The smallest number of voters that tolerates the loss of one.
const MIN_FAULT_TOLERANT_VOTERS: usize = 3;

/// Whether a node is staying in the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NodeDisposition {
    Staying,
    /// An operator is removing the node, so the number of voters may shrink.
    Leaving,
    /// The node was unreachable for too long. If it is a voter, it stays one until the others are safer without it.
    Lost,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct VoterCandidate {
    pub node: NodeId,
    pub region: String,
    pub zone: String,
    /// Whether the node is in the cluster's home region. If the voters are split between two regions, the home region
    /// gets the majority, so that it can continue without the other.
    pub home: bool,
    pub dr: bool,
    /// Whether the promotion of a recovery node has left this node behind, and it has not returned.
    pub is_left_by_failover: bool,
    pub alive: bool,
    /// Number of log entries that the node lacks, or `None` if unknown.
    pub lag: Option<u64>,
    pub disposition: NodeDisposition,
}

impl VoterCandidate {
    /// Returns whether the node is alive and nearly caught up with the log.
    pub(crate) fn is_ready(&self) -> bool {
        self.alive && self.lag.is_some_and(|lag| lag < MAX_VOTER_LAG)
    }
}

/// Returns the number of voters that a cluster has if `nodes` nodes can vote.
pub fn voters_for(nodes: usize) -> usize {
    round_down_to_odd(nodes.min(MAX_VOTERS))
}

/// Chooses the nodes that should vote in Raft. Returns `current` if nothing should change.
///
/// `wanted` is the number of voters: 1, 3 or 5. If there are too few nodes, the largest possible odd number is used.
///
/// - A voter keeps its vote while it stays in the cluster, even if it is down. A voter that is missing from `nodes`
///   counts as leaving.
/// - Lost voters keep their votes until others can take them, unless three running voters of one region remain.
///   Those survive a further failure by themselves, but not as three of five.
/// - A new voter must be alive and nearly caught up with the log.
/// - To spread the voters better over regions and zones, one voter at a time is replaced.
/// - Nodes in disaster recovery regions become voters only if there are no other nodes. They then stay voters until
///   enough other nodes can replace them.
pub fn choose_voters(nodes: &[VoterCandidate], current: &BTreeSet<NodeId>, wanted: usize) -> BTreeSet<NodeId> {
    let nodes: BTreeMap<NodeId, &VoterCandidate> = nodes.iter().map(|node| (node.node, node)).collect();
    let is_recovery_needed = is_recovery_needed(&nodes, current);
    // A recovery node that is no longer needed leaves the voters, even if it is lost.
    let disposition = |node: &NodeId| {
        let node = nodes.get(node).filter(|node| !node.dr || is_recovery_needed);
        node.map_or(NodeDisposition::Leaving, |node| node.disposition)
    };
    let may_vote =
        |node: &VoterCandidate| node.disposition == NodeDisposition::Staying && (!node.dr || is_recovery_needed);

    let staying = nodes.values().filter(|node| current.contains(&node.node) && may_vote(node));
    let mut chosen: BTreeMap<NodeId, &VoterCandidate> = staying.map(|node| (node.node, *node)).collect();
    let newcomers = nodes.values().filter(|node| !current.contains(&node.node) && may_vote(node) && node.is_ready());
    let mut newcomers: BTreeMap<NodeId, &VoterCandidate> = newcomers.map(|node| (node.node, *node)).collect();

    let leaving = current.iter().filter(|node| disposition(node) == NodeDisposition::Leaving).count();
    let available = chosen.len() + newcomers.len();
    let target = round_down_to_odd(wanted.max(1)).min(round_down_to_odd(available));
    // Keep the number of voters unless an operator is removing some of them.
    let min_voters = if leaving == 0 { current.len() } else { round_down_to_odd(current.len() - leaving) };
    let min_voters = min_voters.min(round_down_to_odd(wanted.max(1)));

    while chosen.len() > target.max(min_voters) {
        let Some(worst) = worst(&chosen) else { break };
        chosen.remove(&worst);
    }
    // Where lost voters would fill the set, each newcomer takes one of their votes.
    let lost = current.iter().filter(|node| disposition(node) == NodeDisposition::Lost);
    let target = if available + lost.clone().count() >= min_voters { target.max(min_voters) } else { target };
    while chosen.len() < target {
        let Some(best) = best(&newcomers, &chosen) else { break };
        if let Some(node) = newcomers.remove(&best) {
            chosen.insert(best, node);
        }
    }
    // A recovery node that gave its only vote away could not help the next two nodes to make three.
    if chosen.keys().eq(current) && (chosen.len() > 1 || !is_recovery_needed) {
        improve_spread(&mut chosen, &newcomers);
    }
    // A lost node that answers is about to resume. Voters of several regions keep the lost ones, which may be cut off
    // from the leader alone, and would be needed if its region failed.
    let is_safer_alone = chosen.len() == MIN_FAULT_TOLERANT_VOTERS
        && chosen.values().all(|node| node.alive)
        && BTreeSet::from_iter(chosen.values().map(|node| &node.region)).len() == 1
        && lost.clone().filter_map(|node| nodes.get(node)).all(|node| !node.alive);
    let mut set: BTreeSet<NodeId> = chosen.into_keys().collect();
    for lost in lost {
        if set.len() < min_voters && !is_safer_alone {
            set.insert(*lost);
        }
    }
    // Never return an empty set. If no node qualifies, the current voters stay until one does.
    if set.is_empty() { current.clone() } else { set }
}

/// Returns whether the disaster recovery (DR) nodes are needed as voters. Normally they do not vote. They are needed in
/// two cases:
/// - No other nodes are left.
/// - Too few other nodes are ready to vote, while DR nodes have votes, even if they are leaving or lost, or
///   [must stand in](must_stand_in). Lost nodes raise the number that must be ready.
///
/// Without the second case, the first ordinary node to come back would replace three DR voters. With only one voter,
/// the cluster could not survive another failure.
fn is_recovery_needed(nodes: &BTreeMap<NodeId, &VoterCandidate>, current: &BTreeSet<NodeId>) -> bool {
    let staying = || nodes.values().filter(|node| node.disposition == NodeDisposition::Staying);
    let others = || staying().filter(|node| !node.dr);
    let does_vote = nodes.values().any(|node| node.dr && current.contains(&node.node));
    let replacements = others().filter(|node| node.alive && current.contains(&node.node) || node.is_ready()).count();
    let expected = nodes.values().filter(|node| !node.dr && node.disposition != NodeDisposition::Leaving).count();
    let enough = round_down_to_odd(current.len().max(expected)).min(MIN_FAULT_TOLERANT_VOTERS);
    others().next().is_none() || does_vote && replacements < enough || must_stand_in(nodes, current, replacements)
}

/// Returns whether DR nodes must make up for nodes that a failover has left behind, even if those were removed since.
/// Replacing a machine can take the last DR voter away, so the votes alone cannot tell. `ready` is the number of other
/// nodes that can vote.
fn must_stand_in(nodes: &BTreeMap<NodeId, &VoterCandidate>, current: &BTreeSet<NodeId>, ready: usize) -> bool {
    let has_three = |counts: &dyn Fn(&VoterCandidate) -> bool| {
        nodes.values().filter(|node| counts(node)).count() >= MIN_FAULT_TOLERANT_VOTERS
    };
    let is_leaving = |node: &VoterCandidate| node.disposition == NodeDisposition::Leaving;
    let misses_nodes = nodes.values().any(|node| node.is_left_by_failover && !node.dr);
    let had_three_voters = has_three(&|node| !node.dr && (node.is_left_by_failover || !is_leaving(node)));
    let keeps_three_voters = has_three(&|node| current.contains(&node.node) && !is_leaving(node));
    let lacks_voters = had_three_voters && !keeps_three_voters && ready < MIN_FAULT_TOLERANT_VOTERS;
    let can_have_three_voters = has_three(&|node| node.disposition == NodeDisposition::Staying);
    misses_nodes && lacks_voters && can_have_three_voters
}

/// Returns the largest odd number up to `n`, or 0 for 0.
fn round_down_to_odd(n: usize) -> usize {
    if n.is_multiple_of(2) { n.saturating_sub(1) } else { n }
}

/// Scores how unevenly a set of voters is spread. Lower is better. The three parts, most important first, are:
/// 1. How crowded the voters are into few regions.
/// 2. How crowded they are into few zones.
/// 3. How many are outside the home region.
fn spread_penalty<'a>(set: impl Iterator<Item = &'a &'a VoterCandidate>) -> (usize, usize, usize) {
    let mut regions: BTreeMap<&str, usize> = BTreeMap::new();
    let mut zones: BTreeMap<(&str, &str), usize> = BTreeMap::new();
    let mut outside_home = 0;
    for node in set {
        outside_home += usize::from(!node.home);
        *regions.entry(&node.region).or_default() += 1;
        *zones.entry((&node.region, &node.zone)).or_default() += 1;
    }
    let squares = |counts: &mut dyn Iterator<Item = &usize>| counts.map(|count| count * count).sum::<usize>();
    (squares(&mut regions.values()), squares(&mut zones.values()), outside_home)
}

/// Returns the voter to remove: one that is down if there is any, and otherwise the one without which the others are
/// spread best over regions and zones. Ties go to the highest id.
fn worst(chosen: &BTreeMap<NodeId, &VoterCandidate>) -> Option<NodeId> {
    let without = |gone: NodeId| spread_penalty(chosen.values().filter(move |node| node.node != gone));
    let rank = |node: &VoterCandidate| (node.alive, without(node.node), std::cmp::Reverse(node.node));
    chosen.values().min_by_key(|node| rank(node)).map(|node| node.node)
}

/// Returns the newcomer that would spread the voters most evenly over regions and zones. Ties go to the lowest id.
fn best(newcomers: &BTreeMap<NodeId, &VoterCandidate>, chosen: &BTreeMap<NodeId, &VoterCandidate>) -> Option<NodeId> {
    let with = |node: &VoterCandidate| spread_penalty(chosen.values().chain([&node]));
    newcomers.values().min_by_key(|node| (with(node), node.node)).map(|node| node.node)
}

/// Swaps one voter for one new node, if that spreads the voters better across regions and zones. While voters are down,
/// only they give up a vote, because the majority rests on the others.
fn improve_spread<'a>(
    chosen: &mut BTreeMap<NodeId, &'a VoterCandidate>,
    newcomers: &BTreeMap<NodeId, &'a VoterCandidate>,
) {
    let now = spread_penalty(chosen.values());
    let are_all_alive = chosen.values().all(|node| node.alive);
    let outgoing = chosen.values().filter(|node| are_all_alive || !node.alive);
    let pairs = outgoing.flat_map(|out| newcomers.values().map(move |new| (out.node, *new)));
    let after = |out: NodeId, new: &VoterCandidate| {
        spread_penalty(chosen.values().filter(move |node| node.node != out).chain([&new]))
    };
    let best = pairs
        .map(|(out, new)| (after(out, new), new.node, out, new))
        .min_by_key(|(score, new, out, _)| (*score, *new, *out));
    if let Some((score, id, out, new)) = best
        && score < now
    {
        chosen.remove(&out);
        chosen.insert(id, new);
    }
}
