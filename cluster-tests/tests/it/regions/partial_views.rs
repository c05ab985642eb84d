//! Tests that a node reports a fault although it did not see that fault itself.

use std::time::Instant;

use cluster_tests::{cluster::Builder, wait_for};
use serde_json::json;

use crate::support::common::WAIT_TIMEOUT;

#[test]
fn every_node_warns_of_one_that_only_the_leader_cannot_reach() {
    let cluster = Builder::new(crate::FLOTILLA, 3).shaped(930).start();
    let leader = cluster.leader(0);
    let (asked, cut_off) = ((leader + 1) % 3, (leader + 2) % 3);
    let warning = format!("node '{}' hears no leader", cluster.name(cut_off));
    let warns = || cluster.aws(asked).flotilla("GetStatus", &json!({}))["warnings"].to_string().contains(&warning);
    assert!(!warns());
    cluster.shaper().cut(cluster.link(leader), cluster.link(cut_off));
    wait_for("the warning", WAIT_TIMEOUT, warns);
    cluster.shaper().heal();
    wait_for("the warning to end", WAIT_TIMEOUT, || !warns());
}

#[test]
fn the_leader_warns_of_two_voters_that_cannot_reach_each_other() {
    let cluster = Builder::new(crate::FLOTILLA, 3).shaped(931).start();
    let leader = cluster.leader(0);
    let (one, other) = ((leader + 1) % 3, (leader + 2) % 3);
    let warning = format!("node '{}' cannot reach '{}'", cluster.name(one), cluster.name(other));
    let warns = || cluster.aws(leader).flotilla("GetStatus", &json!({}))["warnings"].to_string().contains(&warning);
    cluster.shaper().cut(cluster.link(one), cluster.link(other));
    wait_for("the warning", WAIT_TIMEOUT, warns);
    cluster.shaper().heal();
    wait_for("the warning to end", WAIT_TIMEOUT, || !warns());
}

#[test]
fn the_time_without_a_leader_includes_the_time_that_a_survivor_was_off() {
    let mut cluster = Builder::new(crate::FLOTILLA, 2).regions(&["home", "dr"]).start();
    cluster.kill(1);
    let killed_at = Instant::now();
    wait_for("the node to be missed", WAIT_TIMEOUT, || {
        cluster.nodes_seen_by(0).unwrap().iter().any(|node| node["suspect"] == true)
    });
    cluster.kill(0);
    cluster.restart(1);
    let least = killed_at.elapsed().as_secs();
    let status = cluster.aws(1).flotilla("GetRecoveryStatus", &json!({}));
    assert!(status["leaderHeardSecondsAgo"].as_u64() >= Some(least), "{least} s have passed: {status}");
}
