//! Turns the outcome of a crowd into a row, and checks it against the targets.

use super::{
    chart::{self, Curve},
    fleet::Fleet,
    scenario::{Outcome, Plan, Scenario},
};
use crate::table::{Row, Table, median};

/// The most that one node may send, as a multiple of the content.
const MAX_SENT: f64 = 2.2;
/// The most that may cross between regions, as a multiple of the content: one copy with its packet headers. The
/// count also includes pings, and the acknowledgements that go to the upstream.
const MAX_CROSSED: f64 = 1.15;
/// Metrics that are reported if they rise.
const WARNING_METRICS: [&str; 2] = ["flotilla_fill_lost_peers_total", "flotilla_fill_wrong_peers_total"];

/// The counters of the network, the upstream and the nodes.
pub struct Counters {
    /// The bytes that each node has sent over its link.
    sent: Vec<u64>,
    /// The blob bytes that the upstream has sent.
    upstream: u64,
    /// The bytes that have left their zone, or their region if there are several.
    crossed: u64,
    warnings: [f64; WARNING_METRICS.len()],
}

impl Counters {
    /// Reads the counters. Only the metrics of `survivors` count, because a killed node takes its metrics with it.
    pub fn read(fleet: &Fleet, survivors: &[usize]) -> Self {
        let metrics: Vec<_> = survivors.iter().map(|node| fleet.cluster.node(*node).metrics()).collect();
        let blob_requests = fleet.upstream.requests().into_iter().filter(|request| request.path.contains("/blobs/"));
        Self {
            sent: fleet.nodes().map(|node| fleet.network.sent(node).bytes).collect(),
            upstream: blob_requests.map(|request| request.sent_bytes).sum(),
            crossed: fleet.network.crossed_bytes(),
            warnings: WARNING_METRICS.map(|name| metrics.iter().filter_map(|node| node.sum(name, &[])).sum()),
        }
    }

    pub fn since(&self, before: &Self) -> Self {
        Self {
            sent: self.sent.iter().zip(&before.sent).map(|(now, before)| now - before).collect(),
            upstream: self.upstream - before.upstream,
            crossed: self.crossed - before.crossed,
            warnings: std::array::from_fn(|index| self.warnings[index] - before.warnings[index]),
        }
    }
}

/// Adds the row of one run. If the run missed a target, also keeps the nodes' logs and prints each node's figures.
pub fn add(fleet: &Fleet, title: &str, plan: &Plan, outcome: &Outcome, table: &mut Table) {
    let (mib, mbit) = (plan.pull.bytes() >> 20, fleet.crowd.bits_per_second / 1_000_000);
    let mut row = Row::new(format!("{title} ({mib} MiB, {mbit} Mbit/s)"), "×");
    let failed = outcome.pulls.iter().filter(|(_, pull)| pull.is_err()).count();
    row.check(failed == 0, &format!("{failed} failed pulls"));
    if let Some(time) = add_time(fleet, plan, outcome, &mut row).filter(|_| failed == 0) {
        match plan.scenario {
            Scenario::Cold => chart::record(fleet.scale, Curve::Cold, plan.askers.len(), time, table),
            Scenario::OwnersOnly => chart::record(fleet.scale, Curve::OwnersOnly, plan.askers.len(), time, table),
            _ => {}
        }
    }
    add_traffic(fleet, plan, &outcome.counters, &mut row);
    row.figure("machine's CPU %", outcome.cpu.busy, 0, format!("{:.0} more stolen", outcome.cpu.stolen));
    for (name, rise) in WARNING_METRICS.into_iter().zip(outcome.counters.warnings).filter(|(_, rise)| *rise > 0.0) {
        row.figure(name, rise, 0, String::new());
    }
    if !outcome.is_quiet {
        row.check(false, "transfers kept running after the pulls");
    }
    let has_missed = row.has_missed();
    table.add(row);
    if has_missed || has_fault(plan) {
        print_roles(fleet, plan);
    }
    if has_missed {
        print_nodes(fleet, plan, outcome);
        println!("  logs: {}", fleet.keep_logs(title).display());
    }
    table.note(
        "Time is the slowest pull ÷ the time of one link at its nominal rate. Traffic is in multiples of the content, \
         and includes packet headers, pings and the owners' copies."
            .to_owned(),
    );
}

fn has_fault(plan: &Plan) -> bool {
    plan.slow.is_some() || !plan.victims.is_empty()
}

/// Adds the time of the slowest complete pull, and returns it as a multiple of one link's time.
fn add_time(fleet: &Fleet, plan: &Plan, outcome: &Outcome, row: &mut Row) -> Option<f64> {
    let seconds: Vec<f64> = outcome.pulls.iter().filter_map(|(_, pull)| pull.as_ref().ok().copied()).collect();
    let (slowest, link) = (seconds.iter().copied().reduce(f64::max)?, fleet.crowd.link_seconds(plan.pull.bytes()));
    let max = match plan.askers.len() {
        _ if has_fault(plan) => 2.0,
        1 => 1.15,
        _ => 1.5,
    };
    row.figure("time", slowest / link, 2, format!("{slowest:.1} s; median {:.2}", median(&seconds) / link));
    row.check(slowest / link <= max, &format!("time ≤ {max}"));
    Some(slowest / link)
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
    let names = |nodes: &[usize]| nodes.iter().map(|node| fleet.cluster.name(*node)).collect::<Vec<_>>().join(" ");
    let (owners, slow, killed) = (names(&plan.owners), names(plan.slow.as_slice()), names(&plan.victims));
    println!("  seed {}, owners [{owners}], slow [{slow}], killed [{killed}]", plan.seed);
}

fn print_nodes(fleet: &Fleet, plan: &Plan, outcome: &Outcome) {
    let link = fleet.crowd.link_seconds(plan.pull.bytes());
    let describe = |node: usize| {
        let time = match outcome.pulls.iter().find(|(asker, _)| *asker == node) {
            Some((_, Ok(seconds))) => format!("{:.2}", seconds / link),
            Some((_, Err(error))) => format!("({error})"),
            None => "-".to_owned(),
        };
        let sent = outcome.counters.sent[node] as f64 / plan.pull.bytes() as f64;
        format!("{} {time}/{sent:.2}", fleet.cluster.name(node))
    };
    println!("  time/sent: {}", fleet.nodes().map(describe).collect::<Vec<_>>().join(", "));
}
