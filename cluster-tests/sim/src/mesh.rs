//! Simulates the agents' decisions for one blob, event by event and without any bytes. That is exact at any rate, and
//! fast enough for ten thousand machines. [`crate::crowd::machines`] runs the rest of their code too.
//!
//! Every message, however small, waits in one queue at its sender and in one at its receiver. Packet headers count.
//! Nothing is lost, and CPU time is free.

use std::{cmp::Reverse, collections::BinaryHeap, time::Duration};

use flotilla_agent::plan::{
    BlockSet, ExchangeId, FeedOrder, Intake, Plan, Progress, TOLD_AT_ONCE, WINDOW, review_pause,
};
use flotilla_base::{ByteLen, NodeId};
use flotilla_fleet::{Blocks, IMPORTERS, Member};

const NODES: usize = 3;
const WITH_HEADERS: f64 = 1.05;
/// The size of a note with its packet and the acknowledgement.
const NOTE_BYTES: u64 = 170;
const HANDSHAKE_BYTES: u64 = 2_500;
/// The size of a node's answer without hashes, and that of a hash.
const ANSWER_BYTES: (u64, u64) = (4_500, 46);
/// How long a random rate lasts, in seconds.
const RATE_PERIOD: f64 = 3.0;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rates {
    Equal,
    /// Every fourth link has half the rate.
    Mixed,
    /// Every fourth machine sends at 0.4 of the rate.
    SlowSenders,
    /// Every machine sends at a sixteenth of the rate.
    Asymmetric,
    /// Each link has between a quarter of the rate and the whole, and changes every few seconds.
    Random,
}

#[derive(Clone, Copy, Debug)]
pub struct Scene {
    pub machines: usize,
    pub len: ByteLen,
    pub mbit: f64,
    pub rates: Rates,
    /// The one-way delay, and the time over which the machines arrive, in seconds.
    pub delay: f64,
    pub arrival: f64,
    pub zones: usize,
    /// Whether only one node has the blob, and gets it at its link's rate.
    pub is_cold: bool,
    pub seed: u64,
}

/// Times as multiples of what the machine's own link needs, and traffic as multiples of the blob.
#[derive(Clone, Copy, Debug, Default)]
pub struct Outcome {
    pub median: f64,
    pub slowest: f64,
    pub from_nodes: f64,
    pub between_zones: f64,
    pub feeds: usize,
}

enum Message {
    Start,
    Placed(Vec<Member>),
    /// One step of a handshake, with the number of those that follow.
    Handshake(u8),
    Note {
        progress: Option<Progress>,
        has: Vec<u32>,
        wants: Vec<u32>,
    },
    Block(u32),
    /// The node may send the next block of the feed with this number.
    Credit(usize),
    Fed(usize, u32),
    Tick,
}

struct Event {
    from: usize,
    to: usize,
    /// The bytes that must still pass the receiver's queue, and when their last one gets there.
    queued: Option<(u64, f64)>,
    message: Message,
}

#[derive(Default)]
struct Feed {
    number: usize,
    /// The blocks that the node has not sent, last first, and those that wait to be read.
    unsent: Vec<u32>,
    unread: Vec<u32>,
    last: u32,
}

struct Exchange {
    other: usize,
    id: ExchangeId,
    /// The blocks that the partner has offered, and those that it has not been offered yet.
    offered: BlockSet,
    untold: Vec<u32>,
}

struct Machine {
    member: Member,
    plan: Plan,
    exchanges: Vec<Exchange>,
    /// The progress at the last review.
    reviewed: Progress,
    here: Vec<u32>,
    intake: Intake,
    dialling: usize,
    feed: Feed,
    began: f64,
    ended: Option<f64>,
}

struct World {
    scene: Scene,
    blocks: Blocks,
    now: f64,
    due: BinaryHeap<Reverse<(u64, u64, usize)>>,
    events: Vec<Option<Event>>,
    free: Vec<usize>,
    posted: u64,
    machines: Vec<Machine>,
    /// The times until which each sender and each receiver is busy. The nodes come after the machines.
    busy: Vec<[f64; 2]>,
    outcome: Outcome,
}

impl Scene {
    fn member(&self, at: usize) -> Member {
        let (id, zone) = (NodeId(self.seed << 32 | at as u64), (at % self.zones) as u32);
        Member { id, zone, number: (at / self.zones) as u32, is_importer: at / self.zones < IMPORTERS }
    }

    fn bytes_per_second(&self, at: usize, is_sending: bool, now: f64) -> f64 {
        let is_fourth = (at as u64 + self.seed).is_multiple_of(4);
        let share = match self.rates {
            _ if at >= self.machines => 1.0,
            Rates::Mixed if is_fourth => 0.5,
            Rates::SlowSenders if is_fourth && is_sending => 0.4,
            Rates::Asymmetric if is_sending => 0.0625,
            Rates::Random => 0.25 + (self.member(at).draw(!((now / RATE_PERIOD) as u64)) % 750) as f64 / 1e3,
            _ => 1.0,
        };
        share * self.mbit * 125e3
    }

    fn own_link_time(&self, at: usize, began: f64) -> f64 {
        let step = self.len.0 as f64 / 1e3;
        (0..1_000).fold(began, |now, _| now + step / self.bytes_per_second(at, false, now)) - began
    }

    pub fn run(self) -> Outcome {
        let blocks = Blocks::of(self.len);
        let machine = |at| {
            let (member, began) = (self.member(at), self.arrival * at as f64 / self.machines as f64);
            let (mut plan, (exchanges, reviewed, here, intake, dialling, feed, ended)) =
                (Plan::new(0..blocks.count(), blocks.count()), Default::default());
            plan.place(member);
            Machine { member, plan, exchanges, reviewed, here, intake, dialling, feed, began, ended }
        };
        let (machines, busy) = ((0..self.machines).map(machine).collect(), vec![[0.0; 2]; self.machines + NODES]);
        let (now, due, events, free, posted, outcome) = Default::default();
        let mut world = World { scene: self, blocks, now, due, events, free, posted, machines, busy, outcome };
        (0..self.machines).for_each(|at| world.wake(at, world.machines[at].began, Message::Start));
        while let Some(Reverse((at, _, slot))) = world.due.pop() {
            world.now = f64::from_bits(at);
            assert!(world.now < 3_600.0, "the rollout does not end: {self:?}");
            world.free.push(slot);
            let event = world.events[slot].take().expect("a posted event");
            world.handle(event);
        }
        let time =
            |(at, it): (usize, &Machine)| (it.ended.expect("an end") - it.began) / self.own_link_time(at, it.began);
        let mut times = Vec::from_iter(world.machines.iter().enumerate().map(time));
        times.sort_by(f64::total_cmp);
        Outcome { median: times[times.len() / 2], slowest: times[times.len() - 1], ..world.outcome }
    }
}

impl Machine {
    fn progress(&self) -> Option<Progress> {
        (!self.plan.is_complete()).then(|| self.plan.progress())
    }
}

impl World {
    fn post(&mut self, at: f64, event: Event) {
        let slot = self.free.pop().unwrap_or(self.events.len());
        self.events.resize_with(self.events.len().max(slot + 1), || None);
        (self.events[slot], self.posted) = (Some(event), self.posted + 1);
        self.due.push(Reverse((at.to_bits(), self.posted, slot)));
    }

    fn wake(&mut self, to: usize, at: f64, message: Message) {
        self.post(at, Event { from: to, to, queued: None, message });
    }

    /// Books one direction of a link, and returns when the first and the last byte pass.
    fn book(&mut self, at: usize, is_sending: bool, bytes: u64) -> (f64, f64) {
        let busy = &mut self.busy[at][usize::from(is_sending)];
        let start = busy.max(self.now);
        *busy = start + bytes as f64 * WITH_HEADERS / self.scene.bytes_per_second(at, is_sending, start);
        (start, *busy)
    }

    fn send(&mut self, from: usize, to: usize, bytes: u64, message: Message) {
        let ((first, last), delay) = (self.book(from, true, bytes), self.scene.delay);
        self.post(first + delay, Event { from, to, queued: Some((bytes, last + delay)), message });
    }

    /// Returns when the nodes have the piece of `block`.
    fn ready_at(&self, block: u32) -> f64 {
        let end = if self.scene.is_cold { self.blocks.piece(block).range.end } else { 0 };
        end as f64 * WITH_HEADERS / (self.scene.mbit * 125e3)
    }

    fn handle(&mut self, event: Event) {
        if let Some((bytes, last)) = event.queued {
            let at = self.book(event.to, false, bytes).1.max(last);
            return self.post(at, Event { queued: None, ..event });
        }
        let (Event { from, to, message, .. }, scene) = (event, self.scene);
        let (machine, share) = (&mut self.machines[to], 1.0 / f64::from(self.blocks.count()));
        let (now, mut new) = (Duration::from_secs_f64(self.now - machine.began), Vec::new());
        let exchange = machine.exchanges.iter_mut().find(|it| it.other == from);
        let mut is_idle = false;
        match (message, exchange) {
            (Message::Start, _) => return self.place(to),
            (Message::Placed(partners), _) => {
                machine.dialling = partners.len();
                partners
                    .iter()
                    .for_each(|it| self.send(to, it.id.0 as u32 as usize, NOTE_BYTES, Message::Handshake(5)));
                self.wake(to, self.now, Message::Tick);
            }
            (Message::Handshake(left), _) => self.shake_hands(from, to, left),
            (Message::Note { progress, has, wants }, Some(exchange)) => {
                has.iter().for_each(|block| _ = exchange.offered.set(*block, true));
                machine.plan.heard(exchange.id, progress, has);
                if !wants.is_empty() && !exchange.untold.is_empty() {
                    let note = Message::Note {
                        has: std::mem::take(&mut exchange.untold),
                        progress: machine.progress(),
                        wants: Vec::new(),
                    };
                    self.send(to, from, 0, note);
                }
                wants.into_iter().for_each(|block| self.send(to, from, self.blocks.block_bytes, Message::Block(block)));
            }
            (Message::Block(block), Some(exchange)) => {
                new.extend(machine.plan.received(block, Some(exchange.id), now).then_some(block));
                self.outcome.between_zones += if from % scene.zones == to % scene.zones { 0.0 } else { share };
            }
            (Message::Credit(feed), _) if feed == machine.feed.number => return self.send_from_node(to),
            (Message::Fed(feed, block), _) => {
                machine.feed.unread.extend((feed == machine.feed.number).then_some(block));
                self.outcome.from_nodes += share;
            }
            (Message::Tick, _) if machine.ended.is_none() => {
                is_idle = std::mem::replace(&mut machine.reviewed, machine.plan.progress()) == machine.reviewed;
                self.review_feed(to, now);
                self.wake(to, self.now + review_pause(now).as_secs_f64(), Message::Tick);
            }
            _ => return,
        }
        self.act(to, new, is_idle, now);
    }

    fn place(&mut self, at: usize) {
        let (scene, own) = (self.scene, self.machines[at].member);
        let mut partners = own.nearest(self.blocks.count() as usize, (0..at).map(|other| scene.member(other)));
        let importers = (0..at.min(IMPORTERS * scene.zones)).map(|other| scene.member(other));
        partners.extend(Vec::from_iter(importers.filter(|it| own.imports_with(it) && !partners.contains(it))));
        let bytes = ANSWER_BYTES.0 + ANSWER_BYTES.1 * (scene.len.0 >> 20);
        self.send(scene.machines + at % NODES, at, bytes, Message::Placed(partners));
    }

    fn shake_hands(&mut self, from: usize, to: usize, left: u8) {
        if left > 0 {
            self.send(to, from, if left > 3 { NOTE_BYTES } else { HANDSHAKE_BYTES }, Message::Handshake(left - 1));
        }
        let (machine, rtt) = (&mut self.machines[to], Duration::from_secs_f64(2.0 * self.scene.delay));
        machine.dialling -= usize::from(left == 0);
        if left <= 1
            && let Some(exchange) = machine.plan.begin_exchange(self.scene.member(from), rtt)
        {
            machine.exchanges.push(Exchange {
                other: from,
                id: exchange,
                offered: BlockSet::default(),
                untold: Vec::new(),
            });
            let note = Message::Note { progress: machine.progress(), has: machine.here.clone(), wants: Vec::new() };
            self.send(to, from, NOTE_BYTES, note);
        }
    }

    fn review_feed(&mut self, at: usize, now: Duration) {
        let machine = &mut self.machines[at];
        let Some(order) = (machine.dialling == 0).then(|| machine.plan.review(&mut machine.intake, now)).flatten()
        else {
            return;
        };
        machine.feed = Feed { number: machine.feed.number + 1, ..Feed::default() };
        let FeedOrder::Start { selection, .. } = order else { return };
        machine.feed.unsent.extend(selection.into_blocks());
        machine.feed.unsent.reverse();
        machine.feed.last = machine.feed.unsent[0];
        self.outcome.feeds += 1;
        // TCP keeps about twice what the way holds in flight.
        let (feed, rtt) = (machine.feed.number, 2.0 * self.scene.delay);
        let credits = 3 + (2.0 * rtt * self.scene.mbit * 125e3) as u64 / self.blocks.block_bytes;
        (0..credits).for_each(|_| self.wake(at, self.now + 2.0 * rtt, Message::Credit(feed)));
    }

    fn send_from_node(&mut self, to: usize) {
        let (feed, Some(&block)) = (self.machines[to].feed.number, self.machines[to].feed.unsent.last()) else {
            return;
        };
        if self.ready_at(block) > self.now {
            return self.wake(to, self.ready_at(block), Message::Credit(feed));
        }
        self.machines[to].feed.unsent.pop();
        let node = self.scene.machines + if self.scene.is_cold { 0 } else { to / self.scene.zones % NODES };
        self.send(node, to, self.blocks.block_bytes, Message::Fed(feed, block));
    }

    /// Reads the feed, and sends the notes that announce the `new` blocks and ask for further ones.
    fn act(&mut self, at: usize, mut new: Vec<u32>, is_idle: bool, now: Duration) {
        while let machine = &mut self.machines[at]
            && machine.feed.unread.first().is_some_and(|block| *block < machine.plan.progress().next + WINDOW)
        {
            let (feed, block) = (machine.feed.number, machine.feed.unread.remove(0));
            new.extend(machine.plan.received(block, None, now).then_some(block));
            if block == machine.feed.last {
                machine.plan.feed_ended();
            }
            self.wake(at, self.now + self.scene.delay, Message::Credit(feed));
        }
        let pieces = (self.now / self.ready_at(0)).min(1e6) as u32;
        let progress = self.machines[at].progress();
        let Machine { plan, exchanges, here, intake, ended, .. } = &mut self.machines[at];
        here.extend(&new);
        intake.bytes += new.len() as u64 * self.blocks.block_bytes;
        *ended = ended.or(plan.is_complete().then_some(self.now));
        plan.allow(plan.progress().next + WINDOW, pieces * self.blocks.per_piece());
        let (requests, mut notes) = (plan.requests(now), Vec::new());
        let ends = progress.is_none() && !new.is_empty();
        exchanges.iter_mut().for_each(|it| it.untold.extend(new.iter().filter(|block| !it.offered.contains(**block))));
        exchanges.sort_by_key(|it| Reverse(it.untold.len()));
        for (rank, Exchange { other, id, untold, .. }) in exchanges.iter_mut().enumerate() {
            let wants = Vec::from_iter(requests.iter().filter(|it| it.0 == *id).map(|it| it.1));
            if !untold.is_empty() && (is_idle || rank < TOLD_AT_ONCE * new.len()) || !wants.is_empty() || ends {
                notes.push((*other, Message::Note { progress, has: std::mem::take(untold), wants }));
            }
        }
        notes.into_iter().for_each(|(other, note)| self.send(at, other, NOTE_BYTES, note));
        while let Some(spare) = progress.and(self.machines[at].plan.spare_exchange()) {
            let other = self.machines[at].exchanges.iter().find(|it| it.id == spare).expect("a known exchange").other;
            for (end, other) in [(at, other), (other, at)] {
                let Machine { plan, exchanges, .. } = &mut self.machines[end];
                exchanges.extract_if(.., |it| it.other == other).for_each(|it| plan.end_exchange(it.id));
            }
        }
    }
}
