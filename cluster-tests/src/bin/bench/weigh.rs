//! Compares several kinds of small requests by their rate and by the server's CPU time per request.

use std::time::Duration;

use cluster_tests::Flotilla;

use crate::{
    Effort, load,
    machine::cpu_seconds,
    table::{Row, median},
};

pub const CONNECTIONS: usize = 64;

/// A request to repeat, and the server to send it to.
pub struct Workload<'a> {
    pub name: &'a str,
    pub server: &'a Flotilla,
    /// The raw HTTP request.
    pub request: String,
}

/// Measures each workload in every round. Returns two rows: requests per second, and the server's CPU time per request.
pub fn measure_workloads(what: &str, all: &[Workload<'_>], effort: Effort) -> (Row, Row) {
    let duration = Duration::from_secs(effort.manifest_seconds);
    let mut measured = vec![(Vec::new(), Vec::new()); all.len()];
    for _ in 0..effort.rounds {
        for (Workload { server, request, .. }, (rates, costs)) in all.iter().zip(&mut measured) {
            let before = cpu_seconds(server.pid());
            let rate = load::repeat(server.client().address(), request, CONNECTIONS, duration).per_second;
            costs.push((cpu_seconds(server.pid()) - before) / (rate * duration.as_secs_f64()) * 1e6);
            rates.push(rate);
        }
    }
    let title = |metric| format!("{what}, {CONNECTIONS} connections: {metric}");
    let mut rate = Row::new(title("rate"), "requests/s");
    let mut cost = Row::new(title("processor time of the server"), "µs/request");
    for (Workload { name, .. }, (rates, costs)) in all.iter().zip(&measured) {
        rate.figure(name, median(rates), 0, String::new());
        cost.figure(name, median(costs), 2, String::new());
    }
    (rate, cost)
}
