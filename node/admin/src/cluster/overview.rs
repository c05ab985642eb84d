//! Builds the cluster overview: Raft membership, the progress of moving blobs between nodes, and warnings for the
//! operator.

use std::{collections::BTreeSet, time::Duration};

use flotilla_base::{NodeId, count};
use flotilla_consensus::ISOLATED_AFTER;
use flotilla_registry::{NodeRecord, NodeState};
use flotilla_service::Permit;
use flotilla_state::{Cluster, ClusterNode};

use super::{
    BackupStatus, BucketOverview, NodeIntegrity, NodeView, ReplicaBacklog, Reports, empty_regions, fence, integrity,
    nodes::Membership, report::name_of, size,
};

/// Warn if a certificate expires within this time. Nodes renew their certificates a month before expiry, so the warning
/// means that renewal has failed.
const CERTIFICATE_WARNING: Duration = Duration::from_secs(14 * 24 * 60 * 60);

/// Warn about a node whose clock is off by more than this. If such a node is the leader, it stops updating the current
/// time in the replicated state (invariant 19 in `docs/invariants.md`).
const CLOCK_WARNING_MS: u64 = 5_000;

/// How long a running node may need to rejoin. A promotion counts all other nodes as lost, including the survivors.
const REJOIN_TIME: Duration = Duration::from_secs(120);

/// The status of the entire cluster, as seen by this node.
#[derive(Clone, Debug)]
pub struct Overview {
    pub voters: Vec<NodeId>,
    pub learners: Vec<NodeId>,
    /// Whether this node has been without a leader for so long that its state may be stale.
    pub isolated: bool,
    pub cluster_epoch: u64,
    pub level: u16,
    pub ring_epoch: u64,
    /// The hash ring versions whose rebalancing has not finished, newest first.
    pub unsettled_epochs: Vec<u64>,
    /// Number of running fills, summed over all nodes that responded.
    pub fills_in_flight: u64,
    /// The repair and rebalancing backlog, summed over all nodes that responded. `None` if no node reports one.
    pub work: Option<ReplicaBacklog>,
    /// The current members, ordered by name.
    pub nodes: Vec<NodeView>,
    /// The integrity reports of those members.
    pub integrity: Vec<NodeIntegrity>,
    /// One sentence for each node that is holding up a change of the hash ring. Such a node has not yet confirmed that
    /// it has all blobs assigned to it.
    pub ring_waits_for: Vec<String>,
    /// `None` if the cluster's level is too low to record backups.
    pub backups: Option<BackupStatus>,
    pub bucket: Option<BucketOverview>,
    /// Problems that need the operator's attention, one sentence each.
    pub warnings: Vec<String>,
}

impl Reports {
    /// Builds the overview. Queries the other nodes, which takes at most a second.
    pub async fn overview(&self, permit: Permit<'_>) -> Overview {
        let (nodes, integrity, bucket, unapplied, running) = tokio::join!(
            self.list_nodes(permit, false),
            self.collect_integrity_reports(false),
            self.bucket(),
            self.config_warnings(),
            self.running_lost_nodes()
        );
        let view = self.view.load();
        let membership = self.nodes.membership();
        let backups = BackupStatus::of(&view, self.host.clock.now());
        let damage = integrity::warnings(&integrity, view.cluster.missing().next().is_some());
        let mut warnings = [self.warnings(&nodes, &membership, &running), damage, unapplied].concat();
        let (key_access, broken_links) = tokio::join!(self.key_access(&nodes), self.broken_link_warnings(&nodes));
        warnings.extend(broken_links);
        warnings.extend(key_access.warnings(&nodes, self.node));
        warnings.extend(size::warnings(view.repository_names.counts(), *self.artifacts.load()));
        warnings.extend(self.nodes.review_warning());
        warnings.extend(backups.iter().flat_map(BackupStatus::warnings));
        warnings.extend(bucket.iter().flat_map(BucketOverview::warnings));
        let reports = || nodes.iter().filter_map(|node| node.report.as_ref()?.as_ref().ok());
        let mut unsettled: Vec<u64> = view.cluster.map.epochs().collect();
        // List only the versions of the hash ring for which blobs are still being moved. The move is always finished
        // for the oldest version, which comes last, so drop that one.
        unsettled.pop();
        Overview {
            isolated: membership.is_isolated,
            cluster_epoch: view.meta.cluster_epoch.0,
            level: view.meta.level,
            ring_epoch: view.meta.ring_epoch,
            unsettled_epochs: unsettled,
            fills_in_flight: reports().map(|report| report.fills_in_flight).sum(),
            work: reports().filter_map(|report| report.work).reduce(ReplicaBacklog::merge),
            backups,
            bucket,
            warnings,
            ring_waits_for: self.ring_waits_for(&integrity),
            integrity,
            voters: membership.voters.into_iter().collect(),
            learners: membership.learners.into_iter().collect(),
            nodes,
        }
    }

    fn warnings(&self, nodes: &[NodeView], membership: &Membership, running: &BTreeSet<NodeId>) -> Vec<String> {
        let mut warnings = Vec::new();
        if membership.is_isolated {
            let text =
                "this node is isolated: it serves its stored content, which may be stale, and accepts no changes";
            warnings.push(text.to_owned());
        } else if membership.leader.is_none() {
            warnings.push("there is no leader at the moment: changes wait for one".to_owned());
        }
        warnings.extend(vote_warning(nodes, membership));
        if membership.leader.is_some() {
            warnings.extend(fence::warnings(&self.view.load(), &self.consensus, nodes));
        }
        let cluster = self.view.load().cluster.clone();
        let promotion = self.view.load().tables().promotion().ok().flatten();
        let may_rejoin = promotion.is_some_and(|promotion| self.host.clock.now().since(promotion.at) < REJOIN_TIME);
        let mut missing = self.nodes.unreplaced();
        // `unmarked_warnings` reports a lost node whose place an ordinary node has taken.
        let is_namesake = |a: &NodeRecord, b: &NodeRecord| a.name == b.name && a.region == b.region;
        missing.retain(|lost| !cluster.present().any(|node| is_namesake(&node.record, &lost.record)));
        warnings.extend(missing.iter().map(|NodeView { record, .. }| match running.contains(&record.id) {
            true => running_warning(record),
            false => missing_warning(&cluster, record, may_rejoin),
        }));
        warnings.extend(unmarked_warnings(&cluster));
        warnings.extend(empty_regions::warnings(&self.view.load()));
        warnings.extend(self.stopped_region_warnings(nodes));
        if !membership.is_isolated {
            warnings.extend(nodes.iter().filter_map(leaderless_warning));
        }
        for node in nodes {
            self.add_node_warnings(node, &mut warnings);
        }
        let view = self.view.load();
        let possible = nodes.iter().map(|node| node.record.max_level).min().unwrap_or_default();
        if possible > view.meta.level {
            warnings.push(format!(
                "all nodes support level {possible}: `flotilla upgrade finalize` raises the cluster to it"
            ));
        }
        if crate::authorities::http_rotation::next_authority(&view).is_some() {
            let text = "the client CA is being replaced: once all clients trust the output of `flotilla ca export`, \
                        run `flotilla ca rotate --clients --finish`";
            warnings.push(text.to_owned());
        }
        if view.cluster.trusted().count() > 1 {
            let newest = view.cluster.trusted().map(|authority| authority.id).max().unwrap_or_default();
            warnings.push(match self.nodes.certified_by_others(newest).as_slice() {
                [] => "all nodes have certificates from the new authority: `flotilla ca rotate` retires the old one"
                    .to_owned(),
                behind => format!("certificates of an old authority are still in use, by {}", behind.join(", ")),
            });
        }
        warnings
    }

    /// Returns a warning for each region in which several nodes or all are silent. Every clean stop begins a
    /// maintenance, which therefore excuses only a single node.
    fn stopped_region_warnings(&self, nodes: &[NodeView]) -> Vec<String> {
        let needed = || nodes.iter().filter(|node| !node.drained);
        let excused = needed().filter(|node| node.suspect && self.is_in_maintenance(node));
        let warning = |region: &String| {
            let silent = needed().filter(|node| node.suspect && node.record.region == *region).count();
            if nodes.iter().all(|node| node.suspect || node.record.region != *region) {
                return Some(format!("no node in '{region}' is reachable: that region serves and copies nothing"));
            }
            (silent > 1)
                .then(|| format!("{silent} nodes in '{region}' are away at once: some blobs may be out of reach"))
        };
        BTreeSet::from_iter(excused.map(|node| &node.record.region)).into_iter().filter_map(warning).collect()
    }

    fn is_in_maintenance(&self, node: &NodeView) -> bool {
        node.member.as_ref().and_then(|member| member.maintenance_until) > Some(self.host.clock.now())
    }

    fn add_node_warnings(&self, node: &NodeView, warnings: &mut Vec<String>) {
        let (name, now) = (&node.record.name, self.host.clock.now());
        if node.suspect && !self.is_in_maintenance(node) {
            warnings.push(format!("node '{name}' is unreachable"));
        }
        // A lost node that reaches only some nodes resumes again and again.
        let was_active = node.member.as_ref().is_some_and(|member| member.placed > 0);
        if node.record.state == NodeState::Joining && was_active && !node.suspect {
            warnings.push(format!("node '{name}' has returned, but is not active yet"));
        }
        warnings.extend(super::nodes::second_copies_warning(&self.view.load().cluster, node.record.id));
        if let Some(reason) = &node.halted {
            warnings.push(format!("consensus has stopped on node '{name}': {reason}"));
        }
        if let Some(fault) = node.disk.fault() {
            warnings.push(format!("node '{name}' is not ready, and other nodes avoid it: {fault}"));
        }
        if node.is_disk_full() && !node.suspect {
            warnings.push(format!("the disk of node '{name}' is full: it stores nothing new"));
        }
        if let Some(peer) = node.health_seen.as_ref().filter(|_| !node.suspect)
            && peer.sample.clock.0.abs_diff(peer.last_heard.0) > CLOCK_WARNING_MS
        {
            warnings.push(format!("the clock of node '{name}' differs by more than 5 s"));
        }
        if let Some(work) = node.report.as_ref().and_then(|report| report.as_ref().ok()?.work) {
            if work.is_full {
                warnings.push(format!("node '{name}' has no room for blobs that it must keep"));
            }
            if work.lost_blobs > 0 {
                let lost = count(work.lost_blobs, "blob");
                warnings.push(format!("node '{name}' must keep {lost} that no reachable node has"));
            }
        }
        // Skip a node without a certificate, which is marked by `authority == 0`. A node has none if it founded the
        // cluster without a peer port.
        let certificate = node.member.as_ref().filter(|member| member.authority > 0);
        if let Some(ends_at) = certificate.map(|member| member.certificate_not_after) {
            if ends_at <= now {
                warnings.push(format!("the certificate of node '{name}' has expired"));
            } else if ends_at.since(now) < CERTIFICATE_WARNING {
                let days = count(ends_at.since(now).as_secs() / 86_400, "day");
                warnings.push(format!("the certificate of node '{name}' expires in {days} and was not renewed"));
            }
        }
    }
}

/// Returns a warning for a node that answers this one, but is cut off from the leader.
fn leaderless_warning(node: &NodeView) -> Option<String> {
    let silence = Duration::from_millis(node.health_seen.as_ref()?.sample.leader_heard_ms);
    // Other warnings cover a node that is joining or has halted.
    let is_expected = node.suspect || node.halted.is_some() || node.record.state == NodeState::Joining;
    (silence >= ISOLATED_AFTER && !is_expected)
        .then(|| format!("node '{}' hears no leader: it gets no changes, and accepts none", node.record.name))
}

fn running_warning(NodeRecord { name, region, .. }: &NodeRecord) -> String {
    format!("node '{name}' in '{region}' is lost, but runs: check its disk, its log and its link to the leader")
}

fn missing_warning(cluster: &Cluster, lost: &NodeRecord, may_rejoin: bool) -> String {
    let NodeRecord { id, name, region, .. } = lost;
    if may_rejoin {
        return format!(
            "node '{name}' in '{region}' is lost, or still rejoining after the promotion: wait two minutes"
        );
    }
    let mut namesakes = cluster.nodes.values().map(|node| &node.record).filter(|it| it.name == *name && it.id != *id);
    // The name stands for the node that has it now, or had it last.
    let is_taken = namesakes.any(|other| !other.state.is_gone() || other.joined_at >= lost.joined_at);
    let handle = if is_taken { id.to_string() } else { name.clone() };
    format!("node '{name}' in '{region}' is lost: bring it back, replace it, or run `flotilla node delete {handle}`")
}

/// Returns a warning for each node of a disaster recovery region that has joined without `node.dr`.
fn unmarked_warnings(cluster: &Cluster) -> Vec<String> {
    let is_marked = |node: &&ClusterNode| node.member.as_ref().is_some_and(|member| member.dr);
    let marked: Vec<&ClusterNode> = cluster.present().chain(cluster.unreplaced()).filter(is_marked).collect();
    let warning = |node: &ClusterNode| {
        let NodeRecord { name, region, .. } = &node.record;
        let other = &marked.iter().find(|other| other.record.region == *region)?.record;
        let remedy = match other.state {
            NodeState::Lost => format!("replace that node, or run `flotilla node delete {}`", other.id),
            _ => "replace the one that is wrong".to_owned(),
        };
        Some(format!("node '{}' in '{region}' joined with `node.dr`, but node '{name}' did not: {remedy}", other.name))
    };
    cluster.present().filter(|node| !is_marked(node)).filter_map(warning).collect()
}

/// Returns a warning if losing one more voter would make changes impossible.
fn vote_warning(nodes: &[NodeView], membership: &Membership) -> Option<String> {
    let voters: Vec<NodeId> = membership.voters.iter().copied().collect();
    // A lost voter is not among `nodes`.
    let working = nodes.iter().filter(|node| !node.suspect && node.halted.is_none());
    let reachable_voters = working.filter(|node| voters.contains(&node.record.id)).count();
    let unreachable_voters = voters.len() - reachable_voters;
    match (voters.as_slice(), nodes.len()) {
        ([only], 2..) => Some(format!(
            "'{}' has the only vote: nothing can be changed while it is down, and losing it means losing \
             the cluster; with three nodes{} you can lose one",
            name_of(nodes, *only),
            if nodes.len() > 2 { " outside recovery regions" } else { "" }
        )),
        (voters, _) if unreachable_voters > 0 && voters.len() / 2 == unreachable_voters => Some(format!(
            "{unreachable_voters} of {} voters are unreachable: if one more is lost, nothing can be changed",
            voters.len()
        )),
        _ => None,
    }
}
