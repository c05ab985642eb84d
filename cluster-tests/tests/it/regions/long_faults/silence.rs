//! Tests troubles that cause no failed request, so that only a warning or a metric can reveal them.

use cluster_tests::{Cluster, cluster::Builder, wait_for};
use serde_json::json;

use super::{listed, warnings};
use crate::support::common::WAIT_TIMEOUT;

#[test]
fn a_crash_is_reported_after_the_restart_and_a_clean_stop_is_not() {
    let mut cluster = Builder::new(crate::FLOTILLA, 1).start();
    let noticed = |cluster: &Cluster| cluster.node(0).metrics().sum("flotilla_crash_noticed_timestamp_seconds", &[]);
    cluster.kill(0);
    cluster.restart(0);
    assert!(noticed(&cluster) > Some(0.0));
    assert!(cluster.node_mut(0).terminate().success());
    cluster.restart(0);
    assert_eq!(noticed(&cluster), Some(0.0));
}

#[test]
fn a_replication_rule_is_reported_while_its_region_has_no_nodes() {
    let mut cluster = Builder::new(crate::FLOTILLA, 1).regions(&["home", "far"]).start();
    let reported = |cluster: &Cluster| {
        let is_warned = warnings(cluster).contains("names the region 'far', which has no active node");
        (is_warned, cluster.node(0).metrics().sum("flotilla_replication_regions_without_nodes", &[]))
    };
    let rules = json!([{"destinations": [{"region": "far", "registryId": "000000000000"}]}]);
    cluster.aws(0).ecr("PutReplicationConfiguration", &json!({"replicationConfiguration": {"rules": rules}}));
    assert_eq!(reported(&cluster), (true, Some(1.0)));
    let token = cluster.token(&json!({}));
    let far = cluster.newcomer(&token).1.start();
    cluster.adopt(far);
    wait_for("the report to end", WAIT_TIMEOUT, || reported(&cluster) == (false, Some(0.0)));
    cluster.node(0).run(&["node", "drain", "n2", "--wait"]);
    assert_eq!(reported(&cluster), (true, Some(1.0)));
}

#[test]
fn a_drain_warns_of_a_single_vote_although_recovery_nodes_remain() {
    let cluster = Builder::new(crate::FLOTILLA, 4).regions(&["home", "home", "home", "dr"]).start();
    wait_for("an active recovery node", WAIT_TIMEOUT, || listed(&cluster, "n4")["state"] == "ACTIVE");
    let answer = cluster.aws(0).flotilla("DrainNode", &json!({"node": "n3"}));
    assert!(answer["warnings"].to_string().contains("the only vote"), "{answer}");
}

#[test]
fn a_clean_stop_excuses_only_one_node_of_a_region() {
    let mut cluster = Builder::new(crate::FLOTILLA, 1).regions(&["home", "dr", "dr", "dr"]).start();
    for _ in 0..3 {
        let token = cluster.token(&json!({}));
        let recovery = cluster.newcomer(&token).1.start();
        cluster.adopt(recovery);
    }
    wait_for("active nodes", WAIT_TIMEOUT, || (1..4).all(|at| listed(&cluster, cluster.name(at))["state"] == "ACTIVE"));
    for (node, is_reported) in [(1, false), (2, true)] {
        assert!(cluster.node_mut(node).terminate().success());
        wait_for("a suspect", WAIT_TIMEOUT, || listed(&cluster, cluster.name(node))["suspect"] == true);
        assert_eq!(warnings(&cluster).contains("nodes in 'dr' are away"), is_reported, "{}", warnings(&cluster));
    }
    // This drain waits for the other stopped node.
    cluster.aws(0).flotilla("DrainNode", &json!({"node": "n2"}));
    assert!(warnings(&cluster).contains("2 nodes in 'dr' are away"), "{}", warnings(&cluster));
}
