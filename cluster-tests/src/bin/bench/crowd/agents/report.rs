//! Turns the outcome of a crowd of machines into a row, and checks it against the targets.

use std::collections::BTreeMap;

use crate::{
    crowd::{
        fleet::Fleet,
        report::{Counters, MAX_TIME, MAX_TIME_WITH_FAULTS, begin_row, finish_row, has_fault},
        scenario::{Outcome, Plan},
    },
    table::{Row, Table},
};

/// The most that the nodes together may send to a crowd, as a multiple of the content.
const MAX_FROM_NODES: f64 = 3.0;
/// The same for a late machine. It leaves room for the manifest and the smallest layers.
const MAX_LATE_FROM_NODES: f64 = 0.05;
/// The nodes' metrics that together count the content that they send to machines.
const SENT_BY_NODES: [&str; 2] = ["flotilla_agent_feed_bytes_total", "flotilla_pull_bytes_total"];
const SKIPPED_PARENTS: &str = "flotilla_agent_skipped_parents_total";

pub fn add_crowd(fleet: &Fleet, title: &str, plan: &Plan, outcome: &Outcome, table: &mut Table) {
    let max_time = if has_fault(plan) { MAX_TIME_WITH_FAULTS } else { MAX_TIME };
    let (mut row, _) = begin_row(fleet, title, plan, outcome, Some(max_time));
    let from_nodes = add_traffic(fleet, plan, &outcome.counters, &mut row, table);
    if !has_fault(plan) {
        row.check(from_nodes <= MAX_FROM_NODES, &format!("from nodes ≤ {MAX_FROM_NODES}"));
    }
    if plan.liar.is_some() {
        // Otherwise no agent asked the liar, or its binary cannot lie, and the run proves nothing about lies.
        let is_noticed = outcome.counters.sum(fleet.agents(), SKIPPED_PARENTS, &["reason=\"wrong\""]) > 0.0;
        row.check(is_noticed, "an agent met the liar");
    }
    finish_row(fleet, title, plan, outcome, row, table);
}

pub fn add_late_machine(fleet: &Fleet, title: &str, plan: &Plan, outcome: &Outcome, table: &mut Table) {
    let (mut row, _) = begin_row(fleet, title, plan, outcome, Some(MAX_TIME));
    let from_nodes = add_traffic(fleet, plan, &outcome.counters, &mut row, table);
    row.check(from_nodes <= MAX_LATE_FROM_NODES, &format!("from nodes ≤ {MAX_LATE_FROM_NODES}"));
    finish_row(fleet, title, plan, outcome, row, table);
}

/// Adds the traffic, and returns what the nodes sent to the machines as a multiple of the content.
fn add_traffic(fleet: &Fleet, plan: &Plan, counters: &Counters, row: &mut Row, table: &mut Table) -> f64 {
    let copies = |bytes: f64| bytes / plan.pull.bytes() as f64;
    let [fed, pulled] = SENT_BY_NODES.map(|name| copies(counters.sum(fleet.nodes(), name, &[])));
    row.figure("from nodes", fed + pulled, 2, format!("{pulled:.2} as ordinary pulls"));
    row.figure("nodes' links", copies(counters.sent[fleet.nodes()].iter().sum::<u64>() as f64), 2, String::new());
    row.figure("upstream", copies(counters.upstream as f64), 2, String::new());
    if let Some(busiest) = fleet.agents().max_by_key(|agent| counters.sent[*agent]) {
        let from_agents = counters.sum(fleet.agents(), "flotilla_agent_received_bytes_total", &["source=\"agents\""]);
        row.figure("from agents", copies(from_agents), 2, String::new());
        row.figure("most sent", copies(counters.sent[busiest] as f64), 2, fleet.name(busiest));
        row.figure("between zones", copies(counters.crossed as f64), 2, String::new());
    }
    for (labels, count) in skipped_parents(counters) {
        row.figure("skipped parents", count, 0, labels.to_owned());
    }
    table.note(
        "`from nodes` and `from agents` are the content that all machines got, according to the metrics. \
         `nodes' links` is measured on the wire, and includes the traffic between nodes, as does `between zones`."
            .to_owned(),
    );
    fed + pulled
}

/// Returns how often the agents skipped a parent, by reason.
fn skipped_parents(counters: &Counters) -> BTreeMap<&str, f64> {
    let series = counters.metrics.values().flat_map(|metrics| metrics.series(SKIPPED_PARENTS));
    let mut counts = BTreeMap::new();
    for (labels, count) in series.filter(|(_, count)| *count > 0.0) {
        *counts.entry(labels).or_default() += count;
    }
    counts
}
