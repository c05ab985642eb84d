//! Who votes: a proposal from what is known of the nodes; the membership task drives consensus to it.

use std::collections::{BTreeMap, BTreeSet};

use flotilla_base::NodeId;

/// A newcomer is nearer than this to the end of the log, in entries (`protocols.md` §3.3).
pub const VOTER_LAG_MAX: u64 = 100;
/// The fewest voters of which one may be lost.
const BEAR_A_LOSS: usize = 3;

/// What becomes of a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fate {
    Stays,
    /// By an operator's wish: the number of voters may fall with it.
    Leaves,
    /// Silent for too long: replaced when somebody can take its place.
    Lost,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct VoterCandidate {
    pub node: NodeId,
    pub region: String,
    pub zone: String,
    /// Of the region where the cluster is at home: of two regions it is the one that can go on without the other.
    pub home: bool,
    pub dr: bool,
    pub alive: bool,
    /// Entries behind the end of the log; `None`: unknown.
    pub lag: Option<u64>,
    pub fate: Fate,
}

impl VoterCandidate {
    /// It answers, and has next to all of the log.
    pub(crate) fn is_ready(&self) -> bool {
        self.alive && self.lag.is_some_and(|lag| lag < VOTER_LAG_MAX)
    }
}

/// The set to strive for; `current` when nothing should change. `wanted` is 1, 3 or 5; with fewer nodes it is the
/// largest odd number of them. Voters that stay are kept, in an outage too; newcomers are alive and near the end of the
/// log. The spread over regions and zones is mended by one exchange at a time. Nodes of a region for disaster recovery do
/// not vote, unless there are only such, or they do and too few others could take it over. A voter that is no candidate leaves.
pub fn choose_voters(nodes: &[VoterCandidate], current: &BTreeSet<NodeId>, wanted: usize) -> BTreeSet<NodeId> {
    let nodes: BTreeMap<NodeId, &VoterCandidate> = nodes.iter().map(|node| (node.node, node)).collect();
    let fate = |node: &NodeId| nodes.get(node).map_or(Fate::Leaves, |node| node.fate);
    let is_recovery_needed = is_recovery_needed(&nodes, current);
    let may_vote = |node: &VoterCandidate| node.fate == Fate::Stays && (!node.dr || is_recovery_needed);

    let staying = nodes.values().filter(|node| current.contains(&node.node) && may_vote(node));
    let mut chosen: BTreeMap<NodeId, &VoterCandidate> = staying.map(|node| (node.node, *node)).collect();
    let newcomers = nodes.values().filter(|node| !current.contains(&node.node) && may_vote(node) && node.is_ready());
    let mut newcomers: BTreeMap<NodeId, &VoterCandidate> = newcomers.map(|node| (node.node, *node)).collect();

    let leaving = current.iter().filter(|node| fate(node) == Fate::Leaves).count();
    let available = chosen.len() + newcomers.len();
    let target = odd(wanted.max(1)).min(odd(available));
    // A loss lowers the number of voters no more than an outage does; only a wish may.
    let least = if leaving == 0 { current.len() } else { odd(current.len() - leaving) };
    let least = least.min(odd(wanted.max(1)));

    while chosen.len() > target.max(least) {
        let Some(worst) = worst(&chosen) else { break };
        chosen.remove(&worst);
    }
    while chosen.len() < target {
        let Some(best) = best(&newcomers, &chosen) else { break };
        if let Some(node) = newcomers.remove(&best) {
            chosen.insert(best, node);
        }
    }
    if chosen.keys().eq(current) {
        exchange(&mut chosen, &newcomers);
    }
    let mut set: BTreeSet<NodeId> = chosen.into_keys().collect();
    for lost in current.iter().filter(|node| fate(node) == Fate::Lost) {
        if set.len() < least {
            set.insert(*lost);
        }
    }
    // Nobody else can take it over: the last voter stays one until somebody can.
    if set.is_empty() { current.clone() } else { set }
}

/// Whether nodes for disaster recovery may vote. After a promotion they do, and the first other node that comes back must not
/// take the place of three.
fn is_recovery_needed(nodes: &BTreeMap<NodeId, &VoterCandidate>, current: &BTreeSet<NodeId>) -> bool {
    let staying = || nodes.values().filter(|node| node.fate == Fate::Stays);
    let others = || staying().filter(|node| !node.dr);
    let does_vote = staying().any(|node| node.dr && current.contains(&node.node));
    let heirs = others().filter(|node| current.contains(&node.node) || node.is_ready()).count();
    others().next().is_none() || (does_vote && heirs < odd(current.len()).min(BEAR_A_LOSS))
}

/// The largest odd number up to `n`; 0 for 0.
fn odd(n: usize) -> usize {
    if n.is_multiple_of(2) { n.saturating_sub(1) } else { n }
}

/// How badly a set is spread: the loss of one region, then of one zone, takes as few as possible; where two are alike, the
/// one with more voters at home is better.
fn crowding<'a>(set: impl Iterator<Item = &'a &'a VoterCandidate>) -> (usize, usize, usize) {
    let mut regions: BTreeMap<&str, usize> = BTreeMap::new();
    let mut zones: BTreeMap<(&str, &str), usize> = BTreeMap::new();
    let mut abroad = 0;
    for node in set {
        abroad += usize::from(!node.home);
        *regions.entry(&node.region).or_default() += 1;
        *zones.entry((&node.region, &node.zone)).or_default() += 1;
    }
    let squares = |counts: &mut dyn Iterator<Item = &usize>| counts.map(|count| count * count).sum::<usize>();
    (squares(&mut regions.values()), squares(&mut zones.values()), abroad)
}

/// Whose going leaves the best spread: rather one that is not alive, then the one of the highest id.
fn worst(chosen: &BTreeMap<NodeId, &VoterCandidate>) -> Option<NodeId> {
    let without = |gone: NodeId| crowding(chosen.values().filter(move |node| node.node != gone));
    let rank = |node: &VoterCandidate| (without(node.node), node.alive, std::cmp::Reverse(node.node));
    chosen.values().min_by_key(|node| rank(node)).map(|node| node.node)
}

/// Whose coming makes the best spread, then the one of the lowest id.
fn best(newcomers: &BTreeMap<NodeId, &VoterCandidate>, chosen: &BTreeMap<NodeId, &VoterCandidate>) -> Option<NodeId> {
    let with = |node: &VoterCandidate| crowding(chosen.values().chain([&node]));
    newcomers.values().min_by_key(|node| (with(node), node.node)).map(|node| node.node)
}

/// One voter for one newcomer, if the spread gets better by it.
fn exchange<'a>(chosen: &mut BTreeMap<NodeId, &'a VoterCandidate>, newcomers: &BTreeMap<NodeId, &'a VoterCandidate>) {
    let now = crowding(chosen.values());
    let pairs = chosen.keys().flat_map(|out| newcomers.values().map(move |new| (*out, *new)));
    let after = |out: NodeId, new: &VoterCandidate| {
        crowding(chosen.values().filter(move |node| node.node != out).chain([&new]))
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
