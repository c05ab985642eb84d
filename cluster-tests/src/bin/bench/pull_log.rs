//! The cost of the pull log.

use std::path::Path;

use cluster_tests::{Image, Upstream, cluster::Builder};
use serde_json::json;

use crate::{
    Effort,
    access::{MANIFEST, basic},
    load::{self, CHANGING_ADDRESS},
    table::{Bound, Table},
    weigh::{Workload, measure_workloads},
};

const DOCKER_HUB: &str = "registry-1.docker.io";

const ON: &str = "with the log";
const OFF: &str = "without it";

/// The log may lower the request rate by at most 3%.
const MIN_RATE_RATIO: f64 = 0.97;

/// Measures GET requests for a cached manifest by tag, on a node with a pull log and on one without.
pub fn manifests(program: &Path, effort: Effort, table: &mut Table) {
    let hub = Upstream::start();
    hub.put("library/app", "v1", &Image::oci(1, &[1000]));
    let servers = [(ON, ""), (OFF, "[pull_log]\nmax_bytes = 0")].map(|(name, config)| {
        let proxied = "drain_delay_seconds = 0\ntrusted_proxies = [\"127.0.0.0/8\"]";
        let cluster = Builder::new(program, 1).upstream(DOCKER_HUB, &hub).http(proxied).config(config).start();
        let root = cluster.aws(0);
        let rule = json!({"ecrRepositoryPrefix": "docker-hub", "upstreamRegistryUrl": DOCKER_HUB});
        root.ecr("CreatePullThroughCacheRule", &rule);
        let login = basic(&root.access_key_id, &root.secret);
        let status = cluster.client(0).with("Authorization", &login).get(MANIFEST).status;
        assert_eq!(status, 200, "the first request must cache the manifest");
        let is_logged = root.flotilla("ListPulls", &json!({}))["pulls"][0].is_object();
        assert_eq!(is_logged, name == ON, "only one of the nodes may keep the log");
        (name, cluster, login)
    });
    // A difference of a few percent shows only if the nodes take many short turns.
    let effort = Effort { rounds: effort.rounds * effort.manifest_seconds as usize, manifest_seconds: 1, ..effort };
    for (case, client) in [("one client", "10.0.0.1"), ("a new client for each request", CHANGING_ADDRESS)] {
        let all = servers.each_ref().map(|(name, cluster, login)| {
            let server = cluster.node(0);
            let request = load::request("GET", server.client().address(), MANIFEST, Some(login));
            let proxied = format!("\r\nX-Forwarded-For: {client}\r\nX-Forwarded-Proto: https\r\n");
            Workload { name, server, request: request.replacen("\r\n", &proxied, 1) }
        });
        let (mut rate, mut cost) = measure_workloads(&format!("manifest GET by tag, {case}"), &all, effort);
        rate.check_relative(ON, OFF, Bound::MinRatio(MIN_RATE_RATIO));
        cost.compare(ON, OFF);
        // A search also writes the records that are still in memory.
        let newest = servers[0].1.aws(0).flotilla("ListPulls", &json!({"maxResults": 1}))["pulls"][0].take();
        assert_eq!(newest["sourceIp"] == client, client != CHANGING_ADDRESS, "the node must see the client: {newest}");
        let total = |name| servers[0].1.node(0).metrics().sum(name, &[]).expect("a metric of the pull log");
        let (written, dropped) = (total("flotilla_pull_log_records_total"), total("flotilla_pull_log_dropped_total"));
        cost.check(dropped == 0.0, &format!("{written} records written so far, {dropped} dropped"));
        table.add(rate);
        table.add(cost);
    }
}
