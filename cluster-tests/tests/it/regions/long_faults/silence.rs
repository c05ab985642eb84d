//! Tests troubles that cause no failed request, so that only a warning or a metric can reveal them.

use cluster_tests::{Cluster, Image, Upstream, clients::required, cluster::Builder, wait_for};
use serde_json::json;

use super::{listed, warnings};
use crate::support::{
    cluster::cluster_with_hub,
    common::{APP, DOCKER_HUB, WAIT_TIMEOUT, create_rule, find_faketime, pull},
};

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
fn a_region_is_not_safe_without_the_cached_images_that_cannot_be_fetched_again() {
    let (hub, image) = (Upstream::start(), Image::oci(913, &[1000]));
    hub.put("library/app", "latest", &image);
    let mut cluster = cluster_with_hub(&hub, 2).regions(&["home", "far"]).start();
    create_rule(&cluster.aws(0), "docker-hub", DOCKER_HUB);
    pull(&cluster.client(1), APP, "latest", &image);
    let home = |cluster: &Cluster| cluster.aws(0).flotilla("GetRecoveryStatus", &json!({}))["regions"][1].clone();
    wait_for("a safe region", WAIT_TIMEOUT, || home(&cluster)["safe"] == true);
    cluster.node(0).run(&["rule", "update", "docker-hub", "--offline"]);
    assert_eq!(home(&cluster)["blobsBehind"], image.blobs.len());
    cluster.kill(1);
    assert_eq!(home(&cluster)["blobsBehind"], image.blobs.len(), "silent holders must not count as an eviction");
    cluster.restart(1);
    wait_for("the node's return", WAIT_TIMEOUT, || listed(&cluster, "n2")["suspect"] == false);
    pull(&cluster.client(0), APP, "latest", &image);
    wait_for("a safe region", WAIT_TIMEOUT, || home(&cluster)["safe"] == true);
}

#[test]
fn a_drained_recovery_region_is_reported_until_its_node_is_deleted() {
    let cluster = Builder::new(crate::FLOTILLA, 2).regions(&["home", "dr"]).start();
    let reported = || {
        let is_warned = warnings(&cluster).contains("the recovery region 'dr' is drained");
        (is_warned, cluster.node(0).metrics().sum("flotilla_replication_regions_without_nodes", &[]))
    };
    assert_eq!(reported(), (false, Some(0.0)));
    cluster.node(0).run(&["node", "drain", "n2", "--wait"]);
    assert_eq!(reported(), (true, Some(1.0)));
    cluster.node(0).run(&["node", "delete", "n2"]);
    assert_eq!(reported(), (false, Some(0.0)));
}

#[test]
fn a_drain_warns_of_a_single_vote_although_recovery_nodes_remain() {
    let cluster = Builder::new(crate::FLOTILLA, 4).regions(&["home", "home", "home", "dr"]).start();
    wait_for("an active recovery node", WAIT_TIMEOUT, || listed(&cluster, "n4")["state"] == "ACTIVE");
    let answer = cluster.aws(0).flotilla("DrainNode", &json!({"node": "n3"}));
    assert!(answer["warnings"].to_string().contains("the only vote"), "{answer}");
}

#[test]
fn a_stop_with_a_wrong_clock_excuses_no_later_crash() {
    let Some(faketime) = required(find_faketime(), "libfaketime") else { return };
    let mut cluster = Builder::new(crate::FLOTILLA, 3).start();
    cluster.node_mut(2).set_env("LD_PRELOAD", faketime.to_str().unwrap());
    for option in ["NO_FAKE_STAT", "FAKETIME_DONT_FAKE_MONOTONIC", "FAKETIME_DISABLE_SHM"] {
        cluster.node_mut(2).set_env(option, "1");
    }
    for clock in ["+10d", "+0"] {
        assert!(cluster.node_mut(2).terminate().success());
        cluster.node_mut(2).set_env("FAKETIME", clock);
        cluster.restart(2);
        wait_for("the excuse to end", WAIT_TIMEOUT, || listed(&cluster, "n3")["maintenanceUntil"].is_null());
    }
    cluster.kill(2);
    wait_for("a warning", WAIT_TIMEOUT, || warnings(&cluster).contains("'n3' is unreachable"));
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
