//! Turns the outcome of a crowd into a row, and checks it against the targets.

use std::{collections::BTreeMap, ops::Range};

use cluster_tests::process::Metrics;

use super::{
    chart::{self, Curve},
    fleet::Fleet,
    scenario::{Outcome, Plan, Scenario},
};
use crate::table::{Row, Table, median};

/// The most that the slowest pull may take, as a multiple of one link's time.
pub const MAX_TIME: f64 = 1.5;
pub const MAX_TIME_WITH_FAULTS: f64 = 2.0;
const MAX_LONE_TIME: f64 = 1.15;
/// The most that one node may send, as a multiple of the content.
const MAX_SENT: f64 = 2.2;
/// The most that may cross between regions, as a multiple of the content: one copy with its packet headers. The
/// count also includes pings, and the acknowledgements that go to the upstream.
const MAX_CROSSED: f64 = 1.15;
/// Metrics that are reported if they rise.
const WARNING_METRICS: [&str; 2] = ["flotilla_fill_lost_peers_total", "flotilla_fill_wrong_peers_total"];

/// The counters of the network, the upstream, the nodes and the agents.
pub struct Counters {
    /// The bytes that each machine has sent over its link.
    pub sent: Vec<u64>,
    /// The blob bytes that the upstream has sent.
    pub upstream: u64,
    /// The bytes that have left their zone, or their region if there are several.
    pub crossed: u64,
    pub metrics: BTreeMap<usize, Metrics>,
}

impl Counters {
    /// Reads the counters. Only the metrics of `survivors` count, because a killed process takes its metrics with it.
    pub fn read(fleet: &Fleet, survivors: &[usize]) -> Self {
        let running = survivors.iter().copied().filter(|machine| fleet.is_running(*machine));
        let metrics = running.map(|machine| (machine, fleet.process(machine).metrics())).collect();
        let blob_requests = fleet.upstream.requests().into_iter().filter(|request| request.path.contains("/blobs/"));
        Self {
            sent: fleet.machines().map(|machine| fleet.network.sent(machine).bytes).collect(),
            upstream: blob_requests.map(|request| request.sent_bytes).sum(),
            crossed: fleet.network.crossed_bytes(),
            metrics,
        }
    }

    pub fn since(&self, before: &Self) -> Self {
        let rise = |(machine, now): (&usize, &Metrics)| Some((*machine, now.since(before.metrics.get(machine)?)));
        Self {
            sent: self.sent.iter().zip(&before.sent).map(|(now, before)| now - before).collect(),
            upstream: self.upstream - before.upstream,
            crossed: self.crossed - before.crossed,
            metrics: self.metrics.iter().filter_map(rise).collect(),
        }
    }

    /// Returns the sum of a metric over `machines`.
    pub fn sum(&self, machines: Range<usize>, name: &str, labels: &[&str]) -> f64 {
        let values = self.metrics.range(machines).filter_map(|(_, metrics)| metrics.sum(name, labels));
        values.fold(0.0, |sum, value| sum + value)
    }
}

/// Adds the row of one run in which nodes pull.
pub fn add(fleet: &Fleet, title: &str, plan: &Plan, outcome: &Outcome, table: &mut Table) {
    let max_time = match plan.askers.len() {
        _ if has_fault(plan) => MAX_TIME_WITH_FAULTS,
        1 => MAX_LONE_TIME,
        _ => MAX_TIME,
    };
    let (mut row, time) = begin_row(fleet, title, plan, outcome, Some(max_time));
    if let Some(time) = time {
        match plan.scenario {
            Scenario::Cold => chart::record(fleet.scale, Curve::Cold, plan.askers.len(), time, table),
            Scenario::OwnersOnly => chart::record(fleet.scale, Curve::OwnersOnly, plan.askers.len(), time, table),
            _ => {}
        }
    }
    add_traffic(fleet, plan, &outcome.counters, &mut row);
    finish_row(fleet, title, plan, outcome, row, table);
}

/// Returns a row with the failed pulls and the time of the slowest complete one. If no pull failed, also returns that
/// time as a multiple of one link's time.
pub fn begin_row(
    fleet: &Fleet,
    title: &str,
    plan: &Plan,
    outcome: &Outcome,
    max_time: Option<f64>,
) -> (Row, Option<f64>) {
    let (mib, mbit) = (plan.pull.bytes() as f64 / f64::from(1 << 20), fleet.crowd.bits_per_second / 1_000_000);
    let mut row = Row::new(format!("{title} ({} MiB, {mbit} Mbit/s)", (mib * 10.0).round() / 10.0), "×");
    let seconds: Vec<f64> = outcome.pulls.iter().filter_map(|(_, pull)| pull.as_ref().ok().copied()).collect();
    let failed = outcome.pulls.len() - seconds.len();
    row.check(failed == 0, &format!("{failed} failed pulls"));
    let Some(slowest) = seconds.iter().copied().reduce(f64::max) else { return (row, None) };
    let link = fleet.crowd.link_seconds(plan.pull.bytes());
    row.figure("time", slowest / link, 2, format!("{slowest:.1} s; median {:.2}", median(&seconds) / link));
    if let Some(max) = max_time {
        row.check(slowest / link <= max, &format!("time ≤ {max}"));
    }
    (row, (failed == 0).then_some(slowest / link))
}

/// Adds the processor's use and any warnings to `row`, and the row to `table`. If the run missed a target, also keeps
/// the logs and prints each machine's figures.
pub fn finish_row(fleet: &Fleet, title: &str, plan: &Plan, outcome: &Outcome, mut row: Row, table: &mut Table) {
    row.figure("machine's CPU %", outcome.cpu.busy, 0, format!("{:.0} more stolen", outcome.cpu.stolen));
    let warnings = WARNING_METRICS.map(|name| (name, outcome.counters.sum(fleet.machines(), name, &[])));
    for (name, rise) in warnings.into_iter().filter(|(_, rise)| *rise > 0.0) {
        row.figure(name, rise, 0, String::new());
    }
    if !outcome.is_quiet {
        row.check(false, "transfers kept running after the pulls");
    }
    let has_missed = row.has_missed();
    add_with_logs(fleet, title, row, table);
    if has_missed || has_fault(plan) {
        print_roles(fleet, plan);
    }
    if has_missed {
        print_machines(fleet, plan, outcome);
    }
    table.note(
        "Time is the slowest pull ÷ the time of one link at its nominal rate. Traffic is in multiples of the content, \
         and includes packet headers, pings and the owners' copies."
            .to_owned(),
    );
}

/// Adds a row, and keeps the logs if it missed a target.
pub fn add_with_logs(fleet: &Fleet, title: &str, row: Row, table: &mut Table) {
    let has_missed = row.has_missed();
    table.add(row);
    if has_missed {
        println!("  logs: {}", fleet.keep_logs(title).display());
    }
}

pub fn has_fault(plan: &Plan) -> bool {
    plan.slow.is_some() || !plan.victims.is_empty()
}

fn add_traffic(fleet: &Fleet, plan: &Plan, counters: &Counters, row: &mut Row) {
    let copies = |bytes: u64| bytes as f64 / plan.pull.bytes() as f64;
    let busiest = fleet.nodes().max_by_key(|node| counters.sent[*node]).expect("a node");
    let (sent, crossed) = (copies(counters.sent[busiest]), copies(counters.crossed));
    row.figure("most sent", sent, 2, fleet.cluster.name(busiest).to_owned());
    if !has_fault(plan) {
        row.check(sent <= MAX_SENT, &format!("sent ≤ {MAX_SENT}"));
    }
    row.figure("upstream", copies(counters.upstream), 2, String::new());
    match plan.scenario {
        // The bytes that were on their way to the killed node must be sent again.
        Scenario::KillFetcher => {}
        Scenario::OwnersOnly | Scenario::SlowOwner => row.check(counters.upstream == 0, "upstream unused"),
        _ => row.check(counters.upstream <= plan.pull.bytes(), "upstream once"),
    }
    if plan.scenario == Scenario::Regions {
        row.figure("between regions", crossed, 2, String::new());
        row.check(crossed <= MAX_CROSSED, &format!("between regions ≤ {MAX_CROSSED}"));
    } else {
        row.figure("between zones", crossed, 2, String::new());
    }
}

fn print_roles(fleet: &Fleet, plan: &Plan) {
    let names = |machines: &[usize]| machines.iter().map(|machine| fleet.name(*machine)).collect::<Vec<_>>().join(" ");
    let (owners, slow, killed) = (names(&plan.owners), names(plan.slow.as_slice()), names(&plan.victims));
    let lying = names(plan.liar.as_slice());
    println!("  seed {}, owners [{owners}], slow [{slow}], lying [{lying}], killed [{killed}]", plan.seed);
}

fn print_machines(fleet: &Fleet, plan: &Plan, outcome: &Outcome) {
    let link = fleet.crowd.link_seconds(plan.pull.bytes());
    let describe = |machine: usize| {
        let time = match outcome.pulls.iter().find(|(asker, _)| *asker == machine) {
            Some((_, Ok(seconds))) => format!("{:.2}", seconds / link),
            Some((_, Err(error))) => format!("({error})"),
            None => "-".to_owned(),
        };
        let sent = outcome.counters.sent[machine] as f64 / plan.pull.bytes() as f64;
        format!("{} {time}/{sent:.2}", fleet.name(machine))
    };
    println!("  time/sent: {}", fleet.machines().map(describe).collect::<Vec<_>>().join(", "));
}
