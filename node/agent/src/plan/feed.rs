//! Decides which blocks come from the nodes.
//!
//! The importers of a zone divide the stripes without any agreement: each stripe belongs to the one that draws the
//! highest number for it. Importers that do not see each other therefore fetch a stripe twice, and never leave one out.
//!
//! A single importer's link would limit the whole zone. Stripes come in one long response, whereas claiming ranges
//! would cost a request for each.

use std::time::Duration;

use flotilla_fleet::{IMPORTERS, Member, STRIPES, Selection};

use super::{Exchange, Intake, Plan, WINDOW};

/// A feed is replaced only after this time or this many blocks, so that importers that arrive together cost one
/// request.
const MIN_LIFE: (Duration, u32) = (Duration::from_millis(100), 4);
/// An importer that falls this many blocks behind gives its stripes up, before its window holds up the others.
const MAX_LAG: u32 = 48;
/// How long a silent feed keeps its blocks from being asked of partners.
const MAX_SILENCE: Duration = Duration::from_secs(1);

#[derive(Debug, PartialEq, Eq)]
pub enum FeedOrder {
    /// Replaces any running feed. The caller reports its end with [`Plan::feed_ended`].
    Start {
        selection: Selection,
        is_optional: bool,
    },
    Stop,
}

pub(super) struct Feed {
    pub selection: Selection,
    /// The stripes for which the feed was started. A relief has none.
    pub stripes: u64,
    active_at: Duration,
    pub blocks: u32,
}

impl Feed {
    pub(super) fn brings(&self, block: u32, now: Duration) -> bool {
        self.selection.contains(block) && now - self.active_at < MAX_SILENCE
    }

    pub(super) fn delivered(&mut self, now: Duration) {
        (self.active_at, self.blocks) = (now, self.blocks + 1);
    }
}

impl Exchange {
    fn is_source(&self) -> bool {
        self.is_near && !self.is_stuck
    }
}

impl Plan {
    pub fn feed_ended(&mut self) {
        self.relief.was_served = self.feed.take().is_some_and(|feed| feed.blocks > 0);
    }

    /// Returns the number of importers that were there before this agent.
    pub fn turn_among_importers(&self) -> usize {
        self.companions()
            .filter(|exchange| {
                exchange.member.is_importer
                    && exchange.member.zone == self.own.zone
                    && exchange.member.number < self.own.number
            })
            .count()
    }

    /// Returns the partners that will get the missing blocks too, and have not already passed and dropped them.
    pub(super) fn companions(&self) -> impl Iterator<Item = &Exchange> {
        let next = self.progress.next;
        self.exchanges.iter().filter(move |exchange| {
            !exchange.is_stuck && exchange.progress.is_some_and(|it| it.next <= next || exchange.offered.contains(next))
        })
    }

    fn divide_stripes(&mut self) {
        let is_local = |exchange: &&Exchange| exchange.member.zone == self.own.zone;
        let is_first = self.companions().filter(is_local).count() == 0;
        let rivals =
            self.companions().filter(is_local).filter_map(|exchange| Some((exchange.member, exchange.progress?)));
        let rivals = Vec::from_iter(rivals.filter(|(_, progress)| progress.imports));
        let lag = rivals.iter().map(|(_, it)| it.level.saturating_sub(self.progress.level)).max().unwrap_or_default();
        let keeps_up = lag <= if self.progress.imports { MAX_LAG } else { MAX_LAG / 2 };
        self.progress.imports = keeps_up && (self.own.is_importer || self.progress.imports || is_first);
        // Members with consecutive numbers take turns, which divides more evenly than chance does.
        let claim = |member: &Member, stripe: u64| {
            (stripe as usize % IMPORTERS == member.number as usize % IMPORTERS, member.draw(!stripe))
        };
        let is_own = |stripe: &u64| rivals.iter().all(|(rival, _)| claim(rival, *stripe) < claim(&self.own, *stripe));
        let own = (0..STRIPES.into()).take_while(|_| self.progress.imports).filter(is_own);
        self.progress.stripes = own.map(|stripe| 1 << stripe).sum();
    }

    pub(super) fn review_feed(&mut self, intake: &mut Intake, now: Duration) -> Option<FeedOrder> {
        self.divide_stripes();
        if let Some((blocks, is_optional)) = self.review_relief(intake, now) {
            // Blocks that are on their way would only arrive twice, unless they would hold up the end or the window.
            let is_all_asked = self.window().filter(|block| !self.taken.contains(*block)).count() < blocks as usize;
            let is_missing = |block: &u32| !if is_all_asked { &self.here } else { &self.taken }.contains(*block);
            let last = (self.progress.next..self.span.end).filter(is_missing).take(blocks as usize).last()?;
            return Some(self.start(self.select(last + 1, u64::MAX, is_missing)?, 0, is_optional, now));
        }
        let earlier = self.companions().filter(|exchange| exchange.member.zone < self.own.zone);
        let follows_zone = earlier.filter_map(|it| it.progress).any(|it| it.level + MAX_LAG >= self.progress.level);
        let stripes = if follows_zone { 0 } else { self.progress.stripes };
        let is_wanted = |block: &u32| {
            let is_offered =
                || self.exchanges.iter().any(|exchange| exchange.is_source() && exchange.offered.contains(*block));
            stripes >> (block % STRIPES) & 1 == 1 && !self.here.contains(*block) && !is_offered()
        };
        if self.relief.is_running() || self.feed.as_ref().is_some_and(|feed| self.keeps(feed, stripes, is_wanted, now))
        {
            return None;
        }
        match (stripes != 0).then(|| self.select(self.span.end, stripes, is_wanted)).flatten() {
            Some(selection) => Some(self.start(selection, stripes, false, now)),
            None => self.feed.take().map(|_| FeedOrder::Stop),
        }
    }

    fn keeps(&self, feed: &Feed, stripes: u64, is_wanted: impl Fn(&u32) -> bool, now: Duration) -> bool {
        let holders = self.exchanges.iter().filter(|exchange| exchange.is_source() && exchange.progress.is_none());
        let stored = holders.flat_map(|exchange| exchange.offered.without(&self.here, self.window()));
        let is_young = now - feed.active_at < MIN_LIFE.0 && feed.blocks < MIN_LIFE.1;
        let is_needless = stored.filter(|block| feed.selection.contains(*block)).count() > WINDOW as usize / 16;
        // The feed has left out what partners offered at its start, and they may have failed since.
        let is_left_out =
            |block: u32| !feed.selection.contains(block) && !self.taken.contains(block) && is_wanted(&block);
        feed.stripes != 0 && (is_young || feed.stripes == stripes && !is_needless && !self.window().any(is_left_out))
    }

    /// Selects the wanted blocks before `end`, if the window has any. Beyond it, all of `stripes` count as wanted.
    fn select(&self, end: u32, stripes: u64, is_wanted: impl Fn(&u32) -> bool) -> Option<Selection> {
        let first = (self.progress.next..self.limit).find(&is_wanted)?;
        let span = first..(first..end).rfind(&is_wanted)? + 1;
        let run = |at: u32| (0..STRIPES).filter(|bit| is_wanted(&(at * STRIPES + bit))).map(|bit| 1 << bit).sum();
        let runs = (first / STRIPES..=(first + WINDOW) / STRIPES).map(run);
        Some(Selection { span, stripes: runs.chain([stripes]).collect() })
    }

    fn start(&mut self, selection: Selection, stripes: u64, is_optional: bool, now: Duration) -> FeedOrder {
        self.feed = Some(Feed { selection: selection.clone(), stripes, active_at: now, blocks: 0 });
        FeedOrder::Start { selection, is_optional }
    }
}
