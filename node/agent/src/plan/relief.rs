//! Keeps slow partners from making a pull slower than a direct one.
//!
//! An agent cannot see whether its own link or its partners' is the limit. So it now and then takes its next few
//! blocks from a node, as a *relief*, and takes ever more for as long as that raises its rate.

use std::time::Duration;

use super::{Plan, WINDOW};

/// A rate is measured for at least this time, and for twice as long unless this many blocks have arrived.
const PERIOD: (Duration, u32) = (Duration::from_millis(500), 16);
/// The size of the first relief: this many blocks, or those of this many seconds.
const FIRST_SIZE: (u32, f64) = (8, 0.2);
/// The factor by which a relief must raise the rate.
const MIN_GAIN: f64 = 1.3;
/// After a relief that took this long, a crowd gets another chance.
const LONG_RELIEF: Duration = Duration::from_secs(8);
/// A fill that keeps more partners busy than this is rarely held up by one of them.
const FEW_EXCHANGES: usize = 3;
/// A fill with more time left tries a relief anyway, which then costs little. All its partners may be slow.
const LONG_PULL_SECONDS: f64 = 20.0;
/// Number of periods between the reliefs of a crowd's ordinary members, taken together.
const CROWD_PAUSE: u32 = 16;
/// How long a fill may get nothing before it asks for a relief, and before the node must not decline that.
const STALL: (Duration, Duration) = (Duration::from_secs(2), Duration::from_secs(10));

/// The figures that all fills of an agent share, because they share its link.
#[derive(Default)]
pub struct Intake {
    /// Number of useful bytes that have arrived.
    pub bytes: u64,
    /// Number of running fills.
    pub fills: u32,
    /// The rate that the last relief could not raise, in bytes per second.
    ceiling: Option<f64>,
    /// The rate of the last relief, if it has helped.
    relieved: Option<f64>,
}

#[derive(Clone, Copy, Default)]
struct Mark {
    at: Duration,
    bytes: u64,
    level: u32,
}

#[derive(Default)]
pub(super) struct Relief {
    /// The start of the current period.
    mark: Option<Mark>,
    /// The rates of the last two periods without a relief.
    rates: [f64; 2],
    /// Number of periods since the last relief, and of the reliefs in a row that have not helped.
    periods: u32,
    failures: u32,
    /// The running relief's start, and its size.
    running: Option<(Mark, u32)>,
    /// Whether it began with a stall. It then has no rate to beat, and helps for as long as no partner delivers.
    is_for_stall: bool,
    pub was_served: bool,
    /// The last time at which the fill waited only for its reader or for hashes.
    pub idle_at: Duration,
    ended_at: Duration,
    /// The most partners that had open requests at once in this period.
    busy_exchanges: usize,
}

impl Relief {
    pub(super) fn is_running(&self) -> bool {
        self.running.is_some()
    }
}

impl Plan {
    /// Returns for how long no block has arrived although the nodes have a wanted one.
    pub fn stalled_for(&self, now: Duration) -> Duration {
        now - self.received_at.max(self.relief.idle_at)
    }

    /// Returns the size of the relief that should start now, and whether a node may decline it.
    pub(super) fn review_relief(&mut self, intake: &mut Intake, now: Duration) -> Option<(u32, bool)> {
        let here = Mark { at: now, bytes: intake.bytes, level: self.progress.level };
        if self.window().is_empty() {
            (self.relief.idle_at, self.relief.mark) = (now, None);
            return None;
        }
        if self
            .feed
            .as_ref()
            .is_some_and(|feed| feed.stripes == u64::MAX && feed.selection.contains(self.progress.next))
            && self.exchanges.iter().all(|it| it.asked.is_empty())
        {
            self.relief.mark = None;
            return None;
        }
        let is_alone = self.companions().count() == 0;
        let is_first_period = self.relief.ended_at.is_zero() && self.relief.periods == 0 && is_alone;
        // A crowd stalls together, often because the nodes are busy. Its members take turns, and fed ones come last.
        let patience = match self.companions().map(|it| it.member.number).max() {
            None => STALL.0,
            Some(_) if self.feed.is_some() => STALL.1,
            Some(crowd) => STALL.1.min(STALL.0 * intake.fills.max(1) + PERIOD.0 * self.turn(crowd)),
        };
        let (stalled, relief) = (self.stalled_for(now), &mut self.relief);
        let rate_since = |mark: Mark| (here.bytes - mark.bytes) as f64 / (now - mark.at).as_secs_f64().max(1e-6);
        let (mark, base) = (*relief.mark.get_or_insert(here), relief.rates[0].max(relief.rates[1]));
        let (took, blocks) = (now - mark.at, here.level - mark.level);
        let period_ends = took >= if blocks >= PERIOD.1 { PERIOD.0 } else { 2 * PERIOD.0 };
        // An image's layers have the same holders, so what one has learnt serves the next.
        let is_far_slower = intake.relieved.is_some_and(|rate| took >= PERIOD.0 / 4 && rate_since(mark) < rate / 4.0);
        let period_ends = period_ends || is_far_slower && is_first_period;
        relief.mark = Some(if period_ends { here } else { mark });
        relief.busy_exchanges =
            relief.busy_exchanges.max(self.exchanges.iter().filter(|exchange| !exchange.asked.is_empty()).count());

        if let Some((start, size)) = relief.running {
            let helps = match relief.is_for_stall {
                true => self.exchanges.iter().all(|it| it.delivered_at <= start.at),
                false => rate_since(start) > base * MIN_GAIN,
            };
            if self.feed.is_some() && (helps || !period_ends || relief.is_for_stall && size == FIRST_SIZE.0) {
                return None;
            }
            let helps = helps && relief.was_served;
            (relief.running, relief.mark, relief.periods, relief.ended_at) = (None, Some(here), 0, now);
            relief.failures = if helps { 0 } else { relief.failures + 1 };
            if !relief.is_for_stall && (relief.was_served || self.feed.is_some()) {
                intake.ceiling = (!helps).then_some(base);
                intake.relieved = helps.then(|| rate_since(start));
            }
            let goes_on = helps && (is_alone || now - start.at < LONG_RELIEF);
            relief.running = goes_on.then_some((here, size.saturating_mul(4)));
            return relief.running.map(|(_, size)| (size, true));
        }
        if !period_ends {
            return None;
        }
        (relief.rates, relief.periods) = ([rate_since(mark), relief.rates[0]], relief.periods + 1);
        let busy_exchanges = std::mem::take(&mut relief.busy_exchanges);
        // Other traffic on the link comes and goes, so the ceiling is slowly doubted.
        intake.ceiling = intake.ceiling.map(|ceiling| ceiling * 1.002);
        relief.is_for_stall = stalled >= patience && now - relief.ended_at >= STALL.0;
        if relief.is_for_stall {
            relief.running = Some((here, FIRST_SIZE.0));
            // The importers may all have left, so this agent becomes one unless it sees another.
            self.progress.imports |= stalled >= STALL.1;
            return Some((FIRST_SIZE.0, stalled < STALL.1));
        }
        let size = FIRST_SIZE.0.max((f64::from(blocks) * FIRST_SIZE.1 / took.as_secs_f64()) as u32);
        self.relief.running = self.is_relief_due(intake, busy_exchanges).then_some((here, size));
        self.relief.running.map(|_| (size, true))
    }

    fn is_relief_due(&self, intake: &Intake, busy_exchanges: usize) -> bool {
        let Relief { rates, periods, failures, .. } = self.relief;
        let crowd = self.companions().map(|exchange| exchange.member.number.max(self.own.number)).max();
        let seconds_left = f64::from(self.span.end - self.progress.level) * self.gap;
        // A later zone starts slowly, which makes its pull look longer than it is.
        let slowdown = intake.fills.max(1) + u32::from(self.own.zone > 0);
        // While the nodes are still downloading, a relief would take from the one link that feeds everybody.
        let is_long = self.hashed >= self.span.end && seconds_left >= LONG_PULL_SECONDS * f64::from(slowdown);
        let pause = match crowd {
            None => 1,
            // A crowd's rate says little while its first blocks spread, or its last.
            Some(_) if rates[0] >= rates[1] * MIN_GAIN || seconds_left < 2.0 * STALL.0.as_secs_f64() => return false,
            Some(_) if intake.relieved.is_some_and(|rate| rate > 2.0 * rates[0]) => 2,
            Some(crowd) if !is_long && busy_exchanges * intake.fills.max(1) as usize > FEW_EXCHANGES => {
                2 * CROWD_PAUSE + self.turn(2 * CROWD_PAUSE * crowd)
            }
            Some(crowd) if self.own.is_importer => 2 + crowd.min(4) + self.turn(crowd.min(4)),
            Some(crowd) => 8 + self.turn(crowd),
        };
        // A fill that is close behind the nodes' own download cannot be faster.
        let waits_for_nodes = self.hashed < self.span.end && self.hashed < self.progress.level + WINDOW / 2;
        let is_at_ceiling = intake.ceiling.is_some_and(|ceiling| rates[0].max(rates[1]) * MIN_GAIN > ceiling);
        periods >> failures.min(6) >= pause && !waits_for_nodes && !is_at_ceiling
    }

    /// Spreads the agents of a crowd over so many periods.
    fn turn(&self, periods: u32) -> u32 {
        self.own.draw(self.blocks.into()) as u32 % periods.max(1)
    }
}
