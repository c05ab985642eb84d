//! What happens to a world, step by step.

use flotilla_base::NodeId;
use flotilla_oci::Name;
use flotilla_registry::{NodeState, repository::RepositorySettings};
use flotilla_state::Op;
use tokio::{
    task::JoinHandle,
    time::{Instant, sleep, timeout},
};

use crate::{
    client::Right,
    damage::has_disk_faults,
    invariants,
    links::{self, Lookup},
    order::Program,
    upstream::UNBELIEVED,
    world::{PROGRESS, RING_EVERY, RULES, World},
};

/// Steps of one run.
const STEPS: usize = 40;
/// Nodes that a world may grow to.
const NODES_MOST: u64 = 6;

/// Which faults a run has.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Faults {
    pub network: bool,
    pub processes: bool,
    pub upstream: bool,
    pub ring: bool,
    pub disks: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    Network,
    Process,
    Upstream,
    Ring,
}

impl Faults {
    fn kinds(self) -> Vec<Kind> {
        let all = [
            (self.network, Kind::Network),
            (self.processes, Kind::Process),
            (self.upstream, Kind::Upstream),
            (self.ring, Kind::Ring),
        ];
        all.into_iter().filter_map(|(is_on, kind)| is_on.then_some(kind)).collect()
    }

    pub const NONE: Self = Self { network: false, processes: false, upstream: false, ring: false, disks: false };
    /// But for disk faults, which the seed alone decides.
    pub const ALL: Self = Self { network: true, processes: true, upstream: true, ring: true, disks: false };

    /// Every kind in most runs, so that their meetings are found, and each kind alone in some.
    pub fn of(seed: u64) -> Self {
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

/// What clients do on their own, and what comes of it.
#[derive(Default)]
struct Busy {
    lookups: Vec<JoinHandle<Lookup>>,
    others: Vec<JoinHandle<()>>,
}

impl World {
    /// The whole life of a world.
    ///
    /// # Errors
    /// The invariant that does not hold.
    pub async fn live(&mut self, faults: Faults) -> Result<(), String> {
        for _ in 0..4 {
            let len = 10_000 + self.dice.below(5 << 19);
            self.add_blob(len);
        }
        // One that only one of the upstreams has.
        let (digest, _) = self.blobs[0];
        self.around.upstream.lack(RULES[1], digest);
        self.around.upstream.lack(UNBELIEVED, digest);
        self.around.order.set_flaw(self.flaw);
        let mut busy = Busy::default();
        for _ in 0..STEPS {
            self.misbehave();
            self.step(faults, &mut busy).await;
            let pause = self.dice.millis(0, 1_500);
            sleep(pause).await;
            self.pass(pause);
            self.look_at_disks().await;
            invariants::after_a_step(self).await?;
            invariants::nothing_is_lost(self)?;
        }
        self.heal().await;
        for lookup in busy.lookups {
            let looked = timeout(PROGRESS, lookup).await.map_err(|_| "a lookup does not end")?;
            self.lookups.push(looked.map_err(|error| error.to_string())?);
        }
        for other in busy.others {
            timeout(PROGRESS, other).await.map_err(|_| "a client does not end")?.map_err(|error| error.to_string())?;
        }
        self.all_ended().await?;
        self.settles().await?;
        self.converged().await;
        self.look_at_disks().await;
        invariants::after_a_step(self).await?;
        let (moves, grants) = (self.around.order.judge().moves(), self.lockers.granted());
        self.trace.note(format_args!("{moves} moves of the tag, {grants} leases held"));
        self.serves_region_by_region().await?;
        self.serves_what_it_holds().await?;
        invariants::at_the_end(self).await?;
        self.forgets_what_was_deleted().await
    }

    /// Also those that have started since.
    fn misbehave(&self) {
        if let Some(bug) = self.bug {
            self.nodes
                .values()
                .filter_map(|node| node.process.as_ref())
                .for_each(|process| process.transfer.misbehave(bug));
        }
    }

    async fn step(&mut self, faults: Faults, busy: &mut Busy) {
        let kinds = faults.kinds();
        if !kinds.is_empty() && self.dice.chance(0.3) {
            match self.dice.pick(&kinds) {
                Kind::Network => self.bend_network(),
                Kind::Process => self.bend_process().await,
                Kind::Upstream => self.bend_upstream(),
                Kind::Ring => self.move_ring().await,
            }
        }
        if faults.disks {
            self.step_with_disk_faults(busy).await;
        }
        for _ in 0..self.dice.below(4) {
            let (node, blob) = (self.any_node(), self.dice.below(self.blobs.len()));
            let (rule, right) = match self.dice.below(8) {
                0 => (UNBELIEVED, Right::Unproven),
                1..=3 => (*self.dice.pick(&RULES), Right::Unproven),
                _ => (*self.dice.pick(&RULES), Right::Linked),
            };
            self.pull(node, blob, rule, right);
        }
        for _ in 0..self.dice.below(4) {
            self.lock(self.any_node());
        }
        for _ in 0..self.dice.below(3) {
            self.touch_tag(self.any_node());
        }
        if self.dice.chance(0.3) {
            let (node, other, blob) = (self.any_node(), self.any_node(), self.dice.below(self.blobs.len()));
            busy.lookups.extend(self.link_and_look(node, other, blob));
        }
        match self.dice.below(20) {
            0 | 1 => {
                let (node, twin) = (self.any_node(), self.any_node());
                if node != twin {
                    busy.others.extend(self.push(node, twin));
                }
            }
            2 | 3 => {
                let names: Vec<Name> = links::repositories().collect();
                busy.others.extend(self.delete_repository(self.any_node(), self.dice.pick(&names).clone()));
            }
            _ => {}
        }
        if self.around.layout.is_wide() && self.dice.chance(0.2) {
            let (node, twin) = (self.any_node(), self.any_node());
            if node != twin {
                busy.others.extend(self.push_image(node, twin));
            }
        }
    }

    /// Adds pushes, pulls of them and collections, because only pushed blobs can be lost.
    async fn step_with_disk_faults(&mut self, busy: &mut Busy) {
        let (node, twin) = (self.any_node(), self.any_node());
        if node != twin && self.dice.chance(0.2) {
            busy.others.extend(self.push(node, twin));
        }
        if self.dice.chance(0.5) {
            self.pull_pushed(self.any_node());
        }
        if self.dice.chance(0.5) {
            self.damage_disks();
        }
        if self.dice.chance(0.2) {
            self.give_up_spare_copies(self.any_node()).await;
        }
    }

    fn any_node(&self) -> NodeId {
        let nodes: Vec<NodeId> = self.nodes.values().filter(|node| !node.is_removed).map(|node| node.id).collect();
        *self.dice.pick(&nodes)
    }

    pub fn disturb(&mut self, nodes: &[NodeId]) {
        for node in nodes {
            if let Some(node) = self.nodes.get_mut(node) {
                node.disturbed_at = Instant::now();
            }
        }
    }

    fn bend_network(&mut self) {
        if self.around.layout.is_wide() && self.dice.chance(0.5) {
            return self.bend_way();
        }
        let (one, other) = (self.any_node(), self.any_node());
        let network = self.around.network.clone();
        let all: Vec<NodeId> = self.nodes.keys().copied().collect();
        match self.dice.below(6) {
            0 | 1 => {
                self.trace.note("the network heals");
                self.heal_network();
                self.disturb(&all);
                return;
            }
            2 if one != other => {
                self.trace.note(format_args!("cut between {one} and {other}"));
                network.cut(one, other);
                self.disturb(&[one, other]);
            }
            3 if one != other => {
                self.trace.note(format_args!("cut from {one} to {other}"));
                network.cut_one_way(one, other);
                self.disturb(&[one, other]);
            }
            4 => {
                self.trace.note(format_args!("{one} is cut off"));
                for other in all.iter().filter(|other| **other != one) {
                    network.cut(one, *other);
                }
                self.disturb(&[one]);
            }
            _ => {
                let slow = 50 + self.dice.below(1_500) as u64;
                self.trace.note(format_args!("slow between {one} and {other}, and loss"));
                network.slow(one, other, (slow / 4, slow));
                network.set_loss(0.05);
                self.disturb(&all);
            }
        }
        self.is_bent = true;
    }

    async fn bend_process(&mut self) {
        let id = self.any_node();
        let (kind, lag) = (self.dice.below(6), self.dice.millis(0, 3_000));
        if kind == 5 {
            return self.outpace(id).await;
        }
        let around = self.around.clone();
        let Some(node) = self.nodes.get_mut(&id) else { return };
        match (kind, &node.process) {
            (_, None) => {
                self.trace.note(format_args!("{id} starts again"));
                node.start(&around).await;
            }
            (0, Some(_)) => {
                self.trace.note(format_args!("{id} is killed"));
                node.kill(&around);
            }
            (4, Some(_)) => {
                self.trace.note(format_args!("{id} loses power"));
                node.lose_power(&around);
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

    /// A node starts with an old program, and somebody uses what only new ones know.
    async fn outpace(&mut self, id: NodeId) {
        self.trace.note(format_args!("{id} has an old program"));
        let around = self.around.clone();
        if let Some(node) = self.nodes.get_mut(&id) {
            node.kill(&around);
            node.program = Program::Old;
            node.start(&around).await;
        }
        let other = self.any_node();
        if let Some(seat) = self.process(other).map(|process| process.seat.clone()) {
            let name = format!("new/r{}", self.dice.below(1 << 30)).parse().expect("a name");
            let op = Op::CreateRepository { name, settings: Box::new(RepositorySettings::default()) };
            tokio::spawn(async move {
                let _ = seat.order.propose_too_early(&seat.replica, op).await;
            });
        }
    }

    fn bend_upstream(&mut self) {
        let upstream = self.around.upstream.clone();
        match self.dice.below(6) {
            0 | 1 => {
                self.trace.note("upstream is well");
                upstream.set_off(false);
                upstream.set_cuts(0.0);
                upstream.set_lies(0.0);
                upstream.set_pace(4);
            }
            2 => {
                self.trace.note("upstream is off");
                upstream.set_off(true);
            }
            3 => {
                self.trace.note("upstream cuts bodies");
                upstream.set_cuts(0.05);
            }
            // A node may keep the start of a wrong blob, which costs a later pull one attempt (`docs/known-limits.md`).
            // Invariant 4 could not tell that from damage that reaches a client.
            4 if !self.around.scrubs => {
                self.trace.note("upstream sends wrong bytes");
                upstream.set_lies(0.5);
            }
            _ => {
                self.trace.note("upstream is slow");
                upstream.set_pace(400);
            }
        }
    }

    async fn move_ring(&mut self) {
        if self.ring_moved_at.elapsed() < RING_EVERY {
            return;
        }
        let id = self.any_node();
        let Some(process) = self.process(id) else { return };
        let seat = process.seat.clone();
        let count = self.nodes.len() as u64;
        let (op, added) = match self.dice.below(4) {
            0 if count < NODES_MOST => (Op::PutNode(Box::new(self.around.layout.record(count + 1))), Some(count + 1)),
            1 => {
                let weight = 1 + self.dice.below(3) as u32;
                (Op::SetWeight { node: id, weight }, None)
            }
            2 if count > 3 => {
                let node = self.any_node();
                if !self.may_drain(node) {
                    return;
                }
                (Op::SetNodeState { node, state: NodeState::Draining }, None)
            }
            _ => return,
        };
        self.trace.note(format_args!("ring: {op:?}"));
        self.ring_moved_at = Instant::now();
        let ids: Vec<NodeId> = self.nodes.keys().copied().collect();
        self.disturb(&ids);
        if let Some(number) = added {
            self.add_node(number).await;
        }
        // Nobody waits: it may take a while until a majority is there.
        tokio::spawn(async move {
            let _ = seat.propose(op).await;
        });
    }
}
