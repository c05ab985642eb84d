//! Drives a real cluster and a [reference model](reference) with the same random operations and faults, and compares
//! them after every step and after a final restore.
//!
//! A new feature joins with a variant of [`plan::Operation`], its rule in [`reference`], its requests in
//! [`operations`], and whatever it promises in [`compare`].
//!
//! [`life`] uses the same site for faults that last long and overlap, beside clients that never stop.

mod access;
mod bucket;
mod catalogue;
mod client;
mod compare;
mod console;
mod coverage;
mod events;
mod faults;
mod joining;
mod life;
mod logs;
mod operations;
mod other_ways;
mod plan;
mod pushing;
mod reference;
mod robot;
mod run;
mod sign_on;
mod signing;
mod site;

use std::{collections::BTreeMap, env, io::Write, thread};

use plan::Plan;
use run::Outcome;
use site::Tools;

/// The seeds in CI, in the pairs that run side by side. [`coverage`] says what they must contain.
const QUICK_SEEDS: [[u64; 2]; 2] = [[216, 580], [737, 2_709]];
/// The number of steps of a seed in CI.
const QUICK_STEPS: usize = 24;
/// The number of steps of a seed in [`many_seeds`], unless `STEPS` says otherwise.
const LONG_STEPS: usize = 60;

#[test]
fn one_node_and_three_nodes_behave_like_the_model() {
    assert_pass(QUICK_SEEDS[0]);
}

#[test]
fn two_regions_and_a_cluster_with_a_bucket_behave_like_the_model() {
    assert_pass(QUICK_SEEDS[1]);
}

/// Runs two short seeds side by side, because each mostly waits for grace periods.
fn assert_pass(seeds: [u64; 2]) {
    let Some(tools) = &Tools::find() else { return };
    let outcomes = thread::scope(|scope| {
        let runs = seeds.map(|seed| scope.spawn(move || run::run(tools, &Plan::new(seed, QUICK_STEPS))));
        runs.map(|run| run.join().unwrap())
    });
    assert!(outcomes.iter().all(|outcome| outcome.failure.is_none()), "{}\n{}", outcomes[0], outcomes[1]);
}

/// Runs the seeds in `SEEDS`, and prints how often each kind of step ran. With `SHRINK=N`, a failed seed runs up to N
/// more times, to find a shorter list of steps that fails too.
#[test]
#[ignore = "runs for as long as SEEDS says; see docs/development.md"]
fn many_seeds() {
    let Some(tools) = Tools::find() else { return };
    let number = |name, default| env::var(name).map_or(default, |text| text.parse().expect("a number"));
    let seeds = env::var("SEEDS").unwrap_or_else(|_| "0..3".to_owned());
    let (first, end) = seeds.split_once("..").expect("SEEDS=FIRST..END");
    let (mut counts, mut failed) = (BTreeMap::<String, usize>::new(), Vec::new());
    for seed in first.parse().unwrap()..end.parse().unwrap() {
        let mut outcome = run::run(&tools, &Plan::new(seed, number("STEPS", LONG_STEPS)));
        outcome.done.steps.iter().for_each(|step| *counts.entry(step.kind()).or_default() += 1);
        if outcome.failure.is_some() {
            failed.push(seed);
            outcome = shrink(&tools, outcome, number("SHRINK", 0));
        }
        // A long run shows its progress, so this bypasses the test harness's capture.
        writeln!(std::io::stderr(), "{outcome}").unwrap();
    }
    writeln!(std::io::stderr(), "steps: {counts:?}").unwrap();
    assert!(failed.is_empty(), "these seeds failed: {failed:?}");
}

/// Leaves out ever smaller runs of steps, and keeps each shorter plan that still fails.
fn shrink(tools: &Tools, mut shortest: Outcome, mut runs: usize) -> Outcome {
    let (mut length, mut start) = (shortest.done.steps.len() / 2, 0);
    while runs > 0 && length > 0 {
        let mut plan = shortest.done.clone();
        if start >= plan.steps.len() {
            (length, start) = (length / 2, 0);
            continue;
        }
        plan.steps.drain(start..plan.steps.len().min(start + length));
        runs -= 1;
        match run::run(tools, &plan) {
            outcome if outcome.failure.is_some() => shortest = outcome,
            _ => start += length,
        }
    }
    shortest
}
