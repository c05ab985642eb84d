//! The agents' decisions on uneven fleets, and on large ones.

#![expect(clippy::print_stdout, reason = "prints the seed and the figures")]

use cluster_sim::mesh::{Rates, Scene};
use flotilla_base::ByteLen;

const SMALL: Scene = Scene {
    machines: 24,
    len: ByteLen::mib(32),
    mbit: 20.0,
    rates: Rates::Equal,
    delay: 0.001,
    arrival: 0.2,
    zones: 1,
    is_cold: false,
    seed: 1,
};
const FAST: Scene = Scene { len: ByteLen::mib(256), mbit: 1_000.0, arrival: 0.0, is_cold: true, ..SMALL };

fn assert_within(scene: Scene, median: f64, slowest: f64) {
    let (outcome, from_nodes) = (scene.run(), if scene.rates == Rates::Equal { 1.3 } else { 3.0 });
    println!("{scene:?}: {outcome:.2?}");
    assert!(outcome.median <= median && outcome.slowest <= slowest);
    assert!(outcome.from_nodes <= from_nodes && outcome.between_zones <= (scene.zones - 1) as f64 * 1.2);
    assert!(outcome.feeds <= scene.machines * 4, "the agents ask the nodes too often");
}

#[test]
fn each_machine_needs_about_the_time_of_its_own_link() {
    assert_within(SMALL, 1.2, 1.25);
    assert_within(Scene { rates: Rates::Mixed, ..SMALL }, 1.25, 1.35);
    assert_within(Scene { rates: Rates::SlowSenders, ..SMALL }, 1.3, 1.7);
    assert_within(Scene { rates: Rates::Random, ..SMALL }, 1.3, 1.7);
    assert_within(Scene { arrival: 5.0, ..SMALL }, 1.25, 1.4);
    assert_within(Scene { zones: 3, is_cold: true, ..SMALL }, 1.3, 1.4);
    assert_within(Scene { mbit: 10_000.0, ..FAST }, 1.5, 1.5);
}

/// Direct pulls would take 2.1 here, and the machines' own sending 14.
#[test]
fn a_crowd_that_sends_slowly_turns_to_the_nodes() {
    let outcome = Scene { machines: 6, rates: Rates::Asymmetric, ..SMALL }.run();
    assert!(outcome.slowest < 4.0, "{outcome:.2?}");
}

/// Prints the figures in `docs/performance.md`.
#[test]
#[ignore = "takes minutes"]
fn thousands() {
    assert_within(Scene { machines: 1_000, mbit: 10_000.0, ..FAST }, 2.0, 2.0);
    assert_within(Scene { machines: 10_000, ..FAST }, 2.0, 2.0);
    assert_within(Scene { machines: 1_000, ..FAST }, 1.3, 1.3);
}
