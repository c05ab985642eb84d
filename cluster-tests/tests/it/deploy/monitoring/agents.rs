//! `status`, the console, the metrics and the dashboard agree on what the agents did.

use cluster_tests::{
    Agent, Cluster, Image,
    clients::{find, required},
    wait_for, wait_for_some,
};
use serde_json::{Value, json};

use super::{AGENTS_SHARE, Dashboard, Prometheus, assert_has_data, wait_for_stat};
use crate::{
    console::sessions::{cookie, sign_in},
    project::docs::documented,
    support::{
        cluster::with_image,
        common::{APP, MIB, WAIT_TIMEOUT, pull},
    },
};

/// Pulls `image` through two new agents in turn, so that the second takes it from the first.
fn pull_through_two_agents(cluster: &Cluster, image: &Image) -> [Agent; 2] {
    [0, 1].map(|node| {
        let endpoints = [cluster.node(node).endpoint().to_owned()];
        let agent = Agent::start(crate::FLOTILLA.as_ref(), &endpoints, &["--zone", "<b>rack"]);
        pull(&agent.client(), APP, "latest", image);
        agent
    })
}

#[test]
fn status_and_the_console_show_two_agents_that_exchanged_half_of_their_bytes() {
    let image = Image::oci(1, &[MIB]);
    let (_hub, cluster) = with_image(&image, 3);
    let (node, layer) = (cluster.node(0), image.layers()[0].len());
    let overview = || node.client().with("Cookie", &cookie(&sign_in(&node.client(), &cluster.aws(0)))).get("/console");
    assert!(!node.run(&["status"]).contains("\nagent"));
    assert!(!overview().text().contains("<h2>Agents</h2>"));

    let agents = pull_through_two_agents(&cluster, &image);
    let reported = wait_for_some("both agents to report the layer", WAIT_TIMEOUT, || {
        let agents = serde_json::from_str::<Value>(&node.run(&["status", "--json"])).unwrap()["agents"].take();
        let bytes = agents["bytesFromAgents"].as_u64()? + agents["bytesFromNodes"].as_u64()?;
        (bytes >= 2 * layer && agents["silentNodes"] == 0).then_some(agents)
    });
    assert_eq!(reported["zones"], json!([{"name": "<b>rack", "count": 2}]), "{reported}");
    assert_eq!((&reported["count"], &reported["bytesFromAgents"]), (&json!(2), &json!(layer)), "{reported}");

    // The config passes through from a node.
    let text = node.run(&["status"]);
    assert!(text.contains("2 pulled in the last 24h\n") && text.contains("MiB from agents (49.9 %)"), "{text}");
    let page = overview().text();
    assert!(page.contains("2 agents") && page.contains("49.9% <small>1"), "{page}");
    assert!(page.contains("rack (2)") && !page.contains("<b>rack"), "{page}");

    assert_eq!(cluster.sum("flotilla_agents", &[]), 2.0);
    assert_eq!(cluster.sum("flotilla_agent_bytes_total", &["source=\"agents\""]), layer as f64);
    let (documented, own) = (documented(), agents[0].client().get("/metrics").text());
    for (name, kind) in own.lines().filter_map(|line| line.strip_prefix("# TYPE ")?.split_once(' ')) {
        let metric = documented.get(name).or_else(|| documented.get(&format!("{name}_total")));
        assert_eq!(metric.map(|metric| metric.kind.as_str()), Some(kind), "{name} in docs/reference/metrics.md");
    }
}

#[test]
fn the_dashboard_shows_two_agents_that_exchanged_half_of_their_bytes() {
    let Some(program) = required(find("prometheus"), "prometheus") else { return };
    let image = Image::oci(1, &[MIB]);
    let (_hub, cluster) = with_image(&image, 2);
    let hosts = [0, 1].map(|node| cluster.node(node).host().to_owned());
    let prometheus = Prometheus::start(&program, "flotilla", &[json!({"targets": hosts})]);
    wait_for("a scrape of every node", WAIT_TIMEOUT, || prometheus.query("flotilla_node_info").len() == 2);
    let dashboard = Dashboard::open(&prometheus, &[]);
    assert_eq!(dashboard.stat(AGENTS_SHARE), None);

    let _agents = pull_through_two_agents(&cluster, &image);
    wait_for_stat(&dashboard, "Agents", |agents| agents == 2.0);
    wait_for_stat(&dashboard, AGENTS_SHARE, |share| (0.4..0.6).contains(&share));
    for query in dashboard.queries().iter().filter(|query| query.expression.contains("flotilla_agent")) {
        assert_has_data(&prometheus, query);
    }
}
