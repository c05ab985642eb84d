//! Manages the Raft group's members and voters. The leader periodically compares the actual membership with the desired
//! one and takes one step towards it. Each check starts from scratch, so a new leader finishes what its predecessor
//! began. See `docs/protocols.md#raft`.

mod counted;
mod heirs;
mod links;
mod plan;

pub(crate) use plan::{Picture, Recorded, Step, plan};

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use flotilla_base::{NodeId, causes};
use flotilla_registry::{NodeState, access::PrincipalArn};
use flotilla_runtime::Published;
use flotilla_state::{Op, UNSETTLED_MAX, View};
use openraft::{ChangeMembers, EmptyNode};
use tokio::{
    sync::{mpsc, watch},
    time::{Instant, timeout},
};

use counted::Counted;
use heirs::Heirs;
use links::Links;

use crate::{clocks::Verdict, collector::Pending, contacts::Contacts, looks::Looks, way::Way, writer::Metrics};

/// How long to wait for one step. The change continues after a timeout, and the next check sees how far it got.
const STEP_DEADLINE: Duration = Duration::from_secs(10);
/// How long a leader that should no longer vote waits before retrying a hand-over. Meanwhile the voters are changed
/// without one.
const GIVE_WAY_AGAIN: Duration = Duration::from_secs(60);
/// How often the leader checks the membership. This is short for a waiting operator, and long compared with a
/// heartbeat.
const LOOK: Duration = Duration::from_millis(500);

/// The background task that adjusts the Raft membership while this node is the leader.
pub(crate) struct Members {
    pub way: Way,
    pub view: Published<View>,
    pub queue: mpsc::Sender<Pending>,
    pub contacts: Contacts,
    /// A member that has not answered for longer than this is considered down.
    pub alive_within: Duration,
    pub heartbeat: Duration,
    pub lost_after: Duration,
    pub upgrade_after: Duration,
    pub speaks: u16,
    pub stopping: watch::Receiver<bool>,
}

/// The state that the leader tracks during its current term of leadership.
struct Office {
    since: Instant,
    /// The time since which all nodes have supported a higher version than the cluster's.
    upgradable: Option<Instant>,
    gave_way: Option<Instant>,
    /// How long each unresponsive member has been silent, counting only time during which this node was checking. A
    /// leader that was suspended for an hour has not observed an hour of silence.
    silent: BTreeMap<NodeId, Duration>,
    looked: Instant,
    links: Links,
    heirs: Heirs,
    counted: Counted,
}

impl Office {
    fn new(since: Instant, heartbeat: Duration) -> Self {
        let links = Links::new(heartbeat);
        let (silent, heirs, counted) = (BTreeMap::new(), Heirs::default(), Counted::default());
        Self { since, upgradable: None, gave_way: None, silent, looked: since, links, heirs, counted }
    }

    /// Updates the silence durations from whether each member is alive. Logs once when a member stops answering and
    /// once when it answers again.
    fn listen(&mut self, members: &BTreeMap<NodeId, bool>) {
        let passed = self.looked.elapsed().min(LOOK * 4);
        self.looked = Instant::now();
        self.silent.retain(|node, _| members.contains_key(node));
        for (node, is_alive) in members {
            match self.silent.get_mut(node) {
                Some(_) if *is_alive => {
                    self.silent.remove(node);
                    tracing::info!(%node, "a member is answering again");
                }
                Some(silent) => *silent += passed,
                None if *is_alive => {}
                None => {
                    self.silent.insert(*node, Duration::ZERO);
                    tracing::warn!(%node, "a member is not answering");
                }
            }
        }
    }
}

impl Members {
    /// Runs until the node stops.
    pub(crate) async fn run(self) {
        let mut looks = Looks::every(LOOK, self.stopping.clone());
        let mut office = None;
        while looks.next().await {
            tokio::select! {
                () = looks.ended() => return,
                () = self.look(&mut office) => {}
            }
        }
    }

    /// Takes the next step, followed immediately by the steps that it enables, so that a joining node does not wait one
    /// interval per step.
    async fn look(&self, office: &mut Option<Office>) {
        let mut last: Option<Step> = None;
        while let Some(step) = self.next_step(office).filter(|step| last.as_ref() != Some(step)) {
            // Continue at once only after steps that change the state, which is current when they return. Raft's
            // membership metrics may lag behind.
            let is_seen_at_once = matches!(step, Step::Activate(_) | Step::Desire { .. });
            tracing::info!(?step, "changing the Raft membership");
            last = Some(step.clone());
            if timeout(STEP_DEADLINE, self.take(step)).await.is_err() {
                tracing::warn!(waited = ?STEP_DEADLINE, "a membership change has not finished yet and will be checked again");
                return;
            }
            if !is_seen_at_once {
                return;
            }
        }
    }

    fn next_step(&self, office: &mut Option<Office>) -> Option<Step> {
        let metrics = self.way.writer.raft.metrics().borrow().clone();
        if self.way.writer.leads(&metrics).is_err() {
            // Discard the state when leadership is lost. A new leader measures all durations from its own start, on its
            // own clock.
            if metrics.current_leader != Some(self.way.writer.node) {
                *office = None;
            }
            if let Some(office) = office {
                office.heirs.forget();
            }
            return None;
        }
        let office = office.get_or_insert_with(|| Office::new(Instant::now(), self.heartbeat));
        office.links.look(&self.way.writer.health.load());
        let view = self.view.load();
        if !view.is_founded() {
            return None;
        }
        let step = plan(&self.picture(&metrics, &view, office))?;
        match step {
            Step::GiveWay => office.gave_way = Some(Instant::now()),
            // The hand-over may fail, so reset the candidates to avoid retrying immediately.
            Step::Bequeath(_) => office.heirs.forget(),
            Step::Activate(_) | Step::Lose(_) => office.counted.forget(),
            _ => {}
        }
        Some(step)
    }

    fn picture(&self, metrics: &Metrics, view: &View, office: &mut Office) -> Picture {
        let membership = metrics.membership_config.membership();
        let voters: Vec<BTreeSet<NodeId>> = membership.get_joint_config().clone();
        let group: BTreeSet<NodeId> = membership.nodes().map(|(node, _)| *node).collect();
        self.contacts.keep(|node| group.contains(&node));
        let last = metrics.last_log_index.map_or(0, |last| last + 1);
        let matched = metrics.replication.as_ref();
        let lag = |node: NodeId| {
            let matched = (*matched?.get(&node)?)?;
            Some(last.saturating_sub(matched.index + 1))
        };
        let own = self.way.writer.node;
        let answers = |node: NodeId| node == own || self.contacts.silent(node, office.since) <= self.alive_within;
        let alive: BTreeMap<NodeId, bool> = group.iter().map(|node| (*node, answers(*node))).collect();
        office.listen(&alive);
        let health = self.way.writer.health.load();
        office.heirs.look(&alive, &health, self.way.writer.clock.now(), Instant::now());
        // Use this node's clock if it is in sync. The state's time stops when too few nodes are up to confirm it, and a
        // maintenance window would then never end.
        let now = self.way.writer.clock.now();
        let now = match self.way.writer.verdict(now) {
            Verdict::Right(_) => now.max(view.meta.time),
            Verdict::Wrong(_) | Verdict::Unknown => view.meta.time,
        };
        // If the cluster is configured to rely on its disaster recovery nodes, changing that set affects which changes
        // are acknowledged.
        let recovery = view.recovery();
        let counted = view.cluster.for_recovery().map(|node| (node.id(), node.record.region.clone()));
        let applied = view.applied.0.saturating_add(1);
        // The state may be ahead of Raft's metrics.
        office.counted.look(counted.collect(), last.max(applied));
        let held_by = |node: NodeId| match alive.get(&node) {
            Some(true) if node == own => last,
            Some(true) => lag(node).map_or(0, |lag| last.saturating_sub(lag)),
            _ => 0,
        };
        let recorded = view.cluster.nodes.values().map(|node| {
            let id = node.id();
            let silent = office.silent.get(&id).copied().unwrap_or_default();
            let member = node.member.as_ref();
            let region = recovery.sync.then_some(node.record.region.as_str());
            let is_fixed = recovery.is_counted_on()
                && member.is_some_and(|member| member.dr)
                && !office.counted.may_change(region, applied, held_by);
            let is_kept = is_fixed && node.is_for_recovery() && !voters.iter().any(|set| set.contains(&id));
            let is_away = member.and_then(|member| member.maintenance_until);
            let is_excused = is_away.is_some_and(|until| now < until);
            Recorded {
                node: id,
                state: node.record.state,
                region: node.record.region.clone(),
                zone: node.record.zone.clone(),
                is_home: node.record.region == view.settings.home_region,
                dr: member.is_some_and(|member| member.dr),
                must_wait: is_fixed,
                // A node that is not in the Raft group cannot have answered.
                is_alive: alive.get(&id).copied().unwrap_or(false),
                is_lost: !is_excused && !is_kept && silent >= self.lost_after && group.contains(&id),
                is_excused,
                lag: if id == own { Some(0) } else { lag(id) },
            }
        });
        let recorded: Vec<Recorded> = recorded.collect();
        let spoken = view.cluster.present().map(|node| node.record.speaks).min().unwrap_or(0).min(self.speaks);
        let upgradable = spoken > view.meta.cluster_version;
        let since = upgradable.then(|| office.upgradable.unwrap_or_else(Instant::now));
        office.upgradable = since;
        let raise = since.filter(|since| since.elapsed() >= self.upgrade_after).map(|_| spoken);
        Picture {
            own: self.way.writer.node,
            level: view.meta.cluster_version,
            voters,
            group,
            may_give_way: office.gave_way.is_none_or(|at| at.elapsed() >= GIVE_WAY_AGAIN),
            heirs: office.heirs.proven(Instant::now()),
            recorded,
            desired: view.cluster.voters.clone(),
            // The oldest epoch is always settled, so it does not count towards the limit.
            is_ring_busy: view.cluster.map.epochs().count() > UNSETTLED_MAX,
            raise,
        }
    }

    async fn take(&self, step: Step) {
        let raft = &self.way.writer.raft;
        let changed = match step {
            Step::Finish(set) | Step::Vote(set) => raft.change_membership(set, true).await,
            Step::Learn(nodes) => {
                let nodes = nodes.into_iter().map(|node| (node, EmptyNode {})).collect();
                raft.change_membership(ChangeMembers::AddNodes(nodes), true).await
            }
            Step::Forget(nodes) => raft.change_membership(ChangeMembers::RemoveNodes(nodes), false).await,
            Step::Activate(node) => return self.propose(Op::SetNodeState { node, state: NodeState::Active }).await,
            Step::Lose(node) => {
                tracing::warn!(%node, "declaring a node lost because it has not answered for too long");
                return self.propose(Op::SetNodeState { node, state: NodeState::Lost }).await;
            }
            Step::Desire { set, base_version } => return self.propose(Op::DesiredVoters { set, base_version }).await,
            Step::GiveWay => {
                // The next check shows whether the hand-over worked.
                self.way.hand_over().await;
                return;
            }
            Step::Bequeath(heirs) => {
                self.way.hand_over_to(&heirs).await;
                return;
            }
            Step::Raise(to) => return self.propose(Op::RaiseClusterVersion { to }).await,
        };
        if let Err(error) = changed {
            // Another change is in progress, or this node is no longer the leader. The next check handles either case.
            tracing::debug!(error = causes(&error), "failed to change the Raft membership");
        }
    }

    async fn propose(&self, op: Op) {
        let Ok((pending, answer)) = Pending::new(PrincipalArn::system(), None, op) else { return };
        if self.queue.try_send(pending).is_err() {
            return;
        }
        match answer.await {
            Ok(Ok(_)) | Err(_) => {}
            Ok(Err(error)) => tracing::info!(error = causes(&error), "a membership change was refused"),
        }
    }
}
