//! Counters exist before their first event. Prometheus computes `increase()` from two samples, so it misses an event
//! that creates its own series.

use std::collections::BTreeSet;

use cluster_tests::{
    Cluster, Flotilla, Image, Upstream,
    upstream::{Fault, On, Times},
    wait_for,
};
use serde_json::json;

use crate::{
    project::docs::{documented, quoted, rows},
    support::{
        cluster::{change_and_wait, cluster_with_hub},
        common::{APP, DOCKER_HUB, WAIT_TIMEOUT, create_rule, manifest_path, pull},
        push,
    },
};

const OWN: &str = "own/app";

/// Returns the node's counter series, each as `name{labels}`.
fn counters(node: &Flotilla) -> BTreeSet<String> {
    let text = node.client().get("/metrics").text();
    let series = text.lines().filter(|line| !line.starts_with('#')).filter_map(|line| Some(line.rsplit_once(' ')?.0));
    series.filter(|series| name_of(series).ends_with("_total")).map(str::to_owned).collect()
}

fn name_of(series: &str) -> &str {
    series.split('{').next().unwrap()
}

/// Starts two nodes that have a cache rule, a remote and two repositories, and have served no pull.
fn unused_cluster(hub: &Upstream) -> Cluster {
    let cluster = cluster_with_hub(hub, 2).config("[pull]\nrepository_metrics = true").start();
    change_and_wait(&cluster, 0, |aws| {
        create_rule(aws, "docker-hub", DOCKER_HUB);
        aws.flotilla("PutRemote", &json!({"name": "standby", "host": DOCKER_HUB, "registryId": "222222222222"}));
        for name in [APP, OWN] {
            aws.ecr("CreateRepository", &json!({"repositoryName": name}));
        }
    });
    wait_for("each node to measure the path to the other", WAIT_TIMEOUT, || {
        (0..2).all(|node| cluster.node(node).metrics().sum("flotilla_peer_rtt_seconds", &[]).is_some())
    });
    wait_for("each node to notice the remote", WAIT_TIMEOUT, || {
        let last = ["remote=\"standby\"", "result=\"unwanted\""];
        (0..2).all(|node| cluster.node(node).metrics().sum("flotilla_remote_images_total", &last).is_some())
    });
    cluster
}

/// Returns the documented counters and label values that have no series on `node`.
fn missing_counters(node: &Flotilla) -> Vec<String> {
    let exported = counters(node);
    let refusals = rows("docs/configuration.md", "## Limit connections and requests");
    let only_on_agents = rows("docs/reference/metrics.md", "## An agent's own metrics");
    let is_on_nodes = |name: &str| only_on_agents.iter().all(|row| name_of(&quoted(&row[0])[0]) != name);
    let mut missing = Vec::new();
    for (name, metric) in documented().iter().filter(|(name, metric)| metric.kind == "counter" && is_on_nodes(name)) {
        let series: Vec<_> = exported.iter().filter(|series| name_of(series) == name).collect();
        if series.is_empty() {
            missing.push(name.clone());
            continue;
        }
        let mut words = quoted(&metric.meaning);
        if name == "flotilla_http_refused_total" {
            words.extend(refusals.iter().flat_map(|row| quoted(&row[0])));
        }
        // The other quoted words are label names, configuration keys and options.
        let is_value = |word: &&String| !metric.labels.contains(*word) && !word.contains('.') && !word.starts_with('-');
        let is_exported = |value: &&String| series.iter().any(|series| series.contains(&format!("=\"{value}\"")));
        let absent = words.iter().filter(is_value).filter(|value| !is_exported(value));
        missing.extend(absent.map(|value| format!("{name}: {value}")));
    }
    missing
}

#[test]
fn every_documented_counter_exists_before_its_first_event_and_a_workload_adds_no_series() {
    let (hub, image) = (Upstream::start(), Image::oci(1, &[100_000, 1000]));
    hub.put("library/app", "latest", &image);
    let cluster = unused_cluster(&hub);
    let missing = [0, 1].map(|node| missing_counters(cluster.node(node)));
    let before = [0, 1].map(|node| counters(cluster.node(node)));

    for node in [0, 1] {
        let client = cluster.client(node);
        pull(&client, APP, "latest", &image);
        assert_eq!(client.get(&manifest_path(APP, "absent")).status, 404);
        assert_eq!(client.get("/v2/UPPER/manifests/latest").status, 400);
        assert_eq!(client.request("DELETE", "/", &[], &[]).status, 405);
        assert_eq!(client.get(&format!("/{}", "x".repeat(10_000))).status, 414);
        assert!(client.get("/console/").status < 500);
        assert!(client.request("POST", "/", &[], b"{}").status >= 400);
    }
    push::blob(&push::root(&cluster, 1), OWN, &Image::oci(2, &[1000]).layers()[0]);
    hub.fault(On::any(), Times::Always, Fault::status(503));
    assert!(cluster.client(0).get(&manifest_path(APP, "failing")).status >= 500);

    let added = [0, 1].map(|node| &counters(cluster.node(node)) - &before[node]);
    let is_complete = missing.iter().all(Vec::is_empty) && added.iter().all(BTreeSet::is_empty);
    assert!(is_complete, "missing at the start: {missing:#?}\nadded by the workload: {added:#?}");
    assert!(before[0].len() < 300, "{} counter series are too many for one rule and one peer", before[0].len());
}
