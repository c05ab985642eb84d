//! Measures the cost of a cluster that gets no requests.

use std::time::Instant;

use cluster_tests::wire::QueueStats;

use super::{fleet::Fleet, is_selected};
use crate::{
    machine::cpu_seconds,
    table::{Row, Table, median},
};

/// The name of each figure, and its number of decimals.
const FIGURES: [(&str, usize); 5] =
    [("% of a core", 1), ("packets sent/s", 0), ("kB sent/s", 1), ("peer connections", 0), ("anonymous MiB", 1)];

struct Sample {
    at: Instant,
    cpu_seconds: f64,
    sent: QueueStats,
}

/// Adds a row for the leader, and one with the medians of the other nodes.
pub fn measure(fleet: &Fleet, table: &mut Table) {
    let title = format!("idle cluster of {} nodes", fleet.cluster.len());
    if !is_selected(&title) {
        return;
    }
    let leader = fleet.cluster.leader(0);
    let sample = |node| Sample {
        at: Instant::now(),
        cpu_seconds: cpu_seconds(fleet.cluster.node(node).pid()),
        sent: fleet.network.sent(node),
    };
    let before: Vec<_> = fleet.nodes().map(sample).collect();
    std::thread::sleep(fleet.scale.idle);
    let after: Vec<_> = fleet.nodes().map(sample).collect();
    let figures = |node: usize| {
        let (before, after) = (&before[node], &after[node]);
        let seconds = (after.at - before.at).as_secs_f64();
        [
            (after.cpu_seconds - before.cpu_seconds) * 100.0 / seconds,
            (after.sent.packets - before.sent.packets) as f64 / seconds,
            (after.sent.bytes - before.sent.bytes) as f64 / 1e3 / seconds,
            fleet.metric(node, "flotilla_peer_connections", &[]),
            fleet.cluster.node(node).memory().anonymous as f64 / f64::from(1 << 20),
        ]
    };
    let others = fleet.nodes().filter(|node| *node != leader).map(figures).collect();
    for (role, nodes) in [("median node", others), ("leader", vec![figures(leader)])] {
        let mut row = Row::new(format!("{title}, {role}"), "per node");
        for (index, (name, decimals)) in FIGURES.into_iter().enumerate() {
            let values: Vec<_> = nodes.iter().map(|figures| figures[index]).collect();
            row.figure(name, median(&values), decimals, String::new());
        }
        table.add(row);
    }
}
