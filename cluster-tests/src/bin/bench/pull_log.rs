//! The cost of the pull log.

use std::path::Path;

use cluster_tests::{Image, Upstream, aws::Aws, process::Builder};
use serde_json::json;

use crate::{
    Effort,
    access::{MANIFEST, basic},
    load::{self, CHANGING_ADDRESS},
    table::{Bound, Table},
    weigh::{Workload, measure_workloads},
};

const ON: &str = "with the log";
const OFF: &str = "without it";

/// The log may lower the request rate by at most 3%.
const MIN_RATE_RATIO: f64 = 0.97;

/// Measures GET requests for a cached manifest by tag, on a node with a pull log and on one without.
pub fn manifests(program: &Path, effort: Effort, table: &mut Table) {
    let hub = Upstream::start();
    hub.put("library/app", "v1", &Image::oci(1, &[1000]));
    let servers = [(ON, "256 MiB"), (OFF, "0")].map(|(name, max_bytes)| {
        let server = Builder::new(program)
            .upstream_url("registry-1.docker.io", &hub.url())
            .env("FLOTILLA_PULL_LOG_MAX_BYTES", max_bytes)
            .env("FLOTILLA_HTTP_TRUSTED_PROXIES", r#"["127.0.0.0/8"]"#)
            .start();
        assert_eq!(server.client().get(MANIFEST).status, 200, "the first request must cache the manifest");
        (name, server)
    });
    // A difference of a few percent shows only if the nodes take many short turns.
    let effort = Effort { rounds: effort.rounds * effort.manifest_seconds as usize, manifest_seconds: 1, ..effort };
    for (case, client) in [("one client", "10.0.0.1"), ("a new client for each request", CHANGING_ADDRESS)] {
        let all = servers.each_ref().map(|(name, server)| {
            let root = Aws::root(server);
            let login = basic(&root.access_key_id, &root.secret);
            let request = load::request("GET", server.client().address(), MANIFEST, Some(&login));
            let proxied = format!("\r\nX-Forwarded-For: {client}\r\nX-Forwarded-Proto: https\r\n");
            Workload { name, server, request: request.replacen("\r\n", &proxied, 1) }
        });
        let (mut rate, mut cost) = measure_workloads(&format!("manifest GET by tag, {case}"), &all, effort);
        rate.check_relative(ON, OFF, Bound::MinRatio(MIN_RATE_RATIO));
        cost.compare(ON, OFF);
        // A search also writes the records that are still in memory.
        let newest = Aws::root(&servers[0].1).flotilla("ListPulls", &json!({"maxResults": 1}))["pulls"][0].take();
        assert_eq!(newest["sourceIp"] == client, client != CHANGING_ADDRESS, "the node must see the client: {newest}");
        let total = |name| servers[0].1.metrics().sum(name, &[]).expect("a metric of the pull log");
        let (written, dropped) = (total("flotilla_pull_log_records_total"), total("flotilla_pull_log_dropped_total"));
        cost.check(dropped == 0.0, &format!("{written} records written so far, {dropped} dropped"));
        table.add(rate);
        table.add(cost);
    }
}
