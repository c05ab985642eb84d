//! The main scenario: at each step it injects random faults, starts random client requests, and checks the invariants.

use flotilla_base::NodeId;
use flotilla_oci::Name;
use flotilla_registry::{NodeState, repository::RepositorySettings};
use flotilla_state::Op;
use tokio::{
    task::JoinHandle,
    time::{Instant, sleep, timeout},
};

use crate::{
    client::LinkState,
    damage::has_disk_faults,
    fake_raft::NodeVersion,
    invariants, links,
    links::Lookup,
    upstream::UNTRUSTED_RULE,
    world::{PROGRESS_TIMEOUT, RING_CHANGE_INTERVAL, RULES, World},
};

/// The number of steps in one run.
const STEPS: usize = 40;
/// The maximum number of nodes that a cluster can grow to.
const MAX_NODES: u64 = 6;

/// The kinds of faults that a run injects.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Faults {
    pub network: bool,
    pub processes: bool,
    pub upstream: bool,
    pub ring: bool,
    pub disks: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum FaultKind {
    Network,
    Process,
    Upstream,
    Ring,
}

impl Faults {
    fn kinds(self) -> Vec<FaultKind> {
        let all = [
            (self.network, FaultKind::Network),
            (self.processes, FaultKind::Process),
            (self.upstream, FaultKind::Upstream),
            (self.ring, FaultKind::Ring),
        ];
        all.into_iter().filter_map(|(is_on, kind)| is_on.then_some(kind)).collect()
    }

    pub const NONE: Self = Self { network: false, processes: false, upstream: false, ring: false, disks: false };
    /// All kinds except disk faults, which depend only on the seed.
    pub const ALL: Self = Self { network: true, processes: true, upstream: true, ring: true, disks: false };

    /// Chooses the faults for `seed`. Of every eight seeds, one has none, four have a single kind, and three combine
    /// all kinds to find their interactions.
    pub fn for_seed(seed: u64) -> Self {
        let others = match seed % 8 {
            0 => Self::NONE,
            1 => Self { network: true, ..Self::NONE },
            2 => Self { processes: true, ..Self::NONE },
            3 => Self { upstream: true, ..Self::NONE },
            4 => Self { ring: true, ..Self::NONE },
            _ => Self::ALL,
        };
        Self { disks: has_disk_faults(seed), ..others }
    }
}

/// The client tasks that were started, and are awaited at the end of the run.
#[derive(Default)]
struct ClientTasks {
    lookups: Vec<JoinHandle<Lookup>>,
    others: Vec<JoinHandle<()>>,
}

impl World {
    /// Runs the scenario from start to finish.
    ///
    /// # Errors
    /// Describes the first violated invariant.
    pub async fn run_scenario(&mut self, faults: Faults) -> Result<(), String> {
        for _ in 0..4 {
            let len = 10_000 + self.rng.below(5 << 19);
            self.add_blob(len);
        }
        // Make the first blob available from only one of the upstreams.
        let (digest, _) = self.blobs[0];
        self.env.upstream.mark_missing(RULES[1], digest);
        self.env.upstream.mark_missing(UNTRUSTED_RULE, digest);
        self.env.raft.set_flaw(self.flaw);
        let mut clients = ClientTasks::default();
        for _ in 0..STEPS {
            self.inject_bug();
            self.step(faults, &mut clients).await;
            let pause = self.rng.millis(0, 1_500);
            sleep(pause).await;
            self.advance_time(pause);
            self.sample_nodes().await;
            invariants::after_a_step(self).await?;
            invariants::nothing_is_lost(self)?;
        }
        self.heal().await;
        for lookup in clients.lookups {
            let result = timeout(PROGRESS_TIMEOUT, lookup).await.map_err(|_| "a lookup does not end")?;
            self.lookups.push(result.map_err(|error| error.to_string())?);
        }
        for other in clients.others {
            timeout(PROGRESS_TIMEOUT, other)
                .await
                .map_err(|_| "a client does not end")?
                .map_err(|error| error.to_string())?;
        }
        self.wait_for_pulls().await?;
        self.wait_until_settled().await?;
        self.wait_until_converged().await;
        self.sample_nodes().await;
        invariants::after_a_step(self).await?;
        let (moves, grants) = (self.env.raft.tag_checker().moves(), self.lease_checker.granted());
        self.trace.note(format_args!("{moves} moves of the tag, {grants} leases held"));
        self.check_partitioned_regions_serve().await?;
        self.check_stored_blobs_are_served().await?;
        invariants::at_the_end(self).await?;
        self.check_deletions_are_final().await
    }

    /// Injects the configured lease bug into all processes. Called at every step, to cover restarted nodes.
    fn inject_bug(&self) {
        if let Some(bug) = self.bug {
            self.nodes
                .values()
                .filter_map(|node| node.process.as_ref())
                .for_each(|process| process.transfer.misbehave(bug));
        }
    }

    async fn step(&mut self, faults: Faults, clients: &mut ClientTasks) {
        let kinds = faults.kinds();
        if !kinds.is_empty() && self.rng.chance(0.3) {
            match self.rng.pick(&kinds) {
                FaultKind::Network => self.inject_network_fault(),
                FaultKind::Process => self.inject_process_fault().await,
                FaultKind::Upstream => self.inject_upstream_fault(),
                FaultKind::Ring => self.change_ring().await,
            }
        }
        if faults.disks {
            self.step_with_disk_faults(clients).await;
        }
        for _ in 0..self.rng.below(4) {
            let (node, blob) = (self.any_node(), self.rng.below(self.blobs.len()));
            let (rule, link_state) = match self.rng.below(8) {
                0 => (UNTRUSTED_RULE, LinkState::Unproven),
                1..=3 => (*self.rng.pick(&RULES), LinkState::Unproven),
                _ => (*self.rng.pick(&RULES), LinkState::Linked),
            };
            self.pull(node, blob, rule, link_state);
        }
        for _ in 0..self.rng.below(4) {
            self.claim_random_lease(self.any_node());
        }
        for _ in 0..self.rng.below(3) {
            self.touch_tag(self.any_node());
        }
        if self.rng.chance(0.3) {
            let (node, other, blob) = (self.any_node(), self.any_node(), self.rng.below(self.blobs.len()));
            clients.lookups.extend(self.link_and_look_up(node, other, blob));
        }
        match self.rng.below(20) {
            0 | 1 => {
                let (node, second_node) = (self.any_node(), self.any_node());
                if node != second_node {
                    clients.others.extend(self.push(node, second_node));
                }
            }
            2 | 3 => {
                let names: Vec<Name> = links::repositories().collect();
                clients.others.extend(self.delete_repository(self.any_node(), self.rng.pick(&names).clone()));
            }
            _ => {}
        }
        if self.env.layout.is_multi_region() && self.rng.chance(0.2) {
            let (node, second_node) = (self.any_node(), self.any_node());
            if node != second_node {
                clients.others.extend(self.push_image(node, second_node));
            }
        }
    }

    /// Injects disk faults. Also adds pushes, pulls of pushed blobs and garbage collection, because only pushed blobs
    /// can be lost.
    async fn step_with_disk_faults(&mut self, clients: &mut ClientTasks) {
        let (node, second_node) = (self.any_node(), self.any_node());
        if node != second_node && self.rng.chance(0.2) {
            clients.others.extend(self.push(node, second_node));
        }
        if self.rng.chance(0.5) {
            self.pull_pushed(self.any_node());
        }
        if self.rng.chance(0.5) {
            self.damage_disks();
        }
        if self.rng.chance(0.2) {
            self.collect_spare_copies(self.any_node()).await;
        }
    }

    pub(crate) fn any_node(&self) -> NodeId {
        let nodes: Vec<NodeId> = self.nodes.values().filter(|node| !node.is_removed).map(|node| node.id).collect();
        *self.rng.pick(&nodes)
    }

    pub fn mark_disturbed(&mut self, nodes: &[NodeId]) {
        for node in nodes {
            if let Some(node) = self.nodes.get_mut(node) {
                node.disturbed_at = Instant::now();
            }
        }
    }

    pub(crate) fn inject_network_fault(&mut self) {
        if self.env.layout.is_multi_region() && self.rng.chance(0.5) {
            return self.inject_inter_region_fault();
        }
        let (one, other) = (self.any_node(), self.any_node());
        let network = self.env.network.clone();
        let all: Vec<NodeId> = self.nodes.keys().copied().collect();
        match self.rng.below(6) {
            0 | 1 => {
                self.trace.note("the network heals");
                self.heal_network();
                self.mark_disturbed(&all);
                return;
            }
            2 if one != other => {
                self.trace.note(format_args!("cut between {one} and {other}"));
                network.cut(one, other);
                self.mark_disturbed(&[one, other]);
            }
            3 if one != other => {
                self.trace.note(format_args!("cut from {one} to {other}"));
                network.cut_one_way(one, other);
                self.mark_disturbed(&[one, other]);
            }
            4 => {
                self.trace.note(format_args!("{one} is cut off"));
                for other in all.iter().filter(|other| **other != one) {
                    network.cut(one, *other);
                }
                self.mark_disturbed(&[one]);
            }
            _ => {
                let slow = 50 + self.rng.below(1_500) as u64;
                self.trace.note(format_args!("slow between {one} and {other}, and loss"));
                network.slow(one, other, (slow / 4, slow));
                network.set_loss(0.05);
                self.mark_disturbed(&all);
            }
        }
        self.has_network_fault = true;
    }

    pub(crate) async fn inject_process_fault(&mut self) {
        let id = self.any_node();
        let (kind, lag) = (self.rng.below(6), self.rng.millis(0, 3_000));
        if kind == 5 {
            return self.downgrade_node(id).await;
        }
        let env = self.env.clone();
        let Some(node) = self.nodes.get_mut(&id) else { return };
        match (kind, &node.process) {
            (_, None) => {
                self.trace.note(format_args!("{id} starts again"));
                node.start(&env).await;
            }
            (0, Some(_)) => {
                self.trace.note(format_args!("{id} is killed"));
                node.kill(&env);
            }
            (4, Some(_)) => {
                self.trace.note(format_args!("{id} loses power"));
                node.lose_power(&env);
            }
            (1 | 2, Some(process)) if process.gate.is_open() => {
                self.trace.note(format_args!("{id} freezes"));
                process.gate.freeze();
                node.disturbed_at = Instant::now();
            }
            (1 | 2, Some(process)) => {
                self.trace.note(format_args!("{id} thaws"));
                process.gate.thaw();
                node.disturbed_at = Instant::now();
            }
            (_, Some(process)) => {
                self.trace.note(format_args!("{id} applies late by {lag:?}"));
                process.lag.send_replace(lag);
            }
        }
    }

    /// Restarts node `id` with an old version, then proposes an entry that only new versions understand.
    async fn downgrade_node(&mut self, id: NodeId) {
        self.trace.note(format_args!("{id} has an old program"));
        let env = self.env.clone();
        if let Some(node) = self.nodes.get_mut(&id) {
            node.kill(&env);
            node.version = NodeVersion::Old;
            node.start(&env).await;
        }
        let other = self.any_node();
        if let Some(consensus) = self.process(other).map(|process| process.consensus.clone()) {
            let name = format!("new/r{}", self.rng.below(1 << 30)).parse().expect("a name");
            let op = Op::CreateRepository { name, settings: Box::new(RepositorySettings::default()) };
            tokio::spawn(async move {
                let _ = consensus.raft.propose_in_next_format(&consensus.replica, op).await;
            });
        }
    }

    fn inject_upstream_fault(&mut self) {
        let upstream = self.env.upstream.clone();
        match self.rng.below(6) {
            0 | 1 => {
                self.trace.note("upstream is well");
                upstream.set_off(false);
                upstream.set_cut_rate(0.0);
                upstream.set_corruption_rate(0.0);
                upstream.set_pace(4);
            }
            2 => {
                self.trace.note("upstream is off");
                upstream.set_off(true);
            }
            3 => {
                self.trace.note("upstream cuts bodies");
                upstream.set_cut_rate(0.05);
            }
            4 => {
                self.trace.note("upstream sends wrong bytes");
                upstream.set_corruption_rate(0.5);
            }
            _ => {
                self.trace.note("upstream is slow");
                upstream.set_pace(400);
            }
        }
    }

    pub(crate) async fn change_ring(&mut self) {
        if self.ring_moved_at.elapsed() < RING_CHANGE_INTERVAL {
            return;
        }
        let id = self.any_node();
        let Some(process) = self.process(id) else { return };
        let consensus = process.consensus.clone();
        let count = self.nodes.len() as u64;
        let (op, added) = match self.rng.below(4) {
            0 if count < MAX_NODES => (Op::PutNode(Box::new(self.env.layout.record(count + 1))), Some(count + 1)),
            1 => {
                let weight = 1 + self.rng.below(3) as u32;
                (Op::SetWeight { node: id, weight }, None)
            }
            2 if count > 3 => {
                let node = self.any_node();
                if !self.try_reserve_drain(node) {
                    return;
                }
                (Op::SetNodeState { node, state: NodeState::Draining }, None)
            }
            _ => return,
        };
        self.trace.note(format_args!("ring: {op:?}"));
        self.ring_moved_at = Instant::now();
        let ids: Vec<NodeId> = self.nodes.keys().copied().collect();
        self.mark_disturbed(&ids);
        if let Some(number) = added {
            self.add_node(number).await;
        }
        // Propose in the background, because a majority may be unavailable for a while.
        tokio::spawn(async move {
            let _ = consensus.propose(op).await;
        });
    }
}
