//! Generates the reference of metrics from the scrapes of two nodes and an agent. The source code supplies the list of
//! names, so that a metric which these processes do not export fails the test.

use std::collections::{BTreeMap, BTreeSet};

use cluster_tests::{
    Agent, Cluster, Image, Upstream,
    upstream::{Fault, On, Times},
    wait_for,
};
use serde_json::json;

use super::{before, between, check_page, sources, table};
use crate::support::{
    cluster::{change_and_wait, cluster_with_hub},
    common::{APP, DOCKER_HUB, WAIT_TIMEOUT, create_rule, manifest_path, pull},
};

/// The page's sections. A metric belongs to the first one that lists the start of its name after `flotilla_`.
const SECTIONS: [(&str, &str); 9] = [
    ("Pulls and clients", "pull repository_ blob_ cached signature prefetch http sign_ins limit certificate"),
    ("Upstreams and fills", "upstream fill lease range passthrough"),
    ("Storage and copies", "storage blobs scrub repair repositories image"),
    ("Periodic jobs", "job tasks panics crash"),
    ("Backups and the bucket", "backup bucket"),
    ("Replication, events and audit", "replication migration remote event audit"),
    ("Scanning and signing", "scan gate signing"),
    ("Raft and peers", "node config raft enrolments visibility clock dr_ peer"),
    ("Agents", "agent"),
];

#[derive(Default)]
struct Metric {
    kind: String,
    help: String,
    /// The label names, once a series has been seen.
    labels: Option<Vec<String>>,
}

/// Metrics by the name of their family, which omits a counter's `_total`.
type Metrics = BTreeMap<String, Metric>;

fn add_scrape(metrics: &mut Metrics, text: &str) {
    for family in text.split("# HELP ").skip(1) {
        let (name, help) = before(family, "\n").split_once(' ').unwrap();
        let metric = metrics.entry(name.to_owned()).or_default();
        metric.help = format!("{}.", help.trim_end_matches('.'));
        metric.kind = between(family, &format!("# TYPE {name} "), "\n").unwrap().to_owned();
        for series in family.lines().skip(1).filter(|line| !line.starts_with('#')) {
            let pairs = between(series, "{", "\"}").unwrap_or_default().split_terminator("\",");
            let labels: Vec<_> = pairs.map(|pair| before(pair, "=").to_owned()).filter(|it| it != "le").collect();
            assert_eq!(*metric.labels.get_or_insert_with(|| labels.clone()), labels, "{series}");
        }
    }
}

/// Returns the family names of all metrics that the source code registers.
fn registered() -> BTreeSet<String> {
    let mut names = BTreeSet::new();
    for (_, text) in sources("node").iter().filter(|(file, _)| file.ends_with("metrics.rs")) {
        for (start, rest) in text.match_indices("\"flotilla_").map(|(at, _)| text.split_at(at)) {
            // `register_with_unit` appends the unit to the name; plain `register` does not.
            let unit = if start.trim_end().ends_with("register_with_unit(") { "_bytes" } else { "" };
            names.insert(format!("{}{unit}", before(&rest[1..], "\"")));
        }
    }
    names
}

/// Starts a cluster in which every metric with labels has a series.
fn busy_cluster(hub: &Upstream) -> Cluster {
    let image = Image::oci(120, &[1000]);
    hub.put("library/app", "latest", &image);
    let config = format!("[pull]\nrepository_metrics = true\n[upstream]\nallow_hosts = ['{}']", hub.host());
    let mut cluster = cluster_with_hub(hub, 2).config(&config).start();
    change_and_wait(&cluster, 0, |aws| {
        create_rule(aws, "docker-hub", DOCKER_HUB);
        let to = json!({"region": "us-east-1", "registryId": "222222222222"});
        aws.flotilla("PutRemote", &json!({"name": "hub", "host": DOCKER_HUB, "registryId": to["registryId"]}));
        let filter = json!({"filter": "unused", "filterType": "PREFIX_MATCH"});
        let rules = json!({"rules": [{"destinations": [to], "repositoryFilters": [filter]}]});
        aws.ecr("PutReplicationConfiguration", &json!({"replicationConfiguration": rules}));
        aws.flotilla("StartMigration", &json!({"host": DOCKER_HUB, "repositories": ["old"], "intervalSeconds": 3600}));
        aws.flotilla("PutEventRule", &json!({"ruleName": "all", "url": format!("http://{}/events", hub.host())}));
    });
    // A node counts the gauges of remotes at its start, and then only every 30 s.
    cluster.kill(1);
    cluster.restart(1);
    cluster.wait_until_healthy();
    let client = cluster.client(0);
    pull(&client, APP, "latest", &image);
    assert_eq!(client.get(&manifest_path(APP, "absent")).status, 404);
    hub.fault(On::any(), Times::Always, Fault::Status(429, vec![("ratelimit-remaining", "3;w=21600".to_owned())]));
    assert_eq!(client.get(&manifest_path(APP, "other")).status, 429);
    cluster
}

fn section(title: &str, metrics: Metrics) -> String {
    let rows = metrics.into_iter().map(|(name, Metric { kind, help, labels })| {
        let labels = labels.filter(|it| !it.is_empty()).map(|it| format!("{{{}}}", it.join(","))).unwrap_or_default();
        [format!("`{name}{}{labels}`", if kind == "counter" { "_total" } else { "" }), kind, help]
    });
    format!("## {title}\n\n{}", table(["Metric", "Type", "Meaning"], rows))
}

#[test]
fn the_page_is_current() {
    let hub = Upstream::start();
    let cluster = busy_cluster(&hub);
    let agent = Agent::start(crate::FLOTILLA.as_ref(), &[cluster.node(0).endpoint().to_owned()], &[]);
    let (mut of_nodes, mut of_agent, registered) = (Metrics::new(), Metrics::new(), registered());
    add_scrape(&mut of_agent, &agent.client().get("/metrics").text());
    for name in registered.iter().filter(|name| !of_agent.contains_key(*name)) {
        // This gauge has no labels, and its value would need Trivy.
        let is_known = |metric: &Metric| metric.labels.is_some() || name == "flotilla_scan_database_age_seconds";
        wait_for(&format!("a series of {name} in `busy_cluster`"), WAIT_TIMEOUT, || {
            if !of_nodes.get(name).is_some_and(is_known) {
                (0..2).for_each(|node| add_scrape(&mut of_nodes, &cluster.node(node).client().get("/metrics").text()));
            }
            of_nodes.get(name).is_some_and(is_known)
        });
    }
    of_agent.retain(|name, _| !of_nodes.contains_key(name));
    assert_eq!(of_nodes.keys().chain(of_agent.keys()).cloned().collect::<BTreeSet<_>>(), registered);

    let mut text = String::new();
    for (title, starts) in SECTIONS {
        let belongs = |name: &str| starts.split(' ').any(|start| name.starts_with(&format!("flotilla_{start}")));
        let (own, others) = of_nodes.into_iter().partition(|(name, _)| belongs(name));
        text += &section(title, own);
        of_nodes = others;
    }
    assert!(of_nodes.is_empty(), "`SECTIONS` has no place for {:?}", of_nodes.keys());
    check_page("metrics.md", &(text + &section("An agent's own metrics", of_agent)));
}
