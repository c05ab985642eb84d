//! Decides which block a fill asks of which partner, and which blocks it takes from the nodes. It does no I/O, and
//! its times count from the fill's start.
//!
//! The caller reports each event, and then sends the [`Plan::requests`]. After each [`review_pause`] it also carries
//! out what [`Plan::review`] orders.

mod block_set;
mod feed;
mod relief;
mod silence;
#[cfg(test)]
mod tests;

use std::{ops::Range, time::Duration};

use flotilla_fleet::{Member, STRIPES};
use serde::{Deserialize, Serialize};

pub use self::{block_set::BlockSet, feed::FeedOrder, relief::Intake};
use self::{feed::Feed, relief::Relief, silence::MIN_OUTAGE};

/// Maximum number of blocks that a fill takes ahead of its reader.
pub const WINDOW: u32 = 256;
/// Number of partners that hear of a new block at once: those with the most waiting offers. Telling all would take
/// several packets for each block, and make them all ask for the same one.
pub const TOLD_AT_ONCE: usize = 2;
const MAX_EXCHANGES: usize = 48;
/// The least and the most open requests of an agent, beyond those that the network's delay needs.
const QUEUED_REQUESTS: (f64, f64) = (5.0, 9.0);
/// The least that each of several fills gets of them.
const MIN_REQUESTS: f64 = 2.6;
/// A block waits behind those requests at every hop, so a small blob has one for every so many blocks.
const BLOCKS_PER_REQUEST: f64 = 56.0;
/// The share of the requests that partners earn by delivering. The rest is divided evenly.
const EARNED_SHARE: f64 = 0.7;
/// An agent that is this many blocks behind its partners opens a third more requests.
const FULL_LAG: f64 = 6.0;
/// A request is late after this multiple of the usual time.
const LATE_FACTOR: f64 = 8.0;
/// Each partner that offers a block makes it count as this many blocks later.
const HOLDER_COST: u32 = 96;
/// An agent's own order moves a block by up to this many. With a mere window, a large crowd has too little to trade.
/// A blob with fewer blocks keeps to the window, because an image of small layers would arrive later.
const MAX_NOISE: u32 = 2 * WINDOW;
/// A block comes before all others once this many later ones have arrived.
const URGENT_AFTER: u32 = 160;
/// The least silence after which a partner is stuck.
const MIN_STUCK_SECONDS: f64 = 2.0;
/// Number of deliveries over which rates are averaged.
const AVERAGED: f64 = 32.0;

/// How far a fill is, as it tells its partners.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Progress {
    /// The first missing block.
    pub next: u32,
    /// The value that `next` would have if the blocks had arrived in order.
    pub level: u32,
    /// Whether the agent takes its share of the stripes into its zone.
    pub imports: bool,
    /// That share, as bits.
    pub stripes: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ExchangeId(u32);

struct Request {
    block: u32,
    at: Duration,
    /// Whether the block may be asked of another partner too.
    is_late: bool,
}

struct Exchange {
    id: ExchangeId,
    member: Member,
    /// `None` if the partner only serves.
    progress: Option<Progress>,
    offered: BlockSet,
    asked: Vec<Request>,
    /// This partner's share of the latest blocks.
    share: f64,
    delivered_at: Duration,
    excused_until: Duration,
    /// The review before which the partner's last message came, or `None` until the next review.
    heard_at: Option<Duration>,
    /// Whether the partner has been silent although it should have had something to say.
    is_stuck: bool,
    /// Whether no later arrival has come between the two agents.
    is_near: bool,
    /// Whether a search has found nothing to ask for, and would still find nothing.
    is_dry: bool,
}

#[derive(Default)]
pub struct Plan {
    own: Member,
    span: Range<u32>,
    /// Number of blocks in the whole blob.
    blocks: u32,
    progress: Progress,
    here: BlockSet,
    /// The blocks that have arrived, or for which a request is not late.
    taken: BlockSet,
    /// For each block of the span, the number of partners in this zone that offer it.
    holders: Vec<u8>,
    exchanges: Vec<Exchange>,
    last_exchange: u32,
    /// Number of fills that shared the machine's link at the last review.
    fills: u32,
    /// The end of the window, and that of the blocks whose hashes are known.
    limit: u32,
    hashed: u32,
    feed: Option<Feed>,
    relief: Relief,
    /// The mean seconds that a request takes, and those between two blocks.
    latency: Option<f64>,
    gap: f64,
    round_trip: Option<Duration>,
    received_at: Duration,
    /// The last time at which a block came after a pause of [`MIN_OUTAGE`].
    outage_ended_at: Duration,
}

/// Returns the time until the next review. Most changes come in a rollout's first moments.
pub fn review_pause(now: Duration) -> Duration {
    (now / 8).clamp(Duration::from_millis(3), Duration::from_millis(100))
}

impl Plan {
    /// Plans the download of `span`, of a blob that has so many `blocks`.
    pub fn new(span: Range<u32>, blocks: u32) -> Self {
        let progress = Progress { next: span.start, level: span.start, ..Progress::default() };
        Self { holders: vec![0; span.len()], limit: span.start, progress, span, blocks, ..Self::default() }
    }

    pub fn place(&mut self, own: Member) {
        self.progress.imports |= own.is_importer && !self.own.is_importer;
        self.own = Member { is_importer: own.is_importer || self.own.is_importer, ..own };
    }

    pub fn progress(&self) -> Progress {
        self.progress
    }

    pub fn is_complete(&self) -> bool {
        self.progress.next == self.span.end
    }

    /// Returns whether the window lacks a block.
    pub fn is_waiting(&self) -> bool {
        self.progress.next < self.limit
    }

    pub fn zone(&self) -> u32 {
        self.own.zone
    }

    pub fn partners(&self) -> impl Iterator<Item = Member> {
        self.exchanges.iter().map(|exchange| exchange.member)
    }

    /// Moves the window's end to `limit`. The hashes of the blocks before `hashed` are known.
    pub fn allow(&mut self, limit: u32, hashed: u32) {
        let before = self.window().end;
        (self.limit, self.hashed) = (limit.min(self.span.end), hashed);
        if self.window().end != before {
            self.search_again();
        }
    }

    fn window(&self) -> Range<u32> {
        self.progress.next..self.limit.min(self.hashed)
    }

    fn search_again(&mut self) {
        self.exchanges.iter_mut().for_each(|exchange| exchange.is_dry = false);
    }

    /// Adds a partner, unless there are too many. Two agents that dial each other at once have two exchanges.
    pub fn begin_exchange(&mut self, member: Member, round_trip: Duration) -> Option<ExchangeId> {
        if self.exchanges.len() >= MAX_EXCHANGES || self.partners().filter(|other| other.id == member.id).count() > 1 {
            return None;
        }
        self.last_exchange += 1;
        self.round_trip = Some(self.round_trip.unwrap_or(round_trip).min(round_trip));
        let (id, (progress, offered, asked, share, delivered_at)) =
            (ExchangeId(self.last_exchange), Default::default());
        self.exchanges.push(Exchange {
            id,
            member,
            progress,
            offered,
            asked,
            share,
            delivered_at,
            excused_until: Duration::ZERO,
            heard_at: None,
            is_stuck: false,
            is_near: true,
            is_dry: false,
        });
        self.choose_near();
        Some(id)
    }

    pub fn end_exchange(&mut self, id: ExchangeId) {
        self.withdrawn(id, self.span.clone());
        self.exchanges.retain(|exchange| exchange.id != id);
        self.choose_near();
    }

    fn choose_near(&mut self) {
        let nearest = self.own.nearest(self.blocks as usize, self.partners());
        for exchange in &mut self.exchanges {
            exchange.is_near = nearest.contains(&exchange.member) || self.own.imports_with(&exchange.member);
        }
    }

    /// Returns an exchange that is no longer needed.
    pub fn spare_exchange(&self) -> Option<ExchangeId> {
        self.exchanges
            .iter()
            .find(|exchange| self.is_complete() || !exchange.is_near && exchange.asked.is_empty())
            .map(|exchange| exchange.id)
    }

    /// Records a partner's note, which `offers` further blocks.
    pub fn heard(&mut self, id: ExchangeId, progress: Option<Progress>, offers: impl IntoIterator<Item = u32>) {
        let Some(exchange) = self.exchanges.iter_mut().find(|exchange| exchange.id == id) else { return };
        (exchange.progress, exchange.heard_at) = (progress, None);
        for block in offers.into_iter().filter(|block| self.span.contains(block)) {
            let counts = exchange.offered.set(block, true) && exchange.member.zone == self.own.zone;
            self.holders[(block - self.span.start) as usize] += u8::from(counts);
            exchange.is_dry = false;
        }
    }

    /// Records that a partner does not have `blocks` after all.
    pub fn withdrawn(&mut self, id: ExchangeId, blocks: Range<u32>) {
        let Some(exchange) = self.exchanges.iter_mut().find(|exchange| exchange.id == id) else { return };
        for request in exchange.asked.extract_if(.., |request| blocks.contains(&request.block)) {
            self.taken.set(request.block, self.here.contains(request.block));
        }
        for block in blocks.start.max(self.span.start)..blocks.end.min(self.span.end) {
            let counted = exchange.offered.set(block, false) && exchange.member.zone == self.own.zone;
            self.holders[(block - self.span.start) as usize] -= u8::from(counted);
        }
        self.search_again();
    }

    /// Records a verified block from a partner, or else from the feed. Returns whether it is wanted and new.
    pub fn received(&mut self, block: u32, from: Option<ExchangeId>, now: Duration) -> bool {
        if let Some(id) = from {
            let Some(exchange) = self.exchanges.iter_mut().find(|exchange| exchange.id == id) else { return false };
            let Some(at) = exchange.asked.iter().position(|request| request.block == block) else { return false };
            let took = (now - exchange.asked.remove(at).at).as_secs_f64();
            (exchange.share, exchange.delivered_at) = (exchange.share + 1.0 / AVERAGED, now);
            self.latency = Some(self.latency.map_or(took, |mean| mean + (took - mean) * 3.0 / AVERAGED));
        } else if let Some(feed) = &mut self.feed {
            feed.delivered(now);
        }
        if !self.here.set(block, true) {
            return false;
        }
        self.taken.set(block, true);
        self.exchanges.iter_mut().for_each(|exchange| exchange.share *= 1.0 - 1.0 / AVERAGED);
        if let earlier @ 1.. = self.progress.level - self.span.start {
            self.gap += ((now - self.received_at).as_secs_f64() - self.gap) / f64::from(earlier).min(AVERAGED);
        }
        if now - self.received_at >= MIN_OUTAGE {
            self.outage_ended_at = now;
        }
        (self.received_at, self.progress.level) = (now, self.progress.level + 1);
        while self.here.contains(self.progress.next) {
            self.progress.next += 1;
        }
        true
    }

    /// Frees the blocks of late requests, and returns what should happen to the feed.
    pub fn review(&mut self, intake: &mut Intake, now: Duration) -> Option<FeedOrder> {
        self.fills = intake.fills;
        let patience = self.latency.map_or(0.5, |mean| (mean * LATE_FACTOR).max(0.05));
        for request in self.exchanges.iter_mut().flat_map(|exchange| &mut exchange.asked) {
            if !request.is_late && (now - request.at).as_secs_f64() > patience {
                request.is_late = true;
                self.taken.set(request.block, self.here.contains(request.block));
            }
        }
        for exchange in &mut self.exchanges {
            let active_at = exchange.delivered_at.max(*exchange.heard_at.get_or_insert(now)).max(self.relief.idle_at);
            let is_expected = exchange.progress.is_some() || exchange.asked.iter().any(|it| it.is_late);
            exchange.is_stuck = is_expected && (now - active_at).as_secs_f64() > patience.max(MIN_STUCK_SECONDS);
        }
        self.search_again();
        self.review_feed(intake, now)
    }

    /// Returns how many requests should be open. More would only lengthen the queues, in which notes wait too.
    fn budget(&self) -> f64 {
        let round_trip = self.round_trip.unwrap_or_default().as_secs_f64();
        let on_their_way =
            if self.progress.level > self.span.start + 4 { 1.5 * round_trip / self.gap.max(1e-6) } else { 0.0 };

        let leads = self
            .exchanges
            .iter()
            .filter_map(|exchange| Some(exchange.progress?.level.saturating_sub(self.progress.level)));
        let lag = leads.map(f64::from).sum::<f64>() / self.exchanges.len() as f64;
        let on_their_way = f64::min(on_their_way, f64::from(WINDOW / 4));
        let queued = (self.span.len() as f64 / BLOCKS_PER_REQUEST).clamp(QUEUED_REQUESTS.0, QUEUED_REQUESTS.1);
        ((queued / f64::from(self.fills.max(1))).max(MIN_REQUESTS) + on_their_way)
            * (1.0 + (lag / FULL_LAG).min(1.0) / 3.0)
    }

    /// Returns the requests that should be sent now. Each partner is asked for about as much as it delivers.
    pub fn requests(&mut self, now: Duration) -> Vec<(ExchangeId, u32)> {
        let (budget, even, mut requests) = (self.budget(), 1.0 / self.exchanges.len() as f64, Vec::new());
        let depth = |exchange: &Exchange| {
            (budget * (EARNED_SHARE * exchange.share + (1.0 - EARNED_SHARE) * even)).round().max(1.0) as usize
        };
        let open = self.exchanges.iter().flat_map(|it| &it.asked).filter(|it| !it.is_late).count();
        let zone = self.own.zone;
        let has_room = |it: &Exchange, open: usize| {
            // The whole zone waits for the blocks from another one.
            let fits = match it.member.zone == zone {
                true => it.asked.len() < depth(it) && (open as f64) < budget,
                false => it.asked.len() <= depth(it),
            };
            fits && it.is_near && !it.is_dry && it.asked.iter().all(|request| !request.is_late)
        };
        while let Some((at, _)) = self
            .exchanges
            .iter()
            .enumerate()
            .filter(|(_, it)| has_room(it, open + requests.len()))
            .min_by_key(|(_, it)| (it.member.zone == zone, it.asked.len(), it.delivered_at))
        {
            let (best, exchange) = (self.best_block(&self.exchanges[at], now), &mut self.exchanges[at]);
            exchange.is_dry = best.is_none();
            if let Some(block) = best {
                exchange.asked.push(Request { block, at: now, is_late: false });
                self.taken.set(block, true);
                requests.push((exchange.id, block));
            }
        }
        requests
    }

    /// Chooses a block that the reader has long waited for, or else an early and rare one. Each agent adds an order of
    /// its own: if all took the same blocks, none would have anything to give to another.
    fn best_block(&self, exchange: &Exchange, now: Duration) -> Option<u32> {
        let holders = |block: u32| u32::from(self.holders[(block - self.span.start) as usize]);
        let is_urgent = |block: u32| block + URGENT_AFTER < self.progress.level;
        let is_free = |block: &u32| {
            let may_cross = || holders(*block) == 0 && self.progress.stripes >> (block % STRIPES) & 1 == 1;
            let is_fed = self.feed.as_ref().is_some_and(|feed| feed.brings(*block, now));
            (exchange.member.zone == self.own.zone || may_cross()) && (!is_fed || is_urgent(*block))
        };
        let mut free = exchange.offered.without(&self.taken, self.window()).filter(is_free).peekable();
        let is_alone = self.exchanges.iter().all(|exchange| exchange.progress.is_none());
        let blocks = self.span.len() as u32;
        let noise = if blocks >= MAX_NOISE { MAX_NOISE } else { blocks.clamp(16, WINDOW) };
        let cost = |block: &u32| {
            block + HOLDER_COST * holders(*block).min(4) + (self.own.draw((*block).into()) as u32 % noise)
        };
        free.next_if(|first| is_alone || is_urgent(*first)).or_else(|| free.min_by_key(cost))
    }
}
