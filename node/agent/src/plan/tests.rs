mod model;

use flotilla_base::NodeId;
use flotilla_fleet::SkipReason;

use super::*;

const BLOCKS: u32 = 1_024;
const START: Duration = Duration::ZERO;

fn member(number: u32, zone: u32) -> Member {
    Member { id: NodeId(number.into()), zone, number, is_importer: true }
}

fn plan_of(own: Member) -> Plan {
    let mut plan = Plan::new(0..BLOCKS, BLOCKS);
    plan.place(own);
    plan.allow(WINDOW, BLOCKS);
    plan
}

fn meet(plan: &mut Plan, other: Member, progress: Option<Progress>, offers: Range<u32>) -> ExchangeId {
    let exchange = plan.begin_exchange(other, Duration::from_millis(1)).unwrap();
    plan.heard(exchange, progress, offers);
    exchange
}

fn importing_at(next: u32) -> Option<Progress> {
    Some(Progress { next, level: next, imports: true, stripes: 0 })
}

fn fed(plan: &mut Plan) -> Vec<u32> {
    match plan.review(&mut Intake::default(), START) {
        Some(FeedOrder::Start { selection, .. }) => selection.into_blocks().collect(),
        _ => Vec::new(),
    }
}

#[test]
fn the_nodes_send_what_no_partner_has_or_will_have() {
    for (partner, zone, progress, offers, expected) in [
        ("has all", 1, None, 0..BLOCKS, 0..0),
        ("has the start", 1, None, 0..100, 100..BLOCKS),
        ("has the end", 1, None, 100..BLOCKS, 0..100),
        ("is far ahead", 1, importing_at(200), 0..200, 0..0),
        ("has dropped what it has passed", 1, importing_at(900), 800..900, 0..BLOCKS),
        ("does not import", 1, Some(Progress::default()), 0..0, 0..BLOCKS),
        ("imports for an earlier zone", 0, importing_at(0), 0..0, 0..0),
        ("imports for a later zone", 2, importing_at(0), 0..0, 0..BLOCKS),
    ] {
        let mut plan = plan_of(member(1, 1));
        meet(&mut plan, member(2, zone), progress, offers);
        assert_eq!(fed(&mut plan), Vec::from_iter(expected), "the partner {partner}");
    }
}

#[test]
fn importers_leave_no_block_out_whichever_of_them_are_connected() {
    let pairs = [(0, 1), (0, 2), (0, 3), (1, 2), (1, 3), (2, 3)];
    for connected in 0..64 {
        let mut plans = [0, 1, 2, 3].map(|number| plan_of(member(number, 0)));
        for (_, (one, other)) in (0..).zip(pairs).filter(|(bit, _)| connected >> bit & 1 == 1) {
            meet(&mut plans[one as usize], member(other, 0), importing_at(0), 0..0);
            meet(&mut plans[other as usize], member(one, 0), importing_at(0), 0..0);
        }
        let mut all = Vec::from_iter(plans.iter_mut().flat_map(fed));
        assert!(connected < 63 || all.len() == BLOCKS as usize, "connected importers must fetch each block once");
        all.sort_unstable();
        all.dedup();
        assert_eq!(all.len(), BLOCKS as usize, "exchanges {connected:b}");
    }
}

#[test]
fn a_block_is_asked_of_another_partner_only_once_the_first_has_failed() {
    type Event = fn(&mut Plan, ExchangeId);
    const LATER: Duration = Duration::from_secs(1);
    let events: [(&str, Event, bool); 5] = [
        ("is still in time", |plan, _| _ = plan.review(&mut Intake::default(), START), false),
        ("delivers", |plan, exchange| assert!(plan.received(0, Some(exchange), START)), false),
        ("is late", |plan, _| _ = plan.review(&mut Intake::default(), LATER), true),
        ("lacks it", |plan, exchange| plan.withdrawn(exchange, 0..1), true),
        ("is gone", Plan::end_exchange, true),
    ];
    for (name, event, is_asked) in events {
        let mut plan = plan_of(member(0, 0));
        let [first, second] = [1, 2].map(|number| meet(&mut plan, member(number, 0), None, 0..1));
        assert_eq!(plan.requests(START), [(first, 0)]);
        event(&mut plan, first);
        assert_eq!(plan.requests(LATER), Vec::from_iter(is_asked.then_some((second, 0))), "the first {name}");
    }
}

#[test]
fn only_requested_blocks_of_the_window_with_a_known_hash_are_taken() {
    for (limit, hashed) in [(3, BLOCKS), (WINDOW, 3)] {
        let mut plan = plan_of(member(0, 0));
        plan.allow(limit, hashed);
        let exchange = meet(&mut plan, member(1, 0), None, 0..2 * BLOCKS);
        assert_eq!(plan.requests(START), [0, 1, 2].map(|block| (exchange, block)));
        assert!(!plan.received(3, Some(exchange), START));
    }
}

#[test]
fn an_importer_takes_over_from_a_silent_partner_and_from_a_zone_that_lags() {
    for (zone, own_blocks, seconds) in [(1, 0, 3), (0, 0, 3), (0, 100, 0)] {
        let mut plan = plan_of(member(1, 1));
        meet(&mut plan, member(2, zone), importing_at(0), 0..0);
        assert!(fed(&mut plan).len() < 800);
        let now = Duration::from_secs(seconds);
        (0..=own_blocks).for_each(|block| _ = plan.received(block, None, now));
        // The node declines the first order, which may be a relief.
        plan.review(&mut Intake::default(), now);
        plan.feed_ended();
        let Some(FeedOrder::Start { selection, .. }) = plan.review(&mut Intake::default(), now) else {
            panic!("zone {zone}")
        };
        assert!(selection.into_blocks().eq(own_blocks + 1..BLOCKS), "zone {zone}");
    }
}

#[test]
fn a_partner_may_be_silent_for_longer_where_all_are_slow() {
    for (seconds_per_block, verdict) in [(1, Some(SkipReason::Slow)), (4, None)] {
        let mut plan = plan_of(member(0, 0));
        let silent = meet(&mut plan, member(1, 0), None, 0..1);
        assert_eq!(plan.requests(START), [(silent, 0)]);
        let (other, mut now) = (meet(&mut plan, member(2, 0), None, 0..0), START);
        for block in 1..=12 / seconds_per_block {
            plan.heard(other, None, [block]);
            assert_eq!(plan.requests(now), [(other, block)]);
            now += Duration::from_secs(seconds_per_block.into());
            plan.received(block, Some(other), now);
        }
        assert_eq!(plan.judge_silence(silent, now), verdict, "{seconds_per_block} s per block");
    }
}
