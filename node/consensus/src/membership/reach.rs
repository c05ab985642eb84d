//! Compares the nodes that the leader reaches with those that the other voters reach.
//!
//! Only the leader sends the log, so a broken link to it parts a node from the cluster although others still hear that
//! node. A voter that reaches strictly more nodes should then lead. Each such move adds nodes, so moves cannot cycle.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use flotilla_base::{NodeId, Timestamp};
use flotilla_peer::{Health, Peers};
use flotilla_state::ClusterNode;
use tokio::{task::JoinSet, time::Instant};

use crate::network::protocol::ListReached;

/// Nodes that support this level understand [`ListReached`].
const MIN_LEVEL: u16 = 37;
const ASK_INTERVAL: Duration = Duration::from_secs(2);
const REPORT_LIFETIME: Duration = Duration::from_secs(5);
/// How long a voter must reach more nodes before it gets the leadership. Two nodes notice a death a few seconds apart,
/// and a report is a little older still.
const MIN_TIME_AHEAD: Duration = Duration::from_secs(10);

/// Returns `node` itself and the nodes that answer its pings, given its `health`.
pub(crate) fn reached_by(node: NodeId, health: &Health) -> BTreeSet<NodeId> {
    let answering = health.iter().filter(|(_, peer)| !peer.suspect && peer.last_heard > Timestamp(0));
    answering.map(|(other, _)| other).chain([node]).collect()
}

#[derive(Default)]
pub(super) struct Reach {
    reports: BTreeMap<NodeId, Report>,
    calls: JoinSet<Option<(NodeId, Report)>>,
    asked_at: Option<Instant>,
    /// The nodes that the leader reaches, and those that it suspects.
    reached: BTreeSet<NodeId>,
    suspects: BTreeSet<NodeId>,
    /// The time since which each voter has reached more nodes than the leader.
    ahead_since: BTreeMap<NodeId, Instant>,
}

struct Report {
    reached: BTreeSet<NodeId>,
    heard_at: Instant,
}

impl Reach {
    /// Asks `voters` if that is due. [`Reach::observe`] takes their answers.
    pub(super) fn ask<'a>(&mut self, peers: &Peers, voters: impl Iterator<Item = &'a ClusterNode>) {
        if self.asked_at.is_some_and(|at| at.elapsed() < ASK_INTERVAL) {
            return;
        }
        self.asked_at = Some(Instant::now());
        for voter in voters.filter(|voter| voter.record.max_level >= MIN_LEVEL) {
            let (peers, voter) = (peers.clone(), voter.id());
            self.calls.spawn(async move {
                let reached = peers.call::<ListReached>(voter, &()).await.ok()?.head;
                Some((voter, Report { reached, heard_at: Instant::now() }))
            });
        }
    }

    pub(super) fn observe(&mut self, leader: NodeId, health: &Health) {
        while let Some(called) = self.calls.try_join_next() {
            self.reports.extend(called.ok().flatten());
        }
        self.reports.retain(|_, report| report.heard_at.elapsed() < REPORT_LIFETIME);
        self.reached = reached_by(leader, health);
        self.suspects = health.iter().filter(|(_, peer)| peer.suspect).map(|(node, _)| node).collect();
        let ahead = self.reports.iter().filter(|(_, report)| {
            report.reached.is_superset(&self.reached) && !report.reached.is_disjoint(&self.suspects)
        });
        let since = |voter: &NodeId| self.ahead_since.get(voter).copied().unwrap_or_else(Instant::now);
        self.ahead_since = ahead.map(|(voter, _)| (*voter, since(voter))).collect();
    }

    /// Returns the voters that have reached more nodes than the leader for long enough.
    pub(super) fn voters_ahead(&self) -> impl Iterator<Item = NodeId> {
        self.ahead_since.iter().filter(|(_, since)| since.elapsed() >= MIN_TIME_AHEAD).map(|(voter, _)| *voter)
    }

    /// Returns whether `voter` is known to miss a node that the leader reaches.
    pub(super) fn is_behind(&self, voter: NodeId) -> bool {
        self.reports.get(&voter).is_some_and(|report| !report.reached.is_superset(&self.reached))
    }

    /// Returns whether `node` answers a voter, but not the leader.
    pub(super) fn is_heard_by_others_alone(&self, node: NodeId) -> bool {
        self.suspects.contains(&node) && self.reports.values().any(|report| report.reached.contains(&node))
    }
}
