//! Carries out plans beside random partners that fail at random, and nodes that always work.

use std::collections::VecDeque;

use super::*;

const TICK: Duration = Duration::from_millis(100);
/// The time after which a node must not decline a relief, and a little more.
const MAX_STALL: Duration = Duration::from_secs(13);
const FED_PER_TICK: usize = 16;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Failure {
    Leaves,
    LosesBlocks,
    FallsSilent,
    /// The partner sends notes, but no blocks.
    OnlyTalks,
}

#[derive(Debug)]
struct Partner {
    member: Member,
    progress: Option<Progress>,
    offers: Range<u32>,
    comes_at: u32,
    fails: (u32, Failure),
    exchange: Option<ExchangeId>,
}

/// Returns a source of numbers below a given bound.
fn dice(seed: u32) -> impl FnMut(u32) -> u32 {
    let mut throws = 0;
    move |bound| {
        throws += 1;
        (member(seed, 0).draw(throws) % u64::from(bound)) as u32
    }
}

fn random_partner(number: u32, below: &mut impl FnMut(u32) -> u32) -> Partner {
    let start = below(2) * below(BLOCKS);
    let offers = start..BLOCKS.min(start + below(BLOCKS + WINDOW));
    let progress = [None, None, importing_at(offers.end), importing_at(0), Some(Progress::default())];
    let failures = [Failure::Leaves, Failure::LosesBlocks, Failure::FallsSilent, Failure::OnlyTalks];
    let comes_at = below(2) * below(30);
    Partner {
        member: Member { is_importer: below(2) == 0, ..member(number, below(2)) },
        progress: progress[below(5) as usize],
        offers,
        comes_at,
        fails: (comes_at + 1 + below(60), failures[below(4) as usize]),
        exchange: None,
    }
}

impl Partner {
    /// Answers the `requests` of the tick before.
    fn act(&mut self, plan: &mut Plan, tick: u32, requests: &[(ExchangeId, u32)]) {
        if tick == self.comes_at {
            self.exchange = Some(meet(plan, self.member, self.progress, self.offers.clone()));
        }
        let (Some(id), failure) = (self.exchange, (tick >= self.fails.0).then_some(self.fails.1)) else { return };
        if self.progress.is_some() && failure != Some(Failure::FallsSilent) {
            plan.heard(id, self.progress, []);
        }
        if failure == Some(Failure::Leaves) {
            plan.end_exchange(id);
        }
        for (_, block) in requests.iter().filter(|(to, _)| *to == id) {
            match failure {
                None => _ = plan.received(*block, Some(id), TICK * tick),
                Some(Failure::LosesBlocks) => plan.withdrawn(id, *block..block + 1),
                Some(_) => {}
            }
        }
    }
}

#[test]
fn no_partner_holds_a_fill_up_for_long() {
    for seed in 0..400 {
        let mut below = dice(seed);
        let mut plan = plan_of(Member { is_importer: below(2) == 0, ..member(0, below(2)) });
        let mut partners = Vec::from_iter((1..=1 + below(3)).map(|number| random_partner(number, &mut below)));
        let (mut intake, nodes_are_busy) = (Intake::default(), below(2) == 0);
        let (mut feed, mut requests, mut moved_at) = (None::<VecDeque<u32>>, Vec::new(), START);
        for tick in 0.. {
            let (now, before) = (TICK * tick, plan.progress().level);
            partners.iter_mut().for_each(|partner| partner.act(&mut plan, tick, &requests));
            let limit = plan.progress().next + WINDOW;
            for _ in 0..FED_PER_TICK {
                let Some(block) = feed.as_mut().and_then(|feed| feed.pop_front_if(|it| *it < limit)) else { break };
                plan.received(block, None, now);
            }
            if feed.take_if(|feed| feed.is_empty()).is_some() {
                plan.feed_ended();
            }
            if plan.is_complete() {
                break;
            }
            plan.allow(limit, BLOCKS);
            (intake.bytes, intake.fills) = (plan.progress().level.into(), 1);
            match plan.review(&mut intake, now) {
                Some(FeedOrder::Start { is_optional: true, .. }) if nodes_are_busy => feed = Some(VecDeque::new()),
                Some(FeedOrder::Start { selection, .. }) => feed = Some(selection.into_blocks().collect()),
                Some(FeedOrder::Stop) => feed = None,
                None => {}
            }
            requests = plan.requests(now);
            moved_at = if plan.progress().level > before { now } else { moved_at };
            assert!(now - moved_at < MAX_STALL, "seed {seed}: stuck at {:?} beside {partners:#?}", plan.progress());
        }
    }
}
