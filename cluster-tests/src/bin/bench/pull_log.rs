//! The cost of the pull log.
//!
//! Two processes of one binary can differ by more than the log costs, and so can two moments. Each round therefore
//! starts a new pair of nodes, which take many short turns.

use std::{path::Path, time::Duration};

use cluster_tests::{Cluster, Image, Upstream, cluster::Builder};
use serde_json::json;

use crate::{
    Effort,
    access::{MANIFEST, basic},
    load::{self, CHANGING_ADDRESS},
    machine::cpu_seconds,
    table::{Bound, Row, Table},
    weigh::CONNECTIONS,
};

const DOCKER_HUB: &str = "registry-1.docker.io";

const ON: &str = "with the log";
const OFF: &str = "without it";

/// The log may lower the request rate by at most 3%.
const MIN_RATE_RATIO: f64 = 0.97;

const TURN: Duration = Duration::from_millis(250);

/// Measures GET requests for a cached manifest by tag, on nodes with a pull log and on nodes without.
pub fn manifests(program: &Path, effort: Effort, table: &mut Table) {
    let hub = Upstream::start();
    hub.put("library/app", "v1", &Image::oci(1, &[1000]));
    let (rounds, turns) = (2 * effort.rounds, 2 * effort.manifest_seconds as usize);
    for (case, client) in [("one client", "10.0.0.1"), ("a new client for each request", CHANGING_ADDRESS)] {
        let (mut requests, mut cpu, mut dropped) = ([0.0; 2], [0.0; 2], 0.0);
        for _ in 0..rounds {
            let clusters = ["", "[pull_log]\nmax_bytes = 0"].map(|config| start(program, &hub, config));
            let nodes = clusters.each_ref().map(|cluster| cluster.node(0));
            let before = nodes.map(|node| cpu_seconds(node.pid()));
            for at in [0, 1, 1, 0].into_iter().cycle().take(2 * turns) {
                requests[at] += take_turn(&clusters[at], client);
            }
            // A search also writes the records that are still in memory.
            let newest = clusters[0].aws(0).flotilla("ListPulls", &json!({"maxResults": 1}))["pulls"][0].take();
            assert_eq!(newest["sourceIp"] == client, client != CHANGING_ADDRESS, "the wrong client: {newest}");
            (0..2).for_each(|at| cpu[at] += cpu_seconds(nodes[at].pid()) - before[at]);
            dropped += nodes[0].metrics().sum("flotilla_pull_log_dropped_total", &[]).expect("a metric");
        }
        let title = |metric| format!("manifest GET by tag, {case}, {CONNECTIONS} connections: {metric}");
        let mut rate = Row::new(title("rate"), "requests/s");
        let mut cost = Row::new(title("processor time of the server"), "µs/request");
        for (at, name) in [ON, OFF].into_iter().enumerate() {
            rate.figure(name, requests[at] / ((rounds * turns) as f64 * TURN.as_secs_f64()), 0, String::new());
            cost.figure(name, cpu[at] / requests[at] * 1e6, 2, String::new());
        }
        rate.check_relative(ON, OFF, Bound::MinRatio(MIN_RATE_RATIO));
        cost.compare(ON, OFF);
        cost.check(dropped == 0.0, &format!("{dropped} records dropped"));
        table.add(rate);
        table.add(cost);
    }
}

fn start(program: &Path, hub: &Upstream, config: &str) -> Cluster {
    let proxied = "drain_delay_seconds = 0\ntrusted_proxies = [\"127.0.0.0/8\"]";
    let cluster = Builder::new(program, 1).upstream(DOCKER_HUB, hub).http(proxied).config(config).start();
    let root = cluster.aws(0);
    let rule = json!({"ecrRepositoryPrefix": "docker-hub", "upstreamRegistryUrl": DOCKER_HUB});
    root.ecr("CreatePullThroughCacheRule", &rule);
    let status = cluster.client(0).with("Authorization", &login(&cluster)).get(MANIFEST).status;
    assert_eq!(status, 200, "the first request must cache the manifest");
    let is_logged = root.flotilla("ListPulls", &json!({}))["pulls"][0].is_object();
    assert_eq!(is_logged, config.is_empty(), "only one of the nodes may keep the log");
    cluster
}

fn login(cluster: &Cluster) -> String {
    let root = cluster.aws(0);
    basic(&root.access_key_id, &root.secret)
}

/// Requests the manifest for one turn, as a proxy would for the address `client`. Returns the number of answers.
fn take_turn(cluster: &Cluster, client: &str) -> f64 {
    let address = cluster.client(0).address();
    let proxied = format!("\r\nX-Forwarded-For: {client}\r\nX-Forwarded-Proto: https\r\n");
    let request = load::request("GET", address, MANIFEST, Some(&login(cluster))).replacen("\r\n", &proxied, 1);
    load::repeat(address, &request, CONNECTIONS, TURN).per_second * TURN.as_secs_f64()
}
