//! Manages the Raft group's members and voters. The leader periodically compares the actual membership with the desired
//! one and takes one step towards it. Each check starts from scratch, so a new leader finishes what its predecessor
//! began. See `docs/protocols.md#raft`.

mod catching_up;
mod leader_candidates;
mod plan;
mod profile_check;
mod reach;
mod recovery_quorum;

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use catching_up::CatchingUp;
use flotilla_base::{NodeId, causes};
use flotilla_registry::{NodeState, access::PrincipalArn};
use flotilla_runtime::Published;
use flotilla_state::{ClusterNode, MAX_UNSETTLED_EPOCHS, Op, View};
use leader_candidates::{LeaderCandidates, is_fit_to_lead};
use openraft::async_runtime::WatchReceiver;
use openraft::{ChangeMembers, EmptyNode};
pub(crate) use plan::{MembershipSnapshot, MembershipStep, NodeInfo, plan};
use profile_check::ProfileCheck;
use reach::Reach;
pub(crate) use reach::reached_by;
use recovery_quorum::RecoveryQuorum;
use tokio::{
    sync::{mpsc, watch},
    time::{Instant, sleep, timeout},
};

use crate::{
    clocks::ClockStatus,
    log_store::LogStore,
    network::{contacts::MemberContacts, protocol::APPEND_TIMEOUT},
    proposal::{leader_client::LeaderClient, proposal_batcher::PendingOp},
    ticker::Ticker,
    types::RaftMetrics,
};

/// How long to wait for one step of a membership change. A timeout does not cancel the step; the next check sees how
/// far it got.
const STEP_TIMEOUT: Duration = Duration::from_secs(10);
/// Minimum time between two attempts to hand over leadership.
///
/// A leader that has to give up its vote first tries to hand over leadership. If that fails, it does not wait for this
/// delay to try again. It gives up its vote anyway.
const HAND_OVER_RETRY_DELAY: Duration = Duration::from_secs(60);
/// How often the leader checks the membership. This is quick enough for an operator who waits for a change, and still
/// rare compared with heartbeats.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// How long the answer to a snapshot may follow its receiver's last report of progress.
const SNAPSHOT_ANSWER_DELAY: Duration = Duration::from_secs(2);

/// The background task that adjusts the Raft membership while this node is the leader.
pub(crate) struct MembershipManager {
    pub leader_client: LeaderClient,
    pub view: Published<View>,
    pub queue: mpsc::Sender<PendingOp>,
    pub contacts: MemberContacts,
    pub log: LogStore,
    /// A member that has not answered for longer than this is considered down.
    pub alive_within: Duration,
    pub heartbeat: Duration,
    pub lost_after: Duration,
    pub upgrade_after: Duration,
    pub max_level: u16,
    pub stopping: watch::Receiver<bool>,
}

/// The state that the leader tracks during its current term of leadership.
struct LeaderState {
    since: Instant,
    /// The time since which all nodes have supported a higher level than the current one.
    upgradable_since: Option<Instant>,
    last_hand_over: Option<Instant>,
    /// How long no voter has heard each unresponsive member. Only time during which this node was checking counts.
    /// Otherwise a leader that was suspended for an hour would think that the others had been silent for an hour.
    silent: BTreeMap<NodeId, Duration>,
    /// The time before which each member owes no answer, because its first entries or a snapshot are on their way.
    excused_until: BTreeMap<NodeId, Instant>,
    last_check: Instant,
    catching_up: CatchingUp,
    profile_check: ProfileCheck,
    leader_candidates: LeaderCandidates,
    reach: Reach,
    recovery_quorum: RecoveryQuorum,
}

impl LeaderState {
    fn new(since: Instant, heartbeat: Duration) -> Self {
        let profile_check = ProfileCheck::new(heartbeat);
        let (silent, leader_candidates, recovery_quorum) =
            (BTreeMap::new(), LeaderCandidates::default(), RecoveryQuorum::default());
        Self {
            since,
            upgradable_since: None,
            last_hand_over: None,
            silent,
            excused_until: BTreeMap::new(),
            last_check: since,
            catching_up: CatchingUp::default(),
            profile_check,
            leader_candidates,
            reach: Reach::default(),
            recovery_quorum,
        }
    }

    /// Tracks how long each member has not been answering. `members` says which ones answer now. Logs once when a
    /// member stops answering, and once when it answers again.
    fn update_silence(&mut self, members: &BTreeMap<NodeId, bool>) {
        let passed = self.last_check.elapsed().min(CHECK_INTERVAL * 4);
        let now = Instant::now();
        self.last_check = now;
        self.excused_until.retain(|node, _| members.contains_key(node));
        self.silent.retain(|node, _| members.contains_key(node));
        for (node, is_alive) in members {
            let excused_until = self.excused_until.entry(*node).or_insert(now + APPEND_TIMEOUT);
            if self.catching_up.is_getting_snapshot(*node) {
                *excused_until = now + SNAPSHOT_ANSWER_DELAY;
            } else if *is_alive {
                *excused_until = now;
            }
            let is_alive = *is_alive || now < *excused_until;
            match self.silent.get_mut(node) {
                Some(_) if is_alive => {
                    self.silent.remove(node);
                    tracing::info!(%node, "a member is answering again");
                }
                Some(silent) => *silent += passed,
                None if is_alive => {}
                None => {
                    self.silent.insert(*node, Duration::ZERO);
                    tracing::warn!(%node, "a member is not answering");
                }
            }
        }
    }
}

impl MembershipManager {
    /// Runs until the node stops.
    pub(crate) async fn run(self) {
        let mut ticker = Ticker::every(CHECK_INTERVAL, self.stopping.clone());
        let mut leader_state = None;
        while ticker.tick().await {
            tokio::select! {
                () = ticker.stopped() => return,
                () = self.reconcile(&mut leader_state) => {}
            }
        }
    }

    /// Moves the Raft membership towards the desired one. Takes several steps in a row where possible, so that a
    /// joining node does not wait one check interval per step.
    async fn reconcile(&self, leader_state: &mut Option<LeaderState>) {
        let needs_log = match leader_state {
            Some(leader_state) => self.follow_catch_ups(leader_state).await,
            None => false,
        };
        self.log.delay_compaction(needs_log);
        let mut last: Option<MembershipStep> = None;
        while let Some(step) = self.next_step(leader_state).filter(|step| last.as_ref() != Some(step)) {
            // The next step can be planned only once this step's effect is visible. `Activate` and `SetDesiredVoters`
            // change the replicated state, which is visible at once. Other steps show up in Raft's metrics with a
            // delay, so stop after them until the next check.
            let can_continue = matches!(step, MembershipStep::Activate(_) | MembershipStep::SetDesiredVoters { .. });
            tracing::info!(?step, "changing the Raft membership");
            last = Some(step.clone());
            if timeout(STEP_TIMEOUT, self.execute(step)).await.is_err() {
                tracing::warn!(waited = ?STEP_TIMEOUT, "a membership change has not finished yet and will be checked again");
                return;
            }
            if !can_continue {
                return;
            }
        }
    }

    /// Asks the members that may be catching up for their progress. Returns whether any needs the log to be kept.
    async fn follow_catch_ups(&self, leader_state: &mut LeaderState) -> bool {
        let (LeaderState { catching_up, since, .. }, writer) = (leader_state, &self.leader_client.writer);
        let (cluster, health) = (self.view.load().cluster.clone(), writer.health.load());
        // A rejoining node cannot be asked, because it downloads the state before it serves under its new id.
        let is_behind = |node: &ClusterNode, known: &CatchingUp| {
            node.record.state == NodeState::Joining || known.contains(node.id())
        };
        let is_quiet = |node: NodeId| self.contacts.silent_for(node, *since) > self.alive_within / 2;
        let asked = cluster.present().filter(|node| is_behind(node, catching_up) || is_quiet(node.id()));
        let asked =
            asked.map(ClusterNode::id).filter(|node| *node != writer.node && !health.is_suspect(*node)).collect();
        catching_up.ask(&self.leader_client.peers, asked, self.heartbeat * 2).await;
        cluster.present().any(|node| is_behind(node, catching_up))
    }

    fn next_step(&self, leader_state: &mut Option<LeaderState>) -> Option<MembershipStep> {
        let metrics = self.leader_client.writer.raft.metrics().borrow_watched().clone();
        if self.leader_client.writer.check_leadership(&metrics).is_err() {
            // If this node is no longer the leader, discard `leader_state`. It holds timers, such as how long each node
            // has been silent. They must start from zero if this node leads again.
            if metrics.current_leader != Some(self.leader_client.writer.node) {
                *leader_state = None;
            }
            if let Some(leader_state) = leader_state {
                leader_state.leader_candidates.reset();
            }
            return None;
        }
        let leader_state = leader_state.get_or_insert_with(|| LeaderState::new(Instant::now(), self.heartbeat));
        leader_state.profile_check.observe(&self.leader_client.writer.health.load());
        let view = self.view.load();
        if !view.is_founded() {
            return None;
        }
        let step = plan(&self.membership_snapshot(&metrics, &view, leader_state))?;
        match step {
            MembershipStep::StepDown(_) | MembershipStep::ReachMoreThrough(_) => {
                leader_state.last_hand_over = Some(Instant::now());
            }
            // Prevent an immediate retry if the hand-over of leadership fails. After this reset, a node must again stay
            // healthy for a while before it can be chosen as the new leader.
            MembershipStep::HandOverTo(_) => leader_state.leader_candidates.reset(),
            MembershipStep::Activate(_) | MembershipStep::MarkLost(_) => leader_state.recovery_quorum.reset(),
            _ => {}
        }
        Some(step)
    }

    fn membership_snapshot(
        &self,
        metrics: &RaftMetrics,
        view: &View,
        leader_state: &mut LeaderState,
    ) -> MembershipSnapshot {
        let membership = metrics.membership_config.membership();
        let voters: Vec<BTreeSet<NodeId>> = membership.get_joint_config().clone();
        let group: BTreeSet<NodeId> = membership.nodes().map(|(node, _)| *node).collect();
        self.contacts.retain(|node| group.contains(&node));
        let last = metrics.last_log_index.map_or(0, |last| last + 1);
        let matched = metrics.replication.as_ref();
        let lag = |node: NodeId| {
            let matched = (*matched?.get(&node)?)?;
            Some(last.saturating_sub(matched.index + 1))
        };
        let own = self.leader_client.writer.node;
        let answers =
            |node: NodeId| node == own || self.contacts.silent_for(node, leader_state.since) <= self.alive_within;
        let alive: BTreeMap<NodeId, bool> = group.iter().map(|node| (*node, answers(*node))).collect();
        leader_state.update_silence(&alive);
        let wider_leaders = self.observe_successors(view, &voters, &alive, leader_state);
        // `now` decides whether a node's maintenance period has ended. Use this node's clock if it agrees with the
        // other nodes' clocks. The time in the replicated state is only a fallback: it stands still while too many
        // nodes are down, so a maintenance period might never end.
        let now = self.leader_client.writer.clock.now();
        let now = match self.leader_client.writer.clock_status(now) {
            ClockStatus::InSync(_) => now.max(view.meta.time),
            ClockStatus::Skewed(_) | ClockStatus::Unknown => view.meta.time,
        };
        // Track which nodes are disaster recovery nodes. If changes need the confirmation of these nodes, the leader
        // may add or remove only one such node at a time.
        let recovery = view.recovery();
        let recovery_quorum = view.cluster.for_recovery().map(|node| (node.id(), node.record.region.clone()));
        let applied = view.applied.0.saturating_add(1);
        // `last` is the length of the log according to Raft's metrics, which can lag behind. The log is at least as
        // long as its applied part, so use the larger of the two numbers.
        leader_state.recovery_quorum.observe(recovery_quorum.collect(), last.max(applied));
        let entries_on = |node: NodeId| match alive.get(&node) {
            Some(true) if node == own => last,
            Some(true) => lag(node).map_or(0, |lag| last.saturating_sub(lag)),
            _ => 0,
        };
        // A lost node that another has replaced is no longer expected.
        let missing: BTreeSet<NodeId> = view.cluster.missing().map(ClusterNode::id).collect();
        let counts = |node: &&ClusterNode| {
            node.record.state != NodeState::Lost || missing.contains(&node.id()) || group.contains(&node.id())
        };
        let left_by_failover = left_by_failover(view);
        let recorded = view.cluster.nodes.values().filter(counts).map(|node| {
            let id = node.id();
            let is_overdue = leader_state.silent.get(&id).is_some_and(|silent| *silent >= self.lost_after);
            let member = node.member.as_ref();
            let region = recovery.sync.then_some(node.record.region.as_str());
            let is_frozen = recovery.requires_dr_regions()
                && node.is_marked_for_recovery()
                && !leader_state.recovery_quorum.may_change(region, applied, entries_on);
            let is_one_of_three = recovery.requires_dr_regions() && leader_state.recovery_quorum.has_three(region);
            let is_counted = view.cluster.is_for_recovery(id);
            // One of three may go if it has a vote, so that another node can take that.
            let is_kept = is_counted && (is_frozen || is_one_of_three && !voters.iter().any(|set| set.contains(&id)));
            let maintenance_until = member.and_then(|member| member.maintenance_until);
            let in_maintenance = maintenance_until.is_some_and(|until| now < until);
            NodeInfo {
                node: id,
                state: node.record.state,
                region: node.record.region.clone(),
                zone: node.record.zone.clone(),
                is_home: node.record.region == view.settings.home_region,
                dr: node.is_marked_for_recovery(),
                is_left_by_failover: left_by_failover.contains(&id),
                must_wait: is_frozen && !is_counted,
                // `alive` lists only members of the Raft group. Any other node counts as not alive.
                is_alive: alive.get(&id).copied().unwrap_or(false),
                is_lost: !in_maintenance && !is_kept && is_overdue && group.contains(&id),
                lag: if id == own { Some(0) } else { lag(id).filter(|_| !leader_state.catching_up.contains(id)) },
            }
        });
        let nodes: Vec<NodeInfo> = recorded.collect();
        let common_level =
            view.cluster.present().map(|node| node.record.max_level).min().unwrap_or(0).min(self.max_level);
        let upgradable = common_level > view.meta.level;
        let since = upgradable.then(|| leader_state.upgradable_since.unwrap_or_else(Instant::now));
        let due =
            since.filter(|since| since.elapsed() >= self.upgrade_after).map(|_| view.unattended_level(common_level));
        let raise_to = due.filter(|level| *level > view.meta.level);
        // Reading all policies takes long, so an upgrade that waits for an operator starts its delay again.
        leader_state.upgradable_since = since.filter(|_| due == raise_to);
        MembershipSnapshot {
            own: self.leader_client.writer.node,
            voters,
            group,
            may_hand_over: leader_state.last_hand_over.is_none_or(|at| at.elapsed() >= HAND_OVER_RETRY_DELAY),
            leader_candidates: leader_state.leader_candidates.ready(Instant::now()),
            wider_leaders,
            nodes,
            desired: view.cluster.voters.clone(),
            // Each change of the hash ring moves blobs, so only `MAX_UNSETTLED_EPOCHS` changes may be unfinished at
            // once. The ring is busy when that limit is reached. The comparison is `>` because `epochs()` also counts
            // the last finished change.
            is_ring_busy: !view.meta.settles_by_region() && view.cluster.map.epochs().count() > MAX_UNSETTLED_EPOCHS,
            raise_to,
        }
    }

    /// Tracks the nodes that could lead instead of this one, and returns those that reach more nodes.
    fn observe_successors(
        &self,
        view: &View,
        voters: &[BTreeSet<NodeId>],
        alive: &BTreeMap<NodeId, bool>,
        leader_state: &mut LeaderState,
    ) -> BTreeSet<NodeId> {
        let (LeaderState { reach, leader_candidates, silent, .. }, writer) = (leader_state, &self.leader_client.writer);
        let (health, clock) = (writer.health.load(), writer.clock.now());
        let is_asked = |node: NodeId| {
            node != writer.node && !health.is_suspect(node) && voters.iter().any(|voters| voters.contains(&node))
        };
        reach.ask(&self.leader_client.peers, view.cluster.present().filter(|node| is_asked(node.id())));
        reach.observe(writer.node, &health);
        for (_, silence) in silent.iter_mut().filter(|(node, _)| reach.is_heard_by_others_alone(**node)) {
            *silence = Duration::ZERO;
        }
        let connected = alive.iter().map(|(node, is_alive)| (*node, *is_alive && !reach.is_behind(*node))).collect();
        leader_candidates.observe(&connected, &health, clock, Instant::now());
        reach.voters_ahead().filter(|voter| is_fit_to_lead(&health, *voter, clock)).collect()
    }

    async fn execute(&self, step: MembershipStep) {
        let raft = &self.leader_client.writer.raft;
        let changed = match step {
            MembershipStep::ChangeVoters(set) if !self.does_majority_answer(&set).await => return,
            MembershipStep::Finish(set) | MembershipStep::ChangeVoters(set) => raft.change_membership(set, true).await,
            MembershipStep::AddLearners(nodes) => {
                let nodes = nodes.into_iter().map(|node| (node, EmptyNode {})).collect();
                raft.change_membership(ChangeMembers::AddNodes(nodes), true).await
            }
            MembershipStep::RemoveMembers(nodes) => {
                raft.change_membership(ChangeMembers::RemoveNodes(nodes), false).await
            }
            MembershipStep::Activate(node) => {
                return self.propose(Op::SetNodeState { node, state: NodeState::Active }).await;
            }
            MembershipStep::MarkLost(node) => {
                tracing::warn!(%node, "declaring a node lost because it has not answered for too long");
                return self.propose(Op::SetNodeState { node, state: NodeState::Lost }).await;
            }
            MembershipStep::SetDesiredVoters { set, base_version } => {
                return self.propose(Op::DesiredVoters { set, base_version }).await;
            }
            MembershipStep::StepDown(successors)
            | MembershipStep::HandOverTo(successors)
            | MembershipStep::ReachMoreThrough(successors) => {
                // The next check shows whether the hand-over worked.
                self.leader_client.hand_over_to(&successors).await;
                return;
            }
            MembershipStep::RaiseLevel(to) => return self.propose(Op::RaiseClusterVersion { to }).await,
        };
        if let Err(error) = changed {
            // Another change is in progress, or this node is no longer the leader. The next check handles either case.
            tracing::debug!(error = causes(&error), "failed to change the Raft membership");
        }
    }

    /// Waits for new answers from a majority of `voters`. A node that has just died still counts as alive, and a change
    /// that needs it would block every write until it is back.
    async fn does_majority_answer(&self, voters: &BTreeSet<NodeId>) -> bool {
        let (asked, own) = (Instant::now(), self.leader_client.writer.node);
        let has_answered = |node: &&NodeId| **node == own || self.contacts.has_answered_since(**node, asked);
        while voters.iter().filter(has_answered).count() * 2 <= voters.len() {
            if asked.elapsed() > self.alive_within / 2 {
                return false;
            }
            sleep(self.heartbeat / 2).await;
        }
        true
    }

    async fn propose(&self, op: Op) {
        let Ok((pending, answer)) = PendingOp::new(PrincipalArn::system(), None, op) else { return };
        if self.queue.try_send(pending).is_err() {
            return;
        }
        match answer.await {
            Ok(Ok(_)) | Err(_) => {}
            Ok(Err(error)) => tracing::info!(error = causes(&error), "a membership change was refused"),
        }
    }
}

/// Returns the ordinary nodes that the promotion of a recovery node has left behind, and whose names are still free.
fn left_by_failover(view: &View) -> BTreeSet<NodeId> {
    let (cluster, promotion) = (&view.cluster, view.tables().promotion().ok().flatten());
    let failover = promotion.filter(|it| cluster.get(it.node).is_some_and(ClusterNode::is_marked_for_recovery));
    let Some(failover) = failover else { return BTreeSet::new() };
    let lost = cluster.missing().filter(|node| !cluster.may_resume(node.id()));
    let removed_since = cluster.departures.iter().filter(|(_, at)| **at >= failover.at);
    let removed = removed_since.filter_map(|(node, _)| cluster.get(*node)).filter(|node| {
        node.record.joined_at < failover.at && cluster.present().all(|other| other.record.name != node.record.name)
    });
    lost.chain(removed).filter(|node| !node.is_marked_for_recovery()).map(ClusterNode::id).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_new_member_has_time_for_its_first_answer_only() {
        let (mut state, slow, failed) = (LeaderState::new(Instant::now(), CHECK_INTERVAL), NodeId(2), NodeId(3));
        for second in 0..12 {
            state.update_silence(&[(slow, false), (failed, second == 1)].into());
            assert_eq!([slow, failed].map(|node| state.silent.contains_key(&node)), [second >= 10, second >= 2]);
            tokio::time::advance(Duration::from_secs(1)).await;
        }
    }
}
