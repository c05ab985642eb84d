//! Lets a cluster live through weeks in minutes: faults outlast its timers, overlap and interrupt its procedures, while
//! clients push and pull. No exact model can predict such a run, so the test checks [promises](ledger::Promise).
//!
//! A new fault or procedure joins with a step in [`plan`], its effect in [`world`] or [`operator`], and whatever it
//! promises in [`checks`].

mod checks;
mod clients;
mod gateway;
mod ledger;
mod operator;
mod plan;
mod run;
mod storage;
mod timers;
mod world;

use std::{
    env,
    io::Write,
    time::{Duration, Instant},
};

use cluster_tests::clients::required;
use ledger::Counts;
use plan::Plan;

use super::site::Tools;

/// The number of episodes of a seed in [`many_seeds`], unless `EPISODES` says otherwise.
const LONG_EPISODES: u64 = 6;

#[test]
fn a_region_that_is_cut_off_for_long_serves_and_returns() {
    assert_pass(47);
}

#[test]
fn machines_that_are_replaced_when_ready_lose_nothing() {
    assert_pass(96);
}

/// Runs a seed's first episode. The seeds were chosen for their tests' names, so choose them again after a change to
/// [`plan`].
fn assert_pass(seed: u64) {
    let Some(outcome) = Tools::find().and_then(|tools| run::run(&tools, &Plan::new(seed, 1), None)) else { return };
    assert!(outcome.findings.is_empty(), "{outcome}");
}

/// Runs the seeds in `SEEDS`, beside a real docker. With `MINUTES`, it begins no seed after that time.
#[test]
#[ignore = "runs for as long as SEEDS or MINUTES says; see docs/development.md"]
fn many_seeds() {
    let Some(tools) = Tools::find() else { return };
    let Some(docker) = required(clients::start_docker(), "docker with its dockerd, as root") else { return };
    let number = |name| env::var(name).ok().map(|text| text.parse::<u64>().expect("a number"));
    let seeds = env::var("SEEDS").unwrap_or_else(|_| "0..5".to_owned());
    let (first, end) = seeds.split_once("..").expect("SEEDS=FIRST..END");
    let limit = number("MINUTES").map(Duration::from_mins);
    let end = if end.is_empty() && limit.is_some() { u64::MAX } else { end.parse().expect("an END, or MINUTES") };
    let (begun, mut counts, mut failed) = (Instant::now(), Counts::default(), Vec::new());
    for seed in (first.parse().unwrap()..end).take_while(|_| limit.is_none_or(|limit| begun.elapsed() < limit)) {
        let plan = Plan::new(seed, number("EPISODES").unwrap_or(LONG_EPISODES));
        let Some(outcome) = run::run(&tools, &plan, Some(&docker)) else { return };
        failed.extend((!outcome.findings.is_empty()).then_some(seed));
        counts.add("seeds", 1);
        counts.merge(&outcome.counts);
        // A long run shows its progress, so this bypasses the test harness's capture.
        writeln!(std::io::stderr(), "{outcome}").unwrap();
    }
    writeln!(std::io::stderr(), "in {} minutes:\n{counts}", begun.elapsed().as_secs() / 60).unwrap();
    assert!(failed.is_empty(), "these seeds failed: {failed:?}");
}
