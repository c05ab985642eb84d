//! Chooses the nodes to ping in each round.
//!
//! The *regular* targets are pinged in every round. For a non-voter of a large cluster, they are only the voters and a
//! few other nodes. Each remaining node is assumed to be healthy, until it is *doubted* for one of these reasons:
//! - A voter lists it as troubled.
//! - It has left this node's last request or ping unanswered.
//! - No voter reports, because the voters are unreachable or run an older release. All nodes are doubted then.
//!
//! The doubted nodes take turns at a fixed number of pings per round, so even a large outage causes no flood of pings.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use flotilla_base::NodeId;
use flotilla_runtime::Clock;
use flotilla_state::Cluster;

use super::{FULL_MESH_MAX_NODES, MAX_MISSED_PINGS, TroubledNodes};
use crate::{Health, PeerHealth};

/// Number of non-voters of each region that a non-voter pings regularly, to learn the round-trip time to that region.
const SAMPLES_PER_REGION: usize = 2;
/// Maximum number of non-voters that a non-voter pings regularly, in all regions together.
const MAX_SAMPLES: usize = 8;
/// Maximum number of doubted nodes that are pinged in one round.
const MAX_CHECKS_PER_ROUND: usize = 8;
/// Number of rounds by which a doubted node with a known state is moved back in the ping order, so that nodes with an
/// unknown state are pinged first.
const RECHECK_DELAY_ROUNDS: u64 = 16;
/// Number of rounds without a report after which all nodes are doubted. It is enough to try each of five voters.
const MAX_ROUNDS_WITHOUT_REPORT: u64 = 5;

/// The detector's state for one other node.
#[derive(Default)]
pub(super) struct WatchedNode {
    pub(super) health: PeerHealth,
    pub(super) misses: u32,
    /// The first round in which this node may be pinged again as a doubted node.
    due_round: u64,
}

pub(super) struct Watchlist {
    own: NodeId,
    clock: Clock,
    round: u64,
    /// The regular targets and the doubted nodes.
    watched: BTreeMap<NodeId, WatchedNode>,
    /// The members that are not regular targets. The set is empty in a small cluster, and on a voter.
    irregular: BTreeSet<NodeId>,
    unanswered: BTreeSet<NodeId>,
    checks_left: usize,
    report: TroubledNodes,
    report_round: u64,
    /// Selects the voter to ask. It starts at this node's id, which spreads the nodes over the voters.
    reporter_turn: u64,
    estimated_rtts: Arc<BTreeMap<NodeId, Duration>>,
}

impl Watchlist {
    pub(super) fn new(own: NodeId, clock: Clock) -> Self {
        Self {
            own,
            clock,
            round: 0,
            watched: BTreeMap::new(),
            irregular: BTreeSet::new(),
            unanswered: BTreeSet::new(),
            checks_left: 0,
            report: TroubledNodes::default(),
            report_round: 0,
            reporter_turn: own.0,
            estimated_rtts: Arc::default(),
        }
    }

    /// Starts a round and returns the nodes to ping. `unanswered` lists the nodes that have not answered this node's
    /// last request.
    pub(super) fn begin_round(&mut self, cluster: &Cluster, unanswered: BTreeSet<NodeId>) -> Vec<NodeId> {
        self.round += 1;
        (self.unanswered, self.checks_left) = (unanswered, MAX_CHECKS_PER_ROUND);
        let regular = regular_targets(self.own, cluster);
        let members = cluster.present().map(|node| node.id());
        self.irregular = members.filter(|node| *node != self.own && !regular.contains(node)).collect();
        if self.irregular.is_empty() {
            (self.report, self.report_round) = (TroubledNodes::default(), self.round);
        }
        let doubted: BTreeSet<NodeId> = self.irregular.iter().copied().filter(|node| self.is_doubted(*node)).collect();
        self.watched.retain(|node, _| regular.contains(node) || doubted.contains(node));
        for node in &regular {
            self.watched.entry(*node).or_default().health.doubted_since = None;
        }
        for node in doubted {
            self.watch(node);
        }
        self.estimated_rtts = Arc::new(self.estimate_rtts(cluster, &regular));
        regular.into_iter().chain(self.take_checks()).collect()
    }

    fn is_doubted(&self, node: NodeId) -> bool {
        self.round - self.report_round > MAX_ROUNDS_WITHOUT_REPORT
            || [&self.unanswered, &self.report.silent, &self.report.limited].iter().any(|nodes| nodes.contains(&node))
    }

    /// Returns the doubted nodes whose turn it is, and counts them against this round's limit.
    fn take_checks(&mut self) -> Vec<NodeId> {
        let mut due = Vec::new();
        for (node, watched) in &self.watched {
            if self.irregular.contains(node) && watched.due_round <= self.round {
                let may_be_down = watched.misses > 0 || self.unanswered.contains(node);
                let is_known = watched.health.suspect || (watched.health.rtt.is_some() && !may_be_down);
                let turn = watched.due_round + if is_known { RECHECK_DELAY_ROUNDS } else { 0 };
                // Ties are broken differently on each node, so that the nodes do not all ping the same one at once.
                due.push((turn, node.0 ^ self.own.0, *node));
            }
        }
        due.sort_unstable();
        due.truncate(self.checks_left);
        self.checks_left -= due.len();
        for (_, _, node) in &due {
            self.watched.entry(*node).or_default().due_round = self.round + 1;
        }
        due.into_iter().map(|(_, _, node)| node).collect()
    }

    /// Estimates each irregular node's round-trip time as the longest one among the regular targets of its region, or
    /// of all regions if its own has none. Callers derive timeouts from the estimate, so too long is safer than too
    /// short.
    fn estimate_rtts(&self, cluster: &Cluster, regular: &BTreeSet<NodeId>) -> BTreeMap<NodeId, Duration> {
        let region_of = |node: NodeId| cluster.get(node).map(|node| node.record.region.as_str());
        let mut longest = BTreeMap::new();
        for node in regular {
            let rtt = longest.entry(region_of(*node)).or_insert(None);
            *rtt = self.watched.get(node).and_then(|watched| watched.health.rtt).max(*rtt);
        }
        let overall = longest.values().copied().max().flatten();
        let estimate = |node: NodeId| longest.get(&region_of(node)).copied().flatten().or(overall);
        self.irregular.iter().filter_map(|node| Some((*node, estimate(*node)?))).collect()
    }

    /// Returns the voter to ask for the troubled nodes. Returns `None` if this node pings all nodes itself, or if all
    /// voters are suspect.
    pub(super) fn reporter(&self, cluster: &Cluster) -> Option<NodeId> {
        if self.irregular.is_empty() {
            return None;
        }
        let answers = |voter: &NodeId| self.watched.get(voter).is_some_and(|watched| !watched.health.suspect);
        let voters: Vec<NodeId> = cluster.voters.set.iter().copied().filter(answers).collect();
        let index = self.reporter_turn.checked_rem(voters.len() as u64)?;
        voters.get(usize::try_from(index).ok()?).copied()
    }

    /// Moves on to the next voter, after a request for a report has failed.
    pub(super) fn change_reporter(&mut self) {
        self.reporter_turn = self.reporter_turn.wrapping_add(1);
    }

    /// Records a voter's report, and returns the nodes to ping at once because of it.
    pub(super) fn record_report(&mut self, report: TroubledNodes) -> Vec<NodeId> {
        for node in report.silent.union(&report.limited) {
            let is_newly_silent = report.silent.contains(node) && !self.report.silent.contains(node);
            if let Some(watched) = self.watch(*node)
                && is_newly_silent
            {
                // The voter has already missed several pings, so one miss of this node's own is enough.
                watched.misses = watched.misses.max(MAX_MISSED_PINGS - 1);
            }
        }
        (self.report, self.report_round) = (report, self.round);
        self.take_checks()
    }

    /// Returns the state of a member, and starts to watch it if necessary. Returns `None` for any other node.
    pub(super) fn watch(&mut self, node: NodeId) -> Option<&mut WatchedNode> {
        if self.irregular.contains(&node) {
            let new = WatchedNode { due_round: self.round, ..WatchedNode::default() };
            self.watched.entry(node).or_insert(new).health.doubted_since.get_or_insert_with(|| self.clock.now());
        }
        self.get_mut(node)
    }

    pub(super) fn get_mut(&mut self, node: NodeId) -> Option<&mut WatchedNode> {
        self.watched.get_mut(&node)
    }

    pub(super) fn health(&self) -> Health {
        let peers = self.watched.iter().map(|(node, watched)| (*node, watched.health.clone())).collect();
        Health::with_estimates(peers, self.estimated_rtts.clone())
    }
}

/// Returns the nodes that this node pings in every round.
///
/// - In a small cluster, every node pings all others.
/// - A Raft voter always pings all nodes. It reports the troubled ones to the non-voters. It may also become the
///   leader, which must compare its clock with a majority.
/// - Any other node pings the voters and a few nodes of each region. Those few differ from node to node, so that the
///   pings are spread over all nodes.
pub(crate) fn regular_targets(own: NodeId, cluster: &Cluster) -> BTreeSet<NodeId> {
    let mut others: Vec<_> = cluster.present().filter(|node| node.id() != own).collect();
    if others.len() < FULL_MESH_MAX_NODES || cluster.voters.set.contains(&own) {
        return others.iter().map(|node| node.id()).collect();
    }
    others.sort_by_key(|node| node.id().0 ^ own.0);
    let (mut targets, mut samples) = (BTreeSet::new(), Vec::new());
    let mut counts: BTreeMap<&str, usize> = BTreeMap::new();
    for node in others {
        let count = counts.entry(&node.record.region).or_default();
        if cluster.voters.set.contains(&node.id()) {
            targets.insert(node.id());
        } else if *count < SAMPLES_PER_REGION {
            samples.push((*count, node.id()));
            *count += 1;
        }
    }
    // Every region gets its first sample before any region gets its second.
    samples.sort_by_key(|(rank, _)| *rank);
    targets.extend(samples.into_iter().take(MAX_SAMPLES).map(|(_, node)| node));
    targets
}
